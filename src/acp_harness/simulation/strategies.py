"""Faulty voters that keep up one strategy for a whole run, and the enumeration of those strategies.

The attacks in `attacks` act at random, so a victim always escapes them sooner or later. A liveness fault needs the
opposite: the same treatment, every time. A `Strategy` combines these tactics against one victim or all correct voters:

| tactic | effect on the messages between a faulty voter and a victim |
|---|---|
| withhold KIND | messages of this kind are dropped |
| delay KIND | messages of this kind arrive as late as the timeouts allow |
| bundle KIND | all messages are held back, and are delivered together with the next one of this kind |
| strip | attachments are removed from fetched pages, or from every kind of message that can have them |
| claim | heartbeats and fetched pages report a greater height than the sender has |
| scatter KIND | each correct voter is shown a different command of this kind as overdue |

The kinds are read from the message types, so a new message is attacked without a change here. In every strategy the
faulty voters cast no votes, sign no FRESH, order no early votes, report no command as overdue, and
suspect every correct coordinator.
`liveness.LivenessChecker` judges each run. If the faulty voters start as followers, a third invariant applies:
**stability**, which means that they cannot get the correct coordinator replaced.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cache, partial
from itertools import count, product
from typing import Any, Final

from msgspec import Raw
from msgspec.structs import replace

from acp_harness.simulation.attacks import command_of
from acp_harness.simulation.forge import kind_of, kinds
from acp_harness.simulation.host import Host, Pairs
from acp_harness.simulation.liveness import LivenessChecker
from acp_harness.simulation.runner import spread
from acp_harness.simulation.scenario import Scenario
from acp_harness.simulation.signatures import fast_signatures
from acp_harness.simulation.world import World
from replication._util.codec import encode, type_tag
from replication.consensus.rules import max_byzantine_faults
from replication.errors import CallerError
from replication.ledger.admission import split_evidence
from replication.node.core import Core, Fetch
from replication.ordering.messages import Agenda, CommandOffer, Heartbeat, Message, Proposed, TimeoutMessage
from replication.schema.records import (
    Block,
    Commit,
    Disclosure,
    Prepare,
    Proposal,
    QuorumCertificate,
    Signed,
    SignedBallot,
    SignedBatch,
    Suspect,
    VerdictRoot,
    Vote,
)

PAGE: Final = "page"
"""The answer to a request for committed blocks. It is a call of its own, and not a `Message`."""

BATCH = type_tag(SignedBatch)
BALLOT = type_tag(SignedBallot)
ROOT = type_tag(VerdictRoot)

KINDS: Final = (*(kind for kind in kinds(Message) if kind != type_tag(CommandOffer)), BATCH, BALLOT, PAGE)
"""Every kind of message. An offer counts as the kind of its command."""

CLAIMED_HEIGHT: Final = 10**9
ACT_INTERVAL_US: Final = 200_000
OUTAGE_US: Final = 3_000_000
UNDECIDED: Final = "undecided"
"""The prefix of the targets on which no policy votes, so that their proposals stay open."""


class Seat(StrEnum):
    """Where the faulty voters start."""

    COORDINATOR = "coordinator"
    SUCCESSOR = "successor"
    """Next in line, when a short outage interrupts a block of the correct coordinator."""
    FOLLOWER = "follower"


class Tactic(StrEnum):
    """What happens to one kind of message. See the module."""

    WITHHOLD = "withhold"
    DELAY = "delay"
    BUNDLE = "bundle"
    SCATTER = "scatter"


class Strip(StrEnum):
    """Where attachments are removed."""

    PAGES = "pages"
    EVERYTHING = "everything"


@dataclass(frozen=True)
class Strategy:
    """What the faulty voters do for a whole run.

    Attributes:
        seat: Where they start.
        tactic: What they do to messages of `kind`.
        kind: One of `KINDS`.
        strip: Where they remove attachments, if anywhere.
        claims_height: Whether they report a greater height than they have.
        against_all: Whether every correct voter is a victim, or only the last one.
        load: The kind of command with which they keep the cluster busy, if any.
        outage: For a successor, the kind of message that the network loses during the outage.
        is_large: For the tactic `scatter`, whether the commands have nearly the maximum size.
        voters: The number of voters, of which f are faulty.
    """

    seat: Seat
    tactic: Tactic
    kind: str
    strip: Strip | None = None
    claims_height: bool = False
    against_all: bool = False
    load: str | None = None
    outage: str | None = None
    is_large: bool = False
    voters: int = 4

    @property
    def name(self) -> str:
        """The strategy in words. `acp-harness strategies` accepts any prefix."""
        parts = (
            f"{self.seat} of {self.voters}",
            self.outage and f"after losing {self.outage}",
            f"{self.tactic} {'large ' * self.is_large}{self.kind}",
            self.strip and f"strip {self.strip}",
            self.claims_height and "claim",
            self.load and f"load {self.load}",
            "against all" if self.against_all else "against one",
        )
        return ", ".join(part for part in parts if part)


@cache
def strategies() -> dict[str, Strategy]:
    """Return all strategies by name."""
    timings = list(product((Tactic.WITHHOLD, Tactic.DELAY, Tactic.BUNDLE), KINDS))
    lies = [(None, False), (Strip.PAGES, True), (Strip.EVERYTHING, False), (Strip.EVERYTHING, True)]
    outages = [f"{type_tag(Signed)} {type_tag(statement)}" for statement in (Prepare, Commit)]
    every: list[Strategy] = []
    for timing, lie, against_all, load in product(timings, lies, (False, True), (None, ROOT, BATCH)):
        every.append(Strategy(Seat.COORDINATOR, *timing, *lie, against_all, load))
    for timing, against_all in product(timings, (False, True)):
        every += [Strategy(Seat.SUCCESSOR, *timing, against_all=against_all, outage=outage) for outage in outages]
        every.append(Strategy(Seat.COORDINATOR, *timing, Strip.EVERYTHING, True, against_all, ROOT, voters=7))
        every.append(Strategy(Seat.FOLLOWER, *timing, Strip.EVERYTHING, True, against_all, ROOT))
    for kind, is_large, voters in product((BATCH, BALLOT), (False, True), (4, 7, 10, 13)):
        every.append(Strategy(Seat.FOLLOWER, Tactic.SCATTER, kind, against_all=True, is_large=is_large, voters=voters))
    return {strategy.name: strategy for strategy in every}


class StrategicHost(Host):
    """A faulty voter: the real node, with a strategy between it and the network."""

    is_faulty = True
    world: StrategyWorld

    def __init__(self, world: StrategyWorld, voter: str, position: int) -> None:
        super().__init__(world, voter, voter, position)
        self._strategy = world.strategy
        self._numbers = count()
        self._bundles: defaultdict[str, list[Message]] = defaultdict(list)
        self._held_fetches: defaultdict[str, list[tuple[Fetch, Callable[[Pairs, int], None]]]] = defaultdict(list)
        self._delay_us = 625 * world.settings.busy_timeout_ms  # the rest of the timeout is needed for the block
        self._scattered = False

    def begin(self) -> None:
        """Start the strategy. Until now the node has kept to the protocol, but for casting no votes."""
        replica: Any = self.core and self.core.replica
        grounds = replica._suspicion_deadlines
        replica._suspicion_deadlines = lambda: (
            [] if replica.is_coordinator else grounds()
        )  # it never gives up its own view
        if self._strategy.load is not None:
            self._add_load()
        if self._strategy.outage is not None:
            self._submit_root(lambda *_: None)  # a block in which no correct voter has a command
        if self._strategy.tactic is Tactic.SCATTER and self._strategy.kind == BALLOT:
            for _ in self.world.correct:
                self._submit_proposal(UNDECIDED, lambda *_: None)
        self._act()

    def _uses(self, tactic: Tactic, kind: str, peer: str) -> bool:
        return (tactic, kind) == (self._strategy.tactic, self._strategy.kind) and peer in self.world.victims

    # ------------------------------------------------------------------------------------------------ what it receives

    def receive(self, sender: str, message: Message) -> None:
        command = command_of(message)
        kind, peer = (kind_of(message), sender) if command is None else (kind_of(command.body), command.author)
        if command is not None and kind == BALLOT and all(vote.height for vote in command.body.items):  # type: ignore[union-attr]
            return
        if self._uses(Tactic.WITHHOLD, kind, peer):
            return
        if not self._uses(Tactic.DELAY, kind, peer):
            super().receive(sender, message)
        # The other voters start to time a command only when they pass it on, so its author can be ignored.
        elif command is None or sender != command.author:
            self.engine.after(self._delay_us, super().receive, sender, message)

    # --------------------------------------------------------------------------------------------------- what it sends

    def send(self, to: str, message: Message) -> None:
        if isinstance(message, Heartbeat):
            message = replace(message, fresh=None)
        if isinstance(message, CommandOffer) and message.overdue:
            return  # it would start the timers of the correct voters
        if isinstance(message, TimeoutMessage) and self.core is not None and self.core.replica.is_coordinator:
            return
        if to not in self.world.victims:
            super().send(to, message)
            return
        command = command_of(message)
        kind = kind_of(message if command is None else command.body)
        message = self._falsified(to, message)
        if self._uses(Tactic.DELAY, kind, to):
            self.engine.after(self._delay_us, super().send, to, message)
        elif self._strategy.tactic is Tactic.BUNDLE:
            self._bundles[to].append(message)
            if kind == self._strategy.kind:
                self._release_bundle(to)
        elif not self._uses(Tactic.WITHHOLD, kind, to):
            super().send(to, message)

    def _falsified(self, to: str, message: Message) -> Message:
        # A claim without a block behind it would only make the victim stop asking this peer.
        has_more = self.store.state.height > self.world.hosts[to].store.state.height
        if isinstance(message, Heartbeat) and self._strategy.claims_height and has_more:
            # The receiver cannot check a certificate of a later epoch, so it takes that as a hint to fetch blocks.
            header = replace(self.store.head()[0], epoch=message.epoch + 1, height=CLAIMED_HEIGHT)
            claim = QuorumCertificate(Commit(header, 0), {self.voter: bytes(64)})
            return replace(message, height=CLAIMED_HEIGHT, latest=claim)
        return _stripped(message) if self._strategy.strip is Strip.EVERYTHING else message

    def _release_bundle(self, to: str) -> None:
        """Deliver in one instant, as messages do that are written to a stream together."""
        delay_us = self.world.network.delay_us(self.voter, to) or 0
        for message in self._bundles.pop(to, ()):
            self.engine.after(delay_us, self.world.deliver, self.voter, self.world.hosts[to], message)
        for fetch, reply in self._held_fetches.pop(to, ()):
            if fetch.height > self.store.state.height:  # an empty page would make the victim ask another peer
                self._held_fetches[to].append((fetch, reply))
            else:
                self._send_page(fetch, reply)

    def answer_fetch(self, requester: str, fetch: Fetch, reply: Callable[[Pairs, int], None]) -> None:
        if requester not in self.world.victims:
            super().answer_fetch(requester, fetch, reply)
        elif self._uses(Tactic.DELAY, PAGE, requester):
            self.engine.after(750 * fetch.timeout_ms, self._send_page, fetch, reply)
        elif self._strategy.tactic is Tactic.BUNDLE:
            self._held_fetches[requester].append((fetch, reply))
            if self._strategy.kind == PAGE:
                self._release_bundle(requester)
        elif not self._uses(Tactic.WITHHOLD, PAGE, requester):
            self._send_page(fetch, reply)

    def _send_page(self, fetch: Fetch, reply: Callable[[Pairs, int], None]) -> None:
        if self._is_writing:
            self.engine.after(500, self._send_page, fetch, reply)
            return
        page, height = self.serve(fetch.height)
        if self._strategy.strip is not None:
            page = [(_stripped(block), certificate) for block, certificate in page]
        reply(page, CLAIMED_HEIGHT if self._strategy.claims_height else height)

    # -------------------------------------------------------------------------------------------- what it does unasked

    def _act(self) -> None:
        self.engine.after(ACT_INTERVAL_US, self._act)
        if self.core is None or self.core.replica.coordinator in self.world.guilty:
            return
        replica = self.core.replica
        suspect = Suspect(self.world.genesis.cluster, replica.epoch.number, replica.view)
        for host in self.world.correct:
            self.world.send(self, host.voter, Signed.by(self.voter, self.key, suspect))
        if self._strategy.tactic is Tactic.SCATTER and not self._scattered:
            self._scatter()

    def _add_load(self, *_answer: object) -> None:
        """Keep one command pending at all times."""
        if self._strategy.load == ROOT:
            self._submit_root(self._add_load)
        else:
            self._submit_proposal("load", lambda *_: self.engine.after(ACT_INTERVAL_US // 2, self._add_load))

    def _submit_root(self, ticket: Callable[..., None]) -> None:
        root = partial(VerdictRoot, self.world.genesis.cluster, first=next(self._numbers), size=1, root="ab" * 32)
        self.put(lambda core, now_ms: core.submit_record(ticket, root, now_ms))

    def _submit_proposal(self, prefix: str, ticket: Callable[..., None]) -> None:
        proposal, disclosure = self._new_proposal(prefix, b'{"score":0.5}')
        self.put(lambda core, _: core.propose(ticket, proposal, disclosure))

    def _new_proposal(self, prefix: str, evidence: bytes) -> tuple[Proposal, Disclosure | None]:
        number = next(self._numbers)
        name = f"{prefix}-{self.voter}-{number}"
        signed, disclosure = split_evidence("quarantine", evidence, f"{number:032x}")
        return Proposal(self.voter, name, "quarantine", name, signed, 0, 0, self.local_ms()), disclosure

    def _scatter(self) -> None:
        targets = self.world.correct
        state = self.store.state
        own = [digest for digest, item in state.open.items() if item.proposal.proposer == self.voter]
        if self._strategy.kind == BATCH:
            offers = [self._batch_offer() for _ in targets]
        elif len(own) == len(targets):
            offers = [self._ballot_offer(digest) for digest in own]
        else:
            return  # the proposals to vote on are not committed yet
        self._scattered = True
        for host, offer in zip(targets, offers, strict=True):
            self.world.send(self, host.voter, offer)

    def _batch_offer(self) -> CommandOffer:
        evidence = b'{"log":"%b"}' % (b"x" * (60_000 if self._strategy.is_large else 1))
        made = [self._new_proposal(UNDECIDED, evidence) for _ in range(4 if self._strategy.is_large else 1)]
        batch = SignedBatch.by(self.voter, self.key, self.world.genesis.cluster, 0, tuple(pair[0] for pair in made))
        return CommandOffer(Raw(encode(batch)), overdue=True, attachments=tuple(pair[1] for pair in made if pair[1]))

    def _ballot_offer(self, digest: str) -> CommandOffer:
        """One vote that counts, on a proposal that no other voter judges, and padding if the ballot is to be large."""
        count_padding = 215 if self._strategy.is_large else 0
        padding = (Vote(f"{next(self._numbers):064x}", "abstain", "x" * 1024) for _ in range(count_padding))
        votes = (Vote(digest, "abstain"), *padding)
        ballot = SignedBallot.by(self.voter, self.key, self.world.genesis.cluster, 0, votes)
        return CommandOffer(Raw(encode(ballot)), overdue=True)


def _stripped(message: Any) -> Any:
    """Return a message without its attachments."""
    match message:
        case CommandOffer() | Block():
            return replace(message, attachments=())
        case Proposed():
            return replace(message, block=_stripped(message.block))
        case Agenda():
            return replace(message, batches=tuple(map(_stripped, message.batches)))
    return message


class StrategyWorld(World):
    """A cluster on a reliable network, in which f voters follow a strategy and the others approve everything."""

    has_power_cuts = False

    def __init__(self, strategy: Strategy, *, readable: bool = False) -> None:
        self.strategy = strategy
        self.victims: frozenset[str] = frozenset()
        voters = strategy.voters
        faulty = max_byzantine_faults(strategy.voters)
        first = {Seat.COORDINATOR: 0, Seat.SUCCESSOR: 1, Seat.FOLLOWER: voters - faulty}[strategy.seat]
        self._faulty_positions = range(first, first + faulty)
        self._outage_until_us = 0
        # Scattering needs blocks that take a good part of a timeout. Elsewhere, a round trip of 60 ms saves blocks.
        way_ms = 40 if strategy.tactic is Tactic.SCATTER else 15
        scenario = Scenario(
            1, voters, proposals=0, window_ms=0, is_unanimous=True, checks_liveness=True, ways_ms=(way_ms,) * voters
        )
        super().__init__(scenario, readable=readable)
        self.guilty = frozenset(host.voter for host in self.hosts.values() if host.is_faulty)

    def _make_hosts(self) -> dict[str, Host]:
        return {
            name: StrategicHost(self, name, place)
            if place in self._faulty_positions
            else _CorrectHost(self, name, name, place)
            for place, name in enumerate(self.names)
        }

    def send(self, host: Host, to: str, message: Message) -> None:
        if self.engine.now_us >= self._outage_until_us or kind_of(message) != self.strategy.outage:
            super().send(host, to, message)

    def attack(self) -> LivenessChecker:
        """Start the cluster, run the strategy, and check all invariants. Violations are left in the engine."""
        engine = self.engine
        correct = self.correct
        strategy = self.strategy
        for host in self.hosts.values():
            host.boot()
        engine.run(1_000_000, max_events=self.scenario.max_events)
        self.victims = frozenset(host.voter for host in (correct if strategy.against_all else correct[-1:]))
        self._outage_until_us = engine.now_us + (OUTAGE_US if strategy.outage else 0)
        for host in self.hosts.values():
            if isinstance(host, StrategicHost):
                host.begin()
        checker = LivenessChecker(self, correct)
        checker.run()
        view = max(host.core.replica.view for host in correct if host.core is not None)
        if strategy.seat is Seat.FOLLOWER and view:
            engine.violate("stability", f"the faulty followers had {view} correct coordinators replaced")
        if not engine.violations:
            self.checkers.finish()
        return checker


class _CorrectHost(Host):
    """A correct voter that approves everything, except that it leaves the `UNDECIDED` targets to its operator."""

    def _decide(self, core: Core, digest: str, target: str) -> None:
        if target.startswith(UNDECIDED):
            self.put(lambda core, _: core.policy_deferred(digest))
        else:
            super()._decide(core, digest, target)


@dataclass(frozen=True)
class StrategyResult:
    """The outcome of one run. `rule` and `problem` describe the first violation, and are None if there was none."""

    name: str
    rule: str | None
    problem: str | None
    slowest_approval_ms: int
    oldest_list_ms: int


def run_strategy(name: str) -> StrategyResult:
    """Run the strategy with this name. The result is deterministic."""
    with fast_signatures():
        world = StrategyWorld(strategies()[name])
        checker = world.attack()
    first = next(iter(world.engine.violations), None)
    rule, problem = (None, None) if first is None else (first.rule, str(first))
    return StrategyResult(name, rule, problem, checker.slowest_approval_ms, checker.oldest_list_ms)


def matching(prefix: str) -> list[str]:
    """Return the names of the strategies that begin with `prefix`. Raises CallerError if there are none."""
    names = [name for name in strategies() if name.startswith(prefix)]
    if not names:
        raise CallerError(
            f"No strategy begins with {prefix!r:.80}. Run acp-harness strategies --list to see the names."
        )
    return names


def run_strategies(names: Sequence[str], workers: int = 2) -> Iterator[StrategyResult]:
    """Run strategies in `workers` processes, and yield each result when it is ready."""
    return spread(run_strategy, names, workers)
