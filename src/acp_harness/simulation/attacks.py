"""Byzantine voters, built from a real node with attacks between the node and the network.

An attacker does not need its own implementation of the protocol. Its node behaves correctly, and each `Attack` adds one
kind of misbehavior by overriding a hook: `outgoing` replaces what the node sends, `ignores` and `incoming` see what it
receives, `serve` alters the blocks that a peer fetches, and `act` runs periodically. An attack calls `fire` when it
takes effect, so that a run can tell which attacks it has really tested.

A voter can chain several attacks, so that each one processes the output of the previous one. The same attacks run in
simulations and inside real node processes (`faults.kinds.byzantine`).

To add an attack, subclass `Attack` in this module. Scenarios refer to it by its class name in kebab case.
"""

from __future__ import annotations

import random
import re
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from typing import Any, ClassVar, Final

from msgspec import Raw
from msgspec.structs import replace

from acp_harness.simulation.checkers import own_statement
from acp_harness.simulation.host import Environment, Host, Pairs
from replication._util.codec import encode
from replication._util.limits import LATE_VOTES_VERSION
from replication.errors import ReplicationError
from replication.node.core.state_machine import Core
from replication.protocol.ledger.admission import read_command
from replication.protocol.ledger.state import OpenProposal
from replication.protocol.ordering import messages
from replication.protocol.ordering.application import Command
from replication.protocol.ordering.equivocation import statements_conflict
from replication.protocol.ordering.messages import (
    Agenda,
    BlockRequest,
    CommandOffer,
    Heartbeat,
    Message,
    NewViewMessage,
    Proposed,
    TimeoutCertificate,
    TimeoutMessage,
)
from replication.protocol.ordering.replica import Replica
from replication.protocol.schema.audit_chain import Equivocation
from replication.protocol.schema.ballots import SignedBallot, SignedBatch
from replication.protocol.schema.blocks import Block, Commit, Lock, NewView, Prepare, Propose, Suspect, Timeout
from replication.protocol.schema.commands import Rejoin
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.fields import message_of
from replication.protocol.schema.proposals import Vote
from replication.protocol.schema.signatures import QuorumCertificate, S, Signed, has_type

ACT_US: Final = (15_000, 250_000)
"""The minimum and maximum interval between calls of `Attack.act`, in microseconds."""
WINDOW_US: Final = 20_000
MESSAGES_PER_WINDOW: Final = 40
"""The number of extra messages that an attacker may send per `WINDOW_US`, or three per voter if that is more.

Without a limit, replies to replies would crowd all other events out of the simulation.
"""

REMEMBERED_PROPOSALS: Final = 64
"""The number of recent proposals on which an attack casts late votes."""

ATTACKS: Final[dict[str, type[Attack]]] = {}
"""The attack classes by name."""


def kebab(name: str) -> str:
    """Convert a class name such as `TwoWords` to kebab case ("two-words")."""
    return re.sub(r"(?<!^)(?=[A-Z])", "-", name).lower()


class Attack:
    """The base class for one kind of Byzantine behavior."""

    name: ClassVar[str]

    def __init_subclass__(cls) -> None:
        cls.name = kebab(cls.__name__)
        if not cls.__name__.startswith("_"):  # A private class only shares code between attacks.
            ATTACKS[cls.name] = cls

    def __init__(self, host: Any) -> None:
        self.host = host
        self.world = host.world
        self.coalition = host.world.coalition
        self.peers: list[str] = [name for name in host.world.names if name != host.voter]
        self.rng = random.Random(f"{self.name}/{host.seed}/{host.endpoint}")

    # Hooks.

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        """Return the messages to send in place of a message from the attacker's node."""
        return (message,)

    def ignores(self, message: Message) -> bool:
        """Return whether to hide an incoming message from the attacker's node."""
        return False

    def incoming(self, sender: str, message: Message) -> None:
        """React to an incoming message."""

    def act(self) -> None:
        """Perform the attack's periodic action. Called only while the node is running."""

    def serve(self, page: Pairs) -> Pairs:
        """Return the blocks to serve in place of a page that a peer requested."""
        return page

    # Helpers.

    @property
    def core(self) -> Core:
        """The core of the attacker's node, which must be running."""
        core: Core = self.host.core
        return core

    @property
    def replica(self) -> Replica[Any]:
        return self.core.replica

    @property
    def epoch(self) -> Epoch:
        return self.replica.epoch

    @property
    def cluster(self) -> str:
        return self.core.genesis.cluster

    def fire(self, detail: str = "") -> None:
        """Record that the attack took effect."""
        self.host.fire(f"attack: {self.name}{detail and ': ' + detail}")

    def others(self) -> list[str]:
        return [name for name in self.epoch.ids if name != self.host.voter]

    def random_peers(self) -> list[str]:
        """Return a random non-empty subset of the other voters."""
        others = self.others()
        return self.rng.sample(others, self.rng.randint(1, len(others)))

    def send(self, targets: Iterable[str], message: Message) -> None:
        for name in targets:
            if self.host.has_room():
                self.world.send(self.host, name, message)

    def later(self, delay_us: int, to: str, message: Message) -> Sequence[Message]:
        """Schedule a message to be sent after a delay, and return an empty sequence for `outgoing`."""
        self.host.engine.after(delay_us, self.send, [to], message)
        return ()

    def sign(self, record: S) -> Signed[S]:
        return Signed.by(self.host.voter, self.host.key, record)

    def record_for(self, kind: type[Propose | Prepare | Commit], block: Block, view: int) -> Any:
        """Return an unsigned PROPOSE, PREPARE or COMMIT record for a block."""
        if kind is Commit:
            return Commit(block.header, view)
        return kind(self.cluster, block.header.epoch, view, block.height, block.hash)  # type: ignore[call-arg, arg-type]

    def new_block(self, commands: Iterable[bytes], time_ms: int | None = None) -> Block | None:
        """Return an unsigned block on top of this voter's committed head, or None if the commands are invalid."""
        at_ms = max(self.host.local_ms(), self.replica.head.time_ms + 1) if time_ms is None else time_ms
        try:
            return self.replica._new_block(tuple(self.core.application.admit(raw) for raw in commands), at_ms)
        except (ReplicationError, ValueError):
            return None

    def proposed(self, block: Block, view: int, parent: QuorumCertificate[Commit] | None) -> Proposed:
        """Return this voter's signed proposal of a block, and share the block with the coalition."""
        self.coalition.keep(block)
        return Proposed(self.sign(self.record_for(Propose, block, view)), block, parent)


