"""Parses the parts of an audit entry that arrive untyped: the data from a node, and a governance change."""

from __future__ import annotations

from typing import cast

from replication._util.codec import decode, encode
from replication._util.errors import MalformedError
from replication.api.messages.audit import EntryInfo
from replication.errors import ResponseError
from replication.protocol.schema.audit_chain import (
    ApprovedChange,
    AuditEventType,
    Data,
    Entry,
    seconds,
)
from replication.protocol.schema.epochs import Approvable


def read_entry(entry_info: EntryInfo) -> Entry:
    """Convert a node's `EntryInfo` to a typed audit entry, or raise `ResponseError` if its data is malformed."""
    try:
        # mypy rejects a union as type[T].
        data = cast("Data", decode(encode(entry_info.data), Data))  # type: ignore[arg-type]
        event_type = AuditEventType(entry_info.event_type)
    except (MalformedError, ValueError) as error:
        raise ResponseError(f"the node returned a malformed audit entry {entry_info.sequence}: {error}") from error
    return Entry(
        entry_info.sequence,
        event_type,
        entry_info.proposal_id,
        entry_info.actor_id,
        data,
        seconds(entry_info.time_ms),
        entry_info.prev_hash,
    )


def read_change(change: ApprovedChange) -> Approvable:
    """Parse the governance change in an audit entry, or raise `MalformedError` if it is invalid."""
    # mypy rejects a union as type[T].
    return cast("Approvable", decode(bytes(change.change), Approvable))  # type: ignore[arg-type]
