"""Commands that wait to be ordered, bounded for each author.

Those that could be ordered now are *ready*. The others are filed under what they wait for (a vote under its proposal),
and nobody looks at them before that has come: what can be sent for nothing must cost nothing. Both have a share for
each author. Of those that are ready only the oldest of each author are looked at, so a look costs the same however
many wait.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count, islice
from typing import Final

from replication.errors import CallerError
from replication.ordering.application import Command
from replication.ordering.limits import (
    MAX_BLOCK_BYTES,
    MAX_FILED_PER_VOTER,
    MAX_PENDING_BYTES_PER_VOTER,
    MAX_PENDING_PER_VOTER,
)

_FRONT_COMMANDS: Final = 64
_FRONT_ITEMS: Final = 1024
"""How much of one author is looked at, beside one batch: more than a correct voter sends for one block."""

_ANY_BLOCK: Final = ""
"""What a command waits for that is about nothing: whatever is committed next."""


class PoolFullError(CallerError, reason="TOO_MANY_PENDING"):
    """An author has too many uncommitted commands."""


@dataclass(slots=True)
class _Pending:
    """A waiting command.

    `own`: it is this voter's, who keeps it until it is committed. `is_filed`: it could not be ordered when that was
    last looked at. `sent_ms`: when it was last sent to the coordinator. `shown_ms`: when it was shown to all because it
    is overdue; None in a new view. `held_by`, `is_urged`: see `CommandPool.hold`. `first_held_ms`: when
    the coordinator's timer for it first started.
    """

    command: Command
    own: bool
    added_ms: int
    sent_ms: int
    shown_ms: int | None = None
    is_filed: bool = False
    held_by: str = ""
    is_urged: bool = False
    first_held_ms: int = 0


@dataclass(slots=True)
class _AuthorQueue:
    """Commands of one author, the oldest first, with the number of their items and bytes."""

    batches: dict[str, Command] = field(default_factory=dict)
    others: dict[str, Command] = field(default_factory=dict)
    count: int = 0
    size: int = 0

    def add(self, command: Command) -> None:
        (self.batches if command.announces else self.others)[command.digest] = command
        self.count += command.count
        self.size += command.size

    def remove(self, command: Command) -> None:
        del (self.batches if command.announces else self.others)[command.digest]
        self.count -= command.count
        self.size -= command.size

    def front(self) -> Iterator[Command]:
        """The oldest batch, and the oldest other commands."""
        yield from islice(self.batches.values(), 1)
        items = 0
        for command in islice(self.others.values(), _FRONT_COMMANDS):
            items += command.count
            if items <= _FRONT_ITEMS:
                yield command


class CommandPool:
    """Waiting commands by digest, in order of arrival.

    The coordinator is *held to* some of them: one's own, and those that another voter showed as overdue.
    For each the pool knows since when, so that a coordinator always has its full time.
    """

    def __init__(self) -> None:
        self._pending: dict[str, _Pending] = {}
        self._ready: dict[str, int] = {}  # digest -> its place in the order in which they became ready
        self._places = count()
        self._shares: defaultdict[tuple[str, bool], _AuthorQueue] = defaultdict(_AuthorQueue)
        """By author, of what is ready (False) and what is filed (True)."""
        self._filed: defaultdict[str, dict[str, None]] = defaultdict(dict)
        self._held: dict[str, int] = {}  # digest -> since when, the longest first

    def __len__(self) -> int:
        return len(self._pending)

    def add(self, command: Command, now_ms: int, *, own: bool = False) -> bool:
        """Take in a checked command as ready; False when it is already here. Raises PoolFullError.

        One that was filed is ready again: time alone may have lifted its refusal, and that wakes nothing.
        """
        known = self._pending.get(command.digest)
        if known is None and not self.has_room(command):
            share = self._shares[command.author, False]
            raise PoolFullError(
                f"{command.author} has {share.count} items ({share.size} bytes) waiting to be ordered; "
                f"the limits are {MAX_PENDING_PER_VOTER} and {MAX_PENDING_BYTES_PER_VOTER}. Try later."
            )
        entry = known or _Pending(command, own, now_ms, now_ms)
        entry.own = entry.own or own
        if known is None:
            self._pending[command.digest] = entry
            self._put(entry, is_filed=False)
        elif entry.is_filed:
            self._take_out(entry)
            self._put(entry, is_filed=False)
        if own:
            self.hold(command.digest, now_ms)
        return known is None

    def has_room(self, command: Command) -> bool:
        """Whether it fits into its author's share."""
        share = self._shares[command.author, False]
        has_room = share.count + command.count <= MAX_PENDING_PER_VOTER
        return has_room and share.size + command.size <= MAX_PENDING_BYTES_PER_VOTER

    def make_room(self, command: Command) -> None:
        """Let a command in whose author's share is full: others hold the coordinator to it, and it can be ordered now.
        The newest of the author go, who sends them again if it means them.
        """
        share = self._shares[command.author, False]
        for digest in reversed([*share.others, *share.batches]):
            if self.has_room(command):
                break
            if not self._pending[digest].own and digest not in self._held:
                self.discard([digest])

    # What is ready, and what waits for something.

    def commands(self) -> list[Command]:
        """The candidates for the next block. Votes that were filed under their proposals become ready with them."""
        self._wake(subject for command in self._front() for subject in command.announces)
        return self._front()

    def _front(self) -> list[Command]:
        """The front of each author's backlog, oldest first, after what the coordinator is held to: otherwise a voter
        could queue much, show the last of it as overdue, and have a correct coordinator suspected.
        """
        held = [self._pending[digest].command for digest in self._held if digest in self._ready]
        shares = (share for (_, is_filed), share in self._shares.items() if not is_filed)
        rest = (command for share in shares for command in share.front() if command.digest not in self._held)
        return held + sorted(rest, key=lambda command: self._ready[command.digest])

    def file(self, commands: Iterable[Command]) -> None:
        """These cannot be ordered now: look at them when what they are about has come.
        Those of others that are about nothing go: their authors send them again.
        """
        for command in commands:
            entry = self._pending.get(command.digest)
            if entry is None or entry.is_filed:
                continue
            if not entry.own and not command.about:
                self.discard([command.digest])
                continue
            if not entry.own:  # it would keep the place of one that can be ordered: see `hold`
                self._held.pop(command.digest, None)
            self._take_out(entry)
            self._put(entry, is_filed=True)
            share = self._shares[command.author, True]
            while share.count > MAX_FILED_PER_VOTER:
                oldest = next((digest for digest in share.others if not self._pending[digest].own), None)
                if oldest is None:
                    break
                self.discard([oldest])

    def wake(self, subjects: Iterable[str] = ()) -> None:
        """These proposals have come, or something happened to them: what is about them may be ready now."""
        self._wake((_ANY_BLOCK, *subjects))

    def _wake(self, subjects: Iterable[str]) -> None:
        for subject in subjects:
            for digest in list(self._filed.get(subject, ())):
                entry = self._pending[digest]
                self._take_out(entry)
                self._put(entry, is_filed=False)

    def _put(self, entry: _Pending, *, is_filed: bool) -> None:
        command = entry.command
        entry.is_filed = is_filed
        self._shares[command.author, is_filed].add(command)
        if is_filed:
            for subject in command.about or (_ANY_BLOCK,):
                self._filed[subject][command.digest] = None
        else:
            self._ready[command.digest] = next(self._places)

    def _take_out(self, entry: _Pending) -> None:
        command = entry.command
        self._shares[command.author, entry.is_filed].remove(command)
        if not self._shares[command.author, entry.is_filed].count:
            del self._shares[command.author, entry.is_filed]
        if not entry.is_filed:
            del self._ready[command.digest]
            return
        for subject in command.about or (_ANY_BLOCK,):
            del self._filed[subject][command.digest]
            if not self._filed[subject]:
                del self._filed[subject]

    def discard(self, digests: Iterable[str]) -> None:
        """Forget commands that were committed or became void."""
        for digest in digests:
            entry = self._pending.pop(digest, None)
            if entry is not None:
                self._held.pop(digest, None)
                self._take_out(entry)

    def begin_epoch(self, is_admitted: Callable[[Command], bool]) -> None:
        """Forget what was for the last epoch. Evidence stays, unless its accused has gone or has another key: then all
        would refuse a block with it.
        """
        commands = [entry.command for entry in self._pending.values()]
        self.discard([one.digest for one in commands if not (one.outlives_epochs and is_admitted(one))])
        self.wake()

    def new_view(self, now_ms: int) -> list[Command]:
        """One's own commands, to be sent to a new coordinator, who starts with a clean slate."""
        own = []
        for entry in self._pending.values():
            entry.shown_ms = None
            if entry.own:
                entry.sent_ms = now_ms
                own.append(entry.command)
        return own

    def expire(self, now_ms: int, lifetime_ms: int) -> None:
        """Drop commands of others that have waited for so long; one's own are kept until they are committed."""
        late = []
        for digest, entry in self._pending.items():
            if now_ms - entry.added_ms < lifetime_ms:
                break
            if not entry.own:
                late.append(digest)
        self.discard(late)

    def hold(self, digest: str, now_ms: int, by: str = "", *, is_urged: bool = False) -> bool:
        """Hold the coordinator to a waiting command from now on; False if it is held to it already, or to another one
        of the same voter: of what others send, one at a time shows whether it works, and always finds room there.
        The coordinator itself takes one `by` each voter, since each may hold it to another.

        What `is_urged` was shown by its author, and displaces what was not: otherwise a coordinator could keep that
        place filled with other commands of its victim.
        """
        entry = self._pending.get(digest)
        if entry is None or (entry.is_filed and not entry.own):
            return False
        if digest in self._held:
            entry.is_urged = entry.is_urged or is_urged
            return False
        held = () if entry.own else (self._pending[other] for other in self._held)
        rival = next((one for one in held if (one.command.author, one.held_by) == (entry.command.author, by)), None)
        if rival is not None:
            if rival.own or rival.is_urged or not is_urged:
                return False
            del self._held[rival.command.digest]
        self._held[digest] = now_ms
        entry.held_by = by
        entry.is_urged = is_urged
        entry.first_held_ms = now_ms
        return True

    def excuse(self, now_ms: int, late_ms: int, could_order: Callable[[Command], bool]) -> None:
        """Begin the coordinator's time anew for what it cannot have ordered: what is filed (a vote on a proposal that
        nobody has), and what `could_order` denies, which is asked only about what has been held for `late_ms`.
        """
        for digest, since_ms in list(self._held.items()):
            entry = self._pending[digest]
            if entry.is_filed or (now_ms - since_ms >= late_ms and not could_order(entry.command)):
                del self._held[digest]
                self._held[digest] = now_ms
                entry.shown_ms = None

    def excuse_crowded_out(
        self, ordered: Sequence[Command], voters: int, now_ms: int, entered_ms: int, busy_timeout_ms: int
    ) -> None:
        """Restart the timers of other authors' commands that their author's own commands kept out of a block (§8).

        A faulty author can show each node a different command, and a correct coordinator needs several blocks for all
        of them. A timer restarts only if the author got its full share of the block: one batch, or an equal part of a
        full block's bytes. A coordinator therefore gains nothing by filling a block with its own commands.

        Args:
            ordered: The commands of the committed block.
            voters: The number of voters. A timer restarts for at most this many busy timeouts in one view.
            now_ms: The current time.
            entered_ms: The time at which the current view began.
            busy_timeout_ms: The current busy timeout.
        """
        proposers = {command.author for command in ordered if command.announces}
        taken = Counter[str]()
        for command in ordered:
            taken[command.author] += command.size + len(b",")
        room = MAX_BLOCK_BYTES - len(b"[]") - taken.total()
        for digest in list(self._held):
            entry = self._pending[digest]
            command = entry.command
            if entry.own or now_ms >= max(entry.first_held_ms, entered_ms) + voters * busy_timeout_ms:
                continue
            has_batch = bool(command.announces) and command.author in proposers
            has_bytes = command.size >= room and taken[command.author] >= MAX_BLOCK_BYTES // voters
            if has_batch or has_bytes:
                del self._held[digest]  # keeps the oldest timer first
                self._held[digest] = now_ms

    def held_since(self) -> int | None:
        """Since when the coordinator is held to the command for which that is the longest."""
        return next(iter(self._held.values()), None)

    def own(self, digests: Iterable[str]) -> list[tuple[Command, int]]:
        """Those of one's own among these, each with the time since when the coordinator is held to it."""
        entries = ((digest, self._pending.get(digest)) for digest in digests)
        return [(entry.command, self._held[digest]) for digest, entry in entries if entry is not None and entry.own]

    def take_due(self, now_ms: int, repeat_ms: int) -> list[Command]:
        """One's own commands that were last sent at least `repeat_ms` ago; they count as sent now."""
        due = []
        for entry in self._pending.values():
            if entry.own and now_ms - entry.sent_ms >= repeat_ms:
                entry.sent_ms = now_ms
                due.append(entry.command)
        return due

    def take_overdue(self, now_ms: int, late_ms: int) -> list[Command]:
        """What to show to all voters: of each author the ready command to which the coordinator has been held longest,
        if that is `late_ms`. It is shown again after twice that time: messages get lost.

        The others hold the coordinator to one at a time. If newer ones were shown too, it could see to it that the
        oldest always finds its place taken.
        """
        oldest: dict[str, _Pending] = {}
        for digest, since_ms in self._held.items():
            if digest in self._ready and now_ms - since_ms >= late_ms:
                oldest.setdefault(self._pending[digest].command.author, self._pending[digest])
        due = [entry for entry in oldest.values() if entry.shown_ms is None or now_ms - entry.shown_ms >= 2 * late_ms]
        for entry in due:
            entry.shown_ms = now_ms
        return [entry.command for entry in due]
