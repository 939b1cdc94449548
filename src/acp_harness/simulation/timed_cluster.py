"""A simulated cluster with a cost model, used to measure the effect of an attacker on throughput.

In the other simulations, computing takes no time, so a message that is expensive to process does no harm there. Here
the nodes receive encoded bytes, and their work takes simulated time. The time is computed from counts of signature
checks, bytes and function calls instead of being measured. An expensive message therefore delays its receiver, and runs
remain deterministic.

`WarmUpRun` gives a cluster a varied history once. Each `AttackRun` resumes from a snapshot of that cluster, and counts
the decisions during an attack, after it, and after a restart. `enumeration` supplies the attackers.
"""

from __future__ import annotations

import dataclasses
import gc
import itertools
import sqlite3
import sys
from _lsprof import Profiler
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache, partial
from types import FunctionType, ModuleType
from typing import Any, Final

from acp_harness.simulation.checkers import Checkers
from acp_harness.simulation.host import Host, copied
from acp_harness.simulation.message_generator import MessageGenerator, kinds
from acp_harness.simulation.network import Network
from acp_harness.simulation.scenario import Scenario
from acp_harness.simulation.world import World, describe_hosts
from replication._util.codec import encode
from replication.consensus.approval import GOVERNANCE
from replication.consensus.model import VoteValue
from replication.errors import PeerError
from replication.node.core.inbox import Inbox
from replication.node.core.state_machine import Core
from replication.node.errors import UnhandledMessageError
from replication.protocol.crypto.keys import verifications
from replication.protocol.errors import BlockRefusedError
from replication.protocol.ledger import quotas
from replication.protocol.ledger.admission import split_evidence
from replication.protocol.ledger.results import CommandOutcome
from replication.protocol.ledger.state import State
from replication.protocol.ordering.messages import MESSAGES, Message, Proposed
from replication.protocol.schema.epochs import (
    Add,
    AddExecutor,
    ExecutorIdentity,
    Remove,
    UpdateRules,
    Voter,
    prove_possession,
)
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.voting_rules import ClusterRules

SIGNATURE_US: Final = 90.0
"""The simulated cost of one signature check, in microseconds."""
BYTE_US: Final = 0.02
"""The simulated cost of reading or writing one byte, in microseconds."""
CALL_US: Final = 0.1
"""The simulated cost of entering or leaving a function, in microseconds.

This approximates the cost of all Python code within a factor of two.
"""

TURN_US: Final = 5_000
"""The time for which a node processes messages before it writes and sends the results, as in `node.runtime.driver`."""

VOTERS: Final = 4
FORMER, NEWCOMER, STRANGER, EXECUTOR = range(-4, 0)
"""The indexes in `TimedCluster.names` of the non-voters. The stranger has only a node's TLS certificate."""

CLIENT_PAUSE_US: Final = 100_000
"""The pause between two rounds of client requests, in microseconds."""

ATTACKER_ROOM_MIB: Final = 2.5
"""The room that is left in an attacker's share of the audit log. It is small so that the attacker fills it."""


class WorkMeter:
    """A meter that converts the nodes' signature checks, bytes and function calls into simulated time."""

    def __init__(self) -> None:
        self._calls = itertools.count()
        self._meter_reads = 0
        self._depth = 0
        # The profiler reads its timer whenever a function is entered or left, so a counter as the timer counts calls.
        self._profiler = Profiler(self._calls.__next__, 1.0, False, True)
        self._signatures = verifications.count
        self.bytes = 0
        """The number of bytes read and written."""

    @contextmanager
    def counted(self, *, enabled: bool = True) -> Iterator[None]:
        """Count function calls inside the context if `enabled` is true.

        Counting slows the calls down, so callers enable it only where the count can affect the result.
        """
        self._depth += enabled
        if self._depth == 1 and enabled:
            self._profiler.enable()
        try:
            yield
        finally:
            self._depth -= enabled
            if self._depth == 0 and enabled:
                self._profiler.disable()

    @property
    def us(self) -> float:
        """The total simulated time of all counted work, in microseconds."""
        # Reading the counter also advances it, so the earlier reads are subtracted.
        calls = next(self._calls) - self._meter_reads
        self._meter_reads += 1
        return SIGNATURE_US * (verifications.count - self._signatures) + BYTE_US * self.bytes + CALL_US * calls


