"""The checks that a node applies to the coordinator's block before it signs anything (PROTOCOL.md §4.2, §13).

`check_execution` is the reason that a faulty coordinator cannot change a tally: the node executes the block itself, and
compares its own result with the block's header.

The coordinator runs the shape, execution and content checks on its own blocks too, before it signs them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from replication._util.errors import MalformedError
from replication.errors import PeerError
from replication.protocol.errors import BlockRefusedError, CommandError
from replication.protocol.ordering import limits
from replication.protocol.ordering.application import E_, Application, ExecutedBlock
from replication.protocol.ordering.messages import MESSAGES, AllowedSender, Floor, Message, sender_statement
from replication.protocol.schema.blocks import Block, Header
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.signatures import Signed


def check_sender(sender: str, message: Message, epoch: Epoch) -> None:
    """Check that `sender` is allowed to send the signed statement in `message` (§13).

    Raises:
        PeerError: The statement names another signer, or only the coordinator may send it.
    """
    statement: Signed[Any] | None = sender_statement(message)
    if statement is None:
        return
    # Otherwise a replica could replay the old SUSPECTs of other replicas and reach f + 1 alone (§5).
    if statement.signer != sender:
        raise PeerError(
            f"{sender} relayed a statement signed by {statement.signer}; a node may send only statements that it "
            "signed itself"
        )
    needs_coordinator = MESSAGES[type(message)].sender is AllowedSender.COORDINATOR
    # §4.1: if any voter could propose, the correct voters would split their one PREPARE among different blocks.
    if needs_coordinator and statement.record.epoch == epoch.number:
        view = statement.record.view
        coordinator = epoch.ids[view % epoch.n]
        if coordinator != sender:
            raise PeerError(f"{sender} sent a coordinator message for view {view}, whose coordinator is {coordinator}")


def check_position(sender: str, block: Block, head: Header, floor: Floor | None, view: int) -> None:
    """Check that a proposed block extends the last committed block and is allowed in this view (§4.2).

    A *view* is one coordinator's term. Its `Floor` is the height that the view must build on, together with any block
    that an earlier view may already have committed at the next height.
    """
    # A block with another parent would fork the audit log.
    if block.header.parent != head.hash:
        raise BlockRefusedError(f"block {block.height} from {sender} does not name block {head.height} as its parent")
    # §6: this rule protects a block that an earlier view may have committed (§14, L3). The replica's own lock is
    # deliberately not consulted.
    if floor is None or not floor.admits(block.height, block.hash):
        raise BlockRefusedError(
            f"block {block.height} from {sender} conflicts with the block that view {view} must build on: {floor}"
        )


def check_shape(block: Block, cluster: str, epoch: Epoch) -> None:
    """Check that a block belongs to this epoch, is within the size limits, and matches its header (§13)."""
    header = block.header
    # Verifiers learn from the header which voters had to sign it, so it must name the right ones.
    if (header.cluster, header.epoch, header.voters) != (cluster, epoch.number, epoch.digest):
        raise BlockRefusedError(f"block {block.height} belongs to another cluster or epoch")
    size = len(bytes(block.text)) + sum(len(attachment.line) + len(b",") for attachment in block.attachments)
    # Check the size and digest first, because parsing is the expensive step.
    if size > limits.MAX_BLOCK_BYTES or not block.is_whole:
        raise BlockRefusedError(
            f"the body of block {block.height} ({size} bytes) is too large or does not match the digest in its header"
        )
    try:
        count = len(block.commands)
    except MalformedError as error:
        raise BlockRefusedError(f"the body of block {block.height} is not a list of commands") from error
    if count > limits.MAX_BLOCK_COMMANDS:
        raise BlockRefusedError(f"block {block.height} has {count} commands; the limit is {limits.MAX_BLOCK_COMMANDS}")


def check_time(sender: str, block: Block, floor_ms: int, now_ms: int, max_clock_skew_ms: int, transit_ms: int) -> None:
    """Check that the timestamp of a new block is close to the local clock (§4.2).

    Voting windows run on block time, so without this check a coordinator could close or extend them at will.
    `transit_ms` is the longest time that the block may have taken to arrive. The timestamp must exceed `floor_ms`,
    which is normally the time of the previous block.
    """
    earliest = max(floor_ms + 1, now_ms - max_clock_skew_ms - transit_ms)
    # The parent may be dated ahead of the local clock, and a correct coordinator has to date its block later still.
    latest = max(floor_ms + 1, now_ms + max_clock_skew_ms)
    if not earliest <= block.header.time_ms <= latest:
        advice = "check the clocks of both hosts"
        if block.header.time_ms < earliest:  # A delay explains any age.
            advice = "a node is probably overloaded. `acp doctor` shows whether the clocks differ instead"
        raise BlockRefusedError(
            f"block {block.height} from {sender} has timestamp {block.header.time_ms} ms, outside the range {earliest} "
            f"to {latest}; {advice}"
        )


def check_execution(sender: str, block: Block, application: Application[E_], execute: Callable[[Block], E_]) -> E_:
    """Execute an uncommitted block with `execute`, check the result against the header, and return the result."""
    try:
        # §16: the block hash does not cover the attachments, so they are checked for each copy of the block.
        commands = [application.admit(command) for command in block.commands]
        application.attach(commands, [attachment.line for attachment in block.attachments])
        execution = execute(block)
    except CommandError as error:
        raise BlockRefusedError(f"block {block.height} from {sender} contains an invalid command: {error}") from error
    # §4.2: every replica repeats every tally, so the coordinator cannot forge a decision.
    if not matches_header(block.header, execution):
        raise BlockRefusedError(
            f"the header of block {block.height} from {sender} does not match the result of executing its commands "
            f"(audit log size {block.header.size} in the header, {execution.size} computed)"
        )
    return execution


def check_content(sender: str, block: Block, execution: ExecutedBlock, head: Header, view: int) -> None:
    """Check that every command of a new block has an effect, and that the block records the current view."""
    # §4.1: otherwise a coordinator could fill every disk with blocks that do nothing.
    if execution.size == head.size:
        raise BlockRefusedError(f"block {block.height} from {sender} adds no audit entry")
    # §4.1: only commands that add an audit entry count against a quota, so any other command would be free padding.
    if len(execution.effective) != len(block.commands):
        raise BlockRefusedError(f"block {block.height} from {sender} contains commands that add no audit entry")
    # §6: the audit log has to show the coordinator of each block.
    if execution.recorded_view != view:
        raise BlockRefusedError(
            f"block {block.height} from {sender} records view {execution.recorded_view}, but the current view is {view}"
        )


def check_keeps_disk(sender: str, block: Block, execution: ExecutedBlock, voter: str) -> None:
    """Check that a new block does not replace the registered disk of `voter`, which is about to sign it."""
    # §9: the voter may sign, so the request came from a disk that it no longer runs on. If the quorum needs this voter,
    # no quorum would be left to register its disk again.
    if any(command.is_rejoin and command.author == voter for command in execution.effective):
        raise BlockRefusedError(f"block {block.height} from {sender} registers a disk that {voter} no longer uses")


def is_reproposal(block: Block, floor: Floor | None) -> bool:
    """Return whether `block` was locked in an earlier view and must be proposed again in this view."""
    return floor is not None and floor.height == block.height - 1 and floor.block == block.hash


def matches_header(header: Header, execution: ExecutedBlock) -> bool:
    """Return whether a block header states the same audit log and state as the result of executing the block."""
    outcome = execution.size, execution.head, execution.entries_root, execution.state_root
    return (header.size, header.head, header.entries, header.state) == outcome
