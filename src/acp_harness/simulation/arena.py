"""A small cluster that works, somebody who attacks it, and what the others make of that.

Whole nodes, as in every simulation, fed with bytes. What they do takes time here, which is counted and not measured:
signatures that are checked, bytes that are read and written, and calls of functions. So an expensive message delays its
receiver, and a run repeats.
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
from acp_harness.simulation.forge import Forger, kinds
from acp_harness.simulation.host import Host, copied
from acp_harness.simulation.network import Network
from acp_harness.simulation.scenario import Scenario
from acp_harness.simulation.world import World, states
from replication._util.codec import encode
from replication.consensus.approval import GOVERNANCE
from replication.consensus.model import VoteValue
from replication.crypto.keys import verifications
from replication.errors import PeerError
from replication.ledger.admission import split_evidence
from replication.ledger.results import Outcome
from replication.node.core import Core, UnhandledMessageError
from replication.node.core.inbox import Inbox
from replication.ordering.messages import MESSAGES, Message, Proposed
from replication.ordering.validation import BlockRefusedError
from replication.schema.epochs import Add, AddExecutor, ExecutorIdentity, Remove, UpdateRules, Voter, prove_possession
from replication.schema.records import Proposal
from replication.schema.voting_rules import ClusterRules

SIGNATURE_US: Final = 90.0
BYTE_US: Final = 0.02
CALL_US: Final = 0.1
"""What takes how long: a signature that is checked, a byte that is read or written, and a function that is entered or
left. The last stands for all that is written in Python, within a factor of two.
"""

TURN_US: Final = 5_000
"""How long a node takes messages in before it carries out what they ask for, as `node.driver` does."""

VOTERS: Final = 4
FORMER, NEWCOMER, STRANGER, EXECUTOR = range(-4, 0)
"""Positions in `Arena.names` of those who are no voters. The stranger has a node's certificate and nothing else."""

THINK_US: Final = 100_000
"""Between two questions of a client."""

RECORD_MIB: Final = 8
"""By so much may all voters make the record longer in a day: little, so that an attacker meets the limit."""


class Work:
    """What nodes do, and how long that takes."""

    def __init__(self) -> None:
        self._calls = itertools.count()
        self._looks = self._depth = 0
        self._profiler = Profiler(self._calls.__next__, 1.0, False, True)  # a clock that ticks with each call
        self._signatures = verifications.count
        self.bytes = 0
        """Read and written."""

    @contextmanager
    def counted(self, *, if_: bool = True) -> Iterator[None]:
        """Count calls in here. It makes them slower, so it is done where something may come of it."""
        self._depth += if_
        if self._depth == 1 and if_:
            self._profiler.enable()
        try:
            yield
        finally:
            self._depth -= if_
            if self._depth == 0 and if_:
                self._profiler.disable()

    @property
    def us(self) -> float:
        """How long all of it takes, in microseconds."""
        calls = next(self._calls) - self._looks
        self._looks += 1
        return SIGNATURE_US * (verifications.count - self._signatures) + BYTE_US * self.bytes + CALL_US * calls


class Shot(bytes):
    """A message of an attacker, and what it tries."""

    case: str
    message: Any
    attacker: Any

    @classmethod
    def of(cls, case: str, message: Any, attacker: Host) -> Shot:
        shot = cls(encode(message))
        shot.case = case
        shot.message = message
        shot.attacker = attacker
        return shot