class AttackMessage(bytes):
    """An encoded message from an attacker, labeled with its test case."""

    case: str
    message: Any
    attacker: Any

    @classmethod
    def of(cls, case: str, message: Any, attacker: Host) -> AttackMessage:
        attack_message = cls(encode(message))
        attack_message.case = case
        attack_message.message = message
        attack_message.attacker = attacker
        return attack_message


class TimedNode(Host):
    """A simulated node that schedules peer messages through the real inbox, and whose work takes simulated time."""

    policy_us = 500
    world: Any

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._peer_inbox = Inbox()
        self._began_us = 0.0

    def boot(self) -> None:
        self._peer_inbox = Inbox()
        super().boot()

    def receive(self, sender: str, message: Any) -> None:
        if self.core is not None:
            self._peer_inbox.add(sender, message)
            self._wake(0)

    def _decide(self, _core: Core, digest: str, _target: str) -> None:
        """Approve every proposal, so that any missing vote affects the outcome."""
        self.put(lambda core, now_ms: core.policy_voted(digest, VoteValue.APPROVE, "as seen", now_ms))

    def _due_ms(self, core: Core) -> float:
        return min(super()._due_ms(core), self._peer_inbox.due_ms(self.local_ms()))

    def _turn(self, core: Core, planned_us: int) -> None:
        with self.world.work.counted(enabled=self.world.counts_all):
            self._began_us = self.world.work.us
            super()._turn(core, planned_us)

    def _take_in(self, core: Core, now_ms: int) -> None:
        super()._take_in(core, now_ms)
        while not core.is_full and self.world.work.us - self._began_us < TURN_US:
            queued = self._peer_inbox.take(now_ms)
            if queued is None:
                return
            self._process_message(core, *queued, now_ms)

    def _process_message(self, core: Core, sender: str, raw: bytes, now_ms: int) -> None:
        """Process a peer message and charge its simulated cost to the sender or authors, as a real node does."""
        work = self.world.work
        authors = list[str]()
        is_invalid = False
        began_us = work.us
        signatures = verifications.count
        prepared = core.replica.hard_state.prepare
        work.bytes += len(raw)
        try:
            with work.counted(enabled=isinstance(raw, AttackMessage)):
                authors = core.receive_bytes(sender, raw, now_ms)
        except PeerError as error:
            is_invalid = True
            self.world.refused(self, sender, raw, error)
        spent_us = work.us - began_us
        is_block = isinstance(raw, AttackMessage) and isinstance(raw.message, Proposed)
        if is_block and set(authors) - self.world.byzantine and core.replica.hard_state.prepare == prepared:
            self.engine.violate("cost", f"{self.endpoint} charged {authors} for a block that it did not accept")
        if authors:
            self._peer_inbox.charge_authors(authors, spent_us / 1000)
        else:
            self._peer_inbox.charge(
                sender,
                raw,
                spent_us / 1000,
                now_ms,
                is_invalid=is_invalid,
                max_faulty=core.replica.epoch.max_faulty,
                coordinator=core.replica.coordinator,
                forwarders=1 if core.replica.is_coordinator else core.replica.epoch.n - 1,
            )
        if isinstance(raw, AttackMessage):
            self.world.on_attack_processed(raw, spent_us, verifications.count - signatures)

    def spent_us(self) -> int:
        return int(self.world.work.us - self._began_us)


class AttackerNetwork(Network):
    """A network in which the links of Byzantine voters always have the minimum delay."""

    def delay_us(self, sender: str, voter: str) -> int | None:
        delay_us = super().delay_us(sender, voter)
        return self._faults.min_delay_us if {sender, voter} & self._world.byzantine else delay_us


