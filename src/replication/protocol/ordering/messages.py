"""The messages between replicas, their size and sender limits, and the verification of certificates.

A *replica* is the part of a node that agrees with the others on the order of *commands*, which are signed requests such
as a batch of proposals or of votes. A *certificate* is one statement with the signatures of a quorum.

Messages are encoded as canonical JSON. A signed statement is accepted only from its signer, whereas a certificate is
self-authenticating and may come from any node. `§4` means section 4 of PROTOCOL.md.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from hashlib import sha256
from typing import Annotated, Any, Final, get_args, get_origin

from msgspec import DecodeError, Meta, Raw, Struct, json

from replication._util.codec import Digest, Number, TaggedStruct, cached, decode, digest_of, type_tag
from replication._util.errors import MalformedError
from replication.protocol.errors import ProofError
from replication.protocol.ordering.application import Command
from replication.protocol.ordering.limits import LARGEST_MESSAGE_BYTES, OFFER_BYTES, PROOF_BYTES
from replication.protocol.schema.blocks import (
    Block,
    Commit,
    HeadAttestation,
    NewView,
    Prepare,
    Propose,
    Suspect,
    Timeout,
)
from replication.protocol.schema.commands import Ballot, Batch
from replication.protocol.schema.epochs import MAX_VOTERS, Epoch
from replication.protocol.schema.evidence import Disclosure
from replication.protocol.schema.fields import MAX_ITEMS
from replication.protocol.schema.signatures import QuorumCertificate, Signed

_WRAPPING_BYTES: Final = 64
"""An upper bound on the bytes that an offer adds to its command, or that an agenda adds to its offers."""


class Proposed(TaggedStruct, frozen=True, tag="proposed"):
    """The message in which the coordinator proposes the next block (§4.1).

    The message includes the commit certificate of the parent block.
    """

    statement: Signed[Propose]
    block: Block
    parent: QuorumCertificate[Commit] | None = None


class CommandOffer(TaggedStruct, frozen=True, tag="offer"):
    """A message that asks the coordinator to include a command in a block (§8)."""

    command: Raw
    overdue: bool = False
    """Whether the sender claims that the coordinator has delayed the command."""
    attachments: Annotated[tuple[Disclosure, ...], Meta(max_length=MAX_ITEMS)] = ()

    @classmethod
    def of(cls, command: Command, *, overdue: bool = False) -> CommandOffer:
        """Return an offer for `command` and its attachments."""
        return cls(Raw(command.raw), overdue, command.attached)


class Agenda(TaggedStruct, frozen=True, tag="agenda"):
    """A message that announces the proposal batches of the next block, so that voters can vote early (§8).

    The coordinator intends to put these batches into the block at `height`.

    The agenda is not binding and is not signed. Each batch is signed by its proposer.
    """

    height: Number
    batches: Annotated[tuple[CommandOffer, ...], Meta(min_length=1, max_length=MAX_VOTERS)]

    @classmethod
    def of(cls, height: int, batches: Sequence[Command]) -> Agenda:
        """Return an agenda with as many of `batches` as fit, smallest first. The rest are voted on a block later."""
        room = OFFER_BYTES - _WRAPPING_BYTES
        included = set[Command]()
        for batch in sorted(batches, key=lambda batch: batch.size):
            room -= batch.size + _WRAPPING_BYTES
            if room >= 0:
                included.add(batch)
        return cls(height, tuple(CommandOffer.of(batch) for batch in batches if batch in included))


class Heartbeat(TaggedStruct, frozen=True, tag="heartbeat"):
    """A periodic report of the sender's progress (§11).

    Attributes:
        epoch: The sender's current epoch.
        view: The sender's current view.
        height: The height of the sender's last committed block.
        size: The number of entries in the sender's audit log.
        head: The hash of the sender's last audit entry.
        latest: The sender's newest commit certificate.
        wants_last_signed: Whether the sender may not sign, as after a restart, and requests a `LastSigned` reply (§9).
        fresh: The sender's latest signed statement that a block was still the newest at a certain time (§15).
    """

    epoch: Number
    view: Number
    height: Number
    size: Number
    head: Digest
    latest: QuorumCertificate[Commit] | None = None
    wants_last_signed: bool = False
    fresh: Signed[HeadAttestation] | None = None


class TimeoutMessage(TaggedStruct, frozen=True, tag="timeoutmessage"):
    """A TIMEOUT with the certificates for the committed height and the locked block that it reports (§5).

    The message also carries the last PROPOSE that its signer saw (§12).
    """

    timeout: Signed[Timeout]
    committed: QuorumCertificate[Commit] | None = None
    lock: QuorumCertificate[Prepare] | None = None
    seen: Signed[Propose] | None = None

    @property
    def view(self) -> int:
        return self.timeout.record.view


class Floor(TaggedStruct, frozen=True, tag="floor"):
    """The lower bound on the blocks that a view may propose, which protects committed blocks (§6).

    Only heights above `height` are allowed. If `block` is set, it is the only block allowed at `height + 1`.
    """

    height: Number
    block: Digest | None = None

    def admits(self, height: int, block: str) -> bool:
        """Return whether the block with this height and hash may be prepared in the view."""
        if height - 1 != self.height:
            return height - 1 > self.height
        return self.block is None or self.block == block


class TimeoutCertificate(TaggedStruct, frozen=True, tag="timeoutcertificate"):
    """A proof that a commit quorum of voters has timed out of one view.

    Each TIMEOUT reports its signer's committed height and lock. The certificate includes the proof of the highest
    report.

    Under-reporting is harmless, because the highest report of a quorum counts. Over-reporting is impossible, because
    the highest report must be proven. The structure is that of Jolteon (Gelashvili et al., 2022).
    """

    timeouts: Annotated[tuple[Signed[Timeout], ...], Meta(min_length=1)]
    committed: QuorumCertificate[Commit] | None = None
    lock: QuorumCertificate[Prepare] | None = None

    @property
    def epoch(self) -> int:
        return self.timeouts[0].record.epoch

    @property
    def view(self) -> int:
        """The view that this certificate ends."""
        return self.timeouts[0].record.view

    @cached
    def highest(self) -> Signed[Timeout]:
        """The TIMEOUT with the greatest committed height, using the most recent lock to break ties.

        Its signer has the committed blocks that it reports.
        """
        return max(self.timeouts, key=timeout_rank)

    @cached
    def floor(self) -> Floor:
        """The height at which the next view must continue, and the block that it must propose again, if any."""
        return Floor(timeout_rank(self.highest)[0], None if self.lock is None else self.lock.record.block)

    @cached
    def digest(self) -> str:
        return digest_of(self)


class NewViewMessage(TaggedStruct, frozen=True, tag="newviewmessage"):
    """The message with which a new coordinator opens its view (§6).

    It contains the NEWVIEW, and the timeout certificate that determines the `Floor` of the view.
    """

    statement: Signed[NewView]
    justification: TimeoutCertificate


class LastSigned(TaggedStruct, frozen=True, tag="lastsigned"):
    """A reply that tells a restarted replica which messages it last signed (§9).

    It contains the receiver's newest PREPARE, COMMIT and TIMEOUT, as stored by the sender.
    """

    statements: Annotated[tuple[Signed[Prepare | Commit | Timeout], ...], Meta(max_length=3)] = ()


class BlockRequest(TaggedStruct, frozen=True, tag="blockrequest"):
    """A request for the body of a block that has a prepare certificate but is not committed yet (§4)."""

    block: Digest


Message = (
    Signed[Prepare | Commit | Suspect]
    | QuorumCertificate
    | Proposed
    | CommandOffer
    | Agenda
    | Heartbeat
    | TimeoutMessage
    | TimeoutCertificate
    | NewViewMessage
    | LastSigned
    | BlockRequest
    | Block
)


class AllowedSender(Enum):
    """The nodes that may send a type of message. No node may relay another node's statement as its own."""

    VOTER = "a voter of this epoch"
    COORDINATOR = "the coordinator of the message's view"
    NODE = "any node of the cluster, which may be a voter in another epoch"


