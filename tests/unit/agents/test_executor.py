"""An executor among members of which some lie, lag behind or hang: no member's word is enough for anything,
nothing is done twice, and what is closed is not opened by an old decision.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from tests.support.book import Book
from tests.support.record_nodes import EXECUTOR_KEY, RecordNodes, epoch_links, listed, never

from acp_lab.simulation.signatures import FastKey
from replication.agents import executor as module
from replication.agents.action_log import ActionLog
from replication.agents.executor import Act, Executor, Order, Result
from replication.agents.gate import Gate, GateFiles, GateState
from replication.api import ExecutionOutcome
from replication.client.async_client import AsyncClient
from replication.client.errors import (
    ConflictError,
    UnavailableError,
    UnknownMemberError,
    UsageError,
)
from replication.errors import StorageError
from replication.identity.epochs import Remove
from replication.verify import Succession, verify_certificate

MEMBERS = ("m1", "m2", "m3", "m4")
LIAR, LATE = "m1", "m2"


@dataclass
class Bench:
    """The executor, its members, and what it did."""

    nodes: RecordNodes
    gate: Gate
    files: GateFiles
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
        """An executor with the same log and gate, as after a restart."""
        return Executor(
            cast("AsyncClient", self.nodes),
            "fence-1",
            key,
            self.log,
            act or self.act,
            self.files,
            actions=actions,
            retry=retry,
        )

    def rounds(self, count: int = 1, **options: Any) -> Executor:
        """Have one executor look at all members so often."""
        executor = self.executor(**options)

        async def work() -> None:
            for _ in range(count):
                await executor.round()

        asyncio.run(work())
        return executor


@pytest.fixture
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fast_signatures: None) -> Iterator[Bench]:
    monkeypatch.setattr(module, "FIRST_RETRY_SECONDS", 0.0)
    monkeypatch.setattr(module, "POLL_SECONDS", 0.02)
    nodes = RecordNodes()
    files = GateFiles(nodes.handle.genesis, tmp_path / "gate")
    with ActionLog(tmp_path / "log") as log:
        yield Bench(nodes, Gate(nodes.handle.genesis, tmp_path / "gate"), files, log)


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
    """The answer of a member that is gone."""
    raise UnavailableError("down")


def due(bench: Bench, proposal_id: str, **changes: str) -> Any:
    """A decision as a member would list it, with lies."""
    facts = vars(listed(bench.nodes.stores[LATE], int(proposal_id.removeprefix("prop-"))))
    return SimpleNamespace(**{**facts, **changes})


# ---------------------------------------------------------------------------------------- what is carried out


def test_what_is_decided_is_done_and_reported(bench: Bench) -> None:
    proposals = [bench.nodes.decide(line) for line in ("quarantine agent-7", "escalate agent-8")]
    bench.rounds(2)
    assert sorted(bench.acts) == ["escalate agent-8", "quarantine agent-7"]
    assert [bench.nodes.status(proposal) for proposal in proposals] == ["executed"] * 2


def test_a_receipt_of_a_slow_clock_counts(bench: Bench) -> None:
    """What is said to have been done before it was decided is refused for good, and clocks differ."""
    years_ms = 100 * 365 * 86_400_000
    bench.nodes.book.block(after_ms=years_ms)
    proposal = bench.nodes.decide("quarantine agent-7")
    bench.rounds(2)
    assert (bench.acts, bench.nodes.status(proposal)) == (["quarantine agent-7"], "executed")


def test_one_member_alone_has_nothing_done(bench: Bench) -> None:
    """It lists what was carried out long ago, with the right certificate, to an executor that starts anew."""
    proposal = bench.nodes.decide("escalate agent-7")
    bench.rounds()
    bench.nodes.lies[LIAR, "due"] = lambda: [due(bench, proposal)]
    bench.acts.clear()
    bench.rounds(3)
    assert bench.acts == []


def test_one_member_hides_nothing(bench: Bench) -> None:
    bench.nodes.lies[LIAR, "due"] = list
    bench.nodes.lies[LIAR, "certificate"] = lambda _: "{}"
    bench.nodes.decide("quarantine agent-7")
    bench.nodes.decide("release agent-8")
    bench.rounds()
    assert sorted(bench.acts) == ["quarantine agent-7", "release agent-8"]


def test_a_forged_certificate_holds_up_nothing(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    proposal = bench.nodes.decide("quarantine agent-7")
    honest = bench.nodes.text(proposal)
    bench.nodes.lies[LIAR, "certificate"] = lambda _: honest.replace('"approve"', '"reject"')
    bench.rounds()
    assert bench.acts == ["quarantine agent-7"]
    assert "is not acted upon" not in caplog.text


def test_whatever_members_list_the_certificate_has_to_authorise_it(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    """All of them lie: the one that was rejected is due, and the other's target is another."""
    rejected = bench.nodes.decide("quarantine agent-7", reject=True)
    approved = bench.nodes.decide("quarantine agent-8")
    for member in MEMBERS:
        bench.nodes.lies[member, "due"] = lambda: [
            due(bench, rejected),
            due(bench, approved, target="agent-9"),
        ]
    bench.rounds(2)
    assert (bench.acts, bench.nodes.questions("report")) == ([], [])
    assert f"{rejected} is not acted upon: its certificate says rejected of {rejected}" in caplog.text
    assert f"{approved} is not acted upon: its certificate says approved of {approved}" in caplog.text


