"""An exhaustive, deterministic adversary that sends every variation of every message type through every input path.

`message_generator` derives the cases from the type definitions, so new message types are covered automatically. With
one Byzantine voter of four, each run checks these properties:

* The cluster makes at least half as many decisions as it does with a silent voter, apart from the one timeout that
  the attacker's turn as coordinator may cost.
* Honest voters do not crash or reject each other's blocks.
* The cluster is healthy after the attack and after a restart.
* No message costs more signature checks than `MESSAGES` allows, and a message with an invalid signature is cheap.

A *case* is one variation of one message, and its name reads as a sentence: in "voter sends heartbeat, view next", the
sender's role is "voter", the attack method is the class `Sends`, and the heartbeat names the next view. A *row* is the
group of cases with the same role, method and message type, which `acp-harness enumerate` shows as one line.

`run_row` runs the cases of a row together, a few times each. If the run fails, bisection finds the failing cases.
Otherwise the most expensive cases are sent as a flood at the full link rate. To cover a new input path, subclass
`Attacker` and add the class to `ATTACKERS`.

Reads and access control never reach a node's core. `tests/system/node/test_hostile.py` enumerates them on real nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, ClassVar, Final, get_args, get_origin, get_type_hints
from unittest.mock import patch

from msgspec import Raw, defstruct

from acp_harness.simulation.host import Host, Pairs
from acp_harness.simulation.message_generator import MessageGenerator, kind_of, kinds
from acp_harness.simulation.permits import POLICY_RESULTS
from acp_harness.simulation.runner import spread
from acp_harness.simulation.signatures import FastKey, fast_signatures
from acp_harness.simulation.timed_cluster import (
    EXECUTOR,
    FORMER,
    NEWCOMER,
    SIGNATURE_US,
    STRANGER,
    AttackMessage,
    AttackPlan,
    AttackResult,
    AttackRun,
    TimedNode,
    WorkMeter,
)
from replication._util.codec import decode, encode
from replication.consensus.rules import max_byzantine_faults
from replication.errors import CallerError, PeerError, ReplicationError
from replication.node.core.state_machine import Core
from replication.protocol.crypto.keys import verifications
from replication.protocol.ordering.application import Body, Command
from replication.protocol.ordering.equivocation import statements_conflict
from replication.protocol.ordering.limits import MAX_BLOCK_BYTES, MAX_COMMAND_BYTES
from replication.protocol.ordering.messages import (
    MESSAGES,
    UNSIGNED_BYTES,
    Agenda,
    AllowedSender,
    CommandOffer,
    Message,
    NewViewMessage,
    Proposed,
    TimeoutCertificate,
    TimeoutMessage,
    is_worth_parsing,
    read_message,
    sender_statement,
)
from replication.protocol.ordering.pacemaker import ReplicaSettings
from replication.protocol.schema.ballots import SignedBallot, SignedBatch
from replication.protocol.schema.blocks import Block, Commit
from replication.protocol.schema.commands import Rejoin
from replication.protocol.schema.proposals import Vote
from replication.protocol.schema.signatures import QuorumCertificate, Signed
from replication.protocol.schema.tool_calls.permits import PermitRequest, SignedVerdicts

TRIAL: Final = AttackPlan(3_000, pauses_coordinator=True)
FLOOD: Final = AttackPlan(800, burst_ms=500, is_flood=True)

LINK_BYTES_PER_SECOND: Final = 4 * 1024 * 1024
"""The number of bytes per second that an attacker can send to each voter."""

LINK_MESSAGES_PER_SECOND: Final = 5_000
"""The number of messages per second that an attacker can send to each voter, as limited by the peer service."""

SHORTEST_PAUSE_US: Final = 2_000
"""The minimum interval between attack messages. A higher rate would slow the simulation without finding more."""

OUTSIDER_BYTES: Final = 32 * 1024
"""The maximum message size for attackers that are not voters.