@dataclass(frozen=True, slots=True)
class MessageLimits:
    """The conditions under which one type of message is accepted, and the resources that it may use.

    Attributes:
        sender: The nodes that may send the message.
        max_bytes: The maximum encoded size.
        quorums: The maximum number of quorums whose signatures have to be verified.
        singles: The maximum number of additional signatures to verify.
        kept: A description of the data that the receiver retains.
    """

    sender: AllowedSender
    max_bytes: int
    quorums: int
    singles: int
    kept: str


_VOTER, _COORDINATOR, _NODE = AllowedSender

MESSAGES: Final[dict[type, MessageLimits]] = {
    Signed: MessageLimits(_VOTER, 4 * 1024, 0, 1, "the first per position; the last SUSPECT"),
    QuorumCertificate: MessageLimits(_NODE, PROOF_BYTES, 1, 0, "the last commit certificate, and the lock"),
    Proposed: MessageLimits(_COORDINATOR, LARGEST_MESSAGE_BYTES, 1, 1, "one block per view"),
    CommandOffer: MessageLimits(_NODE, OFFER_BYTES, 0, 2, "the command, within its author's quota"),
    Agenda: MessageLimits(_COORDINATOR, OFFER_BYTES, 2, 0, "the votes on one agenda per round"),
    Heartbeat: MessageLimits(_VOTER, PROOF_BYTES, 1, 1, "the last per voter; recent attestations"),
    TimeoutMessage: MessageLimits(_VOTER, 2 * PROOF_BYTES, 2, 2, "the highest TIMEOUT per voter"),
    TimeoutCertificate: MessageLimits(_VOTER, 4 * PROOF_BYTES, 3, 0, "the current view's justification"),
    NewViewMessage: MessageLimits(_COORDINATOR, 4 * PROOF_BYTES, 3, 1, "the current view's justification"),
    LastSigned: MessageLimits(_NODE, 8 * 1024, 0, 3, "nothing"),
    BlockRequest: MessageLimits(_VOTER, 1024, 0, 0, "the time of the last reply"),
    Block: MessageLimits(_VOTER, LARGEST_MESSAGE_BYTES, 0, 0, "the block, if it was requested"),
}
"""The limits for every type of message between replicas.

`read_message` checks the size before it parses a message, and `Replica.receive` checks the sender first.
"""

