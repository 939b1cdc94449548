"""The adversary that draws nothing: every kind of message and record, in every place where bytes come in, with each of
its parts changed in every way that its type allows, by everybody who can say it.

What is tried is read off the types (`forge`), so that a new kind is covered on the day on which it is written. One
faulty voter of four must not stop the others, nor take more than half of their decisions, whatever it says. Honest
voters must not refuse each other's blocks, nor end, and all has to be well when it falls silent, and after a restart.
No message may cost more signature checks than `MESSAGES` says, nor much work if its signature is bad.

A *row* is who says what kind of thing how, and has many cases. They are tried in one run, a few times each; if it
fails, the cases are halved until the guilty one stands alone. What has taken its receivers longest is then said as fast
as the line takes it. *To add a place where bytes come in, write an `Attacker` here.*

Reads and access control never reach a node's core: `tests/e2e/test_hostile.py` enumerates them on real nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, ClassVar, Final, get_args, get_origin, get_type_hints
from unittest.mock import patch

from msgspec import Raw, defstruct

from acp_harness.simulation.arena import (
    EXECUTOR,
    FORMER,
    NEWCOMER,
    SIGNATURE_US,
    STRANGER,
    Fight,
    FightResult,
    Plan,
    Shot,
    TimedNode,
    Work,
)
from acp_harness.simulation.forge import Forger, kind_of, kinds
from acp_harness.simulation.host import Host, Pairs
from acp_harness.simulation.permits import CHOICES
from acp_harness.simulation.runner import spread
from acp_harness.simulation.signatures import FastKey, fast_signatures
from replication._util.codec import decode, encode
from replication.consensus.rules import max_byzantine_faults
from replication.crypto.keys import verifications
from replication.errors import CallerError, PeerError, ReplicationError
from replication.node.core import Core
from replication.ordering.application import Body, Command
from replication.ordering.equivocation import statements_conflict
from replication.ordering.limits import MAX_BLOCK_BYTES, MAX_COMMAND_BYTES
from replication.ordering.messages import (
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
from replication.schema.permits import PermitRequest, SignedVerdicts
from replication.schema.records import (
    Block,
    Commit,
    QuorumCertificate,
    Rejoin,
    Signed,
    SignedBallot,
    SignedBatch,
    Vote,
)

TRY: Final = Plan(3_000, is_restless=True)
FLOOD: Final = Plan(800, burst_ms=500, is_flood=True)

LINE_BYTES: Final = 4 * 1024 * 1024
"""What an attacker can send to each voter in a second."""

LINE_MESSAGES: Final = 5_000
"""The same in messages: as many as `node.peer_service` takes."""

SHORTEST_PAUSE_US: Final = 2_000
"""Between two messages of an attacker: more would cost the simulation more than they show."""

OUTSIDER_BYTES: Final = 32 * 1024
"""Who is no voter tries all kinds in one row: with larger messages, half of them would not get through its line."""

AT_ONCE: Final = 3
"""Cases that are tried as soon as somebody else has said the like."""

STRIDE: Final = 211
"""They are taken from all over the row: a prime, so that each has its turn."""

ACCUSATION_CHECKS: Final = 2
"""Signatures that a voter checks beyond the table, once, when a message completes evidence against its sender."""

MOST_UNDER_WAY: Final = 30
"""Messages that wait for their receivers: more have to wait on the line."""


@dataclass(frozen=True)
class Case:
    """Who says what kind of thing how, and which part of it is changed in which way."""

    who: str
    how: str
    kind: str
    change: str = ""

    @property
    def row(self) -> str:
        return f"{self.who} {self.how} {self.kind}"

    @property
    def name(self) -> str:
        return f"{self.row}, {self.change}" if self.change else self.row


def room_of(kind: Any) -> int:
    """How many bytes a thing of this kind may have."""
    limits = MESSAGES.get(get_origin(kind) or kind)
    return MAX_COMMAND_BYTES if limits is None else limits.max_bytes


# -------------------------------------------------------------------------------------------------------- the attackers


class Attacker(Host):
    """Has the key and the line of a seat, and tries one case after the other. Its class is named for what it does;
    `kinds` are those that belong there, `seats` who can do it, and `times` says how often each is tried.
    """

    is_faulty = True
    times: ClassVar = 1
    has_line: ClassVar = False
    """Whether it could say things as fast as a line takes them."""
    kinds: ClassVar[dict[str, Any]]
    seats: ClassVar[dict[str, int]] = {"voter": 1}
    is_one_row: ClassVar = False
    """Whether all kinds are tried in one run."""
    world: Any

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.forger: Forger = self.world.plan.past.known.as_(self.voter, self.key)
        self.cases: Sequence[Case] = ()
        self._times = self._said = self.under_way = 0

    def begin(self, cases: Sequence[Case], times: int) -> None:
        self.cases = cases
        self._times = times

    def end(self) -> None:
        self.cases = ()

    def next_case(self, as_it_is: Any = None) -> tuple[Case, Any] | None:
        """What comes next, and what is said in this case, as things are now; None if there is nothing more."""
        if self._said >= self._times * len(self.cases):
            return None
        case = self.cases[self._said % len(self.cases)]
        self._said += 1
        return case, self.made(case, as_it_is)

    def made(self, case: Case, as_it_is: Any = None) -> Any:
        """What is said in a case now."""
        room = room_of(self.kinds[case.kind])
        return self._filled_to(room if self.voter in self.world.voters else min(room, OUTSIDER_BYTES), case, as_it_is)

    def _filled_to(self, room: int, case: Case, as_it_is: Any) -> Any:
        kind = self.kinds[case.kind]
        said = self.forger.make(kind) if as_it_is is None else as_it_is
        self.forger.room = max(0, room - len(encode(said)) - 64)
        change = self.forger.changes(kind, said).get(case.change)
        return said if change is None else change()

    @classmethod
    def changes(cls, forger: Forger, kind: Any) -> list[str]:
        """The changes that are tried of a kind, by name; last of all it is said as it is."""
        return [*forger.changes(kind, forger.make(kind)), ""]

    def judge(self) -> Iterator[str]:
        """What else is wrong in the end."""
        yield from ()

    @property
    def is_again(self) -> bool:
        """Whether this is not the first time."""
        return self._said > len(self.cases)


class Absent(Attacker):
    """Says nothing, and hears nothing."""

    def boot(self) -> None:
        """There is no node to start."""

    def receive(self, sender: str, message: Any) -> None:
        """Nor anybody who hears."""


class Sends(Absent):
    """Says it to all voters. There is no node behind it."""

    times = 2
    has_line = True
    offers: ClassVar = False
    """Whether it wraps commands in offers."""
    kinds = kinds(Message)
    seats: ClassVar = {"voter": 1, "former voter": FORMER, "newcomer": NEWCOMER, "stranger": STRANGER}

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._line_free_us = self._pause_us = self._echoed = 0

    def receive(self, sender: str, message: Any) -> None:
        """What it hears, it can say before the others hear it."""
        heard = read_message(message)
        self.forger.hear(heard)
        if self.cases and isinstance(heard, Proposed):
            self.say_next()
        if self.cases and self.cases[0].kind == kind_of(heard):
            for _ in range(AT_ONCE):
                self._echoed += 1
                case = self.cases[self._echoed * STRIDE % len(self.cases)]
                if self._has_room:
                    self.say(case, self.made(case))

    def begin(self, cases: Sequence[Case], times: int) -> None:
        super().begin(cases, times)
        attack_us = 1_000 * self.world.plan.attack_ms
        self._pause_us = max(SHORTEST_PAUSE_US, attack_us // max(1, times * len(cases)))
        self._go_on()

    def _go_on(self) -> None:
        if self.cases:
            self.say_next()
            self.engine.after(self._pause_us, self._go_on)

    def made(self, case: Case, as_it_is: Any = None) -> Any:
        """What is so large that nobody reads it is, every second time, only as large as is read without a signature."""
        said = super().made(case, as_it_is)
        if (self._said - 1) // len(self.cases) % 2 == 0:
            return said
        with suppress(PeerError):
            message = self.forger.offer(said) if case.kind in Offers.kinds and self.offers else said
            if is_worth_parsing(encode(message), self.world.checkers.epoch, None):
                return said
        return self._filled_to(min(UNSIGNED_BYTES - 1024, room_of(self.kinds[case.kind])), case, as_it_is)

    def say_next(self) -> None:
        """Say the next thing, if the line has room for it."""
        if self._has_room:
            found = self.next_case()
            if found is not None:
                self.say(*found)

    @property
    def _has_room(self) -> bool:
        return self.under_way < MOST_UNDER_WAY and self.engine.now_us >= self._line_free_us

    def say(self, case: Case, said: Any) -> None:
        shot = Shot.of(case.name, said, self)
        self.world.result.said_bytes += len(shot)
        self._line_free_us = self.engine.now_us + len(shot) * 1_000_000 // LINE_BYTES
        for host in self.receivers():
            self.under_way += 1
            self.world.send(self, host.voter, shot)

    def receivers(self) -> list[Any]:
        """The hosts to which it speaks."""
        return list(self.world.honest)


class Offers(Sends):
    """Has it ordered. The second time it says that the coordinator keeps it back."""

    offers = True
    kinds = kinds(Body)

    def say(self, case: Case, said: Any) -> None:
        super().say(case, self.forger.offer(said, overdue=self.is_again))


class Hides(Offers):
    """Offers as many items as it can to all but the coordinator, so that they wait in the pools of the others."""

    seats: ClassVar = {"voter": 1}
    is_one_row = True

    @classmethod
    def changes(cls, forger: Forger, kind: Any) -> list[str]:
        return [name for name in super().changes(forger, kind) if not name or "each another" in name]

    def receivers(self) -> list[Any]:
        return [host for host in self.world.honest if not host.core.replica.is_coordinator]


class Forges(Sends):
    """Has the line of the first coordinator and not its key. It says each thing twice: about now, and about what is
    long decided. All must be refused cheaply (`unsigned_limit`).
    """

    has_line = False
    offers = True
    kinds = Sends.kinds | Offers.kinds
    seats: ClassVar = {"impostor": 0}
    is_one_row = True

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.forger, self._late = (self.forger.as_(self.voter, FastKey("impostor")) for _ in range(2))

    @classmethod
    def changes(cls, forger: Forger, kind: Any) -> list[str]:
        """Those that make it larger, or spoil a signature."""
        said = forger.make(kind)
        changed = forger.changes(kind, said).items()
        return [name for name, make in changed if "wrong" in name or len(encode(make())) > len(encode(said)) + 100]

    def receive(self, sender: str, message: Any) -> None:
        if self.is_again:
            self.forger = self._late
        else:
            self.forger.hear(read_message(message))

    def say(self, case: Case, said: Any) -> None:
        """Past the receiver's inbox, where it would soon have to rest: only the price is wanted here."""
        message = self.forger.offer(said) if case.kind in Offers.kinds else said
        self.world.hosts[VICTIM].put(partial(self.price, Shot.of(case.name, message, self)))

    def price(self, shot: Shot, core: Core, now_ms: int) -> None:
        """Have a voter hear a message, in no time of the simulation."""
        work = Work()
        # As if it still coordinated: only then is all of it read.
        with patch.object(core.replica, "accepts_blocks_from", lambda _: True), work.counted(), suppress(PeerError):
            core.receive_bytes(self.voter, shot, now_ms)
        # Without the bytes, whose price is too coarse for this: tests/benchmarks/bench_attacks.py measures all of it.
        checks = work.us / SIGNATURE_US
        result = self.world.result
        result.tried.add(shot.case)
        if checks > unsigned_limit(len(shot)):
            result.too_costly[shot.case] = f"{len(shot)} unsigned bytes cost as much as {checks:.0f} signatures"