class TimedCluster(World):
    """A simulated cluster with a cost model and a client at each honest voter."""

    has_power_cuts = False
    counts_all = False
    """Whether all work takes simulated time, instead of only the processing of attack messages."""

    def __init__(self, attackers: dict[int, type[Host]], voters: int) -> None:
        """Create a cluster in which `attackers` maps indexes in `names` to attacker classes."""
        self._seats = attackers
        self.work = WorkMeter()
        self.decided = 0
        """The number of client proposals that have been decided."""
        self.refusals: list[str] = []
        """Descriptions of the client requests and honest voters' messages that were rejected."""
        self.unexpected_errors: list[str] = []
        """Descriptions of the messages that caused an unexpected exception instead of failing a validation rule."""
        self.unserved: set[str] = set()
        """The voters that get no client because they are frequently offline."""
        self._last: tuple[Any, bytes] = (None, b"")
        self._round = 0
        super().__init__(Scenario(1, voters + 1, spares=3, proposals=0, sync_us=(200, 1_000), max_events=10**9))
        self.voters = tuple(self.names[:voters])
        self.byzantine = frozenset({*self.attackers, self.names[FORMER]})
        self.network = AttackerNetwork(self)
        # Frequent heartbeats quickly reveal any attacker data that a voter stores and sends on.
        self.settings = dataclasses.replace(self.settings, heartbeat_ms=40)

    def _make_hosts(self) -> dict[str, Host]:
        self.attackers = {self.names[seat]: attacker_class for seat, attacker_class in self._seats.items()}
        return {
            name: self.attackers.get(name, TimedNode)(self, name, name, place) for place, name in enumerate(self.names)
        }

    @property
    def honest(self) -> list[Host]:
        """The running hosts that are not attackers."""
        return [host for host in self.hosts.values() if host.core is not None and host.voter not in self.attackers]

    def until(self, condition: Callable[[], bool], within_ms: int) -> bool:
        """Run until a condition holds, an invariant is violated or time runs out, and return whether the condition
        holds.
        """
        self.engine.run(self.engine.now_us + within_ms * 1000, max_events=10**9, stop=condition)
        return condition()

    def pass_ms(self, time_ms: int) -> int:
        """Advance simulated time and return the number of decisions made in that time."""
        before = self.decided
        self.until(lambda: False, time_ms)
        return self.decided - before

    # Message transport. Unlike in other simulations, messages travel as encoded bytes.

    def send(self, host: Host, to: str, message: Any) -> None:
        """Encode and send a message, and report a violation if an honest voter exceeds the size limit in `MESSAGES`."""
        if self.hosts[to].core is None and to not in self.attackers:
            return
        raw = message if isinstance(message, bytes) else self._encoded(host, message)
        if isinstance(message, bytes) or len(raw) <= MESSAGES[type(message)].max_bytes:
            self.network.send(host, to, raw)  # type: ignore[arg-type]  # the network also accepts bytes
        elif host.voter not in self.attackers:
            self.engine.violate(
                "too large", f"{host.endpoint} sent an oversized message of {len(raw)} bytes: {raw[:200]!r}"
            )

    def _encoded(self, host: Host, message: Any) -> bytes:
        """Encode a message, reusing the previous result so that a broadcast is encoded only once."""
        if self._last[0] is not message:
            self._last = message, encode(message)
            self.on_sent(host, message)
            self.work.bytes += len(self._last[1])
        return self._last[1]

    def on_sent(self, host: Host, message: Any) -> None:
        """Observe a message that a node sends. Subclasses override this hook."""

    def deliver(self, sender: str, host: Host, message: Any) -> None:
        self.engine.note(f"{self.engine.now_us} {sender}>{host.endpoint} {len(message)} {message[:80]!r}")
        host.receive(sender, message)

    def refused(self, host: Host, sender: str, raw: bytes, error: PeerError) -> None:
        """Record that a voter rejected a message.

        A rejection must come from a validation rule, and an honest voter must never reject an honest coordinator's
        block.
        """
        if isinstance(error, UnhandledMessageError):
            origin = f"from {sender} ({getattr(raw, 'case', raw[:100])})"
            self.unexpected_errors.append(f"{host.endpoint} raised an unexpected error for a message {origin}: {error}")
        if sender in self.attackers or host.voter in self.attackers:
            return
        if isinstance(error, BlockRefusedError):
            self.engine.violate("refused block", f"{host.endpoint} rejected a block from honest {sender}: {error}")
        self.refusals.append(f"{host.endpoint} rejected a message from {sender}: {error}")

    def on_attack_processed(self, attack_message: AttackMessage, spent_us: float, signatures: int) -> None:
        """Observe the time and signature checks spent on an attack message. Subclasses override this hook."""

    # Clients.

    def start_clients(self) -> None:
        """Submit a proposal at each honest voter, and repeat after a pause once all of the proposals are decided."""
        self._round += 1
        served = [host for host in self.honest if host.voter not in self.unserved]
        waiting = {host.voter for host in served}
        for host in served:
            self._ask(host, partial(self._decided, self._round, waiting))

    def _ask(self, host: Host, decided: Callable[..., None]) -> None:
        number = f"r{self.engine.now_us}-{host.voter}"
        target = f"agent-{host.voter}"
        window_ms = self.scenario.window_ms
        evidence, disclosure = split_evidence("quarantine", b'{"score":0.97}', f"{self.engine.now_us:032x}")
        proposal = Proposal(host.voter, number, "quarantine", target, evidence, window_ms, 0, host.local_ms())

        def recorded(_host: Host, answer: CommandOutcome | Exception) -> None:
            if isinstance(answer, CommandOutcome) and answer.accepted:
                host.put(lambda core, _: core.await_decision(decided, proposal.digest))
            else:
                self.refusals.append(f"{host.endpoint} rejected a client's proposal: {answer}")
                self.engine.after(CLIENT_PAUSE_US, self._ask, host, decided)

        host.put(lambda core, _: core.propose(recorded, proposal, disclosure))

    def _decided(self, number: int, waiting: set[str], host: Host, _answer: CommandOutcome | Exception) -> None:
        if number == self._round:
            self.decided += 1
            waiting.discard(host.voter)
            if not waiting:
                self.engine.after(CLIENT_PAUSE_US, self._start_next_round, number)

    def _start_next_round(self, number: int) -> None:
        if number == self._round:
            self.start_clients()