_TYPES_BY_TAG: Final = {
    type_tag(get_origin(kind) or kind).encode(): (kind, MESSAGES[get_origin(kind) or kind].max_bytes)
    for kind in get_args(Message)
}

_KIND: Final = re.compile(rb'"type":"([a-z]+)"[^{}]*}\Z')
_TAIL_BYTES: Final = 128
"""The length of the suffix to search for the type tag. Sorted keys put the tag at the end, even of a 1 MiB message."""

UNSIGNED_BYTES: Final = 64 * 1024
"""The size up to which commands and blocks are parsed before any signature is verified (see `is_worth_parsing`)."""

_STATEMENT: Final = re.compile(rb'"statement":({"record":{[^{}]*},[^{}]*})')
_END_BYTES: Final = 1024


class _HeaderOnly(Struct):
    """A decoding target that extracts the raw header of a block and skips the other fields."""

    header: Raw


def read_message(raw: bytes) -> Message:
    """Decode a message from a peer, after checking its size against the limit for its type.

    Raises:
        MalformedError: The message is too large, of an unknown type, or not canonical JSON.
    """
    return decode(raw, _message_type(raw))  # type: ignore[no-any-return]  # the type is a member of Message


def is_worth_parsing(raw: bytes, epoch: Epoch, wanted: str | None) -> bool:
    """Return whether a raw message is small enough, or authenticated well enough, to be worth parsing (§13).

    Parsing 1 MiB can cost as much as verifying 500 signatures.

    A large message must have a voter's signed statement at its start or end, where sorted keys put the PROPOSE of a
    block and the statement of a batch or ballot. A bare block has no signature. Its header must hash to `wanted`, which
    a quorum has signed.

    Raises:
        PeerError: A large message is malformed, or lacks a valid signature.
    """
    if len(raw) <= UNSIGNED_BYTES or (message_type := _message_type(raw)) in (TimeoutCertificate, NewViewMessage):
        return True
    if message_type is Block:
        try:
            return wanted is not None and sha256(json.decode(raw, type=_HeaderOnly).header).hexdigest() == wanted
        except (DecodeError, ValueError, RecursionError) as error:
            raise MalformedError(f"invalid block: {error!s:.200}") from error
    is_ballot = raw.startswith(b'{"command":{"statement":')
    if matches := _STATEMENT.findall(raw[:_END_BYTES] if is_ballot else raw[-_END_BYTES:]):
        statement = decode(matches[0 if is_ballot else -1], Signed[Propose | Batch | Ballot])
        if (key := epoch.key(statement.signer)) is not None and statement.verifies(key):
            return True
    raise ProofError(f"a message of {len(raw)} bytes is not signed by a voter of epoch {epoch.number}")


