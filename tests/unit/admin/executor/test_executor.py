"""Tests for an executor whose voters may be Byzantine, behind or unresponsive.

The executor must not trust a single voter, must not repeat an action, and must not terminate an agent that was released
after the decision.
"""

from __future__ import annotations

import asyncio
import dataclasses
import re
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import pytest
from msgspec.structs import replace
from tests.support.admin.turns import turn_on, write_old_journal
from tests.support.node import fake_nodes
from tests.support.node.fake_nodes import EXECUTOR_KEY, FakeNodes, never
from tests.support.protocol.ledger_builder import LedgerBuilder

from acp_harness.simulation.signatures import FastKey
from replication._util.codec import encode
from replication.admin.executor import executor as module
from replication.admin.executor import schedule, voters
from replication.admin.executor.actions import ActionHandler, ActionRequest, ActionResult
from replication.admin.executor.executor import Executor
from replication.admin.executor.journal import Attempt, Journal
from replication.api.client.async_client import AsyncClient
from replication.api.messages.voting import ExecutionOutcome, ProposalInfo
from replication.enforcer.gate import sync
from replication.enforcer.gate.sources import node_sources
from replication.enforcer.gate.sync import Progress, StatusListSync
from replication.errors import ConflictError, NotFoundError, StorageError, UnavailableError, UnknownNodeError
from replication.protocol.schema.epochs import Remove, UpdateRules
from replication.verify import verify_certificate

VOTERS = ("m1", "m2", "m3", "m4")
BYZANTINE = "m1"
HONEST = "m2"


@dataclass
class ExecutorSetup:
    """An executor's journal and voters, and the actions that the executor has run."""

    nodes: FakeNodes
    journal: Journal
    executed: list[str] = field(default_factory=list)
    outcome: ExecutionOutcome = ExecutionOutcome.SUCCEEDED

    async def act(self, request: ActionRequest, _seconds: float) -> ActionResult:
        self.executed.append(f"{request.action} {request.target}")
        return ActionResult(self.outcome)

    def executor(
        self,
        act: ActionHandler | None = None,
        *,
        key: Any = EXECUTOR_KEY,
        actions: Collection[str] = (),
        retry: Collection[str] = (),
    ) -> Executor:
        """Create an executor that uses the existing journal, as after a restart."""
        return Executor(
            cast("AsyncClient", self.nodes),
            "fence-1",
            key,
            self.journal,
            act or self.act,
            StatusListSync(self.nodes.builder.genesis),
            actions=actions,
            retry=retry,
        )

    def undelivered(self) -> list[Attempt]:
        return [attempt for attempt in self.journal.unreported() if not attempt.is_delivered]

    def run_rounds(self, count: int = 1, **options: Any) -> Executor:
        """Create an executor and run it for `count` rounds."""
        executor = self.executor(**options)

        async def work() -> None:
            for _ in range(count):
                await run_round(executor)

        asyncio.run(work())
        return executor


@pytest.fixture
def setup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fast_signatures: None) -> Iterator[ExecutorSetup]:
    monkeypatch.setattr(schedule, "RETRY_SECONDS", 0.0)
    monkeypatch.setattr(module, "RESEND_SECONDS", 0.0)
    monkeypatch.setattr(module, "POLL_SECONDS", 0.02)
    nodes = FakeNodes()
    monkeypatch.setattr(sync, "POLL_SECONDS", 0.02)
    with Journal(tmp_path / "log") as log:
        yield ExecutorSetup(nodes, log)


async def run_round(executor: Executor) -> None:
    """Fetch the status list from every voter, run the pending actions, and deliver the receipts."""
    list_sync = executor.status_sync

    async def pull() -> None:
        for source in node_sources(executor.client, list_sync.known):
            await list_sync._attempt(list_sync.sources.setdefault(source.name, Progress(source)))

    await pull()
    list_sync.hurry = lambda: executor._tasks.create_task(pull())
    for _ in range(2):
        async with asyncio.TaskGroup() as executor._tasks:
            executor._round()


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.005)


@asynccontextmanager
async def running_executor(executor: Executor) -> AsyncIterator[None]:
    work = asyncio.create_task(executor.run())
    try:
        yield
    finally:
        work.cancel()
        await asyncio.gather(work, return_exceptions=True)


def unavailable(*_arguments: object) -> None:
    """Simulate a request to a voter that is unreachable."""
    raise UnavailableError("unavailable")


