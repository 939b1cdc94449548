"""The coordinator's work: collecting the voters' signed commands, and building a block of them (PROTOCOL.md §8).

A *command* is a signed ballot, a batch of proposals, or another signed record. Every node sends its commands to the
coordinator (`submit`). The coordinator waits briefly for more (`collect`), and then executes them, which includes the
tally, to build a block (`build`). `replica` signs and sends that block.

The coordinator is one of the voters, and the others do not trust it. They execute its block again (`validation`), so it
can delay a command, but cannot forge a result. If it delays a command for too long, the command's author sends the
command to all nodes (`sweep`). They then all expect to see it committed, and otherwise replace the coordinator.

New proposals and their votes can share one block. To make that possible, the coordinator first announces the batches
that it is about to include, which is called the *agenda*, and then waits briefly for the voters' ballots on them. A
*round* is the work on one block, and ends with a commit or a change of coordinator.

This module signs nothing, and every node checks the block that it builds. Its choice of commands therefore affects
progress and fairness, but not safety.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Generic, Protocol

from msgspec import Raw

from replication._util.codec import encode
from replication.errors import PeerError
from replication.protocol.errors import CommandError, MempoolFullError
from replication.protocol.ordering import limits
from replication.protocol.ordering.application import E_, Application, Command, Selection
from replication.protocol.ordering.batching import PROPOSAL_MS, BatchTimer
from replication.protocol.ordering.mempool import Mempool
from replication.protocol.ordering.messages import CommandOffer, Message
from replication.protocol.ordering.pacemaker import Pacemaker
from replication.protocol.schema.audit_chain import Equivocation
from replication.protocol.schema.blocks import Block, Header, NewView
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.signatures import Signed, has_type


class ReplicaStatus(Protocol):
    """The read-only properties of `Replica` that the block builder depends on."""

    @property
    def epoch(self) -> Epoch: ...

    @property
    def head(self) -> Header: ...

    @property
    def pacemaker(self) -> Pacemaker: ...

    @property
    def coordinator(self) -> str: ...

    @property
    def is_coordinator(self) -> bool: ...

    @property
    def can_propose(self) -> bool: ...

    @property
    def block_time_ms(self) -> int: ...

    @property
    def grace_ms(self) -> int: ...

    def host_ms(self, now_ms: int) -> int: ...


class SendFunction(Protocol):
    """A function that queues a message for one peer, or for all peers if `to` is None.

    With `before_sync`, the message may leave before the node has flushed its latest writes to disk.
    """

    def __call__(self, to: str | None, message: Message, *, before_sync: bool = False) -> None: ...


class BlockBuilder(Generic[E_]):
    """The component that keeps a replica's uncommitted commands (its *mempool*), forwards them and builds blocks.

    The replica creates one builder. It passes local commands to `submit` and the commands of peers to `receive_offer`,
    and calls `sweep` periodically. A coordinator calls `collect` until that method returns commands, and then passes
    them to `build`. The replica reports its progress with `block_committed`, `begin_round`, `enter_view` and
    `begin_epoch`.
    """

    def __init__(self, cluster: str, application: Application[E_], replica: ReplicaStatus, send: SendFunction) -> None:
        self.mempool = Mempool()
        self.swept_ms = 0
        """The time of the last call of `sweep`."""
        self._cluster = cluster
        self._application = application
        self._replica = replica
        self._send = send
        self._agenda: frozenset[str] | None = None
        """The digests of the batches that this replica has announced as coordinator in the current round."""
        self._batch_timer = BatchTimer()
        self._ballot_timer = BatchTimer()
        """The coordinator's waits: for batches before it sends the agenda, and for ballots afterwards."""

    # --------------------------------------------------------------------------------------------- forwarding commands

    def submit(self, command: Command, now_ms: int) -> None:
        """Add a local command to the mempool and forward it, unless it is already pending."""
        if self.mempool.add(command, now_ms, own=True):
            self._forward(command)

    def submit_internal(self, body: Signed | Equivocation, now_ms: int) -> None:
        """Submit a command that the replica itself created: a REJOIN or an equivocation proof.

        No error is raised if the command is rejected.
        """
        try:
            command = self._application.admit(encode(body))
            self.mempool.add(command, now_ms, own=True)
        except (CommandError, MempoolFullError):
            return  # The replica submits the command again the next time it has a reason to.
        self._forward(command)

    def _forward(self, command: Command, *, overdue: bool = False) -> None:
        """Send a command to the coordinator, or to all peers if it is overdue or likely to be censored."""
        if command.is_broadcast or overdue:
            self._send(None, CommandOffer.of(command, overdue=overdue), before_sync=command.is_broadcast)
        elif not self._replica.is_coordinator:
            # §3: a ballot binds its voter and has to be on disk first. A batch cannot conflict with anything.
            self._send(self._replica.coordinator, CommandOffer.of(command), before_sync=bool(command.announces))

    def receive_offer(
        self, sender: str, message: CommandOffer, now_ms: int, on_verified: Callable[[Command], None]
    ) -> None:
        """Add a command from a peer to the mempool.

        `on_verified` is called for every valid command, even if the command can no longer take effect.

        Raises:
            PeerError: The command is invalid, or its author's quota in the mempool is full.
        """
        try:
            # §13: one badly signed command would invalidate the block, and so cost a correct coordinator its view.
            command = self._application.admit(bytes(message.command))
            # §16: a command without its attachments would make a correct coordinator propose an invalid block.
            self._application.attach((command,), [attachment.line for attachment in message.attachments])
            # §6: the followers would reject a block that contains the NEWVIEW of another replica.
            if isinstance(command.body, Signed) and has_type(command.body, NewView):
                raise PeerError(f"{sender} offered a NEWVIEW as a command; only the coordinator may add one to a block")
            on_verified(command)
            selection = self._application.select((command,), self._replica.block_time_ms)
            # Any peer can replay a committed command, so such a command must not use up its author's quota.
            if selection.void:
                return
            # Other replicas run a censorship timer for an overdue command, so a full quota must not keep it out.
            if selection.commands and message.overdue:
                self.mempool.make_room(command)
            self.mempool.add(command, now_ms)
            self.mempool.defer(selection.idle)
        except (CommandError, MempoolFullError) as error:
            raise PeerError(f"rejected a command from {sender}: {error}") from error
        if not message.overdue:
            return
        if self._replica.is_coordinator:
            # Each follower may be timing a different command of this author, and all of these have to go first.
            self.mempool.start_timer(command.digest, now_ms, reported_by=sender)
        elif self.mempool.start_timer(command.digest, now_ms, from_author=sender == command.author):
            # A faulty sender may never have sent the command to the coordinator.
            self._send(self._replica.coordinator, message)

    def sweep(self, now_ms: int) -> None:
        """Perform the periodic maintenance of the mempool.

        This drops commands that have expired or can never take effect, resends local commands, and broadcasts overdue
        commands.
        """
        pacemaker = self._replica.pacemaker
        self.swept_ms = now_ms
        self.mempool.expire(now_ms, max(limits.PENDING_LIFETIME_MS, 2 * pacemaker.busy_timeout_ms))
        if self._replica.can_propose or not self.mempool:
            return  # The coordinator drops void commands when it builds a block.
        self.mempool.wake()
        # The coordinator is not timed on idle commands, nor on votes whose proposal may be pending only here.
        self.mempool.defer(self._select().early)
        overdue_ms = pacemaker.busy_timeout_ms // 2
        # The coordinator is also not timed on commands that are invalid according to its own clock.
        host_ms = self._replica.host_ms(now_ms)
        self.mempool.restart_blocked_timers(
            now_ms, overdue_ms, lambda command: self._application.is_valid_for_all_clocks(command, host_ms)
        )
        self.resend(now_ms, pacemaker.repeat_ms * 5)
        if now_ms - pacemaker.entered_ms >= overdue_ms:
            # Halfway to the busy timeout, make the other replicas start their own timers for the delayed commands.
            for command in self.mempool.take_overdue(now_ms, overdue_ms):
                self._forward(command, overdue=True)

    def resend(self, now_ms: int, min_age_ms: int) -> None:
        """Resend to the coordinator the local commands that were last sent at least `min_age_ms` ago."""
        self._send_to_coordinator(self.mempool.take_due(now_ms, min_age_ms))

    def enter_view(self, now_ms: int) -> None:
        """Send all pending local commands to the coordinator of a new view, which may never have received them."""
        self._send_to_coordinator(self.mempool.new_view(now_ms))

    def _send_to_coordinator(self, commands: Sequence[Command]) -> None:
        if not self._replica.is_coordinator:
            for command in commands:
                self._send(self._replica.coordinator, CommandOffer.of(command))

    # ------------------------------------------------------------------------------- assembling a block (coordinator)

    def collect(self, now_ms: int, announce: Callable[[list[Command]], None]) -> tuple[Command, ...] | None:
        """Return the commands for the next block, or None while the coordinator waits for batches or ballots.

        `announce` is called with the batches of this round when it is time to send the agenda.
        """
        return self._collect_batches(now_ms, announce) if self._agenda is None else self._collect_ballots(now_ms)

    @property
    def collect_due_ms(self) -> int | None:
        """The time at which the coordinator stops waiting for batches or ballots, or None if nothing is pending."""
        if self._agenda:
            return self._ballot_timer.until_ms
        return self._batch_timer.until_ms if self.mempool else None

    def _collect_batches(self, now_ms: int, announce: Callable[[list[Command]], None]) -> tuple[Command, ...] | None:
        """Wait for the voters' proposal batches, then announce them as the agenda of the next block.

        Returns the commands for the block if no agenda is needed, and None otherwise.
        """
        # Count authors and not proposals, so that one author can neither end the wait alone nor greatly raise the
        # number that the next round waits for.
        proposers = len({command.author for command in self.mempool.commands() if command.announces})
        self._batch_timer.extend(proposers, now_ms)
        if proposers and self._batch_timer.is_waiting(proposers, now_ms):
            return None
        selection = self._select() if self.mempool else Selection((), True)
        commands = fit_into_block(selection.commands)
        batches = [command for command in commands if command.announces]
        if not batches or selection.complete:
            return commands
        self._agenda = frozenset(batch.digest for batch in batches)
        self._ballot_timer = BatchTimer(self._replica.epoch.n, now_ms, 2 * self._replica.grace_ms)
        announce(batches)
        return None

    def _collect_ballots(self, now_ms: int) -> tuple[Command, ...] | None:
        """Return the commands for the next block, or None while still waiting for votes on the agenda."""
        epoch = self._replica.epoch
        voters = len({command.author for command in self.mempool.commands() if command.about})
        if voters >= epoch.n - epoch.max_faulty:  # The remaining voters may never vote.
            self._ballot_timer.end_by(now_ms + self._replica.pacemaker.last_block_ms)
        is_waiting = self._ballot_timer.is_waiting(voters, now_ms)
        if is_waiting and voters <= 2 * epoch.max_faulty:
            return None  # Fewer than 2f + 1 voters cannot approve or reject a proposal, so do not count yet.
        selection = self._select()
        if is_waiting and not selection.complete:
            return None
        # If no block results, later batches need a new agenda. Followers ignore a second agenda in one round, and vote
        # one block later.
        self._agenda = None
        return selection.commands

    def _select(self) -> Selection:
        """Select the pending commands that the next block can include.

        Commands that can never take effect are dropped. Commands that cannot take effect yet are deferred.
        """
        commands = self.mempool.commands()
        agenda = self._agenda
        if agenda is not None and self._replica.can_propose:
            # A batch that arrived after the agenda has no votes yet, and waits for the next round.
            commands = [command for command in commands if not command.announces or command.digest in agenda]
        selection = self._application.select(commands, self._replica.block_time_ms)
        self.mempool.discard(command.digest for command in selection.void)
        self.mempool.defer(selection.idle)
        return selection

    def build(self, commands: tuple[Command, ...], time_ms: int) -> tuple[Block, E_]:
        """Execute `commands` on top of the last committed block, and return the new block and its execution result."""
        epoch = self._replica.epoch
        head = self._replica.head
        execution = self._application.execute(time_ms, commands)
        text = Block.text_of(command.raw for command in commands)
        # §4.2: the header states the result of the execution, so that every other node can compare it with its own.
        header = Header(
            cluster=self._cluster,
            epoch=epoch.number,
            voters=epoch.digest,
            height=head.height + 1,
            parent=head.hash,
            time_ms=time_ms,
            commands=sha256(text).hexdigest(),
            entries=execution.entries_root,
            size=execution.size,
            head=execution.head,
            state=execution.state_root,
        )
        attachments = tuple(attachment for command in commands for attachment in command.attached)
        return Block(header, Raw(text), attachments), execution

    # ---------------------------------------------------------------------------------------------- rounds and epochs

    def begin_round(self) -> None:
        """Discard the agenda of the previous round."""
        self._agenda = None

    def ready_since_ms(self, block: Block, round_began_ms: int) -> int | None:
        """Return the start time for measuring how long this node's commands in `block` waited (§7).

        This is the earliest time at which the coordinator could have ordered one of those commands.

        A vote counts only if its proposal was committed before this block, since the coordinator could not have ordered
        the vote sooner. The result is None if the block has no local command that counts.
        """
        times = []
        for command, started_ms in self.mempool.own(sha256(raw).hexdigest() for raw in block.commands):
            if not command.about:
                times.append(started_ms)
            elif not command.is_early and self._application.select((command,), block.header.time_ms).commands:
                times.append(max(started_ms, round_began_ms))
        return min(times, default=None)

    def block_committed(self, block: Block, execution: E_, now_ms: int) -> None:
        """Remove the commands of a committed block from the mempool, and start waiting for the next batches."""
        pacemaker = self._replica.pacemaker
        # A block without batches answers no proposer, so the wait for the earlier proposers continues after it.
        if any(command.announces for command in execution.effective):
            self._expect_batches(now_ms)  # Count the pending batches before the committed batches are removed.
        self.mempool.discard(sha256(raw).hexdigest() for raw in block.commands)
        self.mempool.wake(execution.changed)
        self.mempool.restart_crowded_out_timers(
            execution.effective, self._replica.epoch.n, now_ms, pacemaker.entered_ms, pacemaker.busy_timeout_ms
        )

    def _expect_batches(self, now_ms: int) -> None:
        """Start the timer that limits how long the coordinator waits for the next block's batches.

        The timer expects one batch for each author that has a batch pending now.
        """
        replica = self._replica
        sizes = {command.author: command.count for command in self.mempool.commands() if command.announces}
        # The f largest batches may come from faulty replicas, so they do not extend the wait.
        proposals = sum(sorted(sizes.values(), reverse=True)[replica.epoch.max_faulty :])
        wait_ms = min(2 * replica.grace_ms, replica.pacemaker.last_block_ms + PROPOSAL_MS * proposals)
        self._batch_timer = BatchTimer(len(sizes), now_ms, wait_ms)

    def begin_epoch(self) -> None:
        """Drop the pending commands that are invalid in the new epoch."""
        self.mempool.begin_epoch(self._is_valid)

    def _is_valid(self, command: Command) -> bool:
        """Return whether a block of the current epoch may contain `command`."""
        try:
            self._application.admit(command.raw)
        except CommandError:
            return False
        return True


def fit_into_block(commands: tuple[Command, ...]) -> tuple[Command, ...]:
    """Return as many of `commands` as fit into one block, in their original order.

    Space goes first to the command that leaves its author with the fewest bytes in the block. Otherwise one author
    could fill the block with large duplicate commands, which are dropped later and so cost the author nothing.
    """
    author_bytes = Counter[str]()
    running_total: dict[Command, int] = {}
    for command in commands:
        author_bytes[command.author] += command.size
        running_total[command] = author_bytes[command.author]
    free_bytes = limits.MAX_BLOCK_BYTES - len(b"[]")
    chosen = set[Command]()
    for command in sorted(commands, key=running_total.__getitem__):
        if command.size < free_bytes and len(chosen) < limits.MAX_BLOCK_COMMANDS:
            free_bytes -= command.size + len(b",")
            chosen.add(command)
    return tuple(command for command in commands if command in chosen)
