"""The list as it is published: one head that changes, and files that are named by their digests.

    head.json                 the newest commit certificate and FRESH, and the digest of the epochs' links
    epochs-SHA256.json        those links (`EpochChain`)
    digests-ROOT.json         the digests of the 256 buckets; ROOT is `Header.state`
    bucket-SHA256.json        the items of one bucket, or the digests of the buckets into which it is split
    restriction-SHA256.json   the evidence of a restrict that holds

Each file is checked against the one that names it, and the head against the genesis file, so whoever carries them is
trusted with nothing. A carrier can only withhold what is newer: the reader must limit the age of what it accepts.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from replication._util.codec import Digest, Form
from replication.schema.epochs import Epoch
from replication.schema.records import Commit, HeadAttestation, Header, QuorumCertificate
from replication.schema.status_list import BUCKETS, EMPTY, MAX_BUCKET_ITEMS, Item, Split, root_of
from replication.verify.epochs import EpochChain
from replication.verify.errors import read, require

HEAD_FILE: Final = "head.json"

IMMUTABLE_FILE: Final = re.compile(r"(epochs|digests|bucket|restriction)-([0-9a-f]{64})\.json")

_MAX_BYTES: Final = {
    HEAD_FILE: 32 * 1024,  # two certificates of the largest cluster
    "digests": 67 * BUCKETS + 1,
    "restriction": 65 * 1024,  # the largest evidence, with its salt
    "bucket": MAX_BUCKET_ITEMS * 8 * 1024,  # the largest item is an approver with all devices and places
    "epochs": 16 * 1024 * 1024,  # thousands of changes of voters
}


class StatusListHead(Form, frozen=True, tag="statuslisthead"):
    """`head.json`. `commit` is None until the cluster has committed a block: its list is empty then."""

    epochs: Digest
    commit: QuorumCertificate[Commit] | None = None
    fresh: QuorumCertificate[HeadAttestation] | None = None


@dataclass(frozen=True, slots=True)
class StatusListReport:
    """What a head proves: at `time_ms` the newest block had this height and list, and these were the voters."""

    epoch: Epoch
    height: int
    time_ms: int
    root: str

    @property
    def rank(self) -> tuple[int, int, int]:
        """Greater for a newer list. The epoch comes first, since retired keys can sign any height."""
        return self.epoch.number, self.height, self.time_ms


def file_name(kind: str, digest: str) -> str:
    """The name of an immutable file."""
    return f"{kind}-{digest}.json"


def max_bytes(name: str) -> int:
    """How much of the file with this name a reader takes at most."""
    return _MAX_BYTES[name.partition("-")[0]]


def check_file(name: str, raw: bytes) -> bytes:
    """Return `raw` if it is what the name of an immutable file says. Raises VerificationError."""
    kind = name.partition("-")[0]
    digest = root_of(read_digests(raw)) if kind == "digests" else sha256(raw).hexdigest()
    require(name == file_name(kind, digest), f"{name} does not have the digest that names it")
    return raw


def read_head(raw: bytes) -> StatusListHead:
    """Parse a head, without verifying it. Raises VerificationError."""
    return read(raw, StatusListHead, f"{HEAD_FILE}: ")


def read_digests(raw: bytes) -> tuple[str, ...]:
    """Parse the digests of the buckets. Raises VerificationError."""
    digests = read(raw, tuple[Digest, ...], "the digests of the buckets: ")
    require(len(digests) == BUCKETS, f"a list has {BUCKETS} buckets, not {len(digests)}")
    return digests


def read_bucket(raw: bytes) -> tuple[Item, ...] | Split:
    """Parse a bucket. Raises VerificationError."""
    return read(raw, Split, "a bucket: ") if raw.startswith(b"{") else read(raw, tuple[Item, ...], "a bucket: ")


def verify_head(head: StatusListHead, known: EpochChain) -> StatusListReport:
    """Verify a head. `known` has the links that it names, and all that were proven before. Raises VerificationError."""
    header = None if head.commit is None else known.check_commit(head.commit)
    if known.ends:
        is_current = header is not None and header.height >= known.ends[-1].height
        require(is_current, f"the list is from before epoch {known.latest.number}, which is known to have begun")
    fresh_ms = 0 if head.fresh is None else _check_fresh(head.fresh, header, known)
    if header is None:
        require(head.fresh, "no quorum has signed a list yet")
        return StatusListReport(known.latest, 0, fresh_ms, EMPTY.root)
    return StatusListReport(known.latest, header.height, max(header.time_ms, fresh_ms), header.state)


def _check_fresh(certificate: QuorumCertificate[HeadAttestation], header: Header | None, known: EpochChain) -> int:
    fresh = certificate.record
    latest = known.latest
    is_about_it = fresh.height == 0 if header is None else fresh.block == header.hash
    require(is_about_it, "FRESH is about another block than the commit certificate")
    # Only those who would sign the next block can say that there is none. The digest also exposes a withheld link.
    is_current = fresh.epoch >= latest.number and fresh.voters == latest.digest
    require(is_current, f"FRESH is not of the voters of epoch {latest.number}, the newest that is proven")
    known.check_quorum(certificate, "FRESH")
    return fresh.time_ms
