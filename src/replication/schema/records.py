"""The types of everything that is signed, ordered, stored, exported or verified.

**Encoding.** A record's canonical JSON (RFC 8785) is what is signed, hashed, sent and stored; `forms.decode` refuses
any other encoding. Hashes are 64 lower-case hex digits, signatures base64, times milliseconds since the Unix epoch.
Tags, field names and defaults are part of the format, and `tests/vectors` pins them. Class names are not.

**Signatures.** Ed25519 over DSSE's pre-authentication encoding (github.com/secure-systems-lab/dsse), with the record's
tag in the payload type. The signer is outside the payload, so equal statements of several voters are one record with
several signatures: `Signed` has one, `QuorumCertificate` a quorum's.

**No unsigned fields.** A signed value carries only what its signature commits to. Otherwise anyone who relays it could
attach data that every node would store.

**Batching.** A ballot signs the RFC 6962 root of several votes, a batch that of several proposals. An `InclusionProof`
proves one item without revealing the others.

**Evidence can be erased.** A proposal signs a `SaltedDigest`. Text and salt (`Disclosure`) stand beside it, under no
root and in no entry.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable
from hashlib import sha256
from typing import TYPE_CHECKING, Annotated, Any, Final, Generic, Literal, TypeGuard, TypeVar

from msgspec import Meta, Raw

from replication._util.codec import (
    Digest,
    Form,
    MalformedError,
    Name,
    Number,
    Part,
    cached,
    decode,
    digest_of,
    encode,
    name_of,
    payload_type_of,
    signing_input,
)
from replication._util.limits import MAX_TEXT
from replication.consensus.approval import GOVERNANCE
from replication.crypto.keys import Signer, verify
from replication.crypto.merkle import Tree, leaf_hash, root_from_path
from replication.schema.epochs import MAX_VOTERS

MAX_ITEMS: Final = 256
"""Votes of a ballot, proposals of a batch: bounds the work behind one signature."""


MAX_ATTACHMENTS: Final = 4096
"""Attachments of a block: more proposals with evidence do not fit into one."""

DEVICE_REQUEST_LIFE_MS: Final = 600_000
"""The lifetime that clients give a request to add or remove a device. It covers reading the page and a short outage."""

GENESIS_PARENT: Final = "0" * 64
"""Parent of block 0."""

Text = Annotated[str, Meta(max_length=MAX_TEXT)]
Salt = Annotated[str, Meta(pattern=r"\A[0-9a-f]{32}\Z")]
Signature = Annotated[bytes, Meta(min_length=64, max_length=64)]
PublicKey = Annotated[bytes, Meta(min_length=32, max_length=32)]

RequestedBy = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9._-]{0,64}\Z")]
"""The name in the certificate on whose order a voter acts; "" if on its own. Only the voter vouches for it."""

Place = Annotated[str, Meta(pattern=r"\A(?:https?://[a-z0-9.:_\[\]-]{1,120})?\Z")]
"""The origin (RFC 6454) of the console in which a key was made; "" for a key in a file."""


# -------------------------------------------------------------------------------------------------- proposals and votes


class SaltedDigest(Form, frozen=True, tag="salted"):
    """Evidence that can be erased: the SHA-256, and the length in bytes, of its `Disclosure` as canonical JSON."""

    digest: Digest
    length: Number


class Inline(Form, frozen=True, tag="inline"):
    """Evidence that stays on record: a change of the epoch, which execution has to read, or the empty object."""

    text: Raw


NO_EVIDENCE: Final = Inline(Raw(b"{}"))


class Disclosure(Form, frozen=True, tag="disclosure"):
    """Evidence as canonical JSON, with 128 bits of salt: once both are erased, guesses cannot be tested against the
    digest. (Term and construction are those of SD-JWT, RFC 9901.)
    """

    evidence: Raw
    salt: Salt

    @cached
    def line(self) -> bytes:
        """Its canonical JSON."""
        return encode(self)

    @cached
    def salted(self) -> SaltedDigest:
        """What a proposal signs in its place."""
        return SaltedDigest(sha256(self.line).hexdigest(), len(self.line))


def evidence_text(evidence: SaltedDigest | Inline, disclosure: Disclosure | None = None) -> bytes | None:
    """The JSON that a proposal's evidence stands for; None if that takes a disclosure, and this is not the one."""
    if isinstance(evidence, Inline):
        return bytes(evidence.text)
    return bytes(disclosure.evidence) if disclosure is not None and disclosure.salted == evidence else None