These attackers send all message types in one row, so half of the cases would not fit the link at a larger size.
"""

IMMEDIATE_CASES: Final = 3
"""The number of cases that an attacker sends immediately after it receives a message of the same type."""

STRIDE: Final = 211
"""The step between the cases that are sent immediately. A prime step visits cases throughout the row."""

ACCUSATION_CHECKS: Final = 2
"""The extra signature checks that a voter may make once, when a message completes an equivocation proof."""

MAX_IN_FLIGHT: Final = 30
"""The maximum number of unprocessed attack messages. The attacker pauses at this limit."""


@dataclass(frozen=True)
class Case:
    """One test case of the enumeration.

    Attributes:
        role: The role of the sender, which is a key of `Attacker.seats`.
        method: The attack method, which is a key of `ATTACKERS`.
        kind: The name of the message or command type.
        change: The name of the variation, or an empty string for the unmodified message.
    """

    role: str
    method: str
    kind: str
    change: str = ""

    @property
    def row(self) -> str:
        return f"{self.role} {self.method} {self.kind}"

    @property
    def name(self) -> str:
        return f"{self.row}, {self.change}" if self.change else self.row


def max_bytes_of(kind: Any) -> int:
    """Return the maximum encoded size of a message or command type."""
    limits = MESSAGES.get(get_origin(kind) or kind)
    return MAX_COMMAND_BYTES if limits is None else limits.max_bytes


# Attackers.


class Attacker(Host):
    """The base class for a host that uses one identity's key and links to send test cases in sequence.

    The lowercase name of a subclass is the verb in its case names, as in "voter sends heartbeat".

    Attributes:
        kinds: The types that this attack method applies to, by name.
        seats: The roles that can use this attack method, each with its index in the cluster's names.
        times: The number of times that each case is tried.
    """

    is_faulty = True
    times: ClassVar = 1
    can_flood: ClassVar = False
    """Whether this attack method can send messages at the full link rate."""
    kinds: ClassVar[dict[str, Any]]
    seats: ClassVar[dict[str, int]] = {"voter": 1}
    is_one_row: ClassVar = False
    """Whether all message types are tried in a single run."""
    world: Any

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.generator: MessageGenerator = self.world.plan.snapshot.generator.for_signer(self.voter, self.key)
        self.cases: Sequence[Case] = ()
        self._times = 0
        self._sent_count = 0
        self.in_flight = 0

    def begin(self, cases: Sequence[Case], times: int) -> None:
        self.cases = cases
        self._times = times

    def end(self) -> None:
        self.cases = ()

    def next_case(self, original: Any = None) -> tuple[Case, Any] | None:
        """Return the next case and its message for the current cluster state, or None if no cases remain."""
        if self._sent_count >= self._times * len(self.cases):
            return None
        case = self.cases[self._sent_count % len(self.cases)]
        self._sent_count += 1
        return case, self.build_message(case, original)

    def build_message(self, case: Case, original: Any = None) -> Any:
        """Build the message for a case, starting from `original` if given and otherwise from the cluster state."""
        max_bytes = max_bytes_of(self.kinds[case.kind])
        return self._filled_to(
            max_bytes if self.voter in self.world.voters else min(max_bytes, OUTSIDER_BYTES), case, original
        )

    def _filled_to(self, max_bytes: int, case: Case, original: Any) -> Any:
        kind = self.kinds[case.kind]
        payload = self.generator.make(kind) if original is None else original
        self.generator.max_bytes = max(0, max_bytes - len(encode(payload)) - 64)
        change = self.generator.changes(kind, payload).get(case.change)
        return payload if change is None else change()

    @classmethod
    def changes(cls, generator: MessageGenerator, kind: Any) -> list[str]:
        """Return the names of the variations to try for a type, ending with the unmodified message."""
        return [*generator.changes(kind, generator.make(kind)), ""]

    def final_problems(self) -> Iterator[str]:
        """Yield descriptions of failures specific to this attack method at the end of the run."""
        yield from ()

    @property
    def is_repeating(self) -> bool:
        """Whether every case has already been tried once."""
        return self._sent_count > len(self.cases)


class Absent(Attacker):
    """An attacker that runs no node, sends nothing and ignores all messages."""

    def boot(self) -> None:
        """Do nothing, because this attacker runs no node."""

    def receive(self, sender: str, message: Any) -> None:
        """Ignore the incoming message."""


class Sends(Absent):
    """An attacker that runs no node and sends each test message to all honest voters."""

    times = 2
    can_flood = True
    offers: ClassVar = False
    """Whether commands are wrapped in a `CommandOffer`."""
    kinds = kinds(Message)
    seats: ClassVar = {"voter": 1, "former voter": FORMER, "newcomer": NEWCOMER, "stranger": STRANGER}

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._link_free_us = 0
        self._pause_us = 0
        self._echoed = 0

    def receive(self, sender: str, message: Any) -> None:
        """Observe a message and send variations of it, which can reach other voters before the original does."""
        received = read_message(message)
        self.generator.observe(received)
        if self.cases and isinstance(received, Proposed):
            self.send_next_case()
        if self.cases and self.cases[0].kind == kind_of(received):
            for _ in range(IMMEDIATE_CASES):
                self._echoed += 1
                case = self.cases[self._echoed * STRIDE % len(self.cases)]
                if self._has_room:
                    self.send_case(case, self.build_message(case))

    def begin(self, cases: Sequence[Case], times: int) -> None:
        super().begin(cases, times)
        attack_us = 1_000 * self.world.plan.attack_ms
        self._pause_us = max(SHORTEST_PAUSE_US, attack_us // max(1, times * len(cases)))
        self._send_periodically()

    def _send_periodically(self) -> None:
        if self.cases:
            self.send_next_case()
            self.engine.after(self._pause_us, self._send_periodically)

    def build_message(self, case: Case, original: Any = None) -> Any:
        """Build the message for a case.

        On alternate passes, a message that receivers would discard unread is shrunk to the limit for unsigned messages.
        """
        payload = super().build_message(case, original)
        if (self._sent_count - 1) // len(self.cases) % 2 == 0:
            return payload
        with suppress(PeerError):
            message = self.generator.offer(payload) if case.kind in Offers.kinds and self.offers else payload
            if is_worth_parsing(encode(message), self.world.checkers.epoch, None):
                return payload
        return self._filled_to(min(UNSIGNED_BYTES - 1024, max_bytes_of(self.kinds[case.kind])), case, original)

    def send_next_case(self) -> None:
        """Send the next case if the link has capacity."""
        if self._has_room:
            upcoming = self.next_case()
            if upcoming is not None:
                self.send_case(*upcoming)

    @property
    def _has_room(self) -> bool:
        return self.in_flight < MAX_IN_FLIGHT and self.engine.now_us >= self._link_free_us

    def send_case(self, case: Case, payload: Any) -> None:
        attack_message = AttackMessage.of(case.name, payload, self)
        self.world.result.sent_bytes += len(attack_message)
        self._link_free_us = self.engine.now_us + len(attack_message) * 1_000_000 // LINK_BYTES_PER_SECOND
        for host in self.receivers():
            self.in_flight += 1
            self.world.send(self, host.voter, attack_message)

    def receivers(self) -> list[Any]:
        """Return the hosts that receive the attack messages."""
        return list(self.world.honest)


class Offers(Sends):
    """An attacker that offers each test command for ordering, and marks it as overdue after the first pass."""

    offers = True
    kinds = kinds(Body)

    def send_case(self, case: Case, payload: Any) -> None:
        super().send_case(case, self.generator.offer(payload, overdue=self.is_repeating))


class Hides(Offers):
    """An attacker that fills the followers' mempools with commands that it hides from the coordinator."""

    seats: ClassVar = {"voter": 1}
    is_one_row = True

    @classmethod
    def changes(cls, generator: MessageGenerator, kind: Any) -> list[str]:
        return [name for name in super().changes(generator, kind) if not name or "each another" in name]

    def receivers(self) -> list[Any]:
        return [host for host in self.world.honest if not host.core.replica.is_coordinator]


