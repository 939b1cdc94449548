"""An executor among voters of which some lie, lag behind or hang: no voter's word is enough for anything,
nothing is done twice, and who was released is not ended by an old decision.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import pytest
from tests.support import record_nodes
from tests.support.ledger_builder import LedgerBuilder
from tests.support.record_nodes import EXECUTOR_KEY, RecordNodes, never

from acp_harness.simulation.signatures import FastKey
from replication.api.messages import ExecutionOutcome
from replication.client.async_client import AsyncClient
from replication.client.errors import (
    ConflictError,
    UnavailableError,
    UnknownNodeError,
)
from replication.errors import StorageError
from replication.executor import executor as module
from replication.executor.executor import Act, Executor, Order, Result
from replication.executor.journal import ActionLog
from replication.gate import sync
from replication.gate.sources import nodes_of
from replication.gate.sync import Progress, StatusListSync
from replication.schema.epochs import Remove
from replication.verify import verify_certificate

VOTERS = ("m1", "m2", "m3", "m4")
LIAR = "m1"
LATE = "m2"


@dataclass
class Bench:
    """The executor, its voters, and what it did."""

    nodes: RecordNodes
    log: ActionLog
    acts: list[str] = field(default_factory=list)
    outcome: ExecutionOutcome = ExecutionOutcome.SUCCEEDED

    async def act(self, order: Order) -> Result:
        self.acts.append(f"{order.action} {order.target}")
        return Result(self.outcome)

    def executor(
        self,
        act: Act | None = None,
        *,
        key: Any = EXECUTOR_KEY,
        actions: Collection[str] = (),
        retry: Collection[str] = (),
    ) -> Executor:
        """An executor with the same log, as after a restart."""
        return Executor(
            cast("AsyncClient", self.nodes),
            "fence-1",
            key,
            self.log,
            act or self.act,
            StatusListSync(self.nodes.book.genesis),
            actions=actions,
            retry=retry,
        )

    def rounds(self, count: int = 1, **options: Any) -> Executor:
        """Have one executor look at all voters so often."""
        executor = self.executor(**options)

        async def work() -> None:
            for _ in range(count):
                await one_round(executor)

        asyncio.run(work())
        return executor


@pytest.fixture
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fast_signatures: None) -> Iterator[Bench]:
    monkeypatch.setattr(module, "FIRST_RETRY_SECONDS", 0.0)
    monkeypatch.setattr(module, "POLL_SECONDS", 0.02)
    nodes = RecordNodes()
    monkeypatch.setattr(sync, "POLL_SECONDS", 0.02)
    with ActionLog(tmp_path / "log") as log:
        yield Bench(nodes, log)


async def one_round(executor: Executor) -> None:
    """Ask each voter for the list, act, and report."""
    following = executor.follower
    for source in nodes_of(executor.client, following.known.latest):
        await following._attempt(following.sources.setdefault(source.name, Progress(source)))
    for _ in range(2):
        async with asyncio.TaskGroup() as executor._tasks:
            executor._begin()


async def comes(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.005)


@asynccontextmanager
async def at_work(executor: Executor) -> AsyncIterator[None]:
    work = asyncio.create_task(executor.run())
    try:
        yield
    finally:
        work.cancel()
        await asyncio.gather(work, return_exceptions=True)


def down(*_question: object) -> None:
    """The answer of a voter that is gone."""
    raise UnavailableError("down")


# ---------------------------------------------------------------------------------------- what is carried out


def test_what_is_decided_is_done_and_reported(bench: Bench) -> None:
    proposals = [bench.nodes.decide(line) for line in ("terminate agent-7", "escalate agent-8")]
    bench.rounds(2)
    assert sorted(bench.acts) == ["escalate agent-8", "terminate agent-7"]
    assert [bench.nodes.status(proposal) for proposal in proposals] == ["executed"] * 2


def test_a_receipt_of_a_slow_clock_counts(bench: Bench) -> None:
    """What is said to have been done before it was decided is refused for good, and clocks differ."""
    bench.nodes.book.block(after_ms=time.time_ns() // 1_000_000 + 4900 - bench.nodes.book.now_ms)
    proposal = bench.nodes.decide("terminate agent-7")
    bench.rounds(2)
    assert (bench.acts, bench.nodes.status(proposal)) == (["terminate agent-7"], "executed")


def test_one_voter_hides_nothing(bench: Bench) -> None:
    bench.nodes.behind = {LIAR}
    bench.nodes.lies[LIAR, "certificate"] = lambda _: "{}"
    bench.nodes.decide("terminate agent-7")
    bench.nodes.decide("escalate agent-8")
    bench.rounds()
    assert sorted(bench.acts) == ["escalate agent-8", "terminate agent-7"]


def test_a_forged_certificate_holds_up_nothing(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    proposal = bench.nodes.decide("terminate agent-7")
    honest = bench.nodes.text(proposal)
    bench.nodes.lies[LIAR, "certificate"] = lambda _: honest.replace('"approve"', '"reject"')
    bench.rounds()
    assert bench.acts == ["terminate agent-7"]
    assert "is not acted upon" not in caplog.text


def test_nothing_is_done_without_the_evidence(bench: Bench) -> None:
    whole = bench.nodes.text(bench.nodes.decide("terminate agent-7"))
    for voter in VOTERS:
        bench.nodes.lies[voter, "certificate"] = lambda _: re.sub(r'"disclosure":.*"disclosure"},', "", whole)
    bench.rounds()
    assert bench.acts == []
    bench.nodes.lies = {(LIAR, "certificate"): bench.nodes.lies[LIAR, "certificate"]}
    bench.rounds()
    assert bench.acts == ["terminate agent-7"]


def test_the_certificate_of_another_decision_is_not_acted_upon(bench: Bench) -> None:
    bench.nodes.decide("terminate agent-7")
    other = bench.nodes.decide("quarantine agent-8")
    text = bench.nodes.text(other)
    for voter in VOTERS:
        bench.nodes.lies[voter, "certificate"] = lambda _: text
    bench.rounds(2)
    assert (bench.acts, bench.nodes.questions("report")) == ([], [])


def test_what_an_executor_is_not_for_is_not_acted_upon(bench: Bench) -> None:
    bench.nodes.decide("escalate agent-7")
    bench.nodes.decide("terminate agent-8")
    bench.rounds(actions=["terminate"])
    assert bench.acts == ["terminate agent-8"]


def test_only_an_executor_of_the_record_acts(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    bench.nodes.decide("terminate agent-7")
    bench.rounds(key=FastKey("another"))
    assert bench.acts == []
    assert "fence-1 is no executor of epoch 1 with this key" in caplog.text


# --------------------------------------------------------------------------------- what a later one overtakes


def test_what_the_list_carries_out_and_what_was_rejected_is_not_acted_upon(bench: Bench) -> None:
    proposals = [bench.nodes.decide(f"{action} agent-7") for action in ("quarantine", "restrict", "release")]
    bench.nodes.decide("terminate agent-7", reject=True)
    bench.rounds()
    assert (bench.acts, {bench.nodes.status(proposal) for proposal in proposals}) == ([], {"executed"})


def test_one_voter_alone_has_nothing_done(bench: Bench) -> None:
    """To an executor that starts, it shows a list from just before a release; and it is the first to answer."""
    bench.nodes.decide("terminate agent-7")
    bench.nodes.behind = {LIAR}
    bench.nodes.decide("release agent-7")
    bench.nodes.lies = {(voter, "list"): down for voter in VOTERS[1:]}
    bench.rounds()
    bench.nodes.lies.clear()
    bench.rounds()
    assert bench.acts == []


def test_a_release_stops_an_order_whose_certificate_is_on_its_way(bench: Bench) -> None:
    executor = bench.executor()
    text = bench.nodes.text(bench.nodes.decide("terminate agent-7"))

    async def late(_proposal: str) -> str:
        bench.nodes.decide("release agent-7")
        await executor.follower.pull(Progress(executor.follower.sources[LATE].source))
        return text

    bench.nodes.lies = {(voter, "certificate"): late for voter in VOTERS}
    asyncio.run(one_round(executor))
    assert (bench.acts, len(bench.nodes.questions("certificate"))) == ([], 2)


def test_nothing_is_done_by_a_list_that_is_too_old(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    bench.nodes.decide("terminate agent-7")
    monkeypatch.setattr(record_nodes, "fresh_of", lambda *_: None)
    assert [due.action for due in bench.rounds().follower.due()] == ["terminate"]
    assert bench.acts == []


def test_an_order_that_waits_for_a_retry_is_not_overtaken(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "FIRST_RETRY_SECONDS", 600)
    bench.outcome = ExecutionOutcome.FAILED
    for action in ("escalate", "terminate"):
        bench.nodes.decide(f"{action} agent-7")
    bench.rounds(2)
    assert bench.acts == ["escalate agent-7"]


def test_retired_keys_cannot_put_another_decision_under_its_id(bench: Bench) -> None:
    proposal = bench.nodes.decide("terminate agent-7")
    thief = LedgerBuilder()
    others = [thief.proposal("terminate", "agent-8") for _ in range(2)]
    thief.block(thief.batch(*others), *thief.votes(others[1], approve="m1 m2 m3"))
    forged = thief.certificate(2).decode()
    bench.nodes.lies = {(voter, "certificate"): lambda _: forged for voter in VOTERS}
    assert verify_certificate(forged, thief.genesis, bench.rounds().follower.known).proposal_id == proposal
    assert bench.acts == []


# --------------------------------------------------------------------------------------------------- receipts


def test_a_voter_that_swallows_a_receipt_has_nothing_done_again(bench: Bench) -> None:
    proposal = bench.nodes.decide("terminate agent-7")
    for voter in VOTERS:
        bench.nodes.lies[voter, "report"] = lambda _: None
    executor = bench.executor()
    asyncio.run(one_round(executor))
    assert (bench.acts, bench.nodes.status(proposal)) == (["terminate agent-7"], "decided")
    bench.nodes.lies.clear()
    for _ in range(200):  # until it may be brought again
        asyncio.run(one_round(executor))
        if bench.nodes.status(proposal) == "executed":
            break
    assert (bench.acts, bench.nodes.status(proposal)) == (["terminate agent-7"], "executed")


def test_a_receipt_that_nobody_took_is_brought_later_and_after_a_restart(bench: Bench) -> None:
    proposal = bench.nodes.decide("terminate agent-7")

    for voter in VOTERS:
        bench.nodes.lies[voter, "report"] = down
    bench.rounds()
    assert len(bench.log.undelivered()) == 1
    bench.nodes.lies.clear()
    bench.nodes.decide("release agent-7")  # nobody lists the terminate as due any more
    bench.rounds(2)
    assert bench.acts == ["terminate agent-7"]
    assert (bench.nodes.status(proposal), bench.log.undelivered()) == ("executed", [])


def test_a_proposal_that_takes_no_more_receipts_is_acted_upon_once(bench: Bench) -> None:
    bench.nodes.decide("terminate agent-7")

    def full(_receipt: object) -> None:
        raise ConflictError("full", reason="TOO_MANY_RECEIPTS")

    for voter in VOTERS:
        bench.nodes.lies[voter, "report"] = full
    bench.rounds(5)
    assert bench.acts == ["terminate agent-7"]


def test_giving_up_is_said(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    bench.nodes.decide("terminate agent-7")
    bench.outcome = ExecutionOutcome.FAILED
    asyncio.run(until_given_up(bench, caplog, 1))
    assert bench.acts == ["terminate agent-7"] * module.MAX_ATTEMPTS
    assert bench.nodes.receipts("prop-0002") == ["failed"] * module.MAX_ATTEMPTS


async def until_given_up(
    bench: Bench, caplog: pytest.LogCaptureFixture, count: int, retry: Collection[str] = ()
) -> None:
    caplog.clear()
    async with at_work(bench.executor(retry=retry)):
        await comes(lambda: caplog.text.count("is given up") == count)


def test_what_is_given_up_is_tried_again_when_somebody_asks(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    first, second = (bench.nodes.decide(f"terminate {target}") for target in ("agent-7", "agent-8"))
    bench.outcome = ExecutionOutcome.FAILED
    asyncio.run(until_given_up(bench, caplog, 2))
    bench.acts.clear()
    asyncio.run(until_given_up(bench, caplog, 2, retry=[first, "prop-0099"]))
    assert bench.acts == ["terminate agent-7"] * module.MAX_ATTEMPTS, "once, and nothing else"
    bench.acts.clear()
    bench.outcome = ExecutionOutcome.SUCCEEDED
    bench.rounds()
    assert bench.acts == []
    bench.rounds(retry=[second])
    assert bench.acts == ["terminate agent-8"]
    assert [bench.nodes.status(proposal) for proposal in (first, second)] == ["decided", "executed"]


# --------------------------------------------------------------------------------------------- many at a time


@dataclass
class Floor:
    """Actions that go on until they are let go, by action and target."""

    acting: dict[str, asyncio.Event] = field(default_factory=dict)
    begun: list[str] = field(default_factory=list)

    async def act(self, order: Order) -> Result:
        name = f"{order.action} {order.target}"
        self.begun.append(name)
        assert order.target not in {other.split()[1] for other in self.acting}, "two at once on one target"
        self.acting[name] = asyncio.Event()
        try:
            await self.acting[name].wait()
        finally:
            del self.acting[name]
        return Result(ExecutionOutcome.SUCCEEDED)


def test_a_slow_action_holds_up_only_its_target(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """What was decided about it meanwhile follows at once: nobody has to look again."""
    monkeypatch.setattr(module, "POLL_SECONDS", 600)
    floor = Floor()
    nodes = bench.nodes

    async def run() -> None:
        async with at_work(bench.executor(floor.act)):
            first = nodes.decide("terminate agent-1")
            await comes(lambda: floor.begun == ["terminate agent-1"])
            second = nodes.decide("escalate agent-1")
            other = nodes.decide("terminate agent-2")
            await comes(lambda: "terminate agent-2" in floor.acting)
            floor.acting["terminate agent-2"].set()
            await comes(lambda: nodes.status(other) == "executed")
            nodes.decide("terminate agent-3")
            await comes(lambda: "terminate agent-3" in floor.acting)
            assert floor.begun == [f"terminate agent-{number}" for number in (1, 2, 3)]
            floor.acting["terminate agent-1"].set()
            await comes(lambda: "escalate agent-1" in floor.acting)
            floor.acting["escalate agent-1"].set()
            await comes(lambda: {nodes.status(first), nodes.status(second)} == {"executed"})

    asyncio.run(run())
    assert sorted(floor.begun) == sorted({*floor.begun}), "nothing is done twice"


def test_so_many_actions_at_a_time_and_no_more(bench: Bench) -> None:
    count = module.AT_ONCE + 3
    floor = Floor()
    nodes = bench.nodes
    proposals = [nodes.decide(f"terminate agent-{number}") for number in range(count)]

    async def run() -> None:
        async with at_work(bench.executor(floor.act)):
            await comes(lambda: len(floor.acting) == module.AT_ONCE)
            looks = len(nodes.questions("list"))
            await comes(lambda: len(nodes.questions("list")) > looks + 2 * len(VOTERS))
            assert len(floor.begun) == module.AT_ONCE
            while any(nodes.status(proposal) != "executed" for proposal in proposals):
                for event in floor.acting.values():
                    event.set()
                await asyncio.sleep(0.001)

    asyncio.run(run())
    assert len(floor.begun) == count


def test_a_disk_that_fails_during_an_action_ends_the_executor(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever cannot note what was done must not go on."""
    bench.nodes.decide("terminate agent-1")

    def refuse(*_arguments: object) -> None:
        raise StorageError("the disk is full")

    monkeypatch.setattr(ActionLog, "end", refuse)
    with pytest.raises(ExceptionGroup) as caught:
        asyncio.run(asyncio.wait_for(bench.executor().run(), 60))
    assert caught.group_contains(StorageError)