class Leaf(Form, frozen=True, tag="leaf"):
    """An item of a batch or ballot. It is signed through the Merkle root over all items."""

    @cached
    def line(self) -> bytes:
        """Its canonical JSON."""
        return encode(self)

    @cached
    def leaf(self) -> bytes:
        """Its leaf hash (RFC 6962)."""
        return leaf_hash(self.line)

    @property
    def length(self) -> int:
        """Bytes that it takes in a command, with what is attached to it."""
        return len(self.line)


class Proposal(Leaf, frozen=True, tag="proposal"):
    """A voter asks for a decision. `evidence` stands for a JSON object; a window or expiry of 0 is none.

    `digest` names it in votes, and covers everything it says. Only a release has `seen`: the release ends the holds on
    its target that are numbered up to `seen` (`consensus.holds`).
    """

    proposer: Name
    request_id: Name
    action: str
    target: str
    evidence: SaltedDigest | Inline
    window_ms: Number
    expiry_ms: Number
    created_ms: Number
    requested_by: RequestedBy = ""
    seen: Number = 0

    @property
    def length(self) -> int:
        return len(self.line) + (self.evidence.length if isinstance(self.evidence, SaltedDigest) else 0)

    @cached
    def digest(self) -> str:
        """Its leaf hash in hex."""
        return self.leaf.hex()

    @cached
    def content(self) -> str:
        """Digest of the request without proposer, id and time; equal for a retry at any voter."""
        return digest_of((self.action, self.target, self.evidence, self.window_ms, self.expiry_ms, self.seen))


class Vote(Leaf, frozen=True, tag="vote"):
    """One vote on the proposal with digest `proposal`. `revision` counts changes, where the rules allow them.

    An early vote has the `height` of its agenda, and counts only in the block at that height. Other votes have 0.
    """

    proposal: Digest
    value: str
    reason: Text = ""
    revision: Number = 0
    voted_ms: Number = 0
    requested_by: RequestedBy = ""
    height: Number = 0

    @property
    def slot(self) -> tuple[str, int, int]:
        """The position at which a correct voter signs at most one vote. Two votes in one slot are an equivocation."""
        return self.proposal, self.revision, self.height


# ----------------------------------------------------------------------------------------------------- what approvers sign


class _Personal(Form, frozen=True, tag="personal"):
    """Base of what an approver's device signs. It names no epoch: an approver cannot sign again whenever one ends."""

    cluster: Digest
    approver: Name


class Device(_Personal, frozen=True, tag="device"):
    """A new key claims to be this approver's. It signs the claim itself, as proof of possession."""

    label: Name
    place: Place


class Approval(_Personal, frozen=True, tag="approval"):
    """An approver's yes or no to the proposal with this digest. `signed_ms` is by the device's clock; no rule reads it."""

    proposal: Digest
    value: Literal["approve", "reject"]
    reason: Text
    signed_ms: Number


class AddDevice(_Personal, frozen=True, tag="adddevice"):
    """An approver's request to add a device.

    `sequence` is that of the approver's item on the status list, so that the request cannot be replayed. The request is
    refused after the block time `expires_ms`, so that a faulty voter cannot withhold it and submit it later.
    """

    sequence: Number
    expires_ms: Number
    device: DeviceSigned[Device]


class RemoveDevice(_Personal, frozen=True, tag="removedevice"):
    """An approver's request to remove the device with this key. `sequence` and `expires_ms` are as in `AddDevice`."""

    sequence: Number
    expires_ms: Number
    key: PublicKey


if TYPE_CHECKING:
    import typing_extensions

    P = typing_extensions.TypeVar("P", bound=_Personal, default=_Personal, covariant=True)
else:
    P = TypeVar("P", bound=Device | Approval | AddDevice | RemoveDevice)

D = TypeVar("D", bound=_Personal)