# Warm-up.


@dataclass(frozen=True)
class ClusterSnapshot:
    """The state of a cluster after its warm-up: the voters' disks, the observed messages and the checkers."""

    disks: dict[str, sqlite3.Connection]
    now_us: int
    generator: MessageGenerator
    checkers: Checkers


class WarmUpRun(TimedCluster):
    """A run that exercises most protocol features once, to give attackers realistic messages and history.

    The cluster starts with one extra voter, and goes through these steps:

    1. The coordinator pauses, which forces a view change.
    2. The extra voter equivocates and is removed.
    3. A new voter is approved but never joins.
    4. An executor is added, and the voting rules change.
    5. One voter loses its disk and rejoins.
    """

    def __init__(self, voters: int) -> None:
        super().__init__({}, voters)
        self.generator = MessageGenerator(self.names[FORMER], self.keys[self.names[FORMER]], self.voters)

    def on_sent(self, host: Host, message: Any) -> None:
        self.generator.observe(message)

    def run_steps(self) -> ClusterSnapshot:
        former = self.names[FORMER]
        for name in (*self.voters, former):
            self.hosts[name].boot()
        self._decide()
        self.hosts["m0"].pause(1_200_000)
        self.pass_ms(2_000)
        self._equivocate()
        self._change(Remove(former))
        self.hosts[former].vanish()
        self._change(Add(Voter(*self._enrolled(NEWCOMER), address="10.0.1.1:7001")))
        self._change(AddExecutor(ExecutorIdentity(*self._enrolled(EXECUTOR))))
        rules = dataclasses.replace(
            self.genesis.document.rules,
            max_active_proposals=ClusterRules().max_active_proposals,
        )
        self._change(UpdateRules(rules))
        self.hosts["m3"].wipe()
        self.until(lambda: self.checkers.epoch.number == 5, 10_000)
        self._decide()
        if self.engine.violations or self.checkers.epoch.number != 5:
            raise RuntimeError(f"the warm-up run failed: {self.engine.violations}, {describe_hosts(self.honest)}")
        return ClusterSnapshot(
            {name: self.hosts[name].disk for name in self.voters}, self.engine.now_us, self.generator, self.checkers
        )

    def _enrolled(self, seat: int) -> tuple[str, bytes, bytes]:
        """Return the name, public key and proof of possession of the identity at an index."""
        name = self.names[seat]
        key = self.keys[self.names[seat]]
        return name, key.public_key, prove_possession(key, name, self.genesis.nonce)

    def _decide(self) -> None:
        """Run a single round of client proposals."""
        self.start_clients()
        self._round += 1  # prevents further rounds
        self.pass_ms(300)

    def _equivocate(self) -> None:
        """Make the extra voter send two conflicting PREPARE statements to all voters."""
        kind = kinds(Message)["signed prepare"]
        original = self.generator.changes(kind, self.generator.make(kind))["height next"]()
        for statement in (original, self.generator.changes(kind, original)["block another"]()):
            for name in self.voters:
                self.send(self.hosts[self.names[FORMER]], name, statement)
        self.pass_ms(300)

    def _change(self, change: Any) -> None:
        """Propose a governance change and wait for the new epoch."""
        epoch = self.checkers.epoch.number
        self.ask(self.hosts["m2"], GOVERNANCE, "voters", encode(change))
        self.until(lambda: self.checkers.epoch.number > epoch, 5_000)
        self.pass_ms(200)