# Choosing the actions to execute.


def test_executor_runs_approved_actions_and_reports_receipts(setup: ExecutorSetup) -> None:
    proposals = [setup.nodes.decide(line) for line in ("terminate agent-7", "escalate agent-8")]
    setup.run_rounds(2)
    assert sorted(setup.executed) == ["escalate agent-8", "terminate agent-7"]
    assert [setup.nodes.status(proposal) for proposal in proposals] == ["executed"] * 2


def test_executor_with_slow_clock_sends_valid_receipt(setup: ExecutorSetup) -> None:
    """The cluster permanently rejects a receipt that is dated before the decision."""
    setup.nodes.builder.block(after_ms=time.time_ns() // 1_000_000 + 4900 - setup.nodes.builder.now_ms)
    proposal = setup.nodes.decide("terminate agent-7")
    setup.run_rounds(2)
    assert (setup.executed, setup.nodes.status(proposal)) == (["terminate agent-7"], "executed")


def test_executor_with_one_byzantine_voter_runs_all_actions(setup: ExecutorSetup) -> None:
    setup.nodes.behind = {BYZANTINE}
    setup.nodes.overrides[BYZANTINE, "certificate"] = lambda _: "{}"
    setup.nodes.decide("terminate agent-7")
    setup.nodes.decide("escalate agent-8")
    setup.run_rounds()
    assert sorted(setup.executed) == ["escalate agent-8", "terminate agent-7"]


def test_forged_certificate_does_not_delay_executor(setup: ExecutorSetup, caplog: pytest.LogCaptureFixture) -> None:
    proposal = setup.nodes.decide("terminate agent-7")
    honest = setup.nodes.text(proposal)
    setup.nodes.overrides[BYZANTINE, "certificate"] = lambda _: honest.replace('"approve"', '"reject"')
    setup.run_rounds()
    assert setup.executed == ["terminate agent-7"]
    assert "Cannot execute" not in caplog.text


def test_executor_does_not_run_action_when_its_evidence_is_missing(setup: ExecutorSetup) -> None:
    certificate = setup.nodes.text(setup.nodes.decide("terminate agent-7"))
    for voter in VOTERS:
        setup.nodes.overrides[voter, "certificate"] = lambda _: re.sub(
            r'"disclosure":.*"disclosure"},', "", certificate
        )
    setup.run_rounds()
    assert setup.executed == []
    setup.nodes.overrides = {(BYZANTINE, "certificate"): setup.nodes.overrides[BYZANTINE, "certificate"]}
    setup.run_rounds()
    assert setup.executed == ["terminate agent-7"]


def test_executor_rejects_certificate_for_different_decision(setup: ExecutorSetup) -> None:
    setup.nodes.decide("terminate agent-7")
    other = setup.nodes.decide("quarantine agent-8")
    text = setup.nodes.text(other)
    for voter in VOTERS:
        setup.nodes.overrides[voter, "certificate"] = lambda _: text
    setup.run_rounds()
    receipt = setup.nodes.proposal("prop-0002").receipts[0]
    assert (setup.executed, receipt.outcome) == ([], "failed")
    assert receipt.detail.startswith("not run, because the decision is not verified")


def test_executor_with_action_filter_skips_other_actions(setup: ExecutorSetup) -> None:
    setup.nodes.decide("escalate agent-7")
    setup.nodes.decide("terminate agent-8")
    setup.run_rounds(actions=["terminate"])
    assert setup.executed == ["terminate agent-8"]


def test_executor_with_unregistered_key_runs_no_actions(setup: ExecutorSetup, caplog: pytest.LogCaptureFixture) -> None:
    setup.nodes.decide("terminate agent-7")
    setup.run_rounds(key=FastKey("another"))
    assert setup.executed == []
    assert "fence-1 is not registered with this key as an executor in epoch 1" in caplog.text


# Decisions that a later decision overrides.


def test_executor_skips_proposals_that_need_no_execution(setup: ExecutorSetup) -> None:
    proposals = [setup.nodes.decide(f"{action} agent-7") for action in ("quarantine", "restrict", "release")]
    setup.nodes.decide("terminate agent-7", reject=True)
    setup.run_rounds()
    assert (setup.executed, {setup.nodes.status(proposal) for proposal in proposals}) == ([], {"executed"})


def test_executor_ignores_stale_status_list_from_one_voter(
    setup: ExecutorSetup, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first voter to respond after startup serves a status list from just before a release."""
    monkeypatch.setattr(voters, "CALL_SECONDS", 0.02)
    setup.nodes.decide("terminate agent-7")
    setup.nodes.behind = {BYZANTINE}
    setup.nodes.decide("release agent-7")
    setup.nodes.overrides = {(voter, "list"): unavailable for voter in VOTERS[1:]}
    setup.run_rounds()
    setup.nodes.overrides.clear()
    setup.run_rounds()
    assert setup.executed == []


@pytest.mark.parametrize("ending", ["release", "execution"])
def test_executor_ignores_stale_status_list_from_a_faulty_and_a_lagging_voter(
    setup: ExecutorSetup, ending: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    setup.nodes.decide("terminate agent-7")
    setup.nodes.behind = {BYZANTINE, HONEST}
    if ending == "release":
        setup.nodes.decide("release agent-7")
    else:
        setup.run_rounds()
        assert setup.executed.pop() == "terminate agent-7"
    monkeypatch.setattr(voters, "CALL_SECONDS", 0.02)
    setup.nodes.overrides = {(voter, "list"): unavailable for voter in VOTERS[2:]}
    assert [due.action for due in setup.run_rounds().status_sync.due()] == ["terminate"]
    assert setup.executed == []


def test_block_that_leaves_the_status_list_alone_delays_no_action(setup: ExecutorSetup) -> None:
    setup.nodes.decide("terminate agent-7")
    executor = setup.executor()
    asyncio.run(executor.status_sync.pull(Progress(node_sources(executor.client, executor.status_sync.known)[0])))
    setup.nodes.decide("terminate agent-8", reject=True)
    asyncio.run(run_round(executor))
    assert setup.executed == ["terminate agent-7"]


def test_executor_believes_no_older_block_in_place_of_the_confirmed_one(
    setup: ExecutorSetup, monkeypatch: pytest.MonkeyPatch
) -> None:
    setup.nodes.decide("terminate agent-7")
    stale = encode(setup.nodes.builder.committed[-1].certificate)
    setup.nodes.behind = {BYZANTINE}
    setup.nodes.decide("release agent-7")
    serve = setup.nodes.get_status_list_file

    async def lie(name: str, *waiting: object, **options: Any) -> Any:
        return stale if name.startswith("commit") else await serve(name, *waiting, **options)

    monkeypatch.setattr(setup.nodes, "get_status_list_file", lie)
    setup.nodes.overrides = {(voter, "list"): unavailable for voter in VOTERS[1:]}
    setup.run_rounds()
    assert setup.executed == []


def test_executor_without_quorum_waits_until_the_voters_confirm_the_decision(setup: ExecutorSetup) -> None:
    setup.nodes.decide("escalate agent-7")
    setup.nodes.has_quorum = False
    setup.run_rounds()
    assert setup.executed == []
    setup.nodes.has_quorum = True
    setup.run_rounds()
    assert setup.executed == ["escalate agent-7"]


def test_executor_cancels_action_if_agent_is_released_during_certificate_fetch(setup: ExecutorSetup) -> None:
    executor = setup.executor()
    text = setup.nodes.text(setup.nodes.decide("terminate agent-7"))

    async def late(_proposal: str) -> str:
        setup.nodes.decide("release agent-7")
        await executor.status_sync.pull(Progress(executor.status_sync.sources[HONEST].source))
        return text

    setup.nodes.overrides = {(voter, "certificate"): late for voter in VOTERS}
    asyncio.run(run_round(executor))
    assert (setup.executed, len(setup.nodes.recipients("certificate"))) == ([], 1)


def test_executor_with_expired_status_list_runs_no_actions(
    setup: ExecutorSetup, monkeypatch: pytest.MonkeyPatch
) -> None:
    setup.nodes.decide("terminate agent-7")
    monkeypatch.setattr(fake_nodes, "attest_head", lambda *_: None)
    assert [due.action for due in setup.run_rounds().status_sync.due()] == ["terminate"]
    assert setup.executed == []


def test_superseded_action_does_not_run_again_after_a_restart(setup: ExecutorSetup) -> None:
    """Protocol 3 lacks the outcome, so only the journal knows. The receipt follows when the cluster has it."""
    setup.outcome = ExecutionOutcome.FAILED
    escalation, _ = (setup.nodes.decide(f"{action} agent-7") for action in ("escalate", "terminate"))
    setup.run_rounds(2)
    setup.outcome = ExecutionOutcome.SUCCEEDED
    setup.run_rounds(2)
    assert [line.split()[0] for line in setup.executed[:3]] == ["escalate", "escalate", "terminate"]
    assert (setup.executed.count("escalate agent-7"), setup.nodes.receipts(escalation)) == (2, ["failed"] * 2)
    for version in 3, 4:
        setup.nodes.change(UpdateRules(dataclasses.replace(setup.nodes.builder.epoch.rules, protocol_version=version)))
    setup.run_rounds()
    proposal = setup.nodes.proposal(escalation)
    assert (proposal.is_superseded, proposal.receipts[-1].outcome) == (True, "superseded")
    assert proposal.receipts[-1].detail.startswith("prop-0003 (terminate) was waiting")


def test_action_from_before_protocol_4_does_not_run_after_a_later_one(setup: ExecutorSetup) -> None:
    escalation, _, _ = map(setup.nodes.decide, ("escalate agent-7", "terminate agent-7", "escalate agent-8"))
    setup.nodes.decide("quarantine agent-8")
    setup.run_rounds(actions=["terminate"])
    setup.run_rounds()
    assert setup.executed == ["terminate agent-7", "escalate agent-8"]
    assert setup.nodes.proposal(escalation).receipts[0].detail == "not run, because the later prop-0003 is executed"


def test_executor_rejects_certificate_forged_with_retired_keys(setup: ExecutorSetup) -> None:
    proposal = setup.nodes.decide("terminate agent-7")
    thief = LedgerBuilder()
    others = [thief.proposal("terminate", "agent-8") for _ in range(2)]
    thief.block(thief.batch(*others), *thief.votes(others[1], approve="m1 m2 m3"))
    forged = thief.certificate(2).decode()
    setup.nodes.overrides = {(voter, "certificate"): lambda _: forged for voter in VOTERS}
    assert verify_certificate(forged, thief.genesis, setup.run_rounds().status_sync.known).proposal_id == proposal
    assert setup.executed == []


# Receipts and retries.


def test_executor_resends_dropped_receipt_without_repeating_action(setup: ExecutorSetup) -> None:
    proposal = setup.nodes.decide("terminate agent-7")
    for voter in VOTERS:
        setup.nodes.overrides[voter, "report"] = lambda _: setup.nodes.proposal(proposal)
    executor = setup.executor()
    asyncio.run(run_round(executor))
    assert (setup.executed, setup.nodes.status(proposal)) == (["terminate agent-7"], "decided")
    setup.nodes.overrides.clear()
    for _ in range(200):  # Repeat until the resend delay has passed.
        asyncio.run(run_round(executor))
        if setup.nodes.status(proposal) == "executed":
            break
    assert (setup.executed, setup.nodes.status(proposal)) == (["terminate agent-7"], "executed")


def test_executor_delivers_pending_receipt_after_restart(setup: ExecutorSetup) -> None:
    proposal = setup.nodes.decide("terminate agent-7")

    for voter in VOTERS:
        setup.nodes.overrides[voter, "report"] = unavailable
    setup.run_rounds()
    assert len(setup.undelivered()) == 1
    setup.nodes.overrides.clear()
    setup.nodes.decide("release agent-7")  # The terminate action is no longer pending.
    setup.run_rounds(2)
    assert setup.executed == ["terminate agent-7"]
    assert (setup.nodes.status(proposal), setup.undelivered()) == ("executed", [])


@pytest.mark.parametrize("lie", ["refusal", "acceptance"])
def test_executor_keeps_receipt_that_only_one_voter_has_answered(
    setup: ExecutorSetup, lie: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(voters.ExecutorLink, "_voters", lambda _: list(VOTERS))
    proposal = setup.nodes.decide("terminate agent-7")
    setup.outcome = ExecutionOutcome.FAILED

    def answer(_signed: Any) -> ProposalInfo:
        if lie == "refusal":
            raise ConflictError("full", reason="TOO_MANY_RECEIPTS")
        return setup.nodes.proposal(proposal)

    setup.nodes.overrides = {(voter, "report"): answer if voter == BYZANTINE else unavailable for voter in VOTERS}
    setup.run_rounds()
    assert (bool(setup.nodes.recipients("report", BYZANTINE)), setup.undelivered()[0].id) == (True, 1)


def test_executor_masks_a_detail_from_its_journal_before_it_signs(setup: ExecutorSetup) -> None:
    def note(signed: Any) -> None:
        details.add(signed.record.detail)
        raise NotFoundError("not in the audit log", reason="UNKNOWN_PROPOSAL")

    details: set[str] = set()
    setup.journal.start_attempt(turn_on("ab" * 32))
    setup.journal.finish_attempt(turn_on("ab" * 32), ExecutionOutcome.SUCCEEDED, "pwd=hunter2", 1)
    setup.nodes.overrides = {(voter, "report"): note for voter in VOTERS}
    setup.run_rounds()
    assert details == {"pwd=[masked:password]"}


def test_executor_keeps_receipt_that_has_only_unverified_answers(setup: ExecutorSetup) -> None:
    proposal = setup.nodes.decide("terminate agent-7")
    for voter in VOTERS:
        setup.nodes.overrides[voter, "report"] = lambda _: replace(setup.nodes.proposal(proposal), verified=False)
    setup.run_rounds()
    assert len(setup.undelivered()) == 1


def test_executor_with_receipt_for_unknown_proposal_retries_only_while_the_action_is_pending(
    setup: ExecutorSetup,
) -> None:
    def unknown(_receipt: object) -> None:
        raise NotFoundError("not in the audit log", reason="UNKNOWN_PROPOSAL")

    setup.nodes.decide("terminate agent-7")
    lost = "ab" * 32
    setup.journal.start_attempt(turn_on(lost))
    setup.journal.finish_attempt(turn_on(lost), ExecutionOutcome.SUCCEEDED, "", 1)
    for voter in VOTERS:
        setup.nodes.overrides[voter, "report"] = unknown
    setup.run_rounds(2)
    assert [attempt.digest == lost for attempt in setup.undelivered()] == [False]


def test_rejected_receipt_does_not_make_executor_repeat_action(setup: ExecutorSetup) -> None:
    setup.nodes.decide("terminate agent-7")

    def full(_receipt: object) -> None:
        raise ConflictError("full", reason="TOO_MANY_RECEIPTS")

    for voter in VOTERS:
        setup.nodes.overrides[voter, "report"] = full
    setup.run_rounds(5)
    assert setup.executed == ["terminate agent-7"]


def test_executor_retries_beyond_the_limit_on_receipts_with_a_bounded_journal(setup: ExecutorSetup) -> None:
    proposal = setup.nodes.decide("terminate agent-7")
    setup.outcome = ExecutionOutcome.FAILED
    setup.run_rounds(7)
    assert (len(setup.executed), len(setup.journal.attempts()), len(setup.nodes.recipients("report"))) == (14, 9, 8 * 3)
    setup.outcome = ExecutionOutcome.SUCCEEDED
    setup.run_rounds(2)
    assert (setup.nodes.receipts(proposal), setup.journal.attempts()) == (["failed"] * 8 + ["succeeded"], [])


def test_action_that_release_0_5_gave_up_resumes_only_with_the_retry_option(
    setup: ExecutorSetup, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    first, second = (setup.nodes.proposal(setup.nodes.decide(f"escalate agent-{number}")) for number in (7, 8))
    write_old_journal(tmp_path / "old", {first.digest: ["failed"] * 4, second.digest: ["failed"] * 3})
    with Journal(tmp_path / "old") as setup.journal:
        for _ in range(2):
            setup.run_rounds(2)
        assert (setup.executed, f"--retry {first.id}" in caplog.text) == (["escalate agent-8"], True)
        setup.run_rounds(retry=[first.id])
    assert setup.executed == ["escalate agent-8", "escalate agent-7"]


# Concurrent actions.


@dataclass
class BlockingHandler:
    """An action handler that blocks until the test releases each action."""

    running: dict[str, asyncio.Event] = field(default_factory=dict)
    started: list[str] = field(default_factory=list)

    async def act(self, request: ActionRequest, _seconds: float) -> ActionResult:
        name = f"{request.action} {request.target}"
        self.started.append(name)
        assert request.target not in {other.split()[1] for other in self.running}, (
            "two actions ran concurrently on one target"
        )
        self.running[name] = asyncio.Event()
        try:
            await self.running[name].wait()
        finally:
            del self.running[name]
        return ActionResult(ExecutionOutcome.SUCCEEDED)


def test_slow_executor_action_delays_only_actions_on_the_same_agent(
    setup: ExecutorSetup, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next action on a target starts as soon as the previous action ends, without waiting for a poll."""
    monkeypatch.setattr(module, "POLL_SECONDS", 600)
    blocking = BlockingHandler()
    nodes = setup.nodes

    async def run() -> None:
        async with running_executor(setup.executor(blocking.act)):
            first = nodes.decide("terminate agent-1")
            await wait_until(lambda: blocking.started == ["terminate agent-1"])
            second = nodes.decide("escalate agent-1")
            other = nodes.decide("terminate agent-2")
            await wait_until(lambda: "terminate agent-2" in blocking.running)
            blocking.running["terminate agent-2"].set()
            await wait_until(lambda: nodes.status(other) == "executed")
            nodes.decide("terminate agent-3")
            await wait_until(lambda: "terminate agent-3" in blocking.running)
            assert blocking.started == [f"terminate agent-{number}" for number in (1, 2, 3)]
            blocking.running["terminate agent-1"].set()
            await wait_until(lambda: "escalate agent-1" in blocking.running)
            blocking.running["escalate agent-1"].set()
            await wait_until(lambda: {nodes.status(first), nodes.status(second)} == {"executed"})

    asyncio.run(run())
    assert sorted(blocking.started) == sorted({*blocking.started}), "an action ran twice"


def test_executor_stops_when_journal_write_fails(setup: ExecutorSetup, monkeypatch: pytest.MonkeyPatch) -> None:
    """An executor that cannot record its results must not continue."""
    setup.nodes.decide("terminate agent-1")

    def refuse(*_arguments: object) -> None:
        raise StorageError("the disk is full")

    monkeypatch.setattr(Journal, "finish_attempt", refuse)
    with pytest.raises(ExceptionGroup) as caught:
        asyncio.run(asyncio.wait_for(setup.executor().run(), 60))
    assert caught.group_contains(StorageError)


# Unresponsive voters and membership changes.


def test_executor_with_unresponsive_voter_still_executes_action(setup: ExecutorSetup) -> None:
    for method in ("list", "certificate", "report"):
        setup.nodes.overrides.clear()
        setup.nodes.overrides[BYZANTINE, method] = never
        proposal = setup.nodes.decide(f"terminate {method}")

        async def run(proposal: str = proposal) -> None:
            async with running_executor(setup.executor()):
                await wait_until(lambda: setup.nodes.status(proposal) == "executed")

        asyncio.run(run())


def test_executor_keeps_running_when_voter_is_removed(setup: ExecutorSetup, caplog: pytest.LogCaptureFixture) -> None:
    """The client can raise `UnknownNodeError` for the removed voter in any request."""
    blocking = BlockingHandler()
    nodes = setup.nodes

    def unknown(*_arguments: object) -> None:
        raise UnknownNodeError("there is no such voter")

    async def run() -> None:
        async with running_executor(setup.executor(blocking.act)):
            first = nodes.decide("terminate agent-1")
            second = nodes.decide("terminate agent-2")
            await wait_until(lambda: len(blocking.running) == 2)
            for method in ("list", "certificate", "report"):
                nodes.overrides[BYZANTINE, method] = unknown
            blocking.running["terminate agent-1"].set()
            await wait_until(lambda: nodes.status(first, HONEST) == "executed")
            await wait_until(lambda: "there is no such voter" in caplog.text)
            nodes.change(Remove(BYZANTINE))
            blocking.running["terminate agent-2"].set()
            await wait_until(lambda: nodes.status(second, HONEST) == "executed")
            asked = len(nodes.recipients("list", BYZANTINE))
            others = len(nodes.recipients("list", HONEST))
            await wait_until(lambda: len(nodes.recipients("list", HONEST)) > others + 5)
            assert len(nodes.recipients("list", BYZANTINE)) <= asked + 1, "the removed voter is still being polled"

    asyncio.run(run())


def test_executor_polls_newly_added_voter(setup: ExecutorSetup) -> None:
    async def run() -> None:
        async with running_executor(setup.executor()):
            await wait_until(lambda: set(VOTERS) <= {voter for voter, _ in setup.nodes.requests})
            setup.nodes.add("m5")
            await wait_until(lambda: setup.nodes.recipients("list", "m5"))

    asyncio.run(run())