class TimedNode(Host):
    """A node that hears its peers as the real one does, and whose work takes time."""

    policy_us = 500
    world: Any

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._heard = Inbox()
        self._began_us = 0.0

    def boot(self) -> None:
        self._heard = Inbox()
        super().boot()

    def receive(self, sender: str, message: Any) -> None:
        if self.core is not None:
            self._heard.add(sender, message)
            self._wake(0)

    def _decide(self, _core: Core, digest: str, _target: str) -> None:
        """All agree: who is missing then is missed."""
        self.put(lambda core, now_ms: core.policy_voted(digest, VoteValue.APPROVE, "as seen", now_ms))

    def _due_ms(self, core: Core) -> float:
        return min(super()._due_ms(core), self._heard.due_ms(self.local_ms()))

    def _turn(self, core: Core, planned_us: int) -> None:
        with self.world.work.counted(if_=self.world.counts_all):
            self._began_us = self.world.work.us
            super()._turn(core, planned_us)

    def _take_in(self, core: Core, now_ms: int) -> None:
        super()._take_in(core, now_ms)
        while not core.is_full and self.world.work.us - self._began_us < TURN_US:
            found = self._heard.take(now_ms)
            if found is None:
                return
            self._hear(core, *found, now_ms)

    def _hear(self, core: Core, sender: str, raw: bytes, now_ms: int) -> None:
        """As `node.driver` does it, with work for time."""
        work = self.world.work
        authors = list[str]()
        is_invalid = False
        began_us = work.us
        signatures = verifications.count
        prepared = core.replica.hard_state.prepare
        work.bytes += len(raw)
        try:
            with work.counted(if_=isinstance(raw, Shot)):
                authors = core.receive_bytes(sender, raw, now_ms)
        except PeerError as error:
            is_invalid = True
            self.world.refused(self, sender, raw, error)
        spent_us = work.us - began_us
        is_block = isinstance(raw, Shot) and isinstance(raw.message, Proposed)
        if is_block and set(authors) - self.world.guilty and core.replica.hard_state.prepare == prepared:
            self.engine.violate("cost", f"{self.endpoint} charges {authors} for a block that it has not taken")
        if authors:
            self._heard.charge_authors(authors, spent_us / 1000)
        else:
            self._heard.charge(sender, raw, spent_us / 1000, now_ms, is_invalid=is_invalid)
        if isinstance(raw, Shot):
            self.world.hit(raw, spent_us, verifications.count - signatures)

    def spent_us(self) -> int:
        return int(self.world.work.us - self._began_us)


class Lines(Network):
    """Attackers have the best ones."""

    def delay_us(self, sender: str, voter: str) -> int | None:
        delay_us = super().delay_us(sender, voter)
        return self._faults.min_delay_us if {sender, voter} & self._world.guilty else delay_us