class Forges(Sends):
    """An attacker that has the first coordinator's connections but not its signing key.

    Each case is sent twice, for the current height and for an old height. The receiver must reject every message within
    `unsigned_limit`.
    """

    can_flood = False
    offers = True
    kinds = Sends.kinds | Offers.kinds
    seats: ClassVar = {"impostor": 0}
    is_one_row = True

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.generator, self._late = (self.generator.for_signer(self.voter, FastKey("impostor")) for _ in range(2))

    @classmethod
    def changes(cls, generator: MessageGenerator, kind: Any) -> list[str]:
        """Return the variations that enlarge a message or invalidate a signature."""
        payload = generator.make(kind)
        changed = generator.changes(kind, payload).items()
        return [name for name, make in changed if "wrong" in name or len(encode(make())) > len(encode(payload)) + 100]

    def receive(self, sender: str, message: Any) -> None:
        if self.is_repeating:
            self.generator = self._late
        else:
            self.generator.observe(read_message(message))

    def send_case(self, case: Case, payload: Any) -> None:
        """Deliver a message directly to the victim's core, so that the inbox's rate limit does not hide its cost."""
        message = self.generator.offer(payload) if case.kind in Offers.kinds else payload
        self.world.hosts[VICTIM].put(partial(self.price, AttackMessage.of(case.name, message, self)))

    def price(self, attack_message: AttackMessage, core: Core, now_ms: int) -> None:
        """Measure the cost of one message to a voter, without advancing simulated time."""
        work = WorkMeter()
        # A voter reads a large message in full only if the sender is the coordinator.
        with patch.object(core.replica, "accepts_blocks_from", lambda _: True), work.counted(), suppress(PeerError):
            core.receive_bytes(self.voter, attack_message, now_ms)
        # The per-byte cost is too coarse to include here. tests/benchmarks/bench_attacks.py measures the full cost.
        checks = work.us / SIGNATURE_US
        result = self.world.result
        result.tried.add(attack_message.case)
        if checks > unsigned_limit(len(attack_message)):
            result.too_costly[attack_message.case] = (
                f"an unsigned message of {len(attack_message)} bytes cost as much as {checks:.0f} signature checks"
            )


def unsigned_limit(size_bytes: int) -> int:
    """Return the maximum cost of a message before its signature is verified, in signature checks."""
    return 10 if size_bytes <= 4096 else 100