@cache
def warm_up(voters: int) -> ClusterSnapshot:
    """Run the warm-up and return the resulting snapshot, which is cached per process."""
    return WarmUpRun(voters).run_steps()


# Attack runs.


@dataclass(frozen=True)
class AttackPlan:
    """The parameters of an attack run.

    Attributes:
        attack_ms: The duration of the measured part of the attack.
        burst_ms: The duration of an initial part of the attack that is not measured.
        pauses_coordinator: Whether the coordinator pauses during the attack, which forces a view change.
        is_flood: Whether the attacker repeats its messages continuously. All work of the honest voters then takes
            simulated time, not only the direct processing of attack messages.
        voters: The number of voters.
        room_mib: The most that is left of an attacker's share of the audit log, in MiB.
    """

    attack_ms: int
    burst_ms: int = 0
    pauses_coordinator: bool = False
    is_flood: bool = False
    voters: int = VOTERS
    room_mib: float = ATTACKER_ROOM_MIB

    @property
    def snapshot(self) -> ClusterSnapshot:
        """The state of the cluster before the attack."""
        return warm_up(self.voters)


RECOVERY_MS: Final = 10_000
"""The deadline for new decisions after the attack ends and after a restart, in milliseconds."""

CALM_MS: Final = 600
"""The duration of each throughput measurement after the attack, in milliseconds."""


@dataclass
class AttackResult:
    """The measurements and violations of an attack run.

    Attributes:
        decided: The number of decisions during the attack, after the attack, and after a restart.
        sent_bytes: The number of bytes that the attackers sent to each voter.
        grown_bytes: The growth of an honest voter's database.
        kept_bytes: The memory use of an honest voter. Measured only in a flood.
        tried: The names of the cases that were exercised.
        costliest: For each case, the longest processing time in microseconds and the size of that message in bytes.
        too_costly: The reason for each case that exceeded its cost limit.
        violations: The invariant violations and unexpected exceptions.
        refusals: The client requests and honest voters' messages that were rejected.
    """

    decided: tuple[int, int, int] = (0, 0, 0)
    sent_bytes: int = 0
    grown_bytes: int = 0
    kept_bytes: int = 0
    tried: set[str] = field(default_factory=set)
    costliest: dict[str, tuple[float, int]] = field(default_factory=dict)
    too_costly: dict[str, str] = field(default_factory=dict)
    violations: tuple[str, ...] = ()
    refusals: tuple[str, ...] = ()