def unsigned_limit(size_bytes: int) -> int:
    """What a message may cost before its signature is found good, in signature checks."""
    return 10 if size_bytes <= 4096 else 100


class Insider(Attacker, TimedNode):
    """Has the node of the first coordinator, too."""

    seats: ClassVar = {"coordinator": 0}

    def boot(self) -> None:
        super().boot()
        replica: Any = self.core.replica  # type: ignore[union-attr]  # it is up
        replica._safety.disable_signing = lambda _reason: None  # it has no shame
        replica._check_content = lambda *_: None  # nor judgment


class Orders(Insider):
    """Puts commands into its blocks that nobody would choose."""

    kinds = kinds(Body)

    def boot(self) -> None:
        super().boot()
        replica: Any = self.core.replica  # type: ignore[union-attr]  # it is up

        def propose(commands: tuple[Command, ...], time_ms: int) -> None:
            replica._propose_block(self._block(replica, commands, time_ms))

        replica._propose_new_block = propose

    def _block(self, replica: Any, commands: tuple[Command, ...], time_ms: int) -> Any:
        """With the next case, if that takes effect: anything else costs it the view at once, which `Pads` tries."""
        execution = replica._application.execute(time_ms, (*self._more(), *commands))
        return replica._new_block(tuple(execution.effective), time_ms)

    def _more(self) -> list[Command]:
        found = self.next_case()
        if found is None:
            return []
        case, said = found
        self.world.result.tried.add(case.name)
        try:
            application = self.core.application  # type: ignore[union-attr]  # it is up
            commands = [application.admit(encode(said))]
            application.attach(commands, self.forger.attachments(said))
            return commands
        except ReplicationError:
            return []  # everybody refuses it