class Arena(World):
    """The voters, with a client at each honest one."""

    has_power_cuts = False
    counts_all = False
    """Whether all work takes time, and not only what an attacker causes directly."""

    def __init__(self, attackers: dict[int, type[Host]], voters: int) -> None:
        """`attackers`: by their position in `names`."""
        self._seats = attackers
        self.work = Work()
        self.decided = 0
        """Proposals of clients."""
        self.refusals: list[str] = []
        """What honest voters refused of each other, and clients were refused."""
        self.unforeseen: list[str] = []
        """Messages that were refused by an accident, and not by a rule."""
        self.unserved: set[str] = set()
        """Voters without clients, since they are often away."""
        self._last: tuple[Any, bytes] = (None, b"")
        self._round = 0
        super().__init__(Scenario(1, voters + 1, spares=3, proposals=0, sync_us=(200, 1_000), max_events=10**9))
        self.voters = tuple(self.names[:voters])
        self.guilty = frozenset({*self.attackers, self.names[FORMER]})
        self.network = Lines(self)
        # Often, so that what a voter keeps is soon seen in what it says.
        self.settings = dataclasses.replace(self.settings, heartbeat_ms=40)

    def _make_hosts(self) -> dict[str, Host]:
        self.attackers = {self.names[seat]: way for seat, way in self._seats.items()}
        return {
            name: self.attackers.get(name, TimedNode)(self, name, name, place) for place, name in enumerate(self.names)
        }

    @property
    def honest(self) -> list[Host]:
        """Those that are up."""
        return [host for host in self.hosts.values() if host.core is not None and host.voter not in self.attackers]

    def until(self, holds: Callable[[], bool], within_ms: int) -> bool:
        """Run until something holds, a property of the protocol is broken, or time is up."""
        self.engine.run(self.engine.now_us + within_ms * 1000, max_events=10**9, stop=holds)
        return holds()

    def pass_ms(self, time_ms: int) -> int:
        """Let time pass; how many decisions were made meanwhile."""
        before = self.decided
        self.until(lambda: False, time_ms)
        return self.decided - before

    # Messages are bytes here.

    def send(self, host: Host, to: str, message: Any) -> None:
        """Nobody takes what is larger than the table of messages has it: no honest voter may be brought to say it."""
        if self.hosts[to].core is None and to not in self.attackers:
            return
        raw = message if isinstance(message, bytes) else self._encoded(host, message)
        if isinstance(message, bytes) or len(raw) <= MESSAGES[type(message)].max_bytes:
            self.network.send(host, to, raw)  # type: ignore[arg-type]  # it carries anything
        elif host.voter not in self.attackers:
            self.engine.violate("too large", f"{host.endpoint} says {len(raw)} bytes: {raw[:200]!r}")

    def _encoded(self, host: Host, message: Any) -> bytes:
        """What goes to all is written once."""
        if self._last[0] is not message:
            self._last = message, encode(message)
            self.said(host, message)
            self.work.bytes += len(self._last[1])
        return self._last[1]

    def said(self, host: Host, message: Any) -> None:
        """A node says something."""

    def deliver(self, sender: str, host: Host, message: Any) -> None:
        self.engine.note(f"{self.engine.now_us} {sender}>{host.endpoint} {len(message)} {message[:80]!r}")
        host.receive(sender, message)

    def refused(self, host: Host, sender: str, raw: bytes, error: PeerError) -> None:
        """A voter refuses what another says: by a rule, and never the block of an honest coordinator."""
        if isinstance(error, UnhandledMessageError):
            what = f"of {sender}: {getattr(raw, 'case', raw[:100])}"
            self.unforeseen.append(f"{host.endpoint} has no rule for a message {what}: {error}")
        if sender in self.attackers or host.voter in self.attackers:
            return
        if isinstance(error, BlockRefusedError):
            self.engine.violate("refused block", f"{host.endpoint} refuses the block of {sender}: {error}")
        self.refusals.append(f"{host.endpoint} refuses what {sender} says: {error}")

    def hit(self, shot: Shot, spent_us: float, signatures: int) -> None:
        """An attacker's message was handled, in this time and with so many signature checks."""

    # Clients.

    def work_on(self) -> None:
        """At each honest voter a client asks for something; when all is decided, they think, and ask again."""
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

        def recorded(_host: Host, answer: Outcome | Exception) -> None:
            if isinstance(answer, Outcome) and answer.accepted:
                host.put(lambda core, _: core.await_decision(decided, proposal.digest))
            else:
                self.refusals.append(f"a client at {host.endpoint} is refused: {answer}")
                self.engine.after(THINK_US, self._ask, host, decided)

        host.put(lambda core, _: core.propose(recorded, proposal, disclosure))

    def _decided(self, number: int, waiting: set[str], host: Host, _answer: Outcome | Exception) -> None:
        if number == self._round:
            self.decided += 1
            waiting.discard(host.voter)
            if not waiting:
                self.engine.after(THINK_US, self._think, number)

    def _think(self, number: int) -> None:
        if number == self._round:
            self.work_on()


# ------------------------------------------------------------------------------------------------------ what was before


@dataclass(frozen=True)
class Past:
    """A cluster in which most things have happened once: what its voters have on disk, and what was said."""

    disks: dict[str, sqlite3.Connection]
    now_us: int
    known: Forger
    checkers: Checkers