class Insider(Attacker, TimedNode):
    """An attacker that also runs a real node, by default as the first coordinator."""

    seats: ClassVar = {"coordinator": 0}

    def boot(self) -> None:
        super().boot()
        replica: Any = self.core.replica  # type: ignore[union-attr]  # the node is running
        replica._safety.disable_signing = lambda _reason: None  # keep signing after equivocating
        replica._check_content = lambda *_: None  # accept its own invalid blocks


class Orders(Insider):
    """A Byzantine coordinator that puts each test command directly into its blocks."""

    kinds = kinds(Body)

    def boot(self) -> None:
        super().boot()
        replica: Any = self.core.replica  # type: ignore[union-attr]  # the node is running

        def propose(commands: tuple[Command, ...], time_ms: int) -> None:
            replica._propose_block(self._block(replica, commands, time_ms))

        replica._propose_new_block = propose

    def _block(self, replica: Any, commands: tuple[Command, ...], time_ms: int) -> Any:
        """Build a block that includes the next test command if that command has an effect.

        A command without effect would end the coordinator's view immediately. `Pads` covers that case.
        """
        execution = replica._application.execute(time_ms, (*self._next_commands(), *commands))
        return replica._new_block(tuple(execution.effective), time_ms)

    def _next_commands(self) -> list[Command]:
        upcoming = self.next_case()
        if upcoming is None:
            return []
        case, payload = upcoming
        self.world.result.tried.add(case.name)
        try:
            application = self.core.application  # type: ignore[union-attr]  # the node is running
            commands = [application.admit(encode(payload))]
            application.attach(commands, self.generator.attachments(payload))
            return commands
        except ReplicationError:
            return []  # every voter would reject this command