class DeviceSigned(Form, Generic[P], frozen=True, tag="devicesigned"):
    """A record with the public key and the signature of a device."""

    record: P
    key: PublicKey
    signature: Signature

    @classmethod
    def by(cls, key: Signer, record: D) -> DeviceSigned[D]:
        """Sign a record."""
        return DeviceSigned(record, key.public_key, key.sign(message_of(record)))

    def verifies(self) -> bool:
        """Whether `key` has signed the record. Only the list says whose key that is."""
        return verify(self.key, self.signature, message_of(self.record))


Statement = DeviceSigned[Approval | AddDevice | RemoveDevice]
"""What an enrolled device can put on record."""


class EnrollApprover(Form, frozen=True, tag="enrollapprover"):
    """Evidence of a membership proposal: from now on the approver has this device, and no other."""

    device: DeviceSigned[Device]

    @property
    def approver(self) -> str:
        return self.device.record.approver


class RemoveApprover(Form, frozen=True, tag="removeapprover"):
    """Evidence of a membership proposal: take an approver off the list."""

    approver: Name


def change_of_approvers(proposal: Proposal) -> EnrollApprover | RemoveApprover | None:
    """What a membership proposal asks for, if it is about an approver. Such a change ends no epoch."""
    if proposal.action != GOVERNANCE:
        return None
    try:
        return decode(evidence_text(proposal.evidence) or b"", EnrollApprover | RemoveApprover)  # type: ignore[arg-type]  # a union
    except MalformedError:
        return None


# ------------------------------------------------------------------------------------------ what voters sign


class Record(Form, frozen=True, tag="record"):
    """Base of signed statements. Cluster and epoch prevent replay in another one."""

    cluster: Digest
    epoch: Number


class Batch(Record, frozen=True, tag="batch"):
    """The signed part of a batch: RFC 6962 root, number (`size`) and bytes with disclosures (`length`)."""

    root: Digest
    size: Number
    length: Number


class Ballot(Record, frozen=True, tag="ballot"):
    """The signed part of a ballot: RFC 6962 root and number (`size`) of its votes."""

    root: Digest
    size: Number


class Close(Record, frozen=True, tag="close"):
    """The proposer's request to end a vote before its window closes."""

    proposal: Digest
    requested_by: RequestedBy = ""


class Relay(Record, frozen=True, tag="relay"):
    """A voter brings an approver's statement to be ordered. It waits in that voter's share, and the voter signs it
    again for a new epoch; so ordering knows nothing of approvers. The voter vouches for nothing in it.
    """

    statement: Statement


class Receipt(Record, frozen=True, tag="receipt"):
    """A report on carrying out an approved decision. `outcome` is succeeded, failed or partial."""

    proposal: Digest
    outcome: str
    detail: Text
    executed_ms: Number


class Rejoin(Record, frozen=True, tag="rejoin"):
    """A voter that lost its disk asks to be let back in; `incarnation` names its new disk."""

    incarnation: Digest


class VerdictRoot(Record, frozen=True, tag="verdictroot"):
    """The RFC 6962 root over `size` answers of a voter to requests for permits, numbered from `first` on.
    `interrupted`: the voter did not stop in good order, so answers after these may be lost.
    """

    first: Number
    size: Annotated[int, Meta(ge=1, le=2**32)]
    root: Digest
    interrupted: bool = False


class Propose(Record, frozen=True, tag="propose"):
    """PROPOSE: the coordinator of `view` proposes the block with hash `block` at `height`."""

    view: Number
    height: Number
    block: Digest


class Prepare(Record, frozen=True, tag="prepare"):
    """PREPARE: the signer has validated and executed the block, and prepares no other at this view and height.

    It names the hash instead of the header, so that a prepare certificate cannot be mistaken for a commit certificate.
    """

    view: Number
    height: Number
    block: Digest


class Suspect(Record, frozen=True, tag="suspect"):
    """SUSPECT: the signer complains about the coordinator of `view`, but may still vote in it."""

    view: Number


class Lock(Part, frozen=True):
    """The block and view of a prepare certificate."""

    view: Number
    block: Digest


class Timeout(Record, frozen=True, tag="timeout"):
    """TIMEOUT: the signer votes no more in `view`. `height` is its last committed block; `lock` is its highest prepare
    certificate for the next height.
    """

    view: Number
    height: Number
    lock: Lock | None = None


