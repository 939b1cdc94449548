"""The sizes that the quotas charge for audit entries (PROTOCOL.md §17.3).

All nodes must agree on whether a quota has room, so no node can measure its own database. These formulas instead give
an upper bound on the disk space, from the length of an entry's canonical JSON. A proposal *prepays* its votes and its
tally, which means that it is accepted only if there is room for them too, so a full quota cannot block its decision.

All values are in bytes, and `n` is the number of voters. The formulas follow the tables of `node.storage.database` and
SQLite's file format (sqlite.org/fileformat.html). `tests/unit/protocol/ledger/test_sizes.py` compares them with a
database.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache, lru_cache
from typing import Final

from replication._util.limits import MAX_TEXT
from replication.protocol.schema.evidence import SaltedDigest
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.proposals import Proposal, Vote

PAGE_BYTES: Final = 4096

ENTRY_FIELDS_BYTES: Final = 320
"""The most that the fields of an audit entry add to its data."""

ENVELOPE_BYTES: Final = 1024
"""The most that an audit entry adds to its items: its own fields, and a signed statement."""

PROOF_BYTES: Final = 576
"""The length of the longest Merkle path from a proposal to the root of its batch."""

VOTE_ID_BYTES: Final = 25
"""The most that a ballot's audit entry adds to each vote: the ID of the proposal, and separators."""

LONGEST_VOTE_ENTRY: Final = ENVELOPE_BYTES + VOTE_ID_BYTES + 320 + 6 * MAX_TEXT
"""The length of the longest entry with one vote. JSON takes up to six bytes for a character of the reason."""

REVOCATION_ENTRY: Final = 1280
"""The length of the longest entry with the revocation of a grant."""

_KNOWN_LENGTHS: Final = 1024

_INDEX_BYTES: Final = 256
"""The index rows of one entry. For an approver's vote, which has fewer of them, this also covers its tally item."""


@lru_cache(maxsize=_KNOWN_LENGTHS)
def row_bytes(length: int) -> int:
    """Return the most that an appended row takes. SQLite leaves the rest of a page unused if the row does not fit."""
    return length + length // 64 + min(length, PAGE_BYTES) + 64


@lru_cache(maxsize=_KNOWN_LENGTHS)
def entry_bytes(length: int) -> int:
    """Return the size of an audit entry: its row, its index rows, and its command in the block."""
    return row_bytes(length) + _INDEX_BYTES + length


def header_length(n: int) -> int:
    """Return the length of the longest block header together with its commit certificate."""
    return 1536 + 160 * n


def index_bytes(target: str) -> int:
    """Return the size of the index rows of a proposal with the given target."""
    return 1024 + 4 * len(target)


@cache
def block_bytes(n: int) -> int:
    """Return the size of a block without its commands: the header, the commit certificate and a partly used page."""
    return header_length(n) + PAGE_BYTES


@lru_cache(maxsize=_KNOWN_LENGTHS)
def alone_bytes(length: int, n: int) -> int:
    """Return the size of an audit entry that is the first of its block, and therefore also pays for the block."""
    return entry_bytes(length) + block_bytes(n)


def proposal_bytes(proposal: Proposal, n: int) -> int:
    """Return the size of what a proposal stores besides its entry: evidence, index rows, and an approval's effects.

    An approval adds a hold and a pending action to the status list. For a governance change, it adds another entry and
    the proof of the epoch. A grant pays for its revocation, which therefore never needs room.
    """
    size = index_bytes(proposal.target)
    if isinstance(proposal.evidence, SaltedDigest):
        size += row_bytes(proposal.evidence.length)
    if proposal.kind is not ProposalKind.CALL:
        size += 3 * row_bytes(len(proposal.line))
    if proposal.kind is ProposalKind.GRANT:
        size += alone_bytes(REVOCATION_ENTRY, n)
    return size + block_bytes(n) if proposal.kind.is_change else size


def ballot_length(votes: Iterable[Vote]) -> int:
    """Return an upper bound on the length of the audit entry for a ballot."""
    return ENVELOPE_BYTES + sum([len(vote.line) + VOTE_ID_BYTES for vote in votes])


@cache
def prepaid_vote_bytes(n: int) -> int:
    """Return the most that a proposal pays for one voter's vote."""
    return alone_bytes(LONGEST_VOTE_ENTRY, n)


@cache
def prepaid_tally_bytes(n: int) -> int:
    """Return the most that a proposal pays for its tally. A tally can name each voter twice, and a close request."""
    return alone_bytes(2 * ENVELOPE_BYTES + 200 * n, n)


@cache
def deposit_bytes(n: int) -> int:
    """Return the space that an open proposal keeps free for its votes and its tally."""
    return n * prepaid_vote_bytes(n) + prepaid_tally_bytes(n)


def admission_bytes(proposal: Proposal, n: int) -> int:
    """Return the room that a new proposal needs: the highest possible size, and its deposit."""
    length = len(proposal.line) + ENVELOPE_BYTES + PROOF_BYTES
    return alone_bytes(length, n) + proposal_bytes(proposal, n) + deposit_bytes(n)
