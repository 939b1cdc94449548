"""The mempool, which stores uncommitted commands under a quota for each author (PROTOCOL.md §8).

A *command* is a signed input to a block, such as a *batch* of proposals or a *ballot* of votes, which are its *items*.
Every replica keeps the commands that wait for a block. The coordinator builds its blocks from them, and the other
replicas time them, in order to notice a coordinator that ignores a command (*censorship*).

A command that could be ordered now is *ready*. Any other command is *deferred* under the proposal that it depends on,
and is not examined again until that proposal arrives or changes. A faulty voter can sign any number of commands, so
each author has one quota for ready commands and one for deferred commands. Only the oldest ready commands of each
author are candidates for a block, so the cost of selection does not depend on the backlog.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count, islice
from typing import Final

from replication.protocol.errors import MempoolFullError
from replication.protocol.ordering.application import Command
from replication.protocol.ordering.limits import (
    MAX_BLOCK_BYTES,
    MAX_DEFERRED_PER_VOTER,
    MAX_FRONT_COMMANDS,
    MAX_FRONT_ITEMS,
    MAX_PENDING_BYTES_PER_VOTER,
    MAX_PENDING_PER_VOTER,
)

_ANY_BLOCK: Final = ""
"""The dependency of a deferred command that refers to no proposal. Any committed block satisfies it."""


@dataclass(slots=True)
class _PendingCommand:
    """A command in the mempool, with its delivery and timer state.

    Attributes:
        command: The pending command.
        own: Whether this replica submitted the command itself. Such a local command is kept until it is committed or
            withdrawn.
        added_ms: The time at which the command was added.
        sent_ms: The time at which the command was last sent to the coordinator.
        broadcast_ms: The time at which the command was last broadcast as overdue in this view, or None.
        is_deferred: Whether the command could not be ordered when it was last examined.
        reported_by: On the coordinator, the follower that reported the command as overdue.
        from_author: Whether the command's own author reported it as overdue.
        first_timer_ms: The time at which the command's censorship timer first started.
    """

    command: Command
    own: bool
    added_ms: int
    sent_ms: int
    broadcast_ms: int | None = None
    is_deferred: bool = False
    reported_by: str = ""
    from_author: bool = False
    first_timer_ms: int = 0


@dataclass(slots=True)
class _AuthorQueue:
    """The commands of one author, oldest first, with their total number of items and bytes."""

    batches: dict[str, Command] = field(default_factory=dict)
    others: dict[str, Command] = field(default_factory=dict)
    count: int = 0
    size: int = 0

    def add(self, command: Command) -> None:
        # `announces` lists the proposals that a command creates, so it is empty unless the command is a batch.
        (self.batches if command.announces else self.others)[command.digest] = command
        self.count += command.count
        self.size += command.size

    def remove(self, command: Command) -> None:
        del (self.batches if command.announces else self.others)[command.digest]
        self.count -= command.count
        self.size -= command.size

    def front(self) -> Iterator[Command]:
        """Yield the author's candidates for the next block: the oldest batch, then the oldest other commands."""
        yield from islice(self.batches.values(), 1)
        items = 0
        for command in islice(self.others.values(), MAX_FRONT_COMMANDS):
            items += command.count
            if items <= MAX_FRONT_ITEMS:
                yield command