def test_the_certificate_of_another_decision_is_not_acted_upon(bench: Bench) -> None:
    one, other = bench.nodes.decide("quarantine agent-7"), bench.nodes.decide("quarantine agent-8")
    text = bench.nodes.text(other)
    for member in MEMBERS:
        bench.nodes.lies[member, "due"] = lambda: [due(bench, one)]
        bench.nodes.lies[member, "certificate"] = lambda _: text
    bench.rounds(2)
    assert (bench.acts, bench.nodes.questions("report")) == ([], [])


def test_what_an_executor_is_not_for_is_not_acted_upon(bench: Bench) -> None:
    bench.nodes.decide("terminate agent-7")
    bench.nodes.decide("quarantine agent-8")
    bench.rounds(actions=["quarantine"])
    assert bench.acts == ["quarantine agent-8"]


def test_only_an_executor_of_the_record_acts(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    bench.nodes.decide("quarantine agent-7")
    bench.rounds(key=FastKey("another"))
    assert bench.acts == []
    assert "fence-1 is no executor of epoch 1 with this key" in caplog.text
    bench.nodes.handle.genesis = None
    with pytest.raises(UsageError, match="needs the genesis file"):
        bench.executor()


# --------------------------------------------------------------------------------- what a later one overtakes


def test_a_release_is_not_carried_out_after_the_quarantine_that_overtook_it(bench: Bench) -> None:
    """Two executors share the work; the one for releases was away, and knows nothing of the other."""
    release = bench.nodes.decide("release agent-7")
    quarantine = bench.nodes.decide("quarantine agent-7")
    bench.rounds(actions=["quarantine"])
    assert bench.nodes.status(quarantine) == "executed"
    bench.rounds(3, actions=["release"])
    assert bench.acts == ["quarantine agent-7"]
    assert bench.nodes.status(release) == "decided"


def test_who_lags_behind_and_who_lies_do_not_open_together(bench: Bench) -> None:
    """f + 1 members list the release as due: one knows no better, the other acts as if it did not."""
    bench.nodes.decide("release agent-7")
    bench.nodes.behind = {LATE, LIAR}
    bench.nodes.decide("quarantine agent-7")
    for member in MEMBERS[2:]:
        bench.nodes.lies[member, "due"] = never  # they come too late with what they know
        bench.nodes.lies[member, "standing"] = never

    async def run() -> None:
        async with at_work(bench.executor()):
            await comes(lambda: len(bench.nodes.questions("due", LATE)) > 3)

    asyncio.run(run())
    assert bench.acts == []


def test_whoever_shows_a_later_decision_stops_an_order(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    """Three members lag behind: the release is due by all they know. The fourth has proof that it is not."""
    bench.nodes.decide("release agent-7")
    bench.nodes.behind = set(MEMBERS) - {LATE}
    bench.nodes.decide("quarantine agent-7")

    async def run() -> None:
        executor = bench.executor(actions=["release"])
        for member in (LATE, *sorted(bench.nodes.behind)):
            executor._views[member] = module._Heard()
            async with asyncio.TaskGroup() as executor._tasks:
                await executor._look(member, executor._views[member])

    asyncio.run(run())
    assert bench.acts == []
    assert "prop-0002 is not acted upon: prop-0003 has overtaken it" in caplog.text


def test_nobody_is_let_out_while_all_are_closed(bench: Bench) -> None:
    """Neither by an order that the members hold back, nor by one that they should have."""
    for line in ("quarantine *", "release agent-7", "quarantine agent-8"):
        bench.nodes.decide(line)
    bench.rounds(2)
    assert sorted(bench.acts) == ["quarantine *", "quarantine agent-8"]
    for member in MEMBERS:
        bench.nodes.lies[member, "due"] = lambda: [due(bench, "prop-0003")]
    bench.rounds(2)
    assert len(bench.acts) == 2
    bench.nodes.lies.clear()
    bench.nodes.decide("release *")
    bench.rounds(3)
    assert sorted(bench.acts[2:]) == ["release *", "release agent-7"]


# --------------------------------------------------------------------------------------------------- receipts


def test_a_member_that_swallows_a_receipt_has_nothing_done_again(bench: Bench) -> None:
    proposal = bench.nodes.decide("quarantine agent-7")
    for member in MEMBERS:
        bench.nodes.lies[member, "report"] = lambda _: None
    executor = bench.executor()
    asyncio.run(executor.round())
    assert (bench.acts, bench.nodes.status(proposal)) == (["quarantine agent-7"], "decided")
    bench.nodes.lies.clear()
    for _ in range(200):  # until it may be brought again
        asyncio.run(executor.round())
        if bench.nodes.status(proposal) == "executed":
            break
    assert (bench.acts, bench.nodes.status(proposal)) == (["quarantine agent-7"], "executed")


def test_a_receipt_that_nobody_took_is_brought_later_and_after_a_restart(bench: Bench) -> None:
    proposal = bench.nodes.decide("quarantine agent-7")

    for member in MEMBERS:
        bench.nodes.lies[member, "report"] = down
    bench.rounds()
    assert len(bench.log.undelivered()) == 1
    bench.nodes.lies.clear()
    bench.nodes.decide("release agent-7")  # nobody lists the quarantine as due any more
    bench.rounds(2)
    assert bench.acts == ["quarantine agent-7", "release agent-7"]
    assert (bench.nodes.status(proposal), bench.log.undelivered()) == ("executed", [])


def test_a_proposal_that_takes_no_more_receipts_is_acted_upon_once(bench: Bench) -> None:
    bench.nodes.decide("quarantine agent-7")

    def full(_receipt: object) -> None:
        raise ConflictError("full", reason="TOO_MANY_RECEIPTS")

    for member in MEMBERS:
        bench.nodes.lies[member, "report"] = full
    bench.rounds(5)
    assert bench.acts == ["quarantine agent-7"]


def test_giving_up_is_said(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    bench.nodes.decide("quarantine agent-7")
    bench.outcome = ExecutionOutcome.FAILED
    asyncio.run(until_given_up(bench, caplog, 1))
    assert bench.acts == ["quarantine agent-7"] * module.MAX_ATTEMPTS
    assert bench.nodes.receipts("prop-0002") == ["failed"] * module.MAX_ATTEMPTS


async def until_given_up(
    bench: Bench, caplog: pytest.LogCaptureFixture, count: int, retry: Collection[str] = ()
) -> None:
    caplog.clear()
    bench.nodes.grow()  # what waits for growth belongs to the loop that waited first
    async with at_work(bench.executor(retry=retry)):
        await comes(lambda: caplog.text.count("is given up") == count)


def test_what_is_given_up_is_tried_again_when_somebody_asks(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    first, second = (bench.nodes.decide(f"quarantine {target}") for target in ("agent-7", "agent-8"))
    bench.outcome = ExecutionOutcome.FAILED
    asyncio.run(until_given_up(bench, caplog, 2))
    bench.acts.clear()
    asyncio.run(until_given_up(bench, caplog, 2, retry=[first, "prop-0099"]))
    assert bench.acts == ["quarantine agent-7"] * module.MAX_ATTEMPTS, "once, and nothing else"
    bench.acts.clear()
    bench.outcome = ExecutionOutcome.SUCCEEDED
    bench.rounds()
    assert bench.acts == []
    bench.rounds(retry=[second])
    assert bench.acts == ["quarantine agent-8"]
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
    floor, nodes = Floor(), bench.nodes

    async def run() -> None:
        async with at_work(bench.executor(floor.act)):
            first = nodes.decide("quarantine agent-1")
            await comes(lambda: floor.begun == ["quarantine agent-1"])
            release, other = nodes.decide("release agent-1"), nodes.decide("quarantine agent-2")
            await comes(lambda: "quarantine agent-2" in floor.acting)
            floor.acting["quarantine agent-2"].set()
            await comes(lambda: nodes.status(other) == "executed")
            nodes.decide("quarantine agent-3")
            await comes(lambda: "quarantine agent-3" in floor.acting)
            assert floor.begun == [f"quarantine agent-{number}" for number in (1, 2, 3)]
            floor.acting["quarantine agent-1"].set()
            await comes(lambda: "release agent-1" in floor.acting)
            floor.acting["release agent-1"].set()
            await comes(lambda: {nodes.status(first), nodes.status(release)} == {"executed"})

    asyncio.run(run())
    assert sorted(floor.begun) == sorted({*floor.begun}), "nothing is done twice"


def test_so_many_actions_at_a_time_and_no_more(bench: Bench) -> None:
    count = module.AT_ONCE + 3
    floor, nodes = Floor(), bench.nodes
    proposals = [nodes.decide(f"quarantine agent-{number}") for number in range(count)]

    async def run() -> None:
        async with at_work(bench.executor(floor.act)):
            await comes(lambda: len(floor.acting) == module.AT_ONCE)
            looks = len(nodes.questions("due"))
            await comes(lambda: len(nodes.questions("due")) > looks + 2 * len(MEMBERS))
            assert len(floor.begun) == module.AT_ONCE
            while any(nodes.status(proposal) != "executed" for proposal in proposals):
                for event in floor.acting.values():
                    event.set()
                await asyncio.sleep(0.001)

    asyncio.run(run())
    assert len(floor.begun) == count


def test_a_disk_that_fails_during_an_action_ends_the_executor(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever cannot note what was done must not go on."""
    bench.nodes.decide("quarantine agent-1")

    def refuse(*_arguments: object) -> None:
        raise StorageError("the disk is full")

    monkeypatch.setattr(ActionLog, "end", refuse)
    with pytest.raises(ExceptionGroup) as caught:
        asyncio.run(asyncio.wait_for(bench.executor().run(), 60))
    assert caught.group_contains(StorageError)


# ------------------------------------------------------------------------ members that lie, hang, come and go


def test_one_member_takes_up_no_more_than_its_share(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """It lists decisions without end. What is kept of them is bounded, and the others' are carried out."""
    monkeypatch.setattr(module, "MAX_LISTED", 50)
    monkeypatch.setattr(module, "MAX_DUE", 5)
    monkeypatch.setattr(module, "MAX_PENDING", 20)
    proposal = bench.nodes.decide("quarantine agent-1")
    made = 0

    def endless() -> Iterator[Any]:
        nonlocal made
        while True:
            made += 1
            yield due(bench, proposal, target=f"agent-{made}", action="quarantine" if made % 2 else "other")

    bench.nodes.lies[LIAR, "due"] = bench.nodes.lies[LIAR, "standing"] = endless
    executor = bench.rounds(actions=["quarantine"])
    assert (len(executor._views[LIAR].due), len(executor._views[LIAR].pending)) == (0, 20)
    assert made == 9 + 21, "every other one is for this executor; no more was read than is kept"
    assert bench.acts == ["quarantine agent-1"]


def test_a_member_that_hangs_holds_up_nothing(bench: Bench) -> None:
    for method in ("epochs", "due", "certificate", "head", "report"):
        bench.nodes.lies.clear()
        bench.nodes.lies[LIAR, method] = never
        proposal = bench.nodes.decide(f"quarantine {method}")

        async def run(proposal: str = proposal) -> None:
            async with at_work(bench.executor()):
                await comes(lambda: bench.nodes.status(proposal) == "executed")

        asyncio.run(run())


def test_a_member_that_leaves_ends_nothing(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    """Whenever that is, the client then knows no such member."""
    floor, nodes = Floor(), bench.nodes

    def unknown(*_question: object) -> None:
        raise UnknownMemberError("there is no such member")

    async def run() -> None:
        async with at_work(bench.executor(floor.act)):
            first, second = nodes.decide("quarantine agent-1"), nodes.decide("quarantine agent-2")
            await comes(lambda: len(floor.acting) == 2)
            for method in ("epochs", "due", "standing", "certificate", "head", "entries", "report", "watch"):
                nodes.lies[LIAR, method] = unknown
            floor.acting["quarantine agent-1"].set()
            await comes(lambda: nodes.status(first, LATE) == "executed")
            await comes(lambda: "there is no such member" in caplog.text)
            nodes.change(Remove(LIAR))
            floor.acting["quarantine agent-2"].set()
            await comes(lambda: nodes.status(second, LATE) == "executed")
            asked = len(nodes.questions("due", LIAR))
            others = len(nodes.questions("due", LATE))
            await comes(lambda: len(nodes.questions("due", LATE)) > others + 5)
            assert len(nodes.questions("due", LIAR)) <= asked + 1, "nobody asks who is gone"

    asyncio.run(run())


# --------------------------------------------------------------------------------------------------- the gate


def test_the_gate_learns_from_others_what_one_member_hides(bench: Bench) -> None:
    bench.nodes.lies[LIAR, "standing"] = bench.nodes.lies[LIAR, "due"] = list
    bench.nodes.decide("terminate agent-7")
    bench.rounds(actions=["quarantine"])
    assert bench.gate.check("agent-7").state is GateState.TERMINATED


def test_a_member_that_names_decisions_to_come_does_not_blind_the_gate(bench: Bench) -> None:
    """It hands out an old certificate for each."""
    old = bench.nodes.decide("release agent-6")
    text = bench.nodes.text(old)
    bench.nodes.lies[LIAR, "standing"] = lambda: [SimpleNamespace(id=f"prop-{n:04d}") for n in range(1, 40)]
    bench.nodes.lies[LIAR, "certificate"] = lambda _: text

    async def run() -> None:
        executor = bench.executor(actions=["none"])
        await executor.round()
        bench.nodes.decide("quarantine agent-7")
        await executor.round()

    asyncio.run(run())
    assert bench.gate.check("agent-7").state is GateState.QUARANTINED


def test_a_new_gate_goes_by_the_place_in_the_record(bench: Bench) -> None:
    """The quarantine was proposed before the release, and decided after it."""
    book = bench.nodes.book
    quarantine = book.proposal()
    book.block(book.batch(quarantine))
    book.decide("release")
    book.block(*book.votes(quarantine, approve="m1 m2 m3"))
    bench.nodes.grow()
    bench.rounds(actions=["none"])
    assert bench.gate.check("agent-7").state is GateState.QUARANTINED


def test_a_certificate_is_not_fetched_from_every_member(bench: Bench) -> None:
    bench.nodes.decide("quarantine agent-7")

    async def run() -> None:
        executor = bench.executor(actions=["none"])
        for member in MEMBERS:
            executor._views[member] = module._Heard()
            async with asyncio.TaskGroup() as executor._tasks:
                await executor._look(member, executor._views[member])

    asyncio.run(run())
    assert bench.nodes.questions("certificate") == ["m1"]


def test_the_folder_is_fresh_when_so_many_were_asked_that_one_knows_the_newest(bench: Bench, tmp_path: Path) -> None:
    """Of the members of now, who were 4 and are 7: 2 may lie, and 2 honest ones not know what the other 5 decided."""
    for number in (5, 6, 7):
        bench.nodes.add(f"m{number}")
    heartbeat = tmp_path / "gate" / "checked"

    async def run() -> None:
        executor = bench.executor()
        for member in ("m1", "m5", "m1", "m5", "m6", "m2", "m3"):
            assert not heartbeat.exists(), member
            executor._views[member] = module._Heard()
            async with asyncio.TaskGroup() as executor._tasks:
                await executor._look(member, executor._views[member])
        assert heartbeat.exists()

    asyncio.run(run())


def test_who_lags_behind_and_who_lies_do_not_keep_the_gate_open_together(bench: Bench, tmp_path: Path) -> None:
    """The other two have decided a quarantine with the liar, and cannot be reached any more."""
    heartbeat = tmp_path / "gate" / "checked"

    async def run() -> None:
        executor = bench.executor()
        await executor.round()
        heartbeat.unlink()
        bench.nodes.behind = {LATE, LIAR}
        bench.nodes.decide("quarantine agent-7")
        for member in MEMBERS[2:]:
            bench.nodes.lies[member, "epochs"] = down
        for _ in range(3):
            await executor.round()

    asyncio.run(run())
    assert not heartbeat.exists()
    assert not bench.gate.check("agent-7").is_open


def test_members_that_came_later_are_followed(bench: Bench) -> None:
    async def run() -> None:
        async with at_work(bench.executor()):
            await comes(lambda: set(MEMBERS) <= {who for who, _ in bench.nodes.asked})
            bench.nodes.add("m5")
            await comes(lambda: bench.nodes.questions("due", "m5"))

    asyncio.run(run())


def test_a_past_that_replaced_keys_have_signed(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    """One member shows a release of epoch 0 that no other has on record. It verifies: a quorum of that time
    has signed it, and it lies before the end of its epoch.
    """
    thief = Book()
    assert thief.genesis == bench.nodes.handle.genesis
    thief.decide("release")
    proposal, forged = "prop-0001", thief.certificate(1).decode()
    bench.nodes.lies[LIAR, "standing"] = lambda: [SimpleNamespace(id=proposal)]
    bench.nodes.lies[LIAR, "certificate"] = lambda _: forged
    bench.rounds(2)
    assert bench.gate.check("agent-7").state is GateState.FREE
    assert verify_certificate(forged, thief.genesis, bench.files.known).authorises
    assert "nobody else has prop-0001 on record as it has" in caplog.text


@pytest.mark.parametrize(
    ("says_so", "problem"),
    [
        (True, "nobody else knows of the members of its epoch 1"),
        (False, "prop-0002 was decided by members who are not known yet"),
    ],
)
def test_members_that_replaced_keys_have_signed(
    bench: Bench, caplog: pytest.LogCaptureFixture, says_so: bool, problem: str
) -> None:
    """One member proves that others rule now, to an executor that was away when the keys were replaced; or it
    comes with their decision at once.
    """
    thief = Book()
    thief.change(Remove("m4"))
    thief.decide("release")
    forged = thief.certificate(2).decode()
    links = epoch_links(thief.store, 0) if says_so else []
    bench.nodes.lies[LIAR, "epochs"] = lambda first: [] if first else links
    bench.nodes.lies[LIAR, "certificate"] = lambda _: forged
    bench.nodes.decide("quarantine agent-7")
    refused = asyncio.Event()

    async def later(first: int) -> list[bytes]:
        await refused.wait()
        return epoch_links(bench.nodes.stores[LATE], first)

    for member in MEMBERS[1:]:
        bench.nodes.lies[member, "epochs"] = later

    async def run() -> None:
        async with at_work(bench.executor()):
            await comes(lambda: problem in caplog.text)
            refused.set()
            await comes(lambda: bench.acts == ["quarantine agent-7"])

    asyncio.run(run())
    assert bench.files.known.latest == bench.nodes.book.epoch


def test_when_nobody_of_those_known_is_left(bench: Bench) -> None:
    """Who was away for long believes whoever can prove who the members are."""
    bench.nodes.add("m5")
    for member in MEMBERS:
        for method in ("epochs", "due", "standing", "entries", "watch"):
            bench.nodes.lies[member, method] = down
    honest = bench.nodes.follow_epochs

    async def anybody(known: Succession, *, node: str | None = None) -> None:
        await honest(known, node=node or "m5")

    async def run() -> None:
        async with at_work(bench.executor()):
            await comes(lambda: bench.nodes.questions("due", "m5"))

    bench.nodes.follow_epochs = anybody  # type: ignore[method-assign]
    asyncio.run(run())