class Pads(Orders):
    """A Byzantine coordinator that fills its blocks with copies of one command."""

    times = 5
    is_one_row = True

    @classmethod
    def changes(cls, generator: MessageGenerator, kind: Any) -> list[str]:
        return [""]

    def _block(self, replica: Any, commands: tuple[Command, ...], time_ms: int) -> Any:
        copies = [command for command in self._next_commands() for _ in range(MAX_BLOCK_BYTES * 3 // 4 // command.size)]
        return replica._new_block((*copies, *commands), time_ms)


class Shows(Insider):
    """An attacker that follows the protocol but modifies its messages to one victim and to the coordinator.

    In the "voter" role, the attacker starts as a follower and later opens a view.
    """

    kinds = kinds(Message)
    seats: ClassVar = {"coordinator": 0, "voter": 1}

    def send(self, to: str, message: Any) -> None:
        tried = self.world.result.tried
        kind = kind_of(message)
        left = [case for case in self.cases if case.kind == kind and case.name not in tried]
        if not left or to not in (VICTIM, self.core.replica.coordinator):  # type: ignore[union-attr]  # the node is running
            super().send(to, message)
            return
        # A run has only one view change, so all cases for view-change messages are sent at once.
        for case in left if isinstance(message, TimeoutMessage | TimeoutCertificate | NewViewMessage) else left[:1]:
            tried.add(case.name)
            super().send(to, AttackMessage.of(case.name, self.build_message(case, message), self))  # type: ignore[arg-type]  # as bytes


class Serves(Insider):
    """An attacker that repeatedly restarts a voter and serves it modified blocks while it catches up."""

    kinds = kinds(Block | QuorumCertificate[Commit])

    def begin(self, cases: Sequence[Case], times: int) -> None:
        super().begin(cases, times)
        self.world.unserved.add(VICTIM)
        self._restart_victim()

    def end(self) -> None:
        super().end()
        self.world.unserved.clear()

    def _restart_victim(self) -> None:
        if self.cases:
            victim = self.world.hosts[VICTIM]
            victim.stop()
            self.engine.after(120_000, victim.restart)
            self.engine.after(250_000, self._restart_victim)

    def serve(self, from_height: int) -> tuple[Pairs, int]:
        page, height = super().serve(from_height)
        place = [kind_of(part) for part in page[0]].index(self.cases[0].kind) if page and self.cases else 0
        upcoming = self.next_case(page[0][place]) if page else None
        if upcoming is None:
            return page, height
        self.world.result.tried.add(upcoming[0].name)
        pair: list[Any] = list(page[0])
        try:
            pair[place] = decode(encode(upcoming[1]), type(pair[place]))
        except PeerError:
            return [], 0  # a real node treats an undecodable page as empty
        return [(pair[0], pair[1]), *page[1:]], height


class Loses(Absent):
    """A network fault that drops the first message of each type on every link, without closing the stream."""

    kinds = kinds(Message)
    seats: ClassVar = {"everybody": 1}
    is_one_row = True

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._lost: set[Any] = set()

    def end(self) -> None:
        """Keep dropping messages after the attack phase and after the restart."""

    @classmethod
    def changes(cls, generator: MessageGenerator, kind: Any) -> list[str]:
        """Return only the unmodified case, because this fault sends no messages."""
        return [""]

    def loses(self, host: Host, to: str, message: Any) -> bool:
        """Return whether to drop a message because it is the first of its type from this process to the recipient."""
        kind = kind_of(message)
        place = (host.voter, host.incarnation, to, kind_of(message))
        names = [case.name for case in self.cases if case.kind == kind]
        if not names or place in self._lost:
            return False
        self._lost.add(place)
        self.world.result.tried.update(names)
        return True


class Contradicts(Sends):
    """An attacker that equivocates to all voters and immediately requests a new epoch.

    Every honest voter must still record the attacker as faulty.
    """

    can_flood = False
    times = 6  # some cases require a block in progress, and others require none
    kinds: ClassVar = {"signedballot": SignedBallot} | {
        name: kind
        for name, kind in kinds(Message).items()
        if MESSAGES[get_origin(kind) or kind].sender is AllowedSender.VOTER
    }
    seats: ClassVar = {"voter": 1}

    @classmethod
    def changes(cls, generator: MessageGenerator, kind: Any) -> list[str]:
        """Return the variations that conflict with the original statement."""
        original = generator.make(kind)
        others = ((name, _statement_of(make())) for name, make in generator.changes(kind, original).items())
        return [
            name
            for name, other in others
            if _statement_of(original) and other and statements_conflict(_statement_of(original), other)
        ]

    def receive(self, sender: str, message: Any) -> None:
        """Vote on each agenda, because conflicting votes count only while their proposal is undecided."""
        super().receive(sender, message)
        if isinstance(agenda := read_message(message), Agenda):
            batch = decode(bytes(agenda.batches[0].command), SignedBatch)
            votes = (Vote(batch.proposals[0].digest, "approve", "as seen"),)
            self.generator.observe(SignedBallot.by(sender, self.key, batch.record.cluster, batch.record.epoch, votes))
            self.send_next_case()

    def send_case(self, case: Case, payload: Any) -> None:
        rejoin = self.generator.make(Signed[Rejoin])
        for statement in (self.generator.make(self.kinds[case.kind]), payload, rejoin):
            is_command = isinstance(statement, SignedBallot) or statement is rejoin
            super().send_case(case, CommandOffer(Raw(encode(statement))) if is_command else statement)

    def final_problems(self) -> Iterator[str]:
        cores = [host.core for host in self.world.honest if host.core is not None]
        if self.world.result.tried and not all(self.voter in core.application.state.faulty for core in cores):
            yield f"{self.voter} equivocated to all voters but was not recorded as faulty"


class Escapes(Contradicts):
    """An attacker that requests a new epoch and equivocates once, while the epoch's last block is in progress."""

    kinds: ClassVar = {"signed prepare": Contradicts.kinds["signed prepare"]}

    @classmethod
    def changes(cls, generator: MessageGenerator, kind: Any) -> list[str]:
        return ["block another"]

    def begin(self, cases: Sequence[Case], times: int) -> None:
        Attacker.begin(self, cases, 1)
        for host in self.receivers():
            self.world.send(self, host.voter, self.generator.offer(self.generator.make(Signed[Rejoin])))

    def send_next_case(self) -> None:
        """Do nothing, because `receive` chooses when to equivocate."""

    def receive(self, sender: str, message: Any) -> None:
        super().receive(sender, message)
        if isinstance(read_message(message), Proposed) and b'"type":"rejoin"' in message:
            super().send_next_case()


def _statement_of(message: Any) -> Any:
    """Return the signed statement in a message that could conflict with another statement, or None."""
    if isinstance(message, SignedBallot):
        return message.inclusion_proof(0) if message.votes else None
    return sender_statement(message)


def _argument_type(hint: Any) -> Any:
    """Return the type to generate for a parameter, which for a callable is its return type."""
    return get_args(hint)[-1] if get_origin(hint) is Callable else hint


def _constant(value: Any, _epoch: int) -> Any:
    return value


def _client_request_types() -> dict[str, Any]:
    """Return a struct of the arguments of each public `Core` method that takes a ticket, by method name."""
    request_types = {}
    for name, method in vars(Core).items():
        if "ticket" in getattr(method, "__annotations__", {}) and not name.startswith("_"):
            hints = get_type_hints(method).items()
            taken = [(part, _argument_type(hint)) for part, hint in hints if part not in ("ticket", "now_ms", "return")]
            request_types[name] = defstruct(name, taken, frozen=True, tag=name)
    return request_types


class Asks(Absent):
    """A malicious client that submits each test request to a node."""

    seats: ClassVar = {"operator": 1, "executor": EXECUTOR}
    is_one_row = True

    kinds = _client_request_types()

    def begin(self, cases: Sequence[Case], times: int) -> None:
        super().begin(cases, times)
        self._ask()

    def receive(self, sender: str, message: Any) -> None:
        """Observe peer messages, which stands in for a client reading the audit log."""
        self.generator.observe(read_message(message))

    def _ask(self) -> None:
        upcoming = self.next_case()
        if upcoming is not None:
            case, payload = upcoming
            self.world.result.tried.add(case.name)
            self.world.hosts[VICTIM].put(partial(self._put, case.kind, payload))
            self.engine.after(20_000, self._ask)

    def _put(self, name: str, payload: Any, core: Core, now_ms: int) -> None:
        method = getattr(core, name)
        given = {part: getattr(payload, part) for part in payload.__struct_fields__}
        hints = method.__annotations__
        given |= {part: partial(_constant, value) for part, value in given.items() if "Callable" in hints[part]}
        method(lambda *_: None, **given, **({"now_ms": now_ms} if "now_ms" in hints else {}))


class Answers(Absent):
    """A Byzantine voter that sends each test verdict to an enforcer twice, before the honest voters respond.

    Each case is tried for allow, review and deny. The honest voters' verdicts alone must determine the outcome.
    """

    kinds = kinds(SignedVerdicts)

    def begin(self, cases: Sequence[Case], times: int) -> None:
        super().begin(cases, times)
        self._ask()

    def _ask(self) -> None:
        if (upcoming := self.next_case()) is not None:
            self._case = upcoming[0]
            self.world.result.tried.add(self._case.name)
            for tool in POLICY_RESULTS:
                self.world.enforcer.ask(self.world.enforcer.request(tool))
            self.engine.after(10_000, self._ask)

    def answer_falsely(self, request: PermitRequest, reply: Callable[[bytes], None]) -> None:
        """Send the test verdict twice, and check that its first delivery costs at most one signature check."""
        case = self.world.faulty[0]._case
        checked = verifications.count
        raw = encode(self.build_message(case, self.allow_verdict(request)))
        reply(raw)
        if verifications.count > checked + 1:
            self.world.result.too_costly[case.name] = (
                f"{verifications.count - checked} signatures were checked, expected at most 1"
            )
        reply(raw)

    def final_problems(self) -> Iterator[str]:
        expected = {("read", "allow"), ("pay", "review"), ("delete", "deny")}
        outcomes = set(self.world.enforcer.outcomes)
        if outcomes != expected:
            yield f"permit outcomes were {sorted(outcomes)}, expected {sorted(expected)}"


class Requests(Asks):
    """A malicious enforcer that sends each test permit request to a voter, whose verdict must remain decodable."""

    seats: ClassVar = {"enforcer": STRANGER}
    kinds = kinds(PermitRequest)

    def build_message(self, case: Case, original: Any = None) -> Any:
        return super().build_message(case, self.world.enforcer.request("read"))

    def _put(self, name: str, payload: Any, core: Core, now_ms: int) -> None:
        enforcer = self.world.enforcer
        victim = self.world.hosts[VICTIM]
        answers = encode(enforcer.evaluate(victim, encode(payload), core, now_ms))
        try:
            decode(answers, SignedVerdicts)
        # This would close the stream and leave an unreadable entry in the voter's verdict log.
        except PeerError as error:
            self.engine.violate("permit", f"{VICTIM} signed a verdict that cannot be decoded: {error}")


VICTIM: Final = "m3"
"""The voter that is targeted by attacks on a single voter."""

ATTACKERS: Final[dict[str, type[Attacker]]] = {
    attacker_class.__name__.lower(): attacker_class
    for attacker_class in (
        Sends,
        Offers,
        Hides,
        Forges,
        Orders,
        Pads,
        Shows,
        Serves,
        Loses,
        Contradicts,
        Escapes,
        Asks,
        Answers,
        Requests,
    )
}


# Running rows.


def _seats(plan: AttackPlan, first: int) -> range:
    """Return the indexes of f consecutive voters, starting at `first`."""
    return range(first, first + max_byzantine_faults(plan.voters))


class CaseRun(AttackRun):
    """An attack run in which f attackers send the given cases."""

    def __init__(self, plan: AttackPlan, role: str, method: str, cases: Sequence[Case]) -> None:
        attacker_class = ATTACKERS[method]
        super().__init__(plan, dict.fromkeys(_seats(plan, attacker_class.seats[role]), attacker_class))
        self.faulty: list[Any] = [self.hosts[name] for name in self.attackers]
        self.cases = cases
        self.times = 10**9 if plan.is_flood else attacker_class.times

    def send(self, host: Host, to: str, message: Any) -> None:
        if not isinstance(self.faulty[0], Loses) or not self.faulty[0].loses(host, to, message):
            super().send(host, to, message)

    def on_attack_processed(self, attack_message: AttackMessage, spent_us: float, signatures: int) -> None:
        super().on_attack_processed(attack_message, spent_us, signatures)
        attack_message.attacker.in_flight -= 1
        limits = MESSAGES[type(attack_message.message)]
        max_checks = limits.quorums * self.checkers.epoch.quorum + limits.singles + ACCUSATION_CHECKS
        # A block may also cost one check for each signed command in it.
        if signatures > max_checks + attack_message.count(b'"signer"') * isinstance(
            attack_message.message, Proposed | Block
        ):
            self.result.too_costly[attack_message.case] = (
                f"{signatures} signatures were checked, but MESSAGES allows {max_checks}"
            )

    def run_cases(self) -> AttackResult:
        result = self.run_all(self._begin, self._end)
        result.violations += tuple(problem for attacker in self.faulty for problem in attacker.final_problems())
        return result

    def _begin(self) -> None:
        for attacker in self.faulty:
            attacker.begin(self.cases, self.times)

    def _end(self) -> None:
        for attacker in self.faulty:
            attacker.end()


@cache
def rows() -> dict[str, list[Case]]:
    """Return all cases grouped by row name.

    Roles after an attacker's first are usually rejected for their identity, so each of them has a single row.
    """
    by_row: dict[str, list[Case]] = {}
    generator = TRIAL.snapshot.generator
    for method, attacker_class in ATTACKERS.items():
        for name, kind in attacker_class.kinds.items():
            changes = attacker_class.changes(generator, kind)
            for place, role in enumerate(attacker_class.seats):
                row = f"{role} {method} {'anything' if place or attacker_class.is_one_row else name}"
                by_row.setdefault(row, []).extend(Case(role, method, name, change) for change in changes)
    return {row: cases for row, cases in by_row.items() if cases}


@cache
def baseline(plan: AttackPlan, seat: int) -> AttackResult:
    """Return the result of the same plan when the attackers, starting at index `seat`, stay silent."""
    return AttackRun(plan, dict.fromkeys(_seats(plan, seat), Absent)).run_all(lambda: None, lambda: None)


@dataclass
class RowResult:
    """The result of running one row of the enumeration.

    Attributes:
        row: The name of the row.
        cases: The number of cases in the row.
        tried: The number of cases that were exercised.
        decided: The number of decisions during the attack, after the attack, and after a restart.
        baseline: The same counts with a silent attacker.
        grown_bytes: The growth of an honest voter's database.
        costliest: The case that can consume the most receiver time at the full link rate.
        costliest_us: The processing time of that case, in microseconds.
        costliest_bytes: The message size of that case.
        failing_cases: The smallest set of cases found to reproduce the failure, or an empty string.
        problem: A description of the failure, or an empty string.
    """

    row: str
    cases: int
    tried: int
    decided: tuple[int, ...]
    baseline: tuple[int, ...]
    grown_bytes: int
    costliest: str
    costliest_us: float
    costliest_bytes: int
    failing_cases: str = ""
    problem: str = ""
    flooded_percent: int | None = None
    """The decisions under the worst flood as a percentage of the baseline, or None if the row has no flood."""


SPARE_BYTES: Final = 2560 * 1024
"""The extra memory that a voter may use under attack, regardless of how many bytes it received."""

MAX_MEMORY_PER_BYTE: Final = 16
"""The bytes of memory that a voter may use per received byte, since decoded messages are larger than encoded ones."""

PHASES: Final = ("during the attack", "after the attack", "after a restart")


def run_row(name: str, flood: AttackPlan = FLOOD) -> RowResult:
    """Run the row or single case with the given name, and return its result.

    If the attack method can saturate a link, the run is followed by floods of the most expensive cases and of all
    cases.

    Raises:
        CallerError: No row or case has this name.
    """
    with fast_signatures():
        cases = rows().get(name) or [case for row in rows().values() for case in row if case.name == name]
        if not cases:
            raise CallerError(
                f"No group or case is named {name!r:.200}. Run acp-harness enumerate without CASE to run all groups."
            )
        attacker_class = ATTACKERS[cases[0].method]
        plan = TRIAL
        result, problems = run_until_covered(TRIAL, cases)
        slowest, costliest = (
            max(cases, key=lambda case: weight(*result.costliest.get(case.name, (0.0, 1)))) for weight in (_time, _load)
        )
        # Messages from the other roles are rejected for their sender's identity.
        can_flood = attacker_class.can_flood and cases[0].role == next(iter(attacker_class.seats))
        # In the flood of all cases, every second message is the costliest case.
        floods = [[flooded_case for case in cases for flooded_case in (costliest, case)]] if can_flood else []
        # A long list costs the most after it is accepted, so the most expensive such case gets its own flood.
        filled = [case for case in cases if can_flood and "each another" in case.change]
        fullest = max(filled, key=lambda case: result.costliest.get(case.name, (0.0, 1)), default=slowest)
        for case in dict.fromkeys((fullest, slowest)):
            if result.costliest.get(case.name, (0.0, 1))[0] >= LONG_US and len(cases) > 1:
                floods.insert(0, [case])
        percents = []
        seat = attacker_class.seats[cases[0].role]
        for flood_cases in floods if not problems else ():
            plan = flood
            (flooded, problems) = run_once(flood, flood_cases)
            cases = flood_cases
            percents.append(100 * flooded.decided[0] // baseline(flood, seat).decided[0])
            if problems:
                break
        failing_cases = list(result.too_costly)
        if problems and not failing_cases:
            failing_cases = list(dict.fromkeys(case.name for case in minimize_cases(plan, cases)))
        return RowResult(
            name,
            len(rows().get(name, [name])),
            len(result.tried),
            result.decided,
            baseline(TRIAL, seat).decided,
            result.grown_bytes,
            costliest.name,
            *result.costliest.get(costliest.name, (0.0, 0)),
            ", and ".join(failing_cases[:8]),
            "; ".join(problems),
            min(percents, default=None),
        )


MAX_RUNS: Final = 3
"""The maximum number of runs per row. `RowResult.tried` shows how many cases these runs exercised."""

LONG_US: Final = 2_000
"""The processing time above which a case gets its own flood, in microseconds."""


def _time(spent_us: float, _size: int) -> float:
    return spent_us


def _load(spent_us: float, size: int) -> float:
    """Return the fraction of a receiver's time that a message could consume without fair scheduling."""
    return spent_us * min(LINK_MESSAGES_PER_SECOND, LINK_BYTES_PER_SECOND / size) / 1e6


def enumerate_all(wanted: str = "", workers: int = 2) -> Iterator[RowResult]:
    """Run every row whose name starts with `wanted`, or the single case with that name."""
    with fast_signatures():
        names = [name for name in rows() if name.startswith(wanted)]
    return spread(run_row, names or [wanted], workers)


def run_until_covered(plan: AttackPlan, cases: Sequence[Case]) -> tuple[AttackResult, list[str]]:
    """Run cases in up to `MAX_RUNS` runs, because some cases make the voters ignore the attacker afterward.

    Returns:
        The result and problems of the first failing run, or else of the last run. The result includes the exercised
        cases and their costs from all runs.
    """
    left = list(cases)
    done = set[str]()
    costliest = dict[str, tuple[float, int]]()
    for _ in range(MAX_RUNS):
        result, problems = run_once(plan, left)
        done |= result.tried
        costliest |= result.costliest
        left = [case for case in left if case.name not in done]
        if problems or not left or not result.tried:
            break
    result.tried = done
    result.costliest = costliest
    return result, problems


def run_once(plan: AttackPlan, cases: Sequence[Case]) -> tuple[AttackResult, list[str]]:
    """Run cases in a single run, and return the result and a list of problems."""
    role = cases[0].role
    method = cases[0].method
    result = CaseRun(plan, role, method, cases).run_cases()
    silent = baseline(plan, ATTACKERS[method].seats[role])
    problems = [*result.violations, *list(result.too_costly.values())[:4]]
    more_bytes = result.grown_bytes - silent.grown_bytes
    if more_bytes > plan.room_mib * 2**20:
        problems.append(f"the audit log grew by {more_bytes} extra bytes, which exceeds the attacker's quota")
    if result.kept_bytes - silent.kept_bytes > MAX_MEMORY_PER_BYTE * result.sent_bytes + SPARE_BYTES:
        problems.append(f"a voter uses {result.kept_bytes} bytes of memory after receiving {result.sent_bytes} bytes")
    # A silent voter loses its turn as coordinator at once, whereas one that talks keeps it for a timeout.
    turn_ms = ReplicaSettings().idle_timeout_ms if plan.pauses_coordinator else 0
    expected = silent.decided[0] * (plan.attack_ms - turn_ms) // plan.attack_ms, *silent.decided[1:]
    for when, decided, decided_in_baseline in zip(PHASES, result.decided, expected, strict=True):
        if 2 * decided < decided_in_baseline and not result.violations:
            problems.append(f"{decided} decisions {when}, compared with {decided_in_baseline} in the baseline")
    return result, problems


def minimize_cases(plan: AttackPlan, cases: Sequence[Case]) -> Sequence[Case]:
    """Bisect failing cases and return the smallest subset found that still fails."""
    while len(cases) > 1:
        half = len(cases) // 2
        failing = next((part for part in (cases[:half], cases[half:]) if run_once(plan, part)[1]), None)
        if failing is None:
            return cases  # the failure needs cases from both halves
        cases = failing
    return cases
