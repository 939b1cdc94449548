"""An exhaustive search of short scenarios with four voters, one of which runs as two processes.

The method is from Bano et al., "Twins: BFT Systems Made Robust" (OPODIS 2021). A Byzantine voter is modeled as two
correct processes that share a key. Each round has a coordinator and splits the five processes into at most two groups.
Messages are delivered only within a group. Twins in different groups equivocate without any attack code. Scenarios that
differ only by renaming the correct voters or swapping the twins are equivalent, which reduces the 64³ scenarios of
three rounds to 25,740.

Each round has these steps:

1. The previous round's prepare certificates and the responses to them are delivered within the groups. Commit
   certificates are not delivered.
2. All processes time out. Each process receives its own group's timeouts first, so that the groups form different
   timeout certificates.
3. The round's coordinator (both twins, for the Byzantine voter) opens its view and proposes a block, and the voters in
   its group prepare the block.

Each partition therefore falls between the two phases of a view, and a coordinator can be the only process that has
committed a block. After the last round, that round's certificates are also delivered.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import combinations, permutations
from typing import Any, Final

from acp_harness.simulation.checkers import own_statement
from acp_harness.simulation.runner import RunsSummary, spread
from acp_harness.simulation.scenario import Scenario
from acp_harness.simulation.signatures import FastKey, fast_signatures
from acp_harness.simulation.world import make_genesis
from replication._util.codec import encode
from replication.errors import InvariantError, PeerError
from replication.node.storage.audit_chain import genesis_entry, genesis_header
from replication.protocol.ledger.application import VotingApplication
from replication.protocol.ledger.apply import apply_entry
from replication.protocol.ledger.state import EmptyHistory, State
from replication.protocol.ordering.equivocation import statements_conflict
from replication.protocol.ordering.messages import Agenda, CommandOffer, Heartbeat, LastSigned, Message, TimeoutMessage
from replication.protocol.ordering.replica import Output, Replica, Restored
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.ballots import SignedBatch
from replication.protocol.schema.blocks import Block, Commit
from replication.protocol.schema.evidence import NO_EVIDENCE
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.signatures import QuorumCertificate, Signed

VOTERS: Final = 4
PROCESSES: Final = VOTERS + 1
"""The number of processes. Processes 0 and 4 are twins, as are 1 and 5 in a run with two pairs of twins."""

CANONICAL: Final = 25_740
"""The number of distinct three-round scenarios by Burnside's lemma, which the enumeration must match."""

START_MS: Final = 1_700_000_001_000
SHARE: Final = 500
"""The number of scenarios in one job of a worker process."""


@dataclass(frozen=True, order=True)
class TwinsRound:
    """One round of a Twins scenario: the coordinator, and the sorted processes in the same group as process 0."""

    coordinator: int
    with_first: tuple[int, ...]

    def __str__(self) -> str:
        return f"coordinator {self.coordinator}, {self.with_first} apart from the others"


# ----------------------------------------------------------------------------------------------- scenarios and symmetry

_Symmetry = tuple[int, ...]


def _all_rounds() -> list[TwinsRound]:
    groups = [(0, *rest) for size in range(PROCESSES) for rest in combinations(range(1, PROCESSES), size)]
    return sorted(TwinsRound(coordinator, group) for coordinator in range(VOTERS) for group in groups)


def _symmetries() -> list[_Symmetry]:
    """Return the process permutations that preserve a scenario: reordering correct voters and swapping the twins."""
    return [
        (twins[0], *correct, twins[1])
        for correct in permutations(range(1, VOTERS))
        for twins in permutations((0, VOTERS))
    ]


def _renamed(item: TwinsRound, symmetry: _Symmetry) -> TwinsRound:
    """Return the round in which each process p has become `symmetry[p]`."""
    group = {symmetry[process] for process in item.with_first}
    # A round names its split by the side that has process 0.
    if 0 not in group:
        group = set(range(PROCESSES)) - group
    return TwinsRound(symmetry[item.coordinator] if item.coordinator else 0, tuple(sorted(group)))


