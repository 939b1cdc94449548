"""Faulty voters: the real node, with attacks between it and the network.

Each attack is one way to misbehave; a voter has several, chained: what one lets out, the next sees. They attack
simulated nodes and, in the process of a real node, real clusters (`faults.harness`). *To add one, write a class here:
its name there is that of the class.*
"""

from __future__ import annotations

import random
import re
from collections.abc import Iterable, Sequence
from typing import Any, ClassVar, Final

from msgspec import Raw
from msgspec.structs import replace

from acp_harness.simulation.checkers import own_statement
from acp_harness.simulation.host import Environment, Host, Pairs
from replication._util.codec import encode
from replication.errors import ReplicationError
from replication.ledger.admission import read_command
from replication.node.core import Core
from replication.ordering import messages
from replication.ordering.application import Command
from replication.ordering.equivocation import statements_conflict
from replication.ordering.messages import (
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
from replication.ordering.replica import Replica
from replication.schema.epochs import Epoch
from replication.schema.records import (
    Block,
    Commit,
    Equivocation,
    Lock,
    NewView,
    Prepare,
    Propose,
    QuorumCertificate,
    Rejoin,
    S,
    Signed,
    SignedBallot,
    SignedBatch,
    Suspect,
    Timeout,
    Vote,
    has_type,
    message_of,
)

ACT_US: Final = (15_000, 250_000)
WINDOW_US: Final = 20_000
LINE_PER_WINDOW: Final = 40
"""What an attacker may send of its own in a window (three to each voter in large clusters): an answer to each answer
would otherwise fill the simulation with nothing else.
"""

ATTACKS: Final[dict[str, type[Attack]]] = {}
"""Every attack by its name."""


def kebab(name: str) -> str:
    """`TwoWords` as "two-words": how scenarios name a class."""
    return re.sub(r"(?<!^)(?=[A-Z])", "-", name).lower()


class Attack:
    """One way to misbehave."""

    name: ClassVar[str]

    def __init_subclass__(cls) -> None:
        cls.name = kebab(cls.__name__)
        ATTACKS[cls.name] = cls

    def __init__(self, host: Any) -> None:
        self.host = host
        self.world = host.world
        self.cabal = host.world.cabal
        self.peers: list[str] = [name for name in host.world.names if name != host.voter]
        self.rng = random.Random(f"{self.name}/{host.seed}/{host.endpoint}")

    # Hooks.

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        """What goes out instead of a message of the node."""
        return (message,)

    def ignores(self, message: Message) -> bool:
        """Whether to keep a message from the node."""
        return False

    def incoming(self, sender: str, message: Message) -> None:
        """See a message."""

    def act(self) -> None:
        """Do something unasked, every now and then. The node is up."""

    def serve(self, page: Pairs) -> Pairs:
        return page

    # Tools.

    @property
    def core(self) -> Core:
        """The node that this is in; it is up."""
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

    def fire(self, what: str = "") -> None:
        self.host.fire(f"attack: {self.name}{what and ': ' + what}")

    def others(self) -> list[str]:
        return [name for name in self.epoch.ids if name != self.host.voter]

    def some(self) -> list[str]:
        """A random part of the others, at least one."""
        others = self.others()
        return self.rng.sample(others, self.rng.randint(1, len(others)))

    def send(self, targets: Iterable[str], message: Message) -> None:
        for name in targets:
            if self.host.has_room():
                self.world.send(self.host, name, message)

    def later(self, delay_us: int, to: str, message: Message) -> Sequence[Message]:
        """Send something after a while, and nothing now."""
        self.host.engine.after(delay_us, self.send, [to], message)
        return ()

    def sign(self, record: S) -> Signed[S]:
        return Signed.by(self.host.voter, self.host.key, record)

    def about(self, kind: type[Propose | Prepare | Commit], block: Block, view: int) -> Any:
        if kind is Commit:
            return Commit(block.header, view)
        return kind(self.cluster, block.header.epoch, view, block.height, block.hash)  # type: ignore[call-arg, arg-type]

    def new_block(self, commands: Iterable[bytes], time_ms: int | None = None) -> Block | None:
        """A valid block on top of what this voter has committed, signed by nobody yet; None if these make none."""
        at_ms = max(self.host.local_ms(), self.replica.head.time_ms + 1) if time_ms is None else time_ms
        try:
            return self.replica._new_block(tuple(self.core.application.admit(raw) for raw in commands), at_ms)
        except (ReplicationError, ValueError):
            return None

    def proposed(self, block: Block, view: int, parent: QuorumCertificate[Commit] | None) -> Proposed:
        """This voter's proposal of a block, which its accomplices know from now on."""
        self.cabal.keep(block)
        return Proposed(self.sign(self.about(Propose, block, view)), block, parent)


class Liar:
    """A faulty voter as its attacks know it: in a simulation (`FaultyHost`), and in the process of a real node."""

    core: Core | None
    engine: Any
    world: Any
    attacks: list[Attack]
    _window = _sent = 0

    def has_room(self) -> bool:
        """Whether an attack may send one more message now; if so, it counts as sent."""
        window = self.engine.now_us // WINDOW_US
        if window != self._window:
            self._window = window
            self._sent = 0
        self._sent += 1
        return self._sent <= max(LINE_PER_WINDOW, 3 * len(self.world.names))

    def lose_shame(self, core: Core) -> None:
        """A faulty voter does not fall silent when its lies are found out."""
        core.replica._safety.disable_signing = lambda _reason: None  # type: ignore[method-assign, assignment]
        core.replica._check_incarnation = lambda *_: None  # type: ignore[method-assign]

    def hears(self, sender: str, message: Message) -> bool:
        """See a message, and share it with the other faulty voters; whether the node is to have it."""
        self.world.cabal.observe(message)
        for attack in self.attacks:
            if attack.ignores(message):
                return False
            attack.incoming(sender, message)
        return True

    def instead(self, to: str, message: Message) -> list[Message]:
        """What goes out in place of a message, after all attacks have seen it."""
        going = [message]
        for attack in self.attacks:
            going = [changed for sent in going for changed in attack.outgoing(to, sent)]
        return going

    def served(self, page: Pairs) -> Pairs:
        """What the attacks make of blocks that a peer has asked for."""
        for attack in self.attacks:
            page = attack.serve(page)
        return page

    def act(self) -> None:
        for attack in self.attacks:
            if self.core is not None:
                attack.act()


class FaultyHost(Liar, Host):  # type: ignore[misc]  # both say what they need
    """A voter that does not keep to the protocol, or whose disk does not keep what it was given."""

    is_faulty = True

    def __init__(self, world: Environment, voter: str, endpoint: str, position: int, attacks: tuple[str, ...]) -> None:
        super().__init__(world, voter, endpoint, position)
        self.seed = world.scenario.seed
        self.attacks = [ATTACKS[name](self) for name in attacks]
        self._is_acting = False

    def fire(self, what: str) -> None:
        self.engine.fired[what] += 1

    def boot(self) -> None:
        super().boot()
        if self.core is not None and not {"amnesia", "rollback"} & {attack.name for attack in self.attacks}:
            self.lose_shame(self.core)
        if not self._is_acting:
            self._is_acting = True
            self.engine.after(self.rng.randint(*ACT_US), self._act_on)

    def receive(self, sender: str, message: Message) -> None:
        if self.core is None:
            self.world.cabal.observe(message)
        elif self.hears(sender, message):
            super().receive(sender, message)

    def serve(self, from_height: int) -> tuple[Pairs, int]:
        page, height = super().serve(from_height)
        return self.served(page), height

    def send(self, to: str, message: Message) -> None:
        for sent in self.instead(to, message):
            self.world.send(self, to, sent)

    def _act_on(self) -> None:
        if self.engine.now_us >= self.paused_until_us:
            self.act()
        self.engine.after(self.rng.randint(*ACT_US), self._act_on)


# ------------------------------------------------------------------------------ too little, too late, on the wrong disk


class Silent(Attack):
    """Says nothing at all."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        self.fire()
        return ()


class Omit(Attack):
    """Says nothing to some, most of the time."""

    def __init__(self, host: Any) -> None:
        super().__init__(host)
        self._victims = self.rng.sample(self.peers, self.rng.randint(0, len(self.peers)))

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if to in self._victims and self.rng.random() < 0.8:
            self.fire()
            return ()
        return (message,)


class Delay(Attack):
    """Says things up to two time-outs later."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if self.rng.random() < 0.3:
            self.fire()
            return self.later(self.rng.randrange(2_000 * self.world.settings.idle_timeout_ms), to, message)
        return (message,)


class Stall(Attack):
    """A coordinator that beats its heart and leaves out a step of its work."""

    def __init__(self, host: Any) -> None:
        super().__init__(host)
        self._left_out = self.rng.choice((Proposed, Signed, NewViewMessage))

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if isinstance(message, self._left_out):
            self.fire(self._left_out.__name__)
            return ()
        return (replace(message, height=0, size=0, latest=None) if isinstance(message, Heartbeat) else message,)


class Censor(Attack):
    """Keeps the commands of some voters from its own node."""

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
    """Two processes with one key. Each other voter talks with one of them, or both, and that changes."""

    def act(self) -> None:
        if self.rng.random() < 0.3:
            sides = self.world.network.sides
            for name in self.world.names:
                is_on = self.rng.random() < 0.7
                for other in self.world.by_voter[name] if name != self.host.voter else ():
                    sides[self.host.endpoint, other.endpoint] = sides[other.endpoint, self.host.endpoint] = is_on
            self.fire()


class Amnesia(Attack):
    """The disk is wiped; the process starts anew with a fresh incarnation."""

    _wiped = 0

    def act(self) -> None:
        if self._wiped < 2 and self.rng.random() < 0.05:
            self._wiped += 1
            self.fire()
            self.host.wipe()


class Rollback(Attack):
    """Yesterday's file is restored."""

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
    """Asks again and again to be let in with a new disk, which begins new epochs. It may order nothing else."""

    def __init__(self, host: Any) -> None:
        super().__init__(host)
        self._is_tyrant = self.rng.random() < 0.5

    def ignores(self, message: Message) -> bool:
        return self._is_tyrant and isinstance(message, CommandOffer)

    def act(self) -> None:
        if self.host.voter in self.epoch:
            self.fire()
            raw = encode(self.sign(Rejoin(self.cluster, self.epoch.number, self.rng.randbytes(32).hex())))
            self.send(self.others(), CommandOffer(Raw(raw), self.rng.random() < 0.5))


class Selective(Attack):
    """Selective truth: nothing that the voter says is false, but it chooses whom to tell, and when.

    For each height it draws anew who hears which kind of message. What would prove it faulty it does not say: so nobody
    can blame it.
    """

    def __init__(self, host: Any) -> None:
        super().__init__(host)
        self._said: list[Signed] = []
        self._height = -1
        self._audience: dict[object, tuple[set[str], int]] = {}
        self._is_reticent = self.rng.random() < 0.85

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if self.replica.height != self._height:
            self._height = self.replica.height
            self._audience.clear()
        if isinstance(message, TimeoutMessage) and self._is_reticent:
            message = self._humble(message)
        own = own_statement(message, self.host.voter)
        if own is not None:
            if self._contradicts(own):
                self.fire("kept back")
                return ()
            self._said = [*self._said[-200:], own]
        audience, delay_us = self._plan((type(getattr(message, "record", message)), type(message)))
        if to not in audience:
            self.fire()
            return ()
        return self.later(delay_us, to, message) if delay_us else (message,)

    def _contradicts(self, statement: Signed) -> bool:
        return any(statements_conflict(known, statement) for known in self._said)

    def _plan(self, kind: object) -> tuple[set[str], int]:
        """Who hears this kind of message at this height, and how much later."""
        if kind not in self._audience:
            rng = self.rng
            everyone = set(self.peers)
            group = set(rng.sample(self.peers, rng.randint(1, len(self.peers))))
            idle_us = 1000 * self.world.settings.idle_timeout_ms
            delay_us = 0 if rng.random() < 0.85 else rng.choice((idle_us // 4, idle_us // 2, idle_us))
            choices = (everyone, set[str](), group, everyone - group)
            self._audience[kind] = (rng.choices(choices, (4, 1, 3, 3))[0], delay_us)
        return self._audience[kind]

    def _humble(self, report: TimeoutMessage) -> TimeoutMessage:
        """A timeout that leaves out a lock which nobody can prove that this voter has."""
        record: Any = replace(report.timeout.record, lock=None)
        humble = self.sign(record)
        return report if self._contradicts(humble) else TimeoutMessage(humble, report.committed, None, report.seen)


class Boast(Attack):
    """Claims blocks and epochs that there are not, which costs whoever believes it time."""

    def act(self) -> None:
        self.fire()
        epoch = self.epoch.number + self.rng.choice((0, 1, 9))
        height = self.replica.height + self.rng.choice((1, 50, 10**6))
        own = self.sign(Commit(replace(self.replica.head, epoch=epoch, height=height), 0))
        proof = QuorumCertificate(own.record, {own.signer: own.signature})
        self.send(self.some(), Heartbeat(epoch, self.replica.view, height, height, "00" * 32, proof))


# ------------------------------------------------------------------------------------------------------- coordinators


class Equivocate(Attack):
    """Another block for half of the voters, just as valid."""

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
    """Puts certificates together from all that is known, and gives them to whom it likes."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if isinstance(message, QuorumCertificate) and self.rng.random() < 0.5:
            self.fire("withheld")
            return ()
        return (message,)

    def incoming(self, sender: str, message: Message) -> None:
        if isinstance(message, BlockRequest) and message.block in self.cabal.blocks and self.rng.random() < 0.7:
            self.send([sender], self.cabal.blocks[message.block])
        if isinstance(message, Signed | QuorumCertificate) and self.rng.random() < 0.3:
            self.act()

    def act(self) -> None:
        for height in (self.replica.height, self.replica.height + 1):
            for record in self.cabal.at_issue(self.epoch.number, height)[-6:]:
                certificate = self.cabal.assemble(record, self.epoch)
                if certificate is not None:
                    self.fire()
                    self.send(self.some(), certificate)


class ChooseFloor(Attack):
    """Opens its view by whichever timeout certificate reports the least, and proposes anew on top of it."""

    def incoming(self, sender: str, message: Message) -> None:
        if isinstance(message, TimeoutMessage) and self.rng.random() < 0.5:
            self.act()

    def act(self) -> None:
        for view in range(max(1, self.replica.view - 1), self.replica.view + 3):
            if self.epoch.ids[view % self.epoch.n] == self.host.voter:
                self._open(view)

    def _open(self, view: int) -> None:
        closing = self.cabal.lowest_closing(view - 1, self.epoch)
        if closing is None:
            return
        self.fire()
        opening = self.sign(NewView(self.cluster, self.epoch.number, view, closing.digest))
        targets = self.some()
        self.send(targets, NewViewMessage(opening, closing))
        if self.rng.random() < 0.3:
            self.send(self.some(), closing)
        carried_on = self.cabal.blocks.get(closing.floor.block or "")
        block = carried_on if self.rng.random() < 0.3 else self.new_block([encode(opening)])
        if block is not None:
            self.send(targets, self.proposed(block, view, self.replica.certificate))


class BadBlock(Attack):
    """Blocks that lie: another audit head, size, root, parent, height, epoch or set of commands. Everyone gets the same
    lie, or it would never be believed.
    """

    def __init__(self, host: Any) -> None:
        super().__init__(host)
        self._made: dict[str, Block] = {}

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if not isinstance(message, Proposed):
            return (message,)
        original = message.block
        if original.hash not in self._made:
            self._made[original.hash] = (self.changed(original) or original) if self.rng.random() < 0.6 else original
        block = self._made[original.hash]
        if block is original:
            return (message,)
        self.fire()
        return (self.proposed(block, view_of(message), message.parent),)

    def changed(self, block: Block) -> Block | None:
        """What is proposed instead of a block, if anything."""
        header = block.header
        rng = self.rng
        any_hash = rng.randbytes(32).hex()
        lies: list[tuple[str, Any]] = [
            ("head", any_hash), ("size", header.size + rng.choice((-1, 1))), ("entries", any_hash),
            ("commands", any_hash), ("parent", any_hash), ("height", header.height + 1), ("epoch", header.epoch + 1),
            ("cluster", any_hash), ("voters", any_hash),
        ]  # fmt: skip
        choice = rng.randrange(len(lies) + 2)
        if choice < len(lies):
            return replace(block, header=replace(header, **dict([lies[choice]])))
        if choice == len(lies):
            return Block(header, Raw(Block.text_of(block.commands[:-1])))
        return self.new_block(block.commands * 2, header.time_ms)


class BadTime(BadBlock):
    """Blocks from the future or the past."""

    def changed(self, block: Block) -> Block | None:
        if self.replica.height + 1 != block.height:
            return None
        time_ms = block.header.time_ms
        parent_ms = self.replica.head.time_ms
        ahead_ms = self.world.genesis.epoch.rules.max_clock_skew_ms
        wrong = self.rng.choice((time_ms + ahead_ms + 4_000, time_ms + 50 * ahead_ms, parent_ms, parent_ms - 1_000, 0))
        return self.new_block(block.commands, max(0, wrong))


# -------------------------------------------------------------------------------------------------------------- voters


class VoteAll(Attack):
    """Signs PREPARE and COMMIT for every block that it hears of, in every view, to everyone."""

    def incoming(self, sender: str, message: Message) -> None:
        if isinstance(message, Proposed) and self.rng.random() < 0.9:
            self.fire()
            for kind in (Prepare, Commit):
                self.send(self.others(), self.sign(self.about(kind, message.block, view_of(message))))


class HideLock(Attack):
    """Its timeouts report no lock, or an older height; different things to different voters."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        if not isinstance(message, TimeoutMessage) or self.rng.random() < 0.2:
            return (message,)
        self.fire()
        record: Any = message.timeout.record
        height = record.height
        committed = message.committed
        older = [proof for proof in self.cabal.certified(Commit) if proof.record.height < height]
        if older and self.rng.random() < 0.3:
            committed = self.rng.choice(older)
            height = committed.record.height
        made = TimeoutMessage(self.sign(replace(record, height=height, lock=None)), committed, None, message.seen)
        self.cabal.learn_report(made)
        return (made,)


class BadTimeout(Attack):
    """Its timeouts report more than is true, or prove something else."""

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
        prepared = self.cabal.certified(Prepare)
        if prepared and rng.random() < 0.4:
            lock = rng.choice(prepared)
            changed = replace(changed, lock=Lock(rng.randint(0, changed.view + 2), lock.record.block))
        if rng.random() < 0.3:
            made = Prepare(self.cluster, changed.epoch, changed.view, changed.height + 1, rng.randbytes(32).hex())
            changed = replace(changed, lock=Lock(changed.view, made.block))
            lock = QuorumCertificate(made, {self.host.voter: self.sign(made).signature})
        return (TimeoutMessage(self.sign(changed), None if rng.random() < 0.2 else committed, lock, message.seen),)


class Storm(Attack):
    """Complains about every coordinator, and gives up this view and later ones."""

    def act(self) -> None:
        replica = self.replica
        epoch = self.epoch.number
        committed = self.replica.certificate
        if committed is not None and committed.record.epoch != epoch:
            committed = None
        self.fire()
        for view in (replica.view, replica.view + self.rng.choice((1, 2, 7))):
            self.send(self.some(), self.sign(Suspect(self.cluster, epoch, view)))
            report = TimeoutMessage(self.sign(Timeout(self.cluster, epoch, view, replica.height, None)), committed)
            self.cabal.learn_report(report)
            self.send(self.some(), report)


class Replay(Attack):
    """Sends again what it has heard, to anyone."""

    def act(self) -> None:
        heard = self.cabal.messages
        for _ in range(min(4, len(heard))):
            self.send(self.some(), heard[self.rng.randrange(len(heard))])
            self.fire()


class Impersonate(Attack):
    """Statements in the name of others: with its own signature, or with none that is good."""

    def act(self) -> None:
        self.fire()
        victim = self.rng.choice(self.others())
        for record in self.cabal.at_issue(self.epoch.number, self.replica.height + 1)[:4]:
            own = self.sign(record).signature
            self.send(self.some(), Signed(record, victim, self.rng.choice((own, bytes(64)))))
        suspect = Suspect(self.cluster, self.epoch.number, self.replica.view)
        self.send(self.some(), Signed(suspect, victim, self.rng.randbytes(64)))


class Witness(Attack):
    """Shows voters statements that they have not made."""

    def act(self) -> None:
        self.fire()
        victim = self.rng.choice(self.others())
        rng = self.rng
        place = (self.cluster, self.epoch.number, self.replica.view + rng.randint(0, 9))
        prepare = Prepare(*place, self.replica.height + 1, rng.randbytes(32).hex())
        own = self.sign(prepare).signature
        lies = [(prepare, rng.randbytes(64)), (prepare, own)]
        lies.append((Timeout(*place, self.replica.height, None), rng.randbytes(64)))  # type: ignore[arg-type]  # a record too
        self.send([victim], messages.LastSigned(tuple(Signed(record, victim, by) for record, by in lies)))


class Flood(Attack):
    """Statements for views and heights that are far away, and proposals without end."""

    def act(self) -> None:
        rng = self.rng
        replica = self.replica
        if rng.random() < 0.5:
            return
        self.fire()
        for _ in range(12):
            view = replica.view + rng.randint(0, 500)
            height = replica.height + rng.randint(1, 50)
            targets = self.some()
            far = Prepare(self.cluster, self.epoch.number, view, height, rng.randbytes(32).hex())
            self.send(targets, self.sign(far))
        for _ in range(20):
            self.world.ask(self.host, "restrict", f"flood-{rng.random()}", b"{}")


class FalseEvidence(Attack):
    """Accuses correct voters of what they did not do."""

    def act(self) -> None:
        others = self.others()
        if self.rng.random() < 0.5:
            return
        self.fire()
        victim = self.rng.choice(others)
        found = self.cabal.signatures.items()
        known = [Signed(record, victim, signatures[victim]) for record, signatures in found if victim in signatures]
        if len(known) > 1:
            self.send(others, CommandOffer(Raw(encode(Equivocation(victim, *self.rng.sample(known, 2))))))
        if known:
            record: Any = replace(known[0].record, view=99)
            forged = Signed(record, victim, self.sign(record).signature)
            self.send(others, CommandOffer(Raw(encode(Equivocation(victim, known[0], forged)))))


class DoubleVote(Attack):
    """Two votes on one proposal: the other way round to everybody as well, under the same real key."""

    def outgoing(self, to: str, message: Message) -> Sequence[Message]:
        command = command_of(message, SignedBallot)
        if command is None or command.author != self.host.voter:
            return (message,)
        self.fire()
        turned = {"approve": "reject", "reject": "approve", "abstain": "approve"}
        votes = tuple(replace(vote, value=turned[vote.value]) for vote in command.body.votes)  # type: ignore[union-attr]
        other = SignedBallot.by(self.host.voter, self.host.key, self.cluster, command.epoch, votes)
        return (message, CommandOffer(Raw(encode(other))))


class ForgeVotes(Attack):
    """Votes in the name of others, on every proposal that is shown to it."""

    def incoming(self, sender: str, message: Message) -> None:
        offers = message.batches if isinstance(message, messages.Agenda) else (message,)
        for command in filter(None, (command_of(offer, SignedBatch) for offer in offers)):
            self.fire()
            votes = tuple(Vote(proposal.digest, "reject") for proposal in command.body.proposals)  # type: ignore[union-attr]
            own = SignedBallot.by(self.host.voter, self.host.key, self.cluster, command.epoch, votes)
            forged = replace(own, statement=replace(own.statement, signer=self.rng.choice(self.others())))
            self.send(self.others(), CommandOffer(Raw(encode(forged)), self.rng.random() < 0.5))


# ------------------------------------------------------------------------------------------------------------- forgers


class Mutate(Attack):
    """Changes one field of what it says, and signs it again."""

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
                return replace(message, signature=rng.randbytes(64)) if rng.random() < 0.3 else self._again(message)
            case QuorumCertificate():
                signatures = dict(message.signatures)
                victim = rng.choice(list(signatures))
                if rng.random() < 0.5:
                    del signatures[victim]
                else:
                    signatures[victim] = rng.randbytes(64)
                return replace(message, signatures=signatures)
            case Proposed() | NewViewMessage():
                return replace(message, statement=self._again(message.statement))
            case TimeoutMessage():
                return replace(message, timeout=self._again(message.timeout))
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

    def _again(self, statement: Signed[Any]) -> Signed[Any]:
        """The same with another place or block, well signed."""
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
    """Certificates with too few, foreign or mixed signatures, alone and inside other messages."""

    def act(self) -> None:
        for record in self.cabal.at_issue(self.epoch.number, self.replica.height + 1)[-3:]:
            block = self.cabal.blocks.get(record.block)
            if block is not None:
                view: int = record.view if self.rng.random() < 0.7 else self.replica.view
                for kind in (Prepare, Commit):
                    self._spread(self._forged(self.about(kind, block, view)), block)
        self._spread_closing()

    def _forged(self, record: Any) -> QuorumCertificate:
        """All that can be had for this record, filled up with whatever is at hand."""
        rng = self.rng
        way = self.rng.choice(("short", "mixed", "foreign"))
        found = self.cabal.signed_by(record)
        if way == "foreign":
            found |= {f"x{index}": bytes(64) for index in range(self.epoch.quorum)}
        elif way == "mixed":
            for other, signatures in self.cabal.signatures.items():
                if other.block == record.block:
                    found = {**signatures, **found}
        names = [name for name in found if way == "foreign" or name in self.epoch]
        self.fire(way)
        kept = names[: self.epoch.quorum - 1] if way == "short" else names
        return QuorumCertificate(record, {name: found[name] for name in rng.sample(kept, len(kept))})

    def _spread(self, certificate: QuorumCertificate, block: Block) -> None:
        self.send(self.some(), certificate)
        if has_type(certificate, Commit):
            beat = Heartbeat(self.epoch.number, self.replica.view, block.height, 1, "00" * 32, certificate)
            self.send(self.some(), beat)
            for name in self.some():
                for host in self.world.by_voter[name]:
                    for fetch in () if host.is_faulty else host.fetches:  # as if it had been asked for blocks
                        host.fetched(fetch, [(block, certificate)], block.height)

    def _spread_closing(self) -> None:
        replica = self.replica
        needed = self.epoch.quorum
        reports = self.cabal.reports.get((self.epoch.number, replica.view), {})
        known = [items[0].timeout for _, items in sorted(reports.items())]
        if not known:
            return
        way = self.rng.choice(("few", "repeated", "forged"))
        if way == "few":
            known = known[: needed - 1] or known
        elif way == "repeated":
            known = (known * needed)[:needed]
        else:
            lowest = min(known, key=messages.timeout_rank)
            known = [Signed(lowest.record, name, bytes(64)) for name in self.epoch.ids[:needed]]
        self.fire(f"timeouts {way}")
        closing = TimeoutCertificate(tuple(known), replica.certificate)
        self.send(self.some(), closing)
        view = replica.view + 1
        if self.epoch.ids[view % self.epoch.n] == self.host.voter:
            opening = self.sign(NewView(self.cluster, self.epoch.number, view, closing.digest))
            self.send(self.some(), NewViewMessage(opening, closing))


class WrongEpoch(Attack):
    """Says the same for another epoch."""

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
    """Shows here what voters signed in another cluster, where they serve under the same keys."""

    def act(self) -> None:
        there = "cd" * 32
        keys = self.world.keys
        known = [record for record in self.cabal.signatures if isinstance(record, Prepare)]
        for here in self.rng.sample(known, min(4, len(known))):
            other = replace(here, cluster=there, block=self.rng.randbytes(32).hex())
            signed = {name: keys[name].sign(message_of(other)) for name in self.epoch.ids if name in keys}
            shown = replace(other, cluster=self.cluster)
            self.send(self.some(), QuorumCertificate(shown, signed))
            for name, signature in signed.items():
                made_here = self.cabal.signatures.get(here, {}).get(name)
                if made_here is not None:
                    both = Equivocation(name, Signed(here, name, made_here), Signed(shown, name, signature))
                    self.send(self.some(), CommandOffer(Raw(encode(both))))
            self.fire()


class BadFetch(Attack):
    """Gives corrupt, stale, foreign or unordered blocks to those who fetch."""

    def serve(self, page: Pairs) -> Pairs:
        if not page:
            return page
        self.fire()
        (block, certificate) = page[0]
        rng = self.rng
        header = block.header
        text = block.text
        forged = replace(header, time_ms=header.time_ms + 1)
        lies: tuple[Pairs, ...] = (
            page[::-1],
            [(Block(header, Raw(Block.text_of((*block.commands, b'"more"')))), certificate), *page[1:]],
            [(Block(replace(header, head=rng.randbytes(32).hex()), text), certificate)],
            [(block, replace(certificate, signatures=dict(list(certificate.signatures.items())[:1])))],
            [(Block(forged, text), replace(certificate, record=Commit(forged, 0)))],
            [],
        )
        return rng.choice(lies)


class BadAttachments(Attack):
    """Strips, swaps or repeats the evidence in what it sends and serves, and passes on others' commands like that."""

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
        lines = whole.attachments
        if not lines or self.rng.random() < 0.4:  # some get the truth, so that blocks are locked that others refuse
            return whole
        self.fire()
        swapped = tuple(replace(one, evidence=Raw(bytes(one.evidence).replace(b"0", b"1"))) for one in lines)
        return replace(whole, attachments=self.rng.choice(((), lines[1:], lines * 2, swapped, swapped)))


def command_of(message: Message, kind: type[SignedBallot | SignedBatch] | None = None) -> Command | None:
    """The command that a message offers, if there is one that says something of this `kind`."""
    try:
        command = read_command(bytes(message.command)) if isinstance(message, CommandOffer) else None
    except ReplicationError:
        return None
    is_wanted = kind is None or isinstance(getattr(command, "body", None), kind)
    return command if is_wanted else None


def view_of(message: Proposed) -> int:
    return message.statement.record.view
