"""What a node reports to `acp doctor` about its archives, and about the proposals that the ledger would refuse.

Both are problems that a node's status does not show. An archive is the file to which a node exports old blocks before
it deletes them. A `LedgerRefusal` comes from a dry run, in which the node tests whether it could make a proposal for
each `Operation`. The node sends both in its answer to the permit probe (`tool_calls.permits.PermitProbe`).
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

from replication._util.codec import Number
from replication.protocol.schema.fields import Text

MAX_LISTED_ARCHIVES: Final = 256


class ArchiveGap(Struct, frozen=True):
    """The heights of the first and the last of some consecutive blocks of which a node has never had an archive."""

    first: Number
    last: Number


class ArchiveHealth(Struct, frozen=True):
    """The state of a node's archive directory."""

    directory: str
    problem: str = ""
    """Why the node cannot write an archive, and the fix. Empty if there is no problem."""
    used_bytes: Number = 0
    room_bytes: Number = 0
    days_left: Number | None = None
    """The days until the directory is full at the current rate, or None if that is unknown or never happens."""
    files: Annotated[tuple[str, ...], Meta(max_length=MAX_LISTED_ARCHIVES)] = ()
    """The names of the newest archives."""
    gaps: Annotated[tuple[ArchiveGap, ...], Meta(max_length=MAX_LISTED_ARCHIVES)] = ()
    expired: Number = 0
    """The number of archives with blocks that are older than `evidence_retention_days`."""
    damaged: Annotated[tuple[str, ...], Meta(max_length=MAX_LISTED_ARCHIVES)] = ()
    """The names of the archives that cannot be read or fail their checksums."""


class Operation(StrEnum):
    """Something that a working cluster must be able to propose."""

    REVIEWS = "reviews"
    """A tool call that waits for approvers."""
    PROPOSALS = "proposals"
    """A restriction from a client with a TLS certificate."""
    AUTOMATIC_HOLDS = "automatic holds"
    HOLDS = "holds"
    """A quarantine or a restriction on the local socket."""
    GOVERNANCE = "governance changes"
    """A change of the voting rules on the local socket."""


class LedgerRefusal(Struct, frozen=True):
    """The ledger's refusal of a test proposal. Without a `client` or an `agent`, it applies to everyone."""

    operation: Text
    reason: Text
    message: Text
    client: Text = ""
    agent: Text = ""