class Mempool:
    """The uncommitted commands of a replica, indexed by digest, in order of arrival.

    `BlockBuilder` creates the mempool, and passes verified commands to `add`. It gets the candidates for a block from
    `commands`, and calls `defer` for those that cannot take effect yet. After a commit, it calls `discard` for the
    block's commands, and `wake` for the proposals that the block has changed.

    Local commands, and commands that a peer has reported as overdue, have a *censorship timer*. The replica suspects
    the coordinator when such a timer exceeds the busy timeout.
    """

    def __init__(self) -> None:
        self._pending: dict[str, _PendingCommand] = {}
        self._ready: dict[str, int] = {}  # digest -> sequence number of becoming ready
        self._sequence = count()
        self._queues: defaultdict[tuple[str, bool], _AuthorQueue] = defaultdict(_AuthorQueue)
        """The queues by author and by whether the commands are deferred."""
        self._deferred: defaultdict[str, dict[str, None]] = defaultdict(dict)
        """For each proposal, the digests of the commands that wait for it, as an ordered set."""
        self._timers: dict[str, int] = {}  # digest -> start of the censorship timer, oldest first

    def __len__(self) -> int:
        return len(self._pending)

    def add(self, command: Command, now_ms: int, *, own: bool = False) -> bool:
        """Add a verified command to the mempool, and return whether the command is new.

        The command is marked as ready to be ordered.

        A deferred command that is added again becomes ready. The passage of time may have made it valid, and no other
        event would wake it.

        Raises:
            MempoolFullError: The author's quota is full.
        """
        known = self._pending.get(command.digest)
        if known is None and not self.has_room(command):
            queue = self._queues[command.author, False]
            raise MempoolFullError(
                f"{command.author} already has {queue.count} items ({queue.size} bytes) waiting to be "
                f"ordered; the limits are {MAX_PENDING_PER_VOTER} items and {MAX_PENDING_BYTES_PER_VOTER} "
                "bytes. Retry later."
            )
        entry = known or _PendingCommand(command, own, now_ms, now_ms)
        entry.own = entry.own or own
        if known is None:
            self._pending[command.digest] = entry
            self._enqueue(entry, is_deferred=False)
        elif entry.is_deferred:
            self._dequeue(entry)
            self._enqueue(entry, is_deferred=False)
        if own:
            self.start_timer(command.digest, now_ms)
        return known is None

    def has_room(self, command: Command) -> bool:
        """Return whether `command` fits into its author's quota."""
        queue = self._queues[command.author, False]
        has_room = queue.count + command.count <= MAX_PENDING_PER_VOTER
        return has_room and queue.size + command.size <= MAX_PENDING_BYTES_PER_VOTER

    def make_room(self, command: Command) -> None:
        """Evict the author's newest commands until an overdue command fits into the author's quota.

        Local commands and commands with a timer are not evicted. A correct author resends the evicted commands.
        """
        queue = self._queues[command.author, False]
        for digest in reversed([*queue.others, *queue.batches]):
            if self.has_room(command):
                break
            if not self._pending[digest].own and digest not in self._timers:
                self.discard([digest])

    # Ready and deferred commands.

    def commands(self) -> list[Command]:
        """Return the commands that are candidates for the next block.

        Deferred votes are included if their proposal is among the candidates.
        """
        self._wake(subject for command in self._front() for subject in command.announces)
        return self._front()

    def _front(self) -> list[Command]:
        """Return the commands that are next in line for a block, in priority order.

        These are the ready commands with a censorship timer, followed by the front of each author's queue, oldest
        first.

        Timed commands go first. Otherwise a voter could queue many commands, report the last one as overdue, and cast
        suspicion on a correct coordinator.
        """
        timed = [self._pending[digest].command for digest in self._timers if digest in self._ready]
        queues = (queue for (_, is_deferred), queue in self._queues.items() if not is_deferred)
        rest = (command for queue in queues for command in queue.front() if command.digest not in self._timers)
        return timed + sorted(rest, key=lambda command: self._ready[command.digest])

    def defer(self, commands: Iterable[Command]) -> None:
        """Set aside commands that cannot be ordered now, until a proposal that they refer to arrives or changes.

        Another node's command that refers to no proposal is dropped, because its author will resend it.
        """
        for command in commands:
            entry = self._pending.get(command.digest)
            if entry is None or entry.is_deferred:
                continue
            if not entry.own and not command.about:
                self.discard([command.digest])
                continue
            if not entry.own:  # Free the author's timer for a command that can be ordered (see `start_timer`).
                self._timers.pop(command.digest, None)
            self._dequeue(entry)
            self._enqueue(entry, is_deferred=True)
            queue = self._queues[command.author, True]
            while queue.count > MAX_DEFERRED_PER_VOTER:
                oldest = next((digest for digest in queue.others if not self._pending[digest].own), None)
                if oldest is None:
                    break
                self.discard([oldest])

    def wake(self, subjects: Iterable[str] = ()) -> None:
        """Reactivate the deferred commands that were waiting for one of the proposals in `subjects`.

        Deferred commands that wait for any new block become ready too.
        """
        self._wake((_ANY_BLOCK, *subjects))

    def _wake(self, subjects: Iterable[str]) -> None:
        for subject in subjects:
            for digest in list(self._deferred.get(subject, ())):
                entry = self._pending[digest]
                self._dequeue(entry)
                self._enqueue(entry, is_deferred=False)

    def _enqueue(self, entry: _PendingCommand, *, is_deferred: bool) -> None:
        command = entry.command
        entry.is_deferred = is_deferred
        self._queues[command.author, is_deferred].add(command)
        if is_deferred:
            for subject in command.about or (_ANY_BLOCK,):
                self._deferred[subject][command.digest] = None
        else:
            self._ready[command.digest] = next(self._sequence)

    def _dequeue(self, entry: _PendingCommand) -> None:
        command = entry.command
        self._queues[command.author, entry.is_deferred].remove(command)
        if not self._queues[command.author, entry.is_deferred].count:
            del self._queues[command.author, entry.is_deferred]
        if not entry.is_deferred:
            del self._ready[command.digest]
            return
        for subject in command.about or (_ANY_BLOCK,):
            del self._deferred[subject][command.digest]
            if not self._deferred[subject]:
                del self._deferred[subject]

    def discard(self, digests: Iterable[str]) -> None:
        """Remove commands that were committed or can no longer take effect."""
        for digest in digests:
            entry = self._pending.pop(digest, None)
            if entry is not None:
                self._timers.pop(digest, None)
                self._dequeue(entry)

    def begin_epoch(self, is_admitted: Callable[[Command], bool]) -> None:
        """Remove the commands of the previous epoch, except for equivocation proofs that are still valid.

        A proof becomes invalid when the accused voter leaves or changes its key. Followers would reject a block that
        contains such a proof.
        """
        commands = [entry.command for entry in self._pending.values()]
        self.discard([command.digest for command in commands if not (command.outlives_epochs and is_admitted(command))])
        self.wake()

    def new_view(self, now_ms: int) -> list[Command]:
        """Reset the delivery state for a new coordinator, and return the local commands to send to it.

        Another node's REJOIN is dropped. Its author sends it again, unless it has its registered disk back (§9).
        """
        self.discard([digest for digest, entry in self._pending.items() if entry.command.is_rejoin and not entry.own])
        own = []
        for entry in self._pending.values():
            entry.broadcast_ms = None
            if entry.own:
                entry.sent_ms = now_ms
                own.append(entry.command)
        return own

    def expire(self, now_ms: int, lifetime_ms: int) -> None:
        """Drop other nodes' commands that are older than `lifetime_ms`. Local commands never expire."""
        expired = []
        for digest, entry in self._pending.items():
            if now_ms - entry.added_ms < lifetime_ms:
                break
            if not entry.own:
                expired.append(digest)
        self.discard(expired)

    def start_timer(self, digest: str, now_ms: int, reported_by: str = "", *, from_author: bool = False) -> bool:
        """Start timing a pending command, in order to detect a coordinator that censors the command.

        Returns whether a new timer was started.

        A follower times one command per remote author. That is enough to detect censorship, and the coordinator always
        has room for one command. The coordinator times one command per author and follower, because each follower may
        be timing a different command.

        Args:
            digest: The digest of the command.
            now_ms: The current time.
            reported_by: On the coordinator, the follower that reported the command as overdue.
            from_author: Whether the author itself reported the command. Such a report displaces a report by another
                node. Otherwise a coordinator could keep the timer occupied with other commands of its victim.
        """
        entry = self._pending.get(digest)
        if entry is None or (entry.is_deferred and not entry.own):
            return False
        if digest in self._timers:
            entry.from_author = entry.from_author or from_author
            return False
        timed = () if entry.own else (self._pending[other] for other in self._timers)
        rival = next(
            (
                candidate
                for candidate in timed
                if (candidate.command.author, candidate.reported_by) == (entry.command.author, reported_by)
            ),
            None,
        )
        if rival is not None:
            if rival.own or rival.from_author or not from_author:
                return False
            del self._timers[rival.command.digest]
        self._timers[digest] = now_ms
        entry.reported_by = reported_by
        entry.from_author = from_author
        entry.first_timer_ms = now_ms
        return True

    def restart_blocked_timers(self, now_ms: int, late_ms: int, could_order: Callable[[Command], bool]) -> None:
        """Restart the censorship timers of commands that even a correct coordinator may be unable to order.

        These are deferred commands, such as a vote on an unknown proposal, and commands for which `could_order` returns
        False. `could_order` is called only for timers that have run for at least `late_ms`.
        """
        for digest, since_ms in list(self._timers.items()):
            entry = self._pending[digest]
            if entry.is_deferred or (now_ms - since_ms >= late_ms and not could_order(entry.command)):
                del self._timers[digest]
                self._timers[digest] = now_ms
                entry.broadcast_ms = None

    def restart_crowded_out_timers(
        self, ordered: Sequence[Command], voters: int, now_ms: int, entered_ms: int, busy_timeout_ms: int
    ) -> None:
        """Give the coordinator more time for commands whose author had used up its space in the last block (§8).

        This restarts the censorship timers of remote commands that were crowded out by the same author's other
        commands.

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
        for digest in list(self._timers):
            entry = self._pending[digest]
            command = entry.command
            if entry.own or now_ms >= max(entry.first_timer_ms, entered_ms) + voters * busy_timeout_ms:
                continue
            has_batch = bool(command.announces) and command.author in proposers
            has_bytes = command.size >= room and taken[command.author] >= MAX_BLOCK_BYTES // voters
            if has_batch or has_bytes:
                del self._timers[digest]  # keeps the oldest timer first
                self._timers[digest] = now_ms

    def oldest_timer_ms(self) -> int | None:
        """Return the start time of the oldest censorship timer, or None if no timer is running."""
        return next(iter(self._timers.values()), None)

    def own(self, digests: Iterable[str]) -> list[tuple[Command, int]]:
        """Return the local commands among `digests`, each with the start time of its censorship timer."""
        entries = ((digest, self._pending.get(digest)) for digest in digests)
        return [(entry.command, self._timers[digest]) for digest, entry in entries if entry is not None and entry.own]

    def take_due(self, now_ms: int, repeat_ms: int) -> list[Command]:
        """Return the local commands that were last sent at least `repeat_ms` ago, and mark them as sent."""
        due = []
        for entry in self._pending.values():
            if entry.own and now_ms - entry.sent_ms >= repeat_ms:
                entry.sent_ms = now_ms
                due.append(entry.command)
        return due

    def take_overdue(self, now_ms: int, late_ms: int) -> list[Command]:
        """Return the commands that have waited too long and should be broadcast to all replicas.

        For each author, this is the oldest ready command whose censorship timer has run for at least `late_ms`.

        A command is returned again after twice `late_ms`, in case the broadcast was lost. Other replicas time only one
        command per author. If newer commands were broadcast too, the coordinator could ensure that the oldest command
        never gets a timer.
        """
        oldest: dict[str, _PendingCommand] = {}
        for digest, since_ms in self._timers.items():
            if digest in self._ready and now_ms - since_ms >= late_ms:
                oldest.setdefault(self._pending[digest].command.author, self._pending[digest])
        due = [
            entry
            for entry in oldest.values()
            if entry.broadcast_ms is None or now_ms - entry.broadcast_ms >= 2 * late_ms
        ]
        for entry in due:
            entry.broadcast_ms = now_ms
        return [entry.command for entry in due]