def _representatives(symmetries: Sequence[_Symmetry]) -> list[tuple[TwinsRound, list[_Symmetry]]]:
    """Return the smallest of each set of equivalent rounds, with the symmetries that leave that round unchanged.

    Only those symmetries can still make two scenarios equivalent once both contain that round.
    """
    representatives = []
    for item in _all_rounds():
        images = [(_renamed(item, symmetry), symmetry) for symmetry in symmetries]
        if all(item <= image for image, _ in images):
            representatives.append((item, [symmetry for image, symmetry in images if image == item]))
    return representatives


def canonical_scenarios(length: int = 3) -> Iterator[tuple[TwinsRound, ...]]:
    """Return every scenario of `length` rounds, up to symmetry."""
    prefixes: list[tuple[tuple[TwinsRound, ...], list[_Symmetry]]] = [((), _symmetries())]
    for _ in range(length):
        prefixes = [
            ((*rounds, item), rest) for rounds, symmetries in prefixes for item, rest in _representatives(symmetries)
        ]
    return (rounds for rounds, _ in prefixes)


# -------------------------------------------------------------------------------------------------------------- running


@dataclass
class _TwinProcess:
    """A replica in a Twins scenario, with its committed blocks and the statements that it has sent."""

    index: int
    voter: str
    replica: Replica[Any]
    is_twin: bool
    blocks: list[tuple[Block, QuorumCertificate]] = field(default_factory=list)
    statements: list[Signed] = field(default_factory=list)


@cache
def _genesis_and_keys() -> tuple[Genesis, dict[str, FastKey]]:
    keys = {f"m{place}": FastKey(f"twins/{place}") for place in range(VOTERS)}
    return make_genesis(Scenario(0, VOTERS), keys), keys


