"""Blocks, and the statements with which the voters agree on them and replace a coordinator.

The coordinator signs a `Propose`, and each voter signs a `Prepare` and then a `Commit`. If the coordinator fails, the
voters sign a `Suspect` and a `Timeout`, and its successor signs a `NewView`. `replication.protocol.ordering` has the
rules for signing them.

A block orders *commands*, which are signed requests such as a batch of proposals or of votes. A *view* is the numbered
period in which one coordinator leads. A *disclosure* is the evidence of a proposal, which travels beside the signed
data so that it can be erased later.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256
from typing import Annotated, Final

from msgspec import Meta, Raw

from replication._util.codec import CanonicalStruct, Digest, Number, TaggedStruct, cached, decode, digest_of
from replication.protocol.schema.evidence import Disclosure
from replication.protocol.schema.fields import Record

GENESIS_PARENT: Final = "0" * 64
"""The parent hash of block 0."""

MAX_ATTACHMENTS: Final = 4096
"""The maximum number of disclosures attached to a block. More proposals with evidence would exceed the block size."""


class Header(TaggedStruct, frozen=True, tag="header"):
    """A block header, which commits to the block's commands, audit entries and resulting status list.

    The header omits the view, so a block that is proposed again keeps its hash.

    Attributes:
        voters: The digest of the block's epoch (`Epoch.digest`).
        commands: The SHA-256 of the block's commands.
        entries: The RFC 6962 root over the hashes of the block's audit entries.
        size: The number of entries in the audit log after the block.
        head: The hash of the last audit entry after the block.
        state: The root of the status list after the block.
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


class Block(TaggedStruct, frozen=True, tag="block"):
    """A block header with the commands that the block orders.

    The commands stay unparsed in `text` until their digest has been checked against the header.

    `attachments` holds the disclosures of the commands, in order. The header does not cover them. A block must have all
    of its attachments until it is committed; afterward any of them may be erased.
    """

    header: Header
    text: Raw
    attachments: Annotated[tuple[Disclosure, ...], Meta(max_length=MAX_ATTACHMENTS)] = ()

    @staticmethod
    def text_of(commands: Iterable[bytes]) -> bytes:
        """Return the canonical JSON array of already encoded commands."""
        return b"[%b]" % b",".join(commands)

    @cached
    def is_whole(self) -> bool:
        """Whether the block's encoded commands (`text`) match the digest in the block header.

        Check this before parsing `commands`.
        """
        return sha256(self.text).hexdigest() == self.header.commands

    @cached
    def commands(self) -> tuple[bytes, ...]:
        """The block's commands, each as the canonical JSON of an `Ordered` command or an `Equivocation`.

        Raises:
            MalformedError: `text` is not a canonical JSON array.
        """
        return tuple(bytes(command) for command in decode(bytes(self.text), tuple[Raw, ...]))

    @property
    def hash(self) -> str:
        return self.header.hash

    @property
    def height(self) -> int:
        return self.header.height


class Propose(Record, frozen=True, tag="propose"):
    """PROPOSE: the coordinator of `view` proposes the block with hash `block` at `height`."""

    view: Number
    height: Number
    block: Digest


class Prepare(Record, frozen=True, tag="prepare"):
    """PREPARE: a replica's first-phase vote for a block that it has validated and executed.

    The signer prepares no other block at this view and height.

    The record contains the block hash instead of the header, so that a prepare certificate cannot be mistaken for a
    commit certificate.
    """

    view: Number
    height: Number
    block: Digest


class Commit(TaggedStruct, frozen=True, tag="commit"):
    """COMMIT: a replica's second-phase vote for a block, sent after a quorum has prepared the block.

    The signer is locked on the block.

    A quorum of COMMIT signatures makes the block final and cosigns the audit log up to the block.
    """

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


class Suspect(Record, frozen=True, tag="suspect"):
    """SUSPECT: the signer suspects that the coordinator of `view` has failed, but may still vote in that view."""

    view: Number


class Lock(CanonicalStruct, frozen=True):
    """The block that a replica is locked on, and the view in which a quorum prepared that block."""

    view: Number
    block: Digest


class Timeout(Record, frozen=True, tag="timeout"):
    """TIMEOUT: the signer has stopped voting in `view`.

    `height` is the signer's last committed block, and `lock` is its highest prepare certificate for the next height.
    """

    view: Number
    height: Number
    lock: Lock | None = None


class NewView(Record, frozen=True, tag="newview"):
    """NEW-VIEW: the new coordinator's announcement that `view` has started.

    `certificate` is the digest of the timeout certificate that justifies the view.
    """

    view: Number
    certificate: Digest


class HeadAttestation(Record, frozen=True, tag="headattestation"):
    """A voter's attestation that a committed block was still the newest block at `time_ms`.

    Precisely, the voter had signed no COMMIT for a higher block up to that time.

    `epoch` and its digest `voters` describe the state after the block. They differ from the values in the block's
    header if the block ended an epoch.
    """

    voters: Digest
    height: Number
    block: Digest
    time_ms: Number