# ------------------------------------------------------------------------ voters that lie, hang, come and go


def test_a_voter_that_hangs_holds_up_nothing(bench: Bench) -> None:
    for method in ("list", "certificate", "report"):
        bench.nodes.lies.clear()
        bench.nodes.lies[LIAR, method] = never
        proposal = bench.nodes.decide(f"terminate {method}")

        async def run(proposal: str = proposal) -> None:
            async with at_work(bench.executor()):
                await comes(lambda: bench.nodes.status(proposal) == "executed")

        asyncio.run(run())


def test_a_voter_that_leaves_ends_nothing(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    """Whenever that is, the client then knows no such voter."""
    floor = Floor()
    nodes = bench.nodes

    def unknown(*_question: object) -> None:
        raise UnknownNodeError("there is no such voter")

    async def run() -> None:
        async with at_work(bench.executor(floor.act)):
            first = nodes.decide("terminate agent-1")
            second = nodes.decide("terminate agent-2")
            await comes(lambda: len(floor.acting) == 2)
            for method in ("list", "certificate", "report"):
                nodes.lies[LIAR, method] = unknown
            floor.acting["terminate agent-1"].set()
            await comes(lambda: nodes.status(first, LATE) == "executed")
            await comes(lambda: "there is no such voter" in caplog.text)
            nodes.change(Remove(LIAR))
            floor.acting["terminate agent-2"].set()
            await comes(lambda: nodes.status(second, LATE) == "executed")
            asked = len(nodes.questions("list", LIAR))
            others = len(nodes.questions("list", LATE))
            await comes(lambda: len(nodes.questions("list", LATE)) > others + 5)
            assert len(nodes.questions("list", LIAR)) <= asked + 1, "nobody asks who is gone"

    asyncio.run(run())


def test_voters_that_came_later_are_followed(bench: Bench) -> None:
    async def run() -> None:
        async with at_work(bench.executor()):
            await comes(lambda: set(VOTERS) <= {who for who, _ in bench.nodes.asked})
            bench.nodes.add("m5")
            await comes(lambda: bench.nodes.questions("list", "m5"))

    asyncio.run(run())