class _Cluster:
    """The processes and message queues of one Twins scenario.

    `twins` is the number of voters that run as two processes. If `lines` is a list, it receives a trace of the run.
    """

    def __init__(self, twins: int, lines: list[str] | None = None) -> None:
        self.genesis, self.keys = _genesis_and_keys()
        self.lines = lines
        self.failures = list[str]()
        self.view = 0
        self.processes = [self._process(index, is_twin=index % VOTERS < twins) for index in range(VOTERS + twins)]
        self._queue: deque[tuple[int, str | None, Message]] = deque()
        self._held: list[tuple[int, str | None, Message]] = []
        """The prepare certificates that wait for the next round's partition."""
        self._holds = True
        self._group_of: dict[int, list[int]] = {}
        """The processes on each process's side of the current partition."""

    def _process(self, index: int, *, is_twin: bool) -> _TwinProcess:
        """Create a process that has completed its startup handshake with all peers."""
        voter = f"m{index % VOTERS}"
        state = State(self.genesis, EmptyHistory(), self.genesis.epoch)
        apply_entry(state, genesis_entry(self.genesis))
        restored = Restored(genesis_header(self.genesis), None, SafetyState())
        replica: Replica[Any] = Replica(
            voter, self.genesis.cluster, self.keys[voter], VotingApplication(state), restored
        )
        replica.start(START_MS)
        for peer in self.keys:
            if peer != voter:
                replica.receive(peer, LastSigned(), START_MS)
        replica.take_output()
        if is_twin:
            replica._safety.disable_signing = lambda _reason: None  # type: ignore[method-assign, assignment]
        return _TwinProcess(index, voter, replica, is_twin)

    # One round.

    def play(self, item: TwinsRound, *, is_first: bool) -> None:
        """Finish the previous round under this round's partition, change the view, and run the prepare phase."""
        near = list(item.with_first)
        far = [index for index in range(len(self.processes)) if index not in near]
        self._group_of = {index: group for group in (near, far) for index in group}
        self._note(f"ROUND after view {self.view}: {item}")
        self.finish()
        if not is_first or item.coordinator:
            self._change_view(item)
        for index in self._coordinators(item):
            process = self.processes[index]
            if self.view == 0:
                voter = process.voter
                name = f"r{index}"
                proposal = Proposal(voter, name, "quarantine", "agent-7", NO_EVIDENCE, 0, 0, START_MS)
                batch = SignedBatch.by(voter, self.keys[voter], self.genesis.cluster, 0, (proposal,))
                command = process.replica._application.admit(encode(batch))
                process.replica.submit(command, START_MS - 100)
                # Send the agenda early, so that the block does not wait for ballots.
                process.replica.tick(START_MS - 100)
                self._process_output(process)
            for _ in range(3):
                self._step(process, process.replica.tick)
                self._settle()
                if process.replica._view.floor is not None or self.failures:
                    break

    def finish(self) -> None:
        """Deliver the previous round's prepare certificates and the responses to them."""
        self._queue.extend(self._held)
        self._held.clear()
        self._holds = False
        self._settle()
        self._holds = True
        self._held.clear()

    def _coordinators(self, item: TwinsRound) -> range:
        """Return the processes that coordinate a round, which are both twins if the coordinator has a twin."""
        return range(item.coordinator, len(self.processes), VOTERS)

    def _change_view(self, item: TwinsRound) -> None:
        """Time out all processes and advance to the next view that the round's coordinator leads.

        Intermediate views are skipped and leave no state. Processes in the coordinator's group wait for its NEW-VIEW
        message. All other processes enter the view through the timeouts that they receive.
        """
        ending = self.view + 1
        while ending % VOTERS != item.coordinator:
            ending += 1
        self.view = ending
        reports: list[tuple[int, TimeoutMessage]] = []
        for process in self.processes:
            process.replica._view.number = ending - 1
            sent = self._step(process, partial(_force_timeout, process.replica)).send
            reports += [(process.index, send.message) for send in sent if isinstance(send.message, TimeoutMessage)]
        self._queue.clear()
        coordinators = self._coordinators(item)
        for process in self.processes:
            if process.index in coordinators or not any(
                process.index in self._group_of[coordinator] for coordinator in coordinators
            ):
                self._enter(process, reports)
        self._queue.clear()

    def _enter(self, process: _TwinProcess, reports: list[tuple[int, TimeoutMessage]]) -> None:
        """Deliver timeouts to a process, starting with its own group's, until the process enters the new view."""
        near = self._group_of[process.index]
        for index, message in sorted(reports, key=lambda report: report[0] not in near):
            if process.replica.view == self.view:
                return  # the remaining timeouts would have no effect
            if self.processes[index].voter != process.voter:
                self._deliver(process, self.processes[index].voter, message, range(len(self.processes)))

    # Delivery.

    def _settle(self) -> None:
        while self._queue and not self.failures:
            source, to, message = self._queue.popleft()
            sender = self.processes[source].voter
            for index in self._group_of[source]:
                process = self.processes[index]
                if index != source and process.voter != sender and to in (None, process.voter):
                    self._deliver(process, sender, message, self._group_of[index])

    def _deliver(self, process: _TwinProcess, sender: str, message: Message, near: Sequence[int]) -> None:
        self._note(f"{sender}>{process.index} {type(message).__name__}")
        replica = process.replica
        if self._step(process, replica.receive, sender, message).behind:
            for index in near:
                for block, certificate in self.processes[index].blocks[replica.height :]:
                    self._step(process, replica.receive_committed, "peer", block, certificate)
        if replica._view.deferred is not None:
            self._step(process, replica.tick)

    def _step(self, process: _TwinProcess, work: Callable[..., None], *arguments: object) -> Output[Any]:
        """Call a replica method at the current time and process the replica's output."""
        try:
            work(*arguments, START_MS + 1_000 * self.view + process.index)
        except PeerError as error:
            self._note(f"  rejected: {error}")
        except InvariantError as error:
            self._fail(process, f"invariant: {error}")
        return self._process_output(process)

    def _process_output(self, process: _TwinProcess) -> Output[Any]:
        """Check a replica's committed blocks and statements, and queue its outgoing messages."""
        out = process.replica.take_output()
        process.replica.mark_durable(process.replica.hard_state)
        for committed in out.committed:
            self._note(f"  {process.index} COMMITS {committed.block.height} {committed.block.hash[:8]}")
            process.blocks.append((committed.block, committed.certificate))
            self._compare(process)
        for send in out.send:
            message = send.message
            if not process.is_twin:
                self._check_statement(process, message)
            is_certificate = isinstance(message, QuorumCertificate)
            is_final = is_certificate and isinstance(message.record, Commit)  # type: ignore[union-attr]
            if not is_final and not isinstance(
                message, Agenda | Heartbeat | CommandOffer | TimeoutMessage | LastSigned
            ):
                queue = self._held if is_certificate and self._holds else self._queue
                queue.append((process.index, send.to, message))
        return out

    def _compare(self, process: _TwinProcess) -> None:
        height = len(process.blocks)
        for other in self.processes:
            is_comparable = not (process.is_twin or other.is_twin) and len(other.blocks) >= height
            if is_comparable and other.blocks[height - 1][0].hash != process.blocks[-1][0].hash:
                self._fail(
                    process, f"agreement: process {other.index} committed a conflicting block at height {height}"
                )

    def _check_statement(self, process: _TwinProcess, message: Message) -> None:
        """Check that a correct process's statement does not conflict with its earlier statements."""
        statement = own_statement(message, process.voter)
        if statement is not None:
            for earlier in process.statements:
                if statements_conflict(earlier, statement):
                    self._fail(process, f"signing: {earlier.record} conflicts with {statement.record}")
            process.statements.append(statement)

    def _fail(self, process: _TwinProcess, what: str) -> None:
        self._note(f"FAILURE at process {process.index}: {what}")
        self.failures.append(f"process {process.index}, view {self.view}: {what}")

    def _note(self, line: str) -> None:
        if self.lines is not None:
            self.lines.append(line)