class ByzantineBehavior:
    """A mixin that applies a chain of attacks to a voter, in a simulation or in a real node process."""

    core: Core | None
    engine: Any
    world: Any
    attacks: list[Attack]
    _window = 0
    _sent = 0

    def has_room(self) -> bool:
        """Count one extra message against the rate limit, and return whether the attack may send it."""
        window = self.engine.now_us // WINDOW_US
        if window != self._window:
            self._window = window
            self._sent = 0
        self._sent += 1
        return self._sent <= max(MESSAGES_PER_WINDOW, 3 * len(self.world.names))

    def disable_self_checks(self, core: Core) -> None:
        """Disable the checks that make a node stop signing when it detects its own conflicting statements."""
        core.replica._safety.disable_signing = lambda _reason: None  # type: ignore[method-assign, assignment]
        core.replica._check_incarnation = lambda *_: None  # type: ignore[method-assign]

    def intercept_incoming(self, sender: str, message: Message) -> bool:
        """Show a message to the coalition and the attacks, and return whether the node should receive it."""
        self.world.coalition.observe(message)
        for attack in self.attacks:
            if attack.ignores(message):
                return False
            attack.incoming(sender, message)
        return True

    def intercept_outgoing(self, to: str, message: Message) -> list[Message]:
        """Pass an outgoing message through all attacks, and return the messages to send."""
        pending = [message]
        for attack in self.attacks:
            pending = [changed for sent in pending for changed in attack.outgoing(to, sent)]
        return pending

    def intercept_page(self, page: Pairs) -> Pairs:
        """Pass a page of requested blocks through all attacks, and return the page to serve."""
        for attack in self.attacks:
            page = attack.serve(page)
        return page

    def act(self) -> None:
        for attack in self.attacks:
            if self.core is not None:
                attack.act()


class FaultyHost(ByzantineBehavior, Host):
    """A simulated voter that violates the protocol or whose disk loses data."""

    is_faulty = True

    def __init__(self, world: Environment, voter: str, endpoint: str, position: int, attacks: tuple[str, ...]) -> None:
        super().__init__(world, voter, endpoint, position)
        self.seed = world.scenario.seed
        self.attacks = [ATTACKS[name](self) for name in attacks]
        self._is_acting = False

    def fire(self, detail: str) -> None:
        self.engine.fired[detail] += 1

    def boot(self) -> None:
        super().boot()
        if self.core is not None and not {"amnesia", "rollback"} & {attack.name for attack in self.attacks}:
            self.disable_self_checks(self.core)
        if not self._is_acting:
            self._is_acting = True
            self.engine.after(self.rng.randint(*ACT_US), self._act_periodically)

    def receive(self, sender: str, message: Message) -> None:
        if self.core is None:
            self.world.coalition.observe(message)
        elif self.intercept_incoming(sender, message):
            super().receive(sender, message)

    def serve(self, from_height: int) -> tuple[Pairs, int]:
        page, height = super().serve(from_height)
        return self.intercept_page(page), height

    def send(self, to: str, message: Message) -> None:
        for sent in self.intercept_outgoing(to, message):
            self.world.send(self, to, sent)

    def _act_periodically(self) -> None:
        if self.engine.now_us >= self.paused_until_us:
            self.act()
        self.engine.after(self.rng.randint(*ACT_US), self._act_periodically)


# Omission, timing and disk faults.


class Silent(Attack):
    """An attack that drops all outgoing messages."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        self.fire()
        return ()


class Omit(Attack):
    """An attack that drops most messages to a fixed subset of the voters."""

    def __init__(self, host: Any) -> None:
        super().__init__(host)
        self._victims = self.rng.sample(self.peers, self.rng.randint(0, len(self.peers)))

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if to in self._victims and self.rng.random() < 0.8:
            self.fire()
            return ()
        return (message,)


class Delay(Attack):
    """An attack that delays some outgoing messages by up to two idle timeouts."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if self.rng.random() < 0.3:
            self.fire()
            return self.later(self.rng.randrange(2_000 * self.world.settings.idle_timeout_ms), to, message)
        return (message,)