class NewView(Record, frozen=True, tag="newview"):
    """NEW-VIEW: the coordinator opens `view`, justified by the timeout certificate with digest `certificate`."""

    view: Number
    certificate: Digest


class HeadAttestation(Record, frozen=True, tag="headattestation"):
    """Up to `time_ms`, the signer had signed no COMMIT above this committed block.

    `epoch`, and its digest `voters`, are those after the block: they differ from its header's if it ended an epoch.
    """

    voters: Digest
    height: Number
    block: Digest
    time_ms: Number


class Header(Form, frozen=True, tag="header"):
    """What a block commits to. The view is not in it: a block that is proposed again keeps its hash.

    `voters` is the digest of who is in its epoch, `commands` that of its commands; `entries` is the RFC 6962 root over
    the hashes of its audit entries; `size` and `head` are the length and the last hash of the audit chain after it,
    and `state` is the root of the list after it (`listing`).
    """

    cluster: Digest
    epoch: Number
    voters: Digest
    height: Number
    parent: Digest
    time_ms: Number
    commands: Digest
    entries: Digest
    size: Number
    head: Digest
    state: Digest

    @cached
    def hash(self) -> str:
        return digest_of(self)


class Commit(Form, frozen=True, tag="commit"):
    """COMMIT: the signer is locked on this block. A quorum of these makes it final and cosigns the record up to it."""

    header: Header
    view: Number

    @property
    def cluster(self) -> str:
        return self.header.cluster

    @property
    def epoch(self) -> int:
        return self.header.epoch

    @property
    def height(self) -> int:
        return self.header.height

    @property
    def block(self) -> str:
        return self.header.hash


Signable = (
    Batch
    | Ballot
    | Close
    | Receipt
    | Relay
    | VerdictRoot
    | Rejoin
    | Propose
    | Prepare
    | Commit
    | Suspect
    | Timeout
    | NewView
    | HeadAttestation
)

if TYPE_CHECKING:  # "Signed" alone is of any of these
    R = typing_extensions.TypeVar("R", bound=Signable, default=Signable, covariant=True)
    Q = typing_extensions.TypeVar(
        "Q", bound=Prepare | Commit | HeadAttestation, default=Prepare | Commit, covariant=True
    )
    L = typing_extensions.TypeVar("L", bound=Proposal | Vote, default=Proposal | Vote, covariant=True)
else:
    R = TypeVar("R", bound=Signable)
    Q = TypeVar("Q", bound=Prepare | Commit)  # what is read where no kind is named: never FRESH
    L = TypeVar("L", bound=Proposal | Vote)

S = TypeVar("S", bound=Signable)
T = TypeVar("T", bound=Prepare | Commit)


class Signed(Form, Generic[R], frozen=True, tag="signed"):
    """One record, who signed it, and the signature. `Signed[Commit]` is read only where the record is a COMMIT."""

    record: R
    signer: Name
    signature: Signature

    @classmethod
    def by(cls, signer: str, key: Signer, record: S) -> Signed[S]:
        """Sign a record."""
        return Signed(record, signer, key.sign(message_of(record)))

    def verifies(self, public_key: bytes) -> bool:
        """Whether the signature is one of this key over the record."""
        return verify(public_key, self.signature, message_of(self.record))


class QuorumCertificate(Form, Generic[Q], frozen=True, tag="quorumcertificate"):
    """A PREPARE, COMMIT or FRESH with the signatures of a commit quorum, by signer. Anyone can verify it."""

    record: Q
    signatures: Annotated[dict[Name, Signature], Meta(min_length=1, max_length=MAX_VOTERS)]

    @property
    def statements(self) -> list[Signed[Q]]:
        """The individual signed statements."""
        return [Signed(self.record, signer, signature) for signer, signature in self.signatures.items()]

    @property
    def dsse(self) -> dict[str, Any]:
        """This certificate as a DSSE envelope, for other tools."""
        signatures = [{"keyid": name, "sig": b64encode(sig).decode()} for name, sig in self.signatures.items()]
        payload = b64encode(encode(self.record)).decode()
        kind = name_of(type(self.record))
        return {"payload": payload, "payloadType": payload_type_of(kind), "signatures": signatures}