def _force_timeout(replica: Replica[Any], now_ms: int) -> None:
    replica._now_ms = now_ms
    replica._time_out()


def _play(rounds: Sequence[TwinsRound], twins: int = 1, lines: list[str] | None = None) -> _Cluster:
    cluster = _Cluster(twins, lines)
    for number, item in enumerate(rounds):
        if not cluster.failures:
            cluster.play(item, is_first=number == 0)
    if not cluster.failures:
        cluster.finish()
    return cluster


def run_scenarios(scenarios: Sequence[tuple[TwinsRound, ...]]) -> RunsSummary:
    summary = RunsSummary()
    with fast_signatures():
        for rounds in scenarios:
            cluster = _play(rounds)
            summary.runs["scenarios"] += 1
            blocks = sum(len(process.blocks) for process in cluster.processes if not process.is_twin)
            summary.totals["blocks committed"] += blocks
            if cluster.failures:
                summary.failures["; ".join(map(str, rounds))] = cluster.failures[0]
    return summary


def run_all(workers: int) -> Iterator[RunsSummary]:
    scenarios = list(canonical_scenarios())
    shares = [scenarios[start : start + SHARE] for start in range(0, len(scenarios), SHARE)]
    return spread(run_scenarios, shares, workers)


def run_rounds(rounds: Sequence[TwinsRound], twins: int = 1) -> tuple[list[str], list[str]]:
    """Run one Twins scenario and return its failures and its trace.

    A value of `twins` above 1 exceeds the fault tolerance of four voters.
    """
    lines: list[str] = []
    with fast_signatures():
        return _play(rounds, twins, lines).failures, lines