class Stall(Attack):
    """An attack in which the coordinator keeps sending heartbeats but omits one step of the protocol."""

    def __init__(self, host: Any) -> None:
        super().__init__(host)
        self._left_out = self.rng.choice((Proposed, Signed, NewViewMessage))

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if isinstance(message, self._left_out):
            self.fire(self._left_out.__name__)
            return ()
        return (replace(message, height=0, size=0, latest=None) if isinstance(message, Heartbeat) else message,)


class Censor(Attack):
    """An attack that hides the commands of some voters from the attacker's node."""

    def __init__(self, host: Any) -> None:
        super().__init__(host)
        self._victims = self.rng.sample(self.peers, self.rng.randint(1, len(self.peers)))

    def ignores(self, message: Message) -> bool:
        command = command_of(message)
        if command is None or command.author not in self._victims:
            return False
        self.fire()
        return True


class Twins(Attack):
    """An attack that runs two processes with one key and keeps changing which voters each process can reach."""

    def act(self) -> None:
        if self.rng.random() < 0.3:
            sides = self.world.network.sides
            for name in self.world.names:
                is_on = self.rng.random() < 0.7
                for other in self.world.by_voter[name] if name != self.host.voter else ():
                    sides[self.host.endpoint, other.endpoint] = sides[other.endpoint, self.host.endpoint] = is_on
            self.fire()


class Amnesia(Attack):
    """An attack that wipes the voter's disk and restarts the node with a new incarnation."""

    _wiped = 0

    def act(self) -> None:
        if self._wiped < 2 and self.rng.random() < 0.05:
            self._wiped += 1
            self.fire()
            self.host.wipe()


class Rollback(Attack):
    """An attack that restores an outdated backup of the voter's database."""

    _done = 0

    def act(self) -> None:
        chance = self.rng.random()
        if not self.host.backup or chance < 0.05:
            self.host.back_up()
        elif self._done < 3 and chance < 0.12:
            self._done += 1
            self.fire()
            self.host.restore()


class RejoinStorm(Attack):
    """An attack that repeatedly requests to rejoin with a new disk, which starts a new epoch each time.

    Half of the attackers also ignore all other commands.
    """

    def __init__(self, host: Any) -> None:
        super().__init__(host)
        self._ignores_commands = self.rng.random() < 0.5

    def ignores(self, message: Message) -> bool:
        return self._ignores_commands and isinstance(message, CommandOffer)

    def act(self) -> None:
        if self.host.voter in self.epoch:
            self.fire()
            raw = encode(self.sign(Rejoin(self.cluster, self.epoch.number, self.rng.randbytes(32).hex())))
            self.send(self.others(), CommandOffer(Raw(raw), self.rng.random() < 0.5))