def says(signed: Signed, kind: type[S]) -> TypeGuard[Signed[S]]:
    """Whether the record is of this kind. Does not verify the signature."""
    return isinstance(signed.record, kind)


def proves(certificate: QuorumCertificate, kind: type[T]) -> TypeGuard[QuorumCertificate[T]]:
    """Whether the certificate's record is of this kind. Does not verify the signatures."""
    return isinstance(certificate.record, kind)


class _SignedItems(Form, frozen=True, tag="signeditems"):
    """What batches and ballots have in common: a signed root, and the items below it."""

    if TYPE_CHECKING:
        statement: Signed[Batch | Ballot]

        @property
        def items(self) -> tuple[Any, ...]: ...

    @property
    def signer(self) -> str:
        return self.statement.signer

    @property
    def record(self) -> Batch | Ballot:
        return self.statement.record

    @cached
    def _tree(self) -> Tree:
        return _tree(self.items)

    @property
    def is_rooted(self) -> bool:
        """Whether the items match the signed root and count."""
        return (self.record.root, self.record.size) == (self._tree.root.hex(), len(self.items))

    def excerpt(self, index: int) -> InclusionProof[Any]:
        """One item with its path to the signed root."""
        path = tuple(node.hex() for node in self._tree.path(index))
        return InclusionProof(self.items[index], index, path, self.statement)


class SignedBatch(_SignedItems, frozen=True, tag="signedbatch"):
    """Proposals of one voter under one signature."""

    statement: Signed[Batch]
    proposals: Annotated[tuple[Proposal, ...], Meta(min_length=1, max_length=MAX_ITEMS)]

    @classmethod
    def by(cls, signer: str, key: Signer, cluster: str, epoch: int, proposals: tuple[Proposal, ...]) -> SignedBatch:
        """Sign `proposals` as one batch."""
        length = sum(proposal.length for proposal in proposals)
        record = Batch(cluster, epoch, _tree(proposals).root.hex(), len(proposals), length)
        return cls(Signed.by(signer, key, record), proposals)

    @property
    def items(self) -> tuple[Proposal, ...]:
        return self.proposals


class SignedBallot(_SignedItems, frozen=True, tag="signedballot"):
    """Votes of one voter under one signature."""

    statement: Signed[Ballot]
    votes: Annotated[tuple[Vote, ...], Meta(min_length=1, max_length=MAX_ITEMS)]

    @classmethod
    def by(cls, signer: str, key: Signer, cluster: str, epoch: int, votes: tuple[Vote, ...]) -> SignedBallot:
        """Sign `votes` as one ballot."""
        record = Ballot(cluster, epoch, _tree(votes).root.hex(), len(votes))
        return cls(Signed.by(signer, key, record), votes)

    @property
    def items(self) -> tuple[Vote, ...]:
        return self.votes


Ordered = SignedBatch | SignedBallot | Signed[Close | Receipt | Relay | VerdictRoot | Rejoin | NewView]
"""The commands that a block can hold, apart from `Equivocation`."""


class InclusionProof(Form, Generic[L], frozen=True, tag="inclusionproof"):
    """One item of a batch or ballot, proven by its path to the root that was signed."""

    item: L
    index: Number
    path: tuple[Digest, ...]
    signed: Signed[Batch | Ballot]

    @property
    def is_proven(self) -> bool:
        """Whether the path leads from the item to the signed root."""
        record = self.signed.record
        if not isinstance(record, Batch if isinstance(self.item, Proposal) else Ballot):
            return False
        try:
            root = root_from_path(self.item.line, self.index, record.size, [bytes.fromhex(node) for node in self.path])
        except ValueError:
            return False
        return root.hex() == record.root


class Block(Form, frozen=True, tag="block"):
    """A batch of commands at one height. They stay text until their digest is found to be that of the header.

    `attachments` are those of its commands, in order. The header does not cover them: a block has all of them until it
    is committed, and any or none afterwards.
    """

    header: Header
    text: Raw
    attachments: Annotated[tuple[Disclosure, ...], Meta(max_length=MAX_ATTACHMENTS)] = ()

    @staticmethod
    def text_of(commands: Iterable[bytes]) -> bytes:
        """The canonical JSON of a block's commands."""
        return b"[%b]" % b",".join(commands)

    @cached
    def is_whole(self) -> bool:
        """Whether `text` matches the header's digest. Check this before parsing `commands`."""
        return sha256(self.text).hexdigest() == self.header.commands

    @cached
    def commands(self) -> tuple[bytes, ...]:
        """Each as the canonical JSON of an `Ordered` or of evidence. Raises MalformedError."""
        return tuple(bytes(command) for command in decode(bytes(self.text), tuple[Raw, ...]))

    @property
    def hash(self) -> str:
        return self.header.hash

    @property
    def height(self) -> int:
        return self.header.height