def _message_type(raw: bytes) -> Any:
    """Return the type of an encoded message, or raise `MalformedError` if the type is unknown or its size too large."""
    if len(raw) > LARGEST_MESSAGE_BYTES:
        raise MalformedError(f"the message has {len(raw)} bytes; the limit is {LARGEST_MESSAGE_BYTES}")
    match = _KIND.search(raw[-_TAIL_BYTES:])
    message_type, max_bytes = _TYPES_BY_TAG.get(match[1] if match else b"", (None, 0))
    if message_type is None or len(raw) > max_bytes:
        raise MalformedError(
            f"the message has an unknown type, or its size of {len(raw)} bytes exceeds the limit for its type"
        )
    return message_type


def sender_statement(message: Message) -> Signed | None:
    """Return the part of `message` that the sender itself must have signed.

    The result is None for message types without such a part.
    """
    match message:
        case Signed():
            return message
        case TimeoutMessage():
            return message.timeout
        case Proposed() | NewViewMessage():
            return message.statement
    return None


def check_certificate(certificate: QuorumCertificate, kind: type[Prepare | Commit], cluster: str, epoch: Epoch) -> None:
    """Verify the signatures of a prepare or commit certificate.

    Raises `ProofError` unless exactly a commit quorum of this epoch's voters has signed the certificate's statement.

    Surplus and invalid signatures are rejected, so that no certificate costs more than necessary to verify, store and
    send.
    """
    record = certificate.record
    # §2: a quorum of PREPAREs does not commit a block, and signatures from another cluster or epoch are invalid.
    if not isinstance(record, kind) or record.cluster != cluster or record.epoch != epoch.number:
        raise ProofError(f"expected a {type_tag(kind)} certificate of epoch {epoch.number}, got {record!r:.200}")
    where = f"{type_tag(kind)} certificate for height {record.height}, view {record.view}"
    # §1: any two quorums share a correct voter. Signatures are keyed by voter ID, so no voter counts twice.
    if len(certificate.signatures) != epoch.quorum or not certificate.signatures.keys() <= set(epoch.ids):
        raise ProofError(f"{where}: expected signatures from exactly {epoch.quorum} voters of this epoch")
    for statement in certificate.statements:
        require_signed(statement, statement.signer, cluster, epoch)


def require_signed(signed: Signed, signer: str, cluster: str, epoch: Epoch) -> None:
    """Raise `ProofError` unless `signer` is a voter of this epoch and has signed the statement for this cluster.

    The cluster is checked because the same key may be in use in other clusters.
    """
    key = epoch.key(signer)
    record = signed.record
    is_ours = (record.cluster, record.epoch) == (cluster, epoch.number)
    if key is None or not is_ours or signed.signer != signer or not signed.verifies(key):
        raise ProofError(
            f"the {type_tag(type(signed.record))} statement is not signed by {signer} for this cluster in epoch "
            f"{epoch.number}"
        )