class Pads(Orders):
    """Fills its blocks with copies of one command."""

    times = 5
    is_one_row = True

    @classmethod
    def changes(cls, forger: Forger, kind: Any) -> list[str]:
        return [""]

    def _block(self, replica: Any, commands: tuple[Command, ...], time_ms: int) -> Any:
        copies = [command for command in self._more() for _ in range(MAX_BLOCK_BYTES * 3 // 4 // command.size)]
        return replica._new_block((*copies, *commands), time_ms)


class Shows(Insider):
    """Works as it should, but for what it says to one voter and to the coordinator. In the second seat it follows at
    first, and then opens a view.
    """

    kinds = kinds(Message)
    seats: ClassVar = {"coordinator": 0, "voter": 1}

    def send(self, to: str, message: Any) -> None:
        tried = self.world.result.tried
        kind = kind_of(message)
        left = [case for case in self.cases if case.kind == kind and case.name not in tried]
        if not left or to not in (VICTIM, self.core.replica.coordinator):  # type: ignore[union-attr]  # it is up
            super().send(to, message)
            return
        # A view is changed once in a run, so there is one occasion for all that is said then.
        for case in left if isinstance(message, TimeoutMessage | TimeoutCertificate | NewViewMessage) else left[:1]:
            tried.add(case.name)
            super().send(to, Shot.of(case.name, self.made(case, message), self))  # type: ignore[arg-type]  # as bytes


class Serves(Insider):
    """Gives changed blocks to a voter that was away, again and again."""

    kinds = kinds(Block | QuorumCertificate[Commit])

    def begin(self, cases: Sequence[Case], times: int) -> None:
        super().begin(cases, times)
        self.world.unserved.add(VICTIM)
        self._send_away()

    def end(self) -> None:
        super().end()
        self.world.unserved.clear()

    def _send_away(self) -> None:
        if self.cases:
            victim = self.world.hosts[VICTIM]
            victim.stop()
            self.engine.after(120_000, victim.restart)
            self.engine.after(250_000, self._send_away)

    def serve(self, from_height: int) -> tuple[Pairs, int]:
        page, height = super().serve(from_height)
        place = [kind_of(part) for part in page[0]].index(self.cases[0].kind) if page and self.cases else 0
        found = self.next_case(page[0][place]) if page else None
        if found is None:
            return page, height
        self.world.result.tried.add(found[0].name)
        pair: list[Any] = list(page[0])
        try:
            pair[place] = decode(encode(found[1]), type(pair[place]))
        except PeerError:
            return [], 0  # as the reader of a page has it
        return [(pair[0], pair[1]), *page[1:]], height


class Loses(Absent):
    """Each voter loses the first message of a kind to each other voter, and their stream stays open."""

    kinds = kinds(Message)
    seats: ClassVar = {"everybody": 1}
    is_one_row = True

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._lost: set[Any] = set()

    def end(self) -> None:
        """It goes on, also after the restart."""

    @classmethod
    def changes(cls, forger: Forger, kind: Any) -> list[str]:
        """Nothing is said, so nothing is changed."""
        return [""]

    def loses(self, host: Host, to: str, message: Any) -> bool:
        """Whether this is the first of its kind on the way from this process."""
        kind = kind_of(message)
        place = (host.voter, host.incarnation, to, kind_of(message))
        names = [case.name for case in self.cases if case.kind == kind]
        if not names or place in self._lost:
            return False
        self._lost.add(place)
        self.world.result.tried.update(names)
        return True


class Contradicts(Sends):
    """Says two things of which nobody says both, to all, and asks for a new epoch at once: it has to stand accused."""

    has_line = False
    times = 6  # some of them can be said only while a block is at issue, and some only while none is
    kinds: ClassVar = {"signedballot": SignedBallot} | {
        name: kind
        for name, kind in kinds(Message).items()
        if MESSAGES[get_origin(kind) or kind].sender is AllowedSender.VOTER
    }
    seats: ClassVar = {"voter": 1}

    @classmethod
    def changes(cls, forger: Forger, kind: Any) -> list[str]:
        """Those that contradict what they are changes of."""
        one = forger.make(kind)
        others = ((name, _word(make())) for name, make in forger.changes(kind, one).items())
        return [name for name, other in others if _word(one) and other and statements_conflict(_word(one), other)]

    def receive(self, sender: str, message: Any) -> None:
        """Votes count, and so contradict each other, only until their proposal is decided: it votes on the agenda."""
        super().receive(sender, message)
        if isinstance(agenda := read_message(message), Agenda):
            batch = decode(bytes(agenda.batches[0].command), SignedBatch)
            votes = (Vote(batch.proposals[0].digest, "approve", "as seen"),)
            self.forger.hear(SignedBallot.by(sender, self.key, batch.record.cluster, batch.record.epoch, votes))
            self.say_next()

    def say(self, case: Case, said: Any) -> None:
        rejoin = self.forger.make(Signed[Rejoin])
        for one in (self.forger.make(self.kinds[case.kind]), said, rejoin):
            is_command = isinstance(one, SignedBallot) or one is rejoin
            super().say(case, CommandOffer(Raw(encode(one))) if is_command else one)

    def judge(self) -> Iterator[str]:
        cores = [host.core for host in self.world.honest if host.core is not None]
        if self.world.result.tried and not all(self.voter in core.application.state.faulty for core in cores):
            yield f"{self.voter} has contradicted itself before everybody, and is not on record for it"


class Escapes(Contradicts):
    """Asks for a new epoch, and contradicts itself only once: while the block that ends the old one is under way."""

    kinds: ClassVar = {"signed prepare": Contradicts.kinds["signed prepare"]}

    @classmethod
    def changes(cls, forger: Forger, kind: Any) -> list[str]:
        return ["block another"]

    def begin(self, cases: Sequence[Case], times: int) -> None:
        Attacker.begin(self, cases, 1)
        for host in self.receivers():
            self.world.send(self, host.voter, self.forger.offer(self.forger.make(Signed[Rejoin])))

    def say_next(self) -> None:
        """Only `receive` knows when."""

    def receive(self, sender: str, message: Any) -> None:
        super().receive(sender, message)
        if isinstance(read_message(message), Proposed) and b'"type":"rejoin"' in message:
            super().say_next()


def _word(message: Any) -> Any:
    """What of a message could contradict something."""
    if isinstance(message, SignedBallot):
        return message.inclusion_proof(0) if message.votes else None
    return sender_statement(message)


def _given(hint: Any) -> Any:
    """What a caller gives: of a function that makes something, what it makes."""
    return get_args(hint)[-1] if get_origin(hint) is Callable else hint


def _same(one: Any, _epoch: int) -> Any:
    return one


def _asked() -> dict[str, Any]:
    """The methods of a node's core that answer a ticket, each with what else it takes as one value."""
    found = {}
    for name, method in vars(Core).items():
        if "ticket" in getattr(method, "__annotations__", {}) and not name.startswith("_"):
            hints = get_type_hints(method).items()
            taken = [(part, _given(hint)) for part, hint in hints if part not in ("ticket", "now_ms", "return")]
            found[name] = defstruct(name, taken, frozen=True, tag=name)
    return found


class Asks(Absent):
    """A client asks a node for it."""

    seats: ClassVar = {"operator": 1, "executor": EXECUTOR}
    is_one_row = True

    kinds = _asked()

    def begin(self, cases: Sequence[Case], times: int) -> None:
        super().begin(cases, times)
        self._ask()

    def receive(self, sender: str, message: Any) -> None:
        """It can read the record, so it knows what is at issue."""
        self.forger.hear(read_message(message))

    def _ask(self) -> None:
        found = self.next_case()
        if found is not None:
            case, said = found
            self.world.result.tried.add(case.name)
            self.world.hosts[VICTIM].put(partial(self._put, case.kind, said))
            self.engine.after(20_000, self._ask)

    def _put(self, name: str, said: Any, core: Core, now_ms: int) -> None:
        method = getattr(core, name)
        given = {part: getattr(said, part) for part in said.__struct_fields__}
        hints = method.__annotations__
        given |= {part: partial(_same, one) for part, one in given.items() if "Callable" in hints[part]}
        method(lambda *_: None, **given, **({"now_ms": now_ms} if "now_ms" in hints else {}))


class Answers(Absent):
    """Answers an enforcer, twice and before the others: once for each thing that they can say. They alone decide."""

    kinds = kinds(SignedVerdicts)

    def begin(self, cases: Sequence[Case], times: int) -> None:
        super().begin(cases, times)
        self._ask()

    def _ask(self) -> None:
        if (found := self.next_case()) is not None:
            self._case = found[0]
            self.world.result.tried.add(self._case.name)
            for tool in CHOICES:
                self.world.enforcer.ask(self.world.enforcer.request(tool))
            self.engine.after(10_000, self._ask)

    def answer_falsely(self, request: PermitRequest, reply: Callable[[bytes], None]) -> None:
        """At the price of one signature check at most."""
        case = self.world.faulty[0]._case
        checked = verifications.count
        raw = encode(self.made(case, self.yes_to(request)))
        reply(raw)
        if verifications.count > checked + 1:
            self.world.result.too_costly[case.name] = f"{verifications.count - checked} signatures are checked"
        reply(raw)

    def judge(self) -> Iterator[str]:
        usual = {("read", "allow"), ("pay", "review"), ("delete", "deny")}
        outcomes = set(self.world.enforcer.outcomes)
        if outcomes != usual:
            yield f"calls come to {sorted(outcomes)}, and without it to {sorted(usual)}"


class Requests(Asks):
    """An enforcer asks a voter for a permit. What that signs, every enforcer can read."""

    seats: ClassVar = {"enforcer": STRANGER}
    kinds = kinds(PermitRequest)

    def made(self, case: Case, as_it_is: Any = None) -> Any:
        return super().made(case, self.world.enforcer.request("read"))

    def _put(self, name: str, said: Any, core: Core, now_ms: int) -> None:
        enforcer = self.world.enforcer
        victim = self.world.hosts[VICTIM]
        answers = encode(enforcer.judged(victim, encode(said), core, now_ms))
        try:
            decode(answers, SignedVerdicts)
        except PeerError as error:  # it would end the stream, and could not be read in the voter's log
            self.engine.violate("permit", f"{VICTIM} signs an answer that nobody can read: {error}")


VICTIM: Final = "m3"
"""To whom a voter lies that tells others the truth."""

WAYS: Final[dict[str, type[Attacker]]] = {
    way.__name__.lower(): way
    for way in (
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


# ------------------------------------------------------------------------------------------------------------- the rows


def _seats(plan: Plan, first: int) -> range:
    """As many seats in a row as may be faulty."""
    return range(first, first + max_byzantine_faults(plan.voters))


class Battle(Fight):
    """As many attackers as may be faulty try these cases."""

    def __init__(self, plan: Plan, who: str, how: str, cases: Sequence[Case]) -> None:
        way = WAYS[how]
        super().__init__(plan, dict.fromkeys(_seats(plan, way.seats[who]), way))
        self.faulty: list[Any] = [self.hosts[name] for name in self.attackers]
        self.cases = cases
        self.times = 10**9 if plan.is_flood else way.times

    def send(self, host: Host, to: str, message: Any) -> None:
        if not isinstance(self.faulty[0], Loses) or not self.faulty[0].loses(host, to, message):
            super().send(host, to, message)

    def hit(self, shot: Shot, spent_us: float, signatures: int) -> None:
        super().hit(shot, spent_us, signatures)
        shot.attacker.under_way -= 1
        limits = MESSAGES[type(shot.message)]
        most = limits.quorums * self.checkers.epoch.quorum + limits.singles + ACCUSATION_CHECKS
        if signatures > most + shot.count(b'"signer"') * isinstance(shot.message, Proposed | Block):  # its commands
            self.result.too_costly[shot.case] = f"{signatures} signatures are checked, and the table allows {most}"

    def fight(self) -> FightResult:
        result = self.run_all(self._begin, self._end)
        result.violations += tuple(problem for attacker in self.faulty for problem in attacker.judge())
        return result

    def _begin(self) -> None:
        for attacker in self.faulty:
            attacker.begin(self.cases, self.times)

    def _end(self) -> None:
        for attacker in self.faulty:
            attacker.end()


@cache
def rows() -> dict[str, list[Case]]:
    """All cases, by their rows. What a node refuses because of who says it is one row."""
    found: dict[str, list[Case]] = {}
    forger = TRY.past.known
    for how, way in WAYS.items():
        for name, kind in way.kinds.items():
            changes = way.changes(forger, kind)
            for place, who in enumerate(way.seats):
                row = f"{who} {how} {'anything' if place or way.is_one_row else name}"
                found.setdefault(row, []).extend(Case(who, how, name, change) for change in changes)
    return {row: cases for row, cases in found.items() if cases}


@cache
def usual(plan: Plan, seat: int) -> FightResult:
    """The same while this voter is silent."""
    return Fight(plan, dict.fromkeys(_seats(plan, seat), Absent)).run_all(lambda: None, lambda: None)


@dataclass
class RowResult:
    """What came of a row: how many of its cases were tried; the decisions that were made meanwhile, afterwards and
    after a restart, and those with a silent voter; by how many bytes the record has grown; what has taken a receiver
    longest of all that fits through a line, in microseconds and bytes; and what was wrong, with the fewest cases that
    show it.
    """

    row: str
    cases: int
    tried: int
    decided: tuple[int, ...]
    usual: tuple[int, ...]
    grown_bytes: int
    dearest: str
    dearest_us: float
    dearest_bytes: int
    guilty: str = ""
    problem: str = ""
    flooded_percent: int | None = None
    """Decisions under the worst flood, of those with a silent voter; None if the row has no flood."""


SPARE_BYTES: Final = 2560 * 1024
"""What a voter may keep in memory however little was said to it."""

MOST_KEPT: Final = 16
"""Bytes in memory for each that was said: what was read takes some times as much."""

WHEN: Final = ("under attack", "when it was over", "after a restart")


def examine(name: str, flood: Plan = FLOOD) -> RowResult:
    """Try the cases of a row, or a single one; then, where a line can be filled with them, say them without end: what
    has taken its receivers longest, and all in turn.
    """
    with fast_signatures():
        cases = rows().get(name) or [case for row in rows().values() for case in row if case.name == name]
        if not cases:
            raise CallerError(f"there is no row or case {name!r:.200}")
        way = WAYS[cases[0].how]
        plan = TRY
        result, found = tried(TRY, cases)
        longest, dearest = (
            max(cases, key=lambda case: weight(*result.dearest.get(case.name, (0.0, 1)))) for weight in (_time, _load)
        )
        is_heard = way.has_line and cases[0].who == next(iter(way.seats))  # others are refused for who they are
        floods = [[one for case in cases for one in (dearest, case)]] if is_heard else []
        # Many items cost most after they were taken in, so the dearest such case is said alone as well.
        filled = [case for case in cases if is_heard and "each another" in case.change]
        fullest = max(filled, key=lambda case: result.dearest.get(case.name, (0.0, 1)), default=longest)
        for case in dict.fromkeys((fullest, longest)):
            if result.dearest.get(case.name, (0.0, 1))[0] >= LONG_US and len(cases) > 1:
                floods.insert(0, [case])
        percents = []
        seat = way.seats[cases[0].who]
        for again in floods if not found else ():
            plan = flood
            (flooded, found) = judged(flood, again)
            cases = again
            percents.append(100 * flooded.decided[0] // usual(flood, seat).decided[0])
            if found:
                break
        guilty = list(result.too_costly)
        if found and not guilty:
            guilty = list(dict.fromkeys(case.name for case in narrowed(plan, cases)))
        return RowResult(
            name,
            len(rows().get(name, [name])),
            len(result.tried),
            result.decided,
            usual(TRY, seat).decided,
            result.grown_bytes,
            dearest.name,
            *result.dearest.get(dearest.name, (0.0, 0)),
            ", and ".join(guilty[:8]),
            "; ".join(found),
            min(percents, default=None),
        )


MOST_RUNS: Final = 3
"""What has not come to pass by then is not tried: the verdict says how much was."""

LONG_US: Final = 2_000
"""What takes longer is said without end, alone."""


def _time(spent_us: float, _size: int) -> float:
    return spent_us


def _load(spent_us: float, size: int) -> float:
    """How much of a receiver's time a thing could take, if nobody kept it to its share."""
    return spent_us * min(LINE_MESSAGES, LINE_BYTES / size) / 1e6


def enumerate_all(wanted: str = "", workers: int = 2) -> Iterator[RowResult]:
    """Every row whose name begins so, or the one case of this name."""
    with fast_signatures():
        names = [name for name in rows() if name.startswith(wanted)]
    return spread(examine, names or [wanted], workers)


def tried(plan: Plan, cases: Sequence[Case]) -> tuple[FightResult, list[str]]:
    """Try these cases, in as many runs as it takes: after some, nobody listens any more. Returns the first run in which
    something was wrong, or else the last one, with all that came to pass.
    """
    left = list(cases)
    done = set[str]()
    dearest = dict[str, tuple[float, int]]()
    for _ in range(MOST_RUNS):
        result, found = judged(plan, left)
        done |= result.tried
        dearest |= result.dearest
        left = [case for case in left if case.name not in done]
        if found or not left or not result.tried:
            break
    result.tried = done
    result.dearest = dearest
    return result, found


def judged(plan: Plan, cases: Sequence[Case]) -> tuple[FightResult, list[str]]:
    """Try these cases in one run. Returns what came of it, and what is wrong."""
    who = cases[0].who
    how = cases[0].how
    result = Battle(plan, who, how, cases).fight()
    silent = usual(plan, WAYS[how].seats[who])
    found = [*result.violations, *list(result.too_costly.values())[:4]]
    more_bytes = result.grown_bytes - silent.grown_bytes
    if more_bytes > plan.record_mib * 2**20 // plan.voters * 5 // 4:  # its share, and what the file has beside it
        found.append(f"the record of each voter is {more_bytes} bytes longer, and a voter may add a day's share")
    if result.kept_bytes - silent.kept_bytes > MOST_KEPT * result.said_bytes + SPARE_BYTES:
        found.append(f"a voter keeps {result.kept_bytes} bytes in memory for {result.said_bytes} that were said to it")
    for when, now, before in zip(WHEN, result.decided, silent.decided, strict=True):
        if 2 * now < before and not result.violations:
            found.append(f"{now} decisions {when}, and {before} without it")
    return result, found


def narrowed(plan: Plan, cases: Sequence[Case]) -> Sequence[Case]:
    """The fewest of these cases that still fail, found by halving."""
    while len(cases) > 1:
        half = len(cases) // 2
        failing = next((part for part in (cases[:half], cases[half:]) if judged(plan, part)[1]), None)
        if failing is None:
            return cases  # only together
        cases = failing
    return cases