class Prelude(Arena):
    """One voter more than will be left. The coordinator is away for a while; the last voter contradicts itself, and
    is removed; a new one is approved, and does not come; an executor is hired; the rules change; one loses its disk.
    """

    def __init__(self, voters: int) -> None:
        super().__init__({}, voters)
        self.known = Forger(self.names[FORMER], self.keys[self.names[FORMER]], self.voters)

    def said(self, host: Host, message: Any) -> None:
        self.known.hear(message)

    def live(self, record_mib: int) -> Past:
        former = self.names[FORMER]
        for name in (*self.voters, former):
            self.hosts[name].boot()
        self._decide()
        self.hosts["m0"].pause(1_200_000)
        self.pass_ms(2_000)
        self._contradict()
        self._change(Remove(former))
        self.hosts[former].vanish()
        self._change(Add(Voter(*self._enrolled(NEWCOMER), address="10.0.1.1:7001")))
        self._change(AddExecutor(ExecutorIdentity(*self._enrolled(EXECUTOR))))
        rules = dataclasses.replace(
            self.genesis.document.rules,
            audit_log_mib_per_day=record_mib,
            max_active_proposals=ClusterRules().max_active_proposals,
        )
        self._change(UpdateRules(rules))
        self.hosts["m3"].wipe()
        self.until(lambda: self.checkers.epoch.number == 5, 10_000)
        self._decide()
        if self.engine.violations or self.checkers.epoch.number != 5:
            raise RuntimeError(f"no cluster to attack: {self.engine.violations}, {states(self.honest)}")
        return Past(
            {name: self.hosts[name].disk for name in self.voters}, self.engine.now_us, self.known, self.checkers
        )

    def _enrolled(self, seat: int) -> tuple[str, bytes, bytes]:
        """Name, public key and proof of possession."""
        name = self.names[seat]
        key = self.keys[self.names[seat]]
        return name, key.public_key, prove_possession(key, name, self.genesis.nonce)

    def _decide(self) -> None:
        """Have one thing decided for each client."""
        self.work_on()
        self._round += 1  # and nothing more
        self.pass_ms(300)

    def _contradict(self) -> None:
        """Two statements on one block, shown to all."""
        kind = kinds(Message)["signed prepare"]
        one = self.known.changes(kind, self.known.make(kind))["height next"]()
        for said in (one, self.known.changes(kind, one)["block another"]()):
            for name in self.voters:
                self.send(self.hosts[self.names[FORMER]], name, said)
        self.pass_ms(300)

    def _change(self, change: Any) -> None:
        """Have the cluster approve a change of itself."""
        epoch = self.checkers.epoch.number
        self.ask(self.hosts["m2"], GOVERNANCE, "voters", encode(change))
        self.until(lambda: self.checkers.epoch.number > epoch, 5_000)
        self.pass_ms(200)


@cache
def past(voters: int, record_mib: int) -> Past:
    """Made once in a process."""
    return Prelude(voters).live(record_mib)


# ------------------------------------------------------------------------------------------------------------ the fight


@dataclass(frozen=True)
class Plan:
    """How long somebody attacks, after a burst that does not count; whether the coordinator is away meanwhile, so that
    views change; and whether things are said without end. Then all work of the others takes time, and not only what
    each message causes at once.
    """

    attack_ms: int
    burst_ms: int = 0
    is_restless: bool = False
    is_flood: bool = False
    voters: int = VOTERS
    record_mib: int = RECORD_MIB

    @property
    def past(self) -> Past:
        """The cluster before the attack."""
        return past(self.voters, self.record_mib)


RECOVERY_MS: Final = 10_000
"""How soon a decision is made when the attacker has fallen silent, and after a restart."""

CALM_MS: Final = 600


@dataclass
class FightResult:
    """How many decisions were made under attack, when it was over, and after a restart of the honest voters; how much
    was said to each, by how much the file of one has grown, and how much it has in memory for it (if that was counted);
    for each case the longest time that it took its receiver, and with how many bytes; and what must not be.
    `too_costly` has the cases that cost more than their limit, each with the reason.
    """

    decided: tuple[int, int, int] = (0, 0, 0)
    said_bytes: int = 0
    grown_bytes: int = 0
    kept_bytes: int = 0
    tried: set[str] = field(default_factory=set)
    dearest: dict[str, tuple[float, int]] = field(default_factory=dict)
    too_costly: dict[str, str] = field(default_factory=dict)
    violations: tuple[str, ...] = ()
    refusals: tuple[str, ...] = ()