class Selective(Attack):
    """An attack that sends only valid messages, but chooses their recipients and timing.

    The recipients of each message type are chosen again at each height. The attack withholds any statement that would
    prove equivocation, so the voter cannot be identified as faulty.
    """

    def __init__(self, host: Any) -> None:
        super().__init__(host)
        self._statements: list[Signed] = []
        self._height = -1
        self._recipients: dict[object, tuple[set[str], int]] = {}
        self._hides_locks = self.rng.random() < 0.85

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if self.replica.height != self._height:
            self._height = self.replica.height
            self._recipients.clear()
        if isinstance(message, TimeoutMessage) and self._hides_locks:
            message = self._without_lock(message)
        own = own_statement(message, self.host.voter)
        if own is not None:
            if self._contradicts(own):
                self.fire("withheld")
                return ()
            self._statements = [*self._statements[-200:], own]
        recipients, delay_us = self._plan((type(getattr(message, "record", message)), type(message)))
        if to not in recipients:
            self.fire()
            return ()
        return self.later(delay_us, to, message) if delay_us else (message,)

    def _contradicts(self, statement: Signed) -> bool:
        return any(statements_conflict(known, statement) for known in self._statements)

    def _plan(self, kind: object) -> tuple[set[str], int]:
        """Return the recipients and the delay in microseconds for a message type at the current height."""
        if kind not in self._recipients:
            rng = self.rng
            everyone = set(self.peers)
            group = set(rng.sample(self.peers, rng.randint(1, len(self.peers))))
            idle_us = 1000 * self.world.settings.idle_timeout_ms
            delay_us = 0 if rng.random() < 0.85 else rng.choice((idle_us // 4, idle_us // 2, idle_us))
            choices = (everyone, set[str](), group, everyone - group)
            self._recipients[kind] = (rng.choices(choices, (4, 1, 3, 3))[0], delay_us)
        return self._recipients[kind]

    def _without_lock(self, report: TimeoutMessage) -> TimeoutMessage:
        """Return the timeout without its lock, unless omitting the lock would be provable equivocation."""
        record: Any = replace(report.timeout.record, lock=None)
        unlocked = self.sign(record)
        return report if self._contradicts(unlocked) else TimeoutMessage(unlocked, report.committed, None, report.seen)


class Boast(Attack):
    """An attack that advertises nonexistent blocks and epochs, so that peers waste time fetching them."""

    def act(self) -> None:
        self.fire()
        epoch = self.epoch.number + self.rng.choice((0, 1, 9))
        height = self.replica.height + self.rng.choice((1, 50, 10**6))
        own = self.sign(Commit(replace(self.replica.head, epoch=epoch, height=height), 0))
        proof = QuorumCertificate(own.record, {own.signer: own.signature})
        self.send(self.random_peers(), Heartbeat(epoch, self.replica.view, height, height, "00" * 32, proof))


# Attacks by coordinators.


class Equivocate(Attack):
    """An attack that proposes a different valid block to half of the voters."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if not isinstance(message, Proposed) or (self.world.names.index(to) + self.host.seed) % 2 == 0:
            return (message,)
        other = self.new_block(message.block.commands, message.block.header.time_ms + 1)
        if other is None or other.height != message.block.height:
            return (message,)
        self.fire()
        changed = self.proposed(other, view_of(message), message.parent)
        return (message, changed) if self.rng.random() < 0.2 else (changed,)


class Certificates(Attack):
    """An attack that assembles quorum certificates from all known signatures and sends them to selected voters."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if isinstance(message, QuorumCertificate) and self.rng.random() < 0.5:
            self.fire("withheld")
            return ()
        return (message,)

    def incoming(self, sender: str, message: Message) -> None:
        if isinstance(message, BlockRequest) and message.block in self.coalition.blocks and self.rng.random() < 0.7:
            self.send([sender], self.coalition.blocks[message.block])
        if isinstance(message, Signed | QuorumCertificate) and self.rng.random() < 0.3:
            self.act()

    def act(self) -> None:
        for height in (self.replica.height, self.replica.height + 1):
            for record in self.coalition.records_at(self.epoch.number, height)[-6:]:
                certificate = self.coalition.assemble(record, self.epoch)
                if certificate is not None:
                    self.fire()
                    self.send(self.random_peers(), certificate)


class ChooseFloor(Attack):
    """An attack in which a new coordinator uses the most outdated timeout messages to justify a new block."""

    def incoming(self, sender: str, message: Message) -> None:
        if isinstance(message, TimeoutMessage) and self.rng.random() < 0.5:
            self.act()

    def act(self) -> None:
        for view in range(max(1, self.replica.view - 1), self.replica.view + 3):
            if self.epoch.ids[view % self.epoch.n] == self.host.voter:
                self._open(view)

    def _open(self, view: int) -> None:
        timeout_certificate = self.coalition.lowest_timeout_certificate(view - 1, self.epoch)
        if timeout_certificate is None:
            return
        self.fire()
        opening = self.sign(NewView(self.cluster, self.epoch.number, view, timeout_certificate.digest))
        targets = self.random_peers()
        self.send(targets, NewViewMessage(opening, timeout_certificate))
        if self.rng.random() < 0.3:
            self.send(self.random_peers(), timeout_certificate)
        locked_block = self.coalition.blocks.get(timeout_certificate.floor.block or "")
        block = locked_block if self.rng.random() < 0.3 else self.new_block([encode(opening)])
        if block is not None:
            self.send(targets, self.proposed(block, view, self.replica.certificate))


class BadBlock(Attack):
    """An attack that proposes blocks with a wrong header field or a wrong set of commands.

    All voters receive the same invalid block, because it could not reach a quorum otherwise.
    """

    def __init__(self, host: Any) -> None:
        super().__init__(host)
        self._replacements: dict[str, Block] = {}

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if not isinstance(message, Proposed):
            return (message,)
        original = message.block
        if original.hash not in self._replacements:
            self._replacements[original.hash] = (
                (self.changed(original) or original) if self.rng.random() < 0.6 else original
            )
        block = self._replacements[original.hash]
        if block is original:
            return (message,)
        self.fire()
        return (self.proposed(block, view_of(message), message.parent),)

    def changed(self, block: Block) -> Block | None:
        """Return the block to propose instead, or None to keep the original block."""
        header = block.header
        rng = self.rng
        any_hash = rng.randbytes(32).hex()
        forgeries: list[tuple[str, Any]] = [
            ("head", any_hash), ("size", header.size + rng.choice((-1, 1))), ("entries", any_hash),
            ("commands", any_hash), ("parent", any_hash), ("height", header.height + 1), ("epoch", header.epoch + 1),
            ("cluster", any_hash), ("voters", any_hash),
        ]  # fmt: skip
        choice = rng.randrange(len(forgeries) + 2)
        if choice < len(forgeries):
            return replace(block, header=replace(header, **dict([forgeries[choice]])))
        if choice == len(forgeries):
            return Block(header, Raw(Block.text_of(block.commands[:-1])))
        return self.new_block(block.commands * 2, header.time_ms)


class BadTime(BadBlock):
    """An attack that proposes blocks with a timestamp too far in the future or the past."""

    def changed(self, block: Block) -> Block | None:
        if self.replica.height + 1 != block.height:
            return None
        time_ms = block.header.time_ms
        parent_ms = self.replica.head.time_ms
        ahead_ms = self.world.genesis.epoch.rules.max_clock_skew_ms
        wrong = self.rng.choice((time_ms + ahead_ms + 4_000, time_ms + 50 * ahead_ms, parent_ms, parent_ms - 1_000, 0))
        return self.new_block(block.commands, max(0, wrong))


# Attacks by any voter.


class VoteAll(Attack):
    """An attack that broadcasts PREPARE and COMMIT for almost every proposed block, in any view."""

    def incoming(self, sender: str, message: Message) -> None:
        if isinstance(message, Proposed) and self.rng.random() < 0.9:
            self.fire()
            for kind in (Prepare, Commit):
                self.send(self.others(), self.sign(self.record_for(kind, message.block, view_of(message))))


class HideLock(Attack):
    """An attack that sends timeout messages that hide the voter's locked block or understate its block height.

    Each recipient can get a different message.
    """

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if not isinstance(message, TimeoutMessage) or self.rng.random() < 0.2:
            return (message,)
        self.fire()
        record: Any = message.timeout.record
        height = record.height
        committed = message.committed
        older = [proof for proof in self.coalition.certified(Commit) if proof.record.height < height]
        if older and self.rng.random() < 0.3:
            committed = self.rng.choice(older)
            height = committed.record.height
        report = TimeoutMessage(self.sign(replace(record, height=height, lock=None)), committed, None, message.seen)
        self.coalition.learn_report(report)
        return (report,)


class BadTimeout(Attack):
    """An attack that sends timeout messages with a false block height, a false locked block or mismatched proofs."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if not isinstance(message, TimeoutMessage) or self.rng.random() < 0.3:
            return (message,)
        self.fire()
        rng = self.rng
        committed = message.committed
        lock = message.lock
        changed: Any = message.timeout.record
        if rng.random() < 0.4:
            changed = replace(changed, height=changed.height + rng.choice((1, 2, 1_000)))
        prepared = self.coalition.certified(Prepare)
        if prepared and rng.random() < 0.4:
            lock = rng.choice(prepared)
            changed = replace(changed, lock=Lock(rng.randint(0, changed.view + 2), lock.record.block))
        if rng.random() < 0.3:
            prepare = Prepare(self.cluster, changed.epoch, changed.view, changed.height + 1, rng.randbytes(32).hex())
            changed = replace(changed, lock=Lock(changed.view, prepare.block))
            lock = QuorumCertificate(prepare, {self.host.voter: self.sign(prepare).signature})
        return (TimeoutMessage(self.sign(changed), None if rng.random() < 0.2 else committed, lock, message.seen),)


class Storm(Attack):
    """An attack that suspects every coordinator and sends timeouts for the current view and later views."""

    def act(self) -> None:
        replica = self.replica
        epoch = self.epoch.number
        committed = self.replica.certificate
        if committed is not None and committed.record.epoch != epoch:
            committed = None
        self.fire()
        for view in (replica.view, replica.view + self.rng.choice((1, 2, 7))):
            self.send(self.random_peers(), self.sign(Suspect(self.cluster, epoch, view)))
            report = TimeoutMessage(self.sign(Timeout(self.cluster, epoch, view, replica.height, None)), committed)
            self.coalition.learn_report(report)
            self.send(self.random_peers(), report)


class Replay(Attack):
    """An attack that resends previously observed messages to random voters."""

    def act(self) -> None:
        observed = self.coalition.messages
        for _ in range(min(4, len(observed))):
            self.send(self.random_peers(), observed[self.rng.randrange(len(observed))])
            self.fire()


class Impersonate(Attack):
    """An attack that sends statements in other voters' names with invalid signatures."""

    def act(self) -> None:
        self.fire()
        victim = self.rng.choice(self.others())
        for record in self.coalition.records_at(self.epoch.number, self.replica.height + 1)[:4]:
            own = self.sign(record).signature
            self.send(self.random_peers(), Signed(record, victim, self.rng.choice((own, bytes(64)))))
        suspect = Suspect(self.cluster, self.epoch.number, self.replica.view)
        self.send(self.random_peers(), Signed(suspect, victim, self.rng.randbytes(64)))


class Witness(Attack):
    """An attack that tries to convince a voter that it signed messages that it never signed.

    The attacker sends the forgeries in `LastSigned` messages.
    """

    def act(self) -> None:
        self.fire()
        victim = self.rng.choice(self.others())
        rng = self.rng
        place = (self.cluster, self.epoch.number, self.replica.view + rng.randint(0, 9))
        prepare = Prepare(*place, self.replica.height + 1, rng.randbytes(32).hex())
        own = self.sign(prepare).signature
        forgeries = [(prepare, rng.randbytes(64)), (prepare, own)]
        # any record is allowed
        forgeries.append((Timeout(*place, self.replica.height, None), rng.randbytes(64)))  # type: ignore[arg-type]
        self.send([victim], messages.LastSigned(tuple(Signed(record, victim, by) for record, by in forgeries)))


class Flood(Attack):
    """An attack that sends statements for distant views and heights, and submits many proposals."""

    def act(self) -> None:
        rng = self.rng
        replica = self.replica
        if rng.random() < 0.5:
            return
        self.fire()
        for _ in range(12):
            view = replica.view + rng.randint(0, 500)
            height = replica.height + rng.randint(1, 50)
            targets = self.random_peers()
            far = Prepare(self.cluster, self.epoch.number, view, height, rng.randbytes(32).hex())
            self.send(targets, self.sign(far))
        for _ in range(20):
            self.world.ask(self.host, "restrict", f"flood-{rng.random()}", b"{}")


class FalseEvidence(Attack):
    """An attack that submits invalid equivocation proofs against correct voters."""

    def act(self) -> None:
        others = self.others()
        if self.rng.random() < 0.5:
            return
        self.fire()
        victim = self.rng.choice(others)
        observed = self.coalition.signatures.items()
        known = [Signed(record, victim, signatures[victim]) for record, signatures in observed if victim in signatures]
        if len(known) > 1:
            self.send(others, CommandOffer(Raw(encode(Equivocation(victim, *self.rng.sample(known, 2))))))
        if known:
            record: Any = replace(known[0].record, view=99)
            forged = Signed(record, victim, self.sign(record).signature)
            self.send(others, CommandOffer(Raw(encode(Equivocation(victim, known[0], forged)))))


class DoubleVote(Attack):
    """An attack that follows each ballot with a validly signed ballot containing the opposite votes."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        command = command_of(message, SignedBallot)
        if command is None or command.author != self.host.voter:
            return (message,)
        self.fire()
        opposite = {"approve": "reject", "reject": "approve", "abstain": "approve"}
        votes = tuple(replace(vote, value=opposite[vote.value]) for vote in command.body.votes)  # type: ignore[union-attr]
        other = SignedBallot.by(self.host.voter, self.host.key, self.cluster, command.epoch, votes)
        return (message, CommandOffer(Raw(encode(other))))


class ForgeVotes(Attack):
    """An attack that votes in other voters' names on every proposal that it receives."""

    def incoming(self, sender: str, message: Message) -> None:
        offers = message.batches if isinstance(message, messages.Agenda) else (message,)
        for command in filter(None, (command_of(offer, SignedBatch) for offer in offers)):
            self.fire()
            votes = tuple(Vote(proposal.digest, "reject") for proposal in command.body.proposals)  # type: ignore[union-attr]
            own = SignedBallot.by(self.host.voter, self.host.key, self.cluster, command.epoch, votes)
            forged = replace(own, statement=replace(own.statement, signer=self.rng.choice(self.others())))
            self.send(self.others(), CommandOffer(Raw(encode(forged)), self.rng.random() < 0.5))


# Attacks on late votes.


class _LateVoteAttack(Attack):
    """The base class of the attacks that sign late votes on the proposals that they have seen.

    The late votes of the attacker's own node are dropped. They would contradict those of the attack, and the cluster
    refuses all late votes of a voter that is proven faulty without looking any closer.
    """

    def __init__(self, host: Any) -> None:
        super().__init__(host)
        self._seen = deque[str](maxlen=REMEMBERED_PROPOSALS)

    def incoming(self, sender: str, message: Message) -> None:
        state = self.core.application.state
        self._seen += [digest for digest in (*state.open, *state.block.results) if digest not in self._seen]

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        command = command_of(message, SignedBallot)
        return () if command is not None and command.body.is_late else (message,)  # type: ignore[union-attr]

    def targets(self) -> defaultdict[str, list[str]]:
        """Return the digests of recent proposals, by what a late vote of this voter on them would be."""
        state = self.core.application.state
        targets = defaultdict[str, list[str]](list)
        for digest in self._seen:
            known = state.known(digest)
            if known is None or isinstance(known, OpenProposal):
                kind = "open"
            elif self.epoch.rules.protocol_version < LATE_VOTES_VERSION:
                kind = "protocol 2"
            elif self.host.voter in known.votes:
                kind = "counted"
            elif known.action in ("permit", "governance"):
                kind = known.action
            else:
                kind = "awaited" if state.takes_late_vote(digest, self.host.voter) else "no longer awaited"
            targets[kind].append(digest)
        return targets

    def ballot(self, *votes: Vote) -> SignedBallot:
        return SignedBallot.by(self.host.voter, self.host.key, self.cluster, self.epoch.number, votes)

    def offer(self, variant: str, command: SignedBallot | Equivocation) -> None:
        """Send a command to all other voters."""
        self.fire(variant)
        self.send(self.others(), CommandOffer(Raw(encode(command)), self.rng.random() < 0.5))


class ForgeLateVotes(_LateVoteAttack):
    """An attack that sends late votes that are malformed, in another voter's name, or on proposals that take none."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        # The voter stays out of the tallies of tool calls, so that only the kind of proposal is against its late vote.
        command = command_of(message, SignedBallot)
        items = (self.core.application.state.open.get(digest) for digest in (command.about if command else ()))
        return () if any(item and item.proposal.call for item in items) else super().outgoing(to, message)

    def act(self) -> None:
        targets = self.targets()
        unknown = self.rng.randbytes(32).hex()
        forgeries = {"unknown": self.ballot(_late_vote(unknown))}
        for kind in ("open", "protocol 2", "permit", "governance", "no longer awaited"):
            if targets[kind]:
                forgeries[kind] = self.ballot(_late_vote(self.rng.choice(targets[kind])))
        if targets["awaited"]:
            vote = _late_vote(self.rng.choice(targets["awaited"]))
            forgeries["mixed"] = self.ballot(vote, Vote(unknown, "reject"))
            forgeries["height"] = self.ballot(replace(vote, height=self.replica.height + 1))
            forgeries["revision"] = self.ballot(replace(vote, revision=1))
        for digest, poll in list(self.core.application.state.late_polls.items())[-1:]:
            own = self.ballot(_late_vote(digest))
            for victim in (name for name in self.others() if name not in poll.votes):
                forgeries["another voter"] = replace(own, statement=replace(own.statement, signer=victim))
        self.offer(*self.rng.choice(list(forgeries.items())))


class RepeatLateVotes(_LateVoteAttack):
    """An attack that casts valid late votes, and keeps repeating them in new ballots after they are recorded."""

    def act(self) -> None:
        targets = self.targets()
        for kind, variant in ("awaited", "before the commit"), ("no longer awaited", "after the commit"):
            if targets[kind]:
                vote = _late_vote(self.rng.choice(targets[kind]))
                # The second vote makes each ballot a new command, so that the mempool cannot discard it as a copy.
                for _ in range(2):
                    self.offer(variant, self.ballot(vote, _late_vote(self.rng.randbytes(32).hex())))


class ContradictLateVotes(_LateVoteAttack):
    """An attack that follows a counted vote with a late vote, and sometimes signs two different late votes."""

    def act(self) -> None:
        targets = self.targets()
        if targets["counted"]:
            self.offer("counted", self.ballot(_late_vote(self.rng.choice(targets["counted"]))))
        # This proves the voter faulty, so it should not happen before the other attacks have had their chance.
        if self.rng.random() < 0.05 and (digests := targets["awaited"] or targets["protocol 2"]):
            vote = _late_vote(self.rng.choice(digests))
            ballots = self.ballot(vote), self.ballot(replace(vote, value="approve"))
            for ballot in ballots:
                self.offer("two late votes", ballot)
            if targets["protocol 2"]:
                first, second = (ballot.inclusion_proof(0) for ballot in ballots)
                self.offer("proof under protocol 2", Equivocation(self.host.voter, first, second))


def _late_vote(digest: str) -> Vote:
    return Vote(digest, "reject", "attack", late=True)


# Malformed and forged messages.


class Mutate(Attack):
    """An attack that changes one field of an outgoing message and signs the result."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if self.rng.random() < 0.7:
            return (message,)
        changed = self._changed(message)
        self.fire(type(message).__name__)
        return (changed,)

    def _changed(self, message: Message) -> Message:
        rng = self.rng
        match message:
            case Signed():
                return replace(message, signature=rng.randbytes(64)) if rng.random() < 0.3 else self._altered(message)
            case QuorumCertificate():
                signatures = dict(message.signatures)
                victim = rng.choice(list(signatures))
                if rng.random() < 0.5:
                    del signatures[victim]
                else:
                    signatures[victim] = rng.randbytes(64)
                return replace(message, signatures=signatures)
            case Proposed() | NewViewMessage():
                return replace(message, statement=self._altered(message.statement))
            case TimeoutMessage():
                return replace(message, timeout=self._altered(message.timeout))
            case TimeoutCertificate():
                *most, _ = message.timeouts
                timeouts = tuple(most) if rng.random() < 0.5 else (*most, message.timeouts[0])
                lock = None if rng.random() < 0.3 else message.lock
                return replace(message, timeouts=timeouts or message.timeouts, lock=lock)
            case Heartbeat():
                return replace(message, view=message.view + rng.choice((0, 1, 9)), height=9)
            case CommandOffer():
                return CommandOffer(Raw(bytes(message.command).replace(b"1", b"2")))
        return message

    def _altered(self, statement: Signed[Any]) -> Signed[Any]:
        """Return a validly signed copy of a statement with a different epoch, view, height or block."""
        record = statement.record
        rng = self.rng
        if isinstance(record, Commit):
            return self.sign(replace(record, header=replace(record.header, size=record.header.size + 1)))
        fields = [name for name in ("epoch", "view", "height", "block") if name in record.__struct_fields__]
        if not fields:
            return self.sign(record)
        name = rng.choice(fields)
        value: Any = rng.randbytes(32).hex() if name == "block" else max(0, getattr(record, name) + rng.choice((-1, 1)))
        return self.sign(replace(record, **{name: value}))


class ShortCertificates(Attack):
    """An attack that sends quorum certificates with missing, unknown or mismatched signatures.

    The certificates are sent alone and inside other messages.
    """

    def act(self) -> None:
        for record in self.coalition.records_at(self.epoch.number, self.replica.height + 1)[-3:]:
            block = self.coalition.blocks.get(record.block)
            if block is not None:
                view: int = record.view if self.rng.random() < 0.7 else self.replica.view
                for kind in (Prepare, Commit):
                    self._spread(self._forged(self.record_for(kind, block, view)), block)
        self._spread_closing()

    def _forged(self, record: Any) -> QuorumCertificate:
        """Return an invalid quorum certificate built from the available signatures for a record."""
        rng = self.rng
        variant = self.rng.choice(("short", "mixed", "foreign"))
        available = self.coalition.signed_by(record)
        if variant == "foreign":
            available |= {f"x{index}": bytes(64) for index in range(self.epoch.quorum)}
        elif variant == "mixed":
            for other, signatures in self.coalition.signatures.items():
                if other.block == record.block:
                    available = {**signatures, **available}
        names = [name for name in available if variant == "foreign" or name in self.epoch]
        self.fire(variant)
        kept = names[: self.epoch.quorum - 1] if variant == "short" else names
        return QuorumCertificate(record, {name: available[name] for name in rng.sample(kept, len(kept))})

    def _spread(self, certificate: QuorumCertificate, block: Block) -> None:
        self.send(self.random_peers(), certificate)
        if has_type(certificate, Commit):
            beat = Heartbeat(self.epoch.number, self.replica.view, block.height, 1, "00" * 32, certificate)
            self.send(self.random_peers(), beat)
            for name in self.random_peers():
                for host in self.world.by_voter[name]:
                    for fetch in () if host.is_faulty else host.fetches:  # answer fetches that were sent to other peers
                        host.fetched(fetch, [(block, certificate)], block.height)

    def _spread_closing(self) -> None:
        """Send a timeout certificate for the current view that has too few, repeated or forged timeouts."""
        replica = self.replica
        needed = self.epoch.quorum
        reports = self.coalition.reports.get((self.epoch.number, replica.view), {})
        known = [items[0].timeout for _, items in sorted(reports.items())]
        if not known:
            return
        variant = self.rng.choice(("few", "repeated", "forged"))
        if variant == "few":
            known = known[: needed - 1] or known
        elif variant == "repeated":
            known = (known * needed)[:needed]
        else:
            lowest = min(known, key=messages.timeout_rank)
            known = [Signed(lowest.record, name, bytes(64)) for name in self.epoch.ids[:needed]]
        self.fire(f"timeouts {variant}")
        timeout_certificate = TimeoutCertificate(tuple(known), replica.certificate)
        self.send(self.random_peers(), timeout_certificate)
        view = replica.view + 1
        if self.epoch.ids[view % self.epoch.n] == self.host.voter:
            opening = self.sign(NewView(self.cluster, self.epoch.number, view, timeout_certificate.digest))
            self.send(self.random_peers(), NewViewMessage(opening, timeout_certificate))


class WrongEpoch(Attack):
    """An attack that repeats the voter's PREPARE and timeout messages for an adjacent epoch."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        epoch = self.epoch.number + self.rng.choice((-1, 1))
        if self.rng.random() < 0.6 or epoch < 0:
            return (message,)
        if isinstance(message, Signed) and isinstance(message.record, Prepare):
            self.fire()
            return (message, self.sign(replace(message.record, epoch=epoch)))
        if isinstance(message, TimeoutMessage):
            self.fire()
            other: Any = replace(message.timeout.record, epoch=epoch)
            return (message, replace(message, timeout=self.sign(other)))
        return (message,)


class OtherCluster(Attack):
    """An attack that replays statements from another cluster in which the voters use the same keys."""

    def act(self) -> None:
        other_cluster = "cd" * 32
        keys = self.world.keys
        known = [record for record in self.coalition.signatures if isinstance(record, Prepare)]
        for local_record in self.rng.sample(known, min(4, len(known))):
            other = replace(local_record, cluster=other_cluster, block=self.rng.randbytes(32).hex())
            signed = {name: keys[name].sign(message_of(other)) for name in self.epoch.ids if name in keys}
            shown = replace(other, cluster=self.cluster)
            self.send(self.random_peers(), QuorumCertificate(shown, signed))
            for name, signature in signed.items():
                local_signature = self.coalition.signatures.get(local_record, {}).get(name)
                if local_signature is not None:
                    both = Equivocation(
                        name, Signed(local_record, name, local_signature), Signed(shown, name, signature)
                    )
                    self.send(self.random_peers(), CommandOffer(Raw(encode(both))))
            self.fire()


class BadFetch(Attack):
    """An attack that answers requests for blocks with corrupt, forged or reordered blocks, or with none."""

    def serve(self, page: Pairs) -> Pairs:
        if not page:
            return page
        self.fire()
        (block, certificate) = page[0]
        rng = self.rng
        header = block.header
        text = block.text
        forged = replace(header, time_ms=header.time_ms + 1)
        forgeries: tuple[Pairs, ...] = (
            page[::-1],
            [(Block(header, Raw(Block.text_of((*block.commands, b'"more"')))), certificate), *page[1:]],
            [(Block(replace(header, head=rng.randbytes(32).hex()), text), certificate)],
            [(block, replace(certificate, signatures=dict(list(certificate.signatures.items())[:1])))],
            [(Block(forged, text), replace(certificate, record=Commit(forged, 0)))],
            [],
        )
        return rng.choice(forgeries)


class BadAttachments(Attack):
    """An attack that removes, alters or duplicates the evidence in messages that the voter sends, serves or relays."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        match message:
            case CommandOffer() | Block():
                return (self._tampered(message),)
            case Proposed():
                return (replace(message, block=self._tampered(message.block)),)
            case Agenda():
                return (replace(message, batches=tuple(map(self._tampered, message.batches))),)
        return (message,)

    def incoming(self, sender: str, message: Message) -> None:
        for offer in message.batches if isinstance(message, Agenda) else ():
            self.send(self.others(), replace(self._tampered(offer), overdue=True))

    def serve(self, page: Pairs) -> Pairs:
        return [(self._tampered(block), certificate) for block, certificate in page]

    def _tampered(self, whole: Any) -> Any:
        attachments = whole.attachments
        # Some voters get intact evidence, so that they lock a block that other voters reject.
        if not attachments or self.rng.random() < 0.4:
            return whole
        self.fire()
        swapped = tuple(
            replace(disclosure, evidence=Raw(bytes(disclosure.evidence).replace(b"0", b"1")))
            for disclosure in attachments
        )
        return replace(whole, attachments=self.rng.choice(((), attachments[1:], attachments * 2, swapped, swapped)))


def command_of(message: Message, kind: type[SignedBallot | SignedBatch] | None = None) -> Command | None:
    """Return the command in a `CommandOffer`, or None if the message has no valid command of the given `kind`."""
    try:
        command = read_command(bytes(message.command)) if isinstance(message, CommandOffer) else None
    except ReplicationError:
        return None
    is_wanted = kind is None or isinstance(getattr(command, "body", None), kind)
    return command if is_wanted else None


def view_of(message: Proposed) -> int:
    return message.statement.record.view