# -------------------------------------------------------------------------------------------------------- audit entries


class Equivocation(Form, frozen=True, tag="equivocation"):
    """Proof of misbehaviour: two conflicting statements or votes, both signed by `accused`."""

    accused: Name
    first: Signed | InclusionProof[Vote]
    second: Signed | InclusionProof[Vote]


class Cast(Form, frozen=True, tag="cast"):
    """A ballot on record. `proposals` names, for each vote, the proposal on which it counted; "" where it did not."""

    ballot: SignedBallot
    proposals: tuple[str, ...]


class Counted(Part, frozen=True):
    """A vote in a tally, and the audit entry that has it."""

    value: str
    entry: Number


class CountedApproval(Part, frozen=True):
    """An approver's word in a tally, the audit entry that has it, and the key, which is then theirs on the list."""

    value: str
    entry: Number
    key: PublicKey


class Tally(Form, frozen=True, tag="tally"):
    """The decision on a proposal. `cause` is what ended the vote: settled, window, closed, expired, released (a release
    ended this proposed hold) or superseded (a conflicting membership change was approved first).

    `votes` are as signed; `excluded` names those that count as abstentions, each with the evidence against its voter.
    Weights are whole numbers, the threshold an exact fraction. `proposed_ms` is the block time of the proposal. `close`
    is the proposer's wish to end the vote, where that is the cause.
    """

    proposal: Digest
    decision: str
    cause: str
    proposed_ms: Number
    approve_count: Number
    reject_count: Number
    abstain_count: Number
    total_voters: Number
    quorum_required: Number
    quorum_met: bool
    approve_weight: Number
    reject_weight: Number
    threshold_used: str
    is_critical: bool
    votes: dict[Name, Counted]
    excluded: dict[Name, Number] = {}  # noqa: RUF012  # msgspec makes a new one for each
    close: Signed[Close] | None = None
    approvals: dict[Name, CountedApproval] = {}  # noqa: RUF012  # as above


class Change(Form, frozen=True, tag="change"):
    """A change of the epoch: of voters, executors or rules. `change` is the evidence of the proposal that approved
    it.
    """

    proposal: Digest
    change: Raw


class Founding(Form, frozen=True, tag="founding"):
    """The data of entry 0: the cluster's id."""

    cluster: Digest


Data = Founding | InclusionProof[Proposal] | Cast | Tally | Signed | Equivocation | Change


class Entry(Part, frozen=True):
    """One event of the audit chain. Its hash covers every field, and so all that came before.

    `data` is what somebody signed, with the signature beside it, or what every node computes. `timestamp` is the
    block's time in seconds, `proposal_id` and `actor_id` are empty where there is none.
    """

    sequence: Number
    event_type: str
    proposal_id: str
    actor_id: str
    data: Data
    timestamp: int | float
    prev_hash: str

    @cached
    def line(self) -> bytes:
        """Its canonical JSON: what is hashed, stored and exported."""
        return encode(self)

    @cached
    def hash(self) -> str:
        return sha256(self.line).hexdigest()

    @property
    def time_ms(self) -> int:
        """The time of its block."""
        return round(self.timestamp * 1000)


def seconds(time_ms: int) -> int | float:
    """Milliseconds as an entry's timestamp. Whole seconds become an int, since RFC 8785 writes 1.0 as 1."""
    return time_ms / 1000 if time_ms % 1000 else time_ms // 1000


def message_of(record: Signable | _Personal) -> bytes:
    """The bytes that a signature over a record covers."""
    return signing_input(name_of(type(record)), record)


def _tree(items: tuple[Leaf, ...]) -> Tree:
    return Tree([item.leaf for item in items])