def check_timeout(report: TimeoutMessage, cluster: str, epoch: Epoch, base_height: int) -> None:
    """Verify the signature of a TIMEOUT message and the certificates attached to it.

    Raises `ProofError` unless the signature is valid and the certificates prove the reported height and lock.
    """
    _check_proofs(report.timeout, report.committed, report.lock, cluster, epoch, base_height)
    require_signed(report.timeout, report.timeout.signer, cluster, epoch)


def check_timeout_certificate(justification: TimeoutCertificate, cluster: str, epoch: Epoch, base_height: int) -> None:
    """Verify that a timeout certificate has valid TIMEOUTs from a commit quorum for one view.

    The highest reported height and lock must be proven by certificates. Raises `ProofError` if a check fails.

    `base_height` is the height at which the epoch began.
    """
    signers = {timeout.signer for timeout in justification.timeouts}
    # §14, L3: only Q distinct voters are certain to include a correct voter that is locked on a committed block.
    if not len(signers) == len(justification.timeouts) == epoch.quorum:
        raise ProofError(
            f"a timeout certificate needs one TIMEOUT each from exactly {epoch.quorum} voters, got "
            f"{len(justification.timeouts)} from {len(signers)} voters"
        )
    for timeout in justification.timeouts:
        # A TIMEOUT for an earlier view does not report the locks that its signer acquired afterwards.
        if timeout.record.view != justification.view:
            raise ProofError(
                f"the timeout certificate for view {justification.view} contains a TIMEOUT for view "
                f"{timeout.record.view}"
            )
    _check_proofs(justification.highest, justification.committed, justification.lock, cluster, epoch, base_height)
    for timeout in justification.timeouts:
        require_signed(timeout, timeout.signer, cluster, epoch)


def timeout_rank(timeout: Signed[Timeout]) -> tuple[int, int]:
    """Return a sort key that orders TIMEOUTs by the progress of their signers.

    The key is the committed height, followed by the view of the lock, or -1 if there is no lock.
    """
    record = timeout.record
    return record.height, -1 if record.lock is None else record.lock.view


def _check_proofs(
    timeout: Signed[Timeout],
    committed: QuorumCertificate[Commit] | None,
    lock: QuorumCertificate[Prepare] | None,
    cluster: str,
    epoch: Epoch,
    base_height: int,
) -> None:
    """Raise `ProofError` unless the certificates prove exactly the height and lock that the TIMEOUT reports (§2)."""
    record = timeout.record
    if record.cluster != cluster or record.epoch != epoch.number:
        raise ProofError(f"the TIMEOUT is not for epoch {epoch.number} of this cluster")
    where = f"TIMEOUT from {timeout.signer} for view {record.view}"
    # A false height would set a floor that no coordinator can reach.
    if record.height < base_height or (committed is None) != (record.height == base_height):
        raise ProofError(f"{where}: the reported height {record.height} has no matching commit certificate")
    # A false lock would outrank the real lock. A missing proof is therefore an error, and never means "no lock".
    if (lock is None) != (record.lock is None):
        raise ProofError(f"{where}: a lock and its prepare certificate must be sent together")
    if committed is not None:
        check_certificate(committed, Commit, cluster, epoch)
        if committed.record.height != record.height:
            raise ProofError(f"{where}: the commit certificate is not for the reported height")
    if lock is not None and record.lock is not None:
        check_certificate(lock, Prepare, cluster, epoch)
        proof = lock.record
        if (proof.view, proof.block, proof.height) != (record.lock.view, record.lock.block, record.height + 1):
            raise ProofError(
                f"{where}: the prepare certificate is not for the block, view and height of the reported lock"
            )
        if record.lock.view > record.view:
            raise ProofError(f"{where}: the reported lock is from the later view {record.lock.view}")