class Fight(Arena):
    """The cluster goes on from its past, and is attacked."""

    def __init__(self, plan: Plan, attackers: dict[int, type[Host]]) -> None:
        self.plan = plan
        super().__init__(attackers, plan.voters)
        before = plan.past
        self.engine.now_us = before.now_us
        self.checkers.chain = list(before.checkers.chain)
        self.checkers.epoch = before.checkers.epoch
        self.result = FightResult()
        for name, disk in before.disks.items():
            self.hosts[name].disk = copied(disk)

    def _connect(self, low: str, high: str) -> None:
        """As in any simulation, but attackers need no node to be connected with."""
        self._connecting.discard((low, high))
        for one, other in ((low, high), (high, low)):
            if self.hosts[one].core is not None and (self.hosts[other].core is not None or other in self.attackers):
                self.hosts[one].greet(other)

    def hit(self, shot: Shot, spent_us: float, signatures: int) -> None:
        dearest = self.result.dearest
        self.result.tried.add(shot.case)
        if spent_us > dearest.get(shot.case, (0.0, 0))[0]:
            dearest[shot.case] = spent_us, len(shot)

    def run_all(self, begin: Callable[[], None], end: Callable[[], None]) -> FightResult:
        """Attack, and look what comes of it: `begin` and `end` are when."""
        result = self.result
        problem = self._restart()
        if not problem:
            self._attack(begin, end)
            problem = self._works("when it was over")
            self.counts_all = False
            during = result.decided[0]
            after = self.pass_ms(CALM_MS)
            problem = problem or self._restart()
            result.decided = during, after, self.pass_ms(CALM_MS)
        if problem and not self.engine.violations:
            self.engine.violate("progress", f"{problem}; {states(self.honest)}")
        if not self.engine.violations:
            self.checkers.finish()
        result.violations, result.refusals = (*map(str, self.engine.violations), *self.unforeseen), tuple(self.refusals)
        return result

    def _attack(self, begin: Callable[[], None], end: Callable[[], None]) -> None:
        size = self._size()
        self.counts_all = self.plan.is_flood
        begin()
        if self.plan.is_restless:
            self.engine.after(1_000_000, self._pause_coordinator)
        self.pass_ms(self.plan.burst_ms)
        self.result.decided = self.pass_ms(self.plan.attack_ms), 0, 0
        end()
        self.result.grown_bytes = self._size() - size
        if self.plan.is_flood:
            self.result.kept_bytes = size_of(self.honest[0].core)

    def _restart(self) -> str:
        """Start all voters again, at once."""
        for name in self.voters:
            self.hosts[name].reboot()
        return self._works("after a restart")

    def _works(self, when: str) -> str:
        """Why no decision is made for each client soon; empty when it is."""
        began = self.engine.now_us
        self.until(
            lambda: not any(host.core and host.core.replica.signing_disabled_reason for host in self.honest),
            RECOVERY_MS,
        )
        self.work_on()
        number = self._round
        goal = self.decided + len(self.honest) - len(self.unserved)
        left_ms = RECOVERY_MS - (self.engine.now_us - began) // 1000
        is_well = self.until(lambda: self._round > number or self.decided >= goal, left_ms)
        return "" if is_well else f"{when}, nothing is decided within {RECOVERY_MS} ms"

    def _pause_coordinator(self) -> None:
        replica: Any = self.honest[0].core.replica  # type: ignore[union-attr]  # it is up
        if replica.coordinator not in self.attackers:
            self.hosts[replica.coordinator].pause(900_000)

    def _size(self) -> int:
        """Bytes of the file of an honest voter that hold something."""
        ask = self.honest[0].disk.execute
        pages, free, size = (
            ask(f"PRAGMA {name}").fetchone()[0] for name in ("page_count", "freelist_count", "page_size")
        )
        return int((pages - free) * size)


def size_of(root: object) -> int:
    """How many bytes an object takes in memory, with all that it refers to."""
    seen = set[int]()
    waiting = [root]
    size = 0
    while waiting:
        one = waiting.pop()
        if id(one) not in seen and not isinstance(one, type | FunctionType | ModuleType):
            seen.add(id(one))
            size += sys.getsizeof(one)
            waiting.extend(gc.get_referents(one))
    return size