class AttackRun(TimedCluster):
    """A run that resumes a cluster from its warm-up snapshot and attacks it."""

    def __init__(self, plan: AttackPlan, attackers: dict[int, type[Host]]) -> None:
        self.plan = plan
        super().__init__(attackers, plan.voters)
        before = plan.snapshot
        self.engine.now_us = before.now_us
        self.checkers.chain = list(before.checkers.chain)
        self.checkers.epoch = before.checkers.epoch
        self.result = AttackResult()
        for name, disk in before.disks.items():
            self.hosts[name].disk = copied(disk)

    def _connect(self, low: str, high: str) -> None:
        """Connect two endpoints, treating an attacker as reachable even if it runs no node."""
        self._connecting.discard((low, high))
        for endpoint, other in ((low, high), (high, low)):
            if self.hosts[endpoint].core is not None and (
                self.hosts[other].core is not None or other in self.attackers
            ):
                self.hosts[endpoint].greet(other)

    def on_attack_processed(self, attack_message: AttackMessage, spent_us: float, signatures: int) -> None:
        costliest = self.result.costliest
        self.result.tried.add(attack_message.case)
        if spent_us > costliest.get(attack_message.case, (0.0, 0))[0]:
            costliest[attack_message.case] = spent_us, len(attack_message)

    def run_all(self, begin: Callable[[], None], end: Callable[[], None]) -> AttackResult:
        """Run the attack between the `begin` and `end` callbacks, then check recovery before and after a restart."""
        result = self.result
        problem = self._restart()
        if not problem:
            self._attack(begin, end)
            problem = self._check_progress("after the attack")
            self.counts_all = False
            during = result.decided[0]
            after = self.pass_ms(CALM_MS)
            problem = problem or self._restart()
            result.decided = during, after, self.pass_ms(CALM_MS)
        if problem and not self.engine.violations:
            self.engine.violate("progress", f"{problem}; {describe_hosts(self.honest)}")
        if not self.engine.violations:
            self.checkers.finish()
        result.violations = (*map(str, self.engine.violations), *self.unexpected_errors)
        result.refusals = tuple(self.refusals)
        return result

    def _attack(self, begin: Callable[[], None], end: Callable[[], None]) -> None:
        size = self._size()
        self.counts_all = self.plan.is_flood
        begin()
        if self.plan.pauses_coordinator:
            self.engine.after(1_000_000, self._pause_coordinator)
        self.pass_ms(self.plan.burst_ms)
        self.result.decided = self.pass_ms(self.plan.attack_ms), 0, 0
        end()
        self.result.grown_bytes = self._size() - size
        if self.plan.is_flood:
            self.result.kept_bytes = size_of(self.honest[0].core)

    def _restart(self) -> str | None:
        """Restart all voters at once, and return a description of the failure if they make no progress."""
        for name in self.voters:
            self.hosts[name].reboot()
            if (core := self.hosts[name].core) is not None:
                self._spend_attackers_shares(core.application.state)
        return self._check_progress("after a restart")

    def _spend_attackers_shares(self, state: State) -> None:
        for attacker in self.attackers:
            share = quotas.path(attacker, quotas.Part.SHARE)
            quotas.charge(state, share, max(0, quotas.room(state, share) - int(self.plan.room_mib * 2**20)))

    def _check_progress(self, when: str) -> str | None:
        """Wait for a decision for every client, and return a description of the failure, or None on success."""
        began = self.engine.now_us
        self.until(
            lambda: not any(host.core and host.core.replica.signing_disabled_reason for host in self.honest),
            RECOVERY_MS,
        )
        self.start_clients()
        number = self._round
        goal = self.decided + len(self.honest) - len(self.unserved)
        left_ms = RECOVERY_MS - (self.engine.now_us - began) // 1000
        has_recovered = self.until(lambda: self._round > number or self.decided >= goal, left_ms)
        return None if has_recovered else f"client proposals were not decided within {RECOVERY_MS} ms {when}"

    def _pause_coordinator(self) -> None:
        replica: Any = self.honest[0].core.replica  # type: ignore[union-attr]  # the node is running
        if replica.coordinator not in self.attackers:
            self.hosts[replica.coordinator].pause(900_000)

    def _size(self) -> int:
        """Return the number of bytes in use in an honest voter's database."""
        execute = self.honest[0].disk.execute
        pages, free, size = (
            execute(f"PRAGMA {name}").fetchone()[0] for name in ("page_count", "freelist_count", "page_size")
        )
        return int((pages - free) * size)


def size_of(root: object) -> int:
    """Return the memory size in bytes of an object and everything that it references."""
    seen = set[int]()
    waiting = [root]
    size = 0
    while waiting:
        current = waiting.pop()
        if id(current) not in seen and not isinstance(current, type | FunctionType | ModuleType):
            seen.add(id(current))
            size += sys.getsizeof(current)
            waiting.extend(gc.get_referents(current))
    return size
