"""Reads the approved calls from which a voter rebuilds the totals of its limits (PROTOCOL.md §19).

A total that silently omits a call would let a limit be exceeded. Every gap in the history therefore appears as a call
without a proposal or without evidence.
"""

from __future__ import annotations

from dataclasses import dataclass

from replication.schema.records import Disclosure, Proposal
from replication.storage.database import Store


@dataclass(frozen=True, slots=True)
class ApprovedCall:
    """A tool call that the audit log records as approved.

    Attributes:
        number: The number of the call's proposal.
        tally: The sequence number of the audit entry that approved the call.
        approved_ms: The block time of the approval, lowered to the time of each later clock repair.
        proposal: The proposal, or None if it is archived. Any earlier call may then be missing altogether.
        disclosure: The evidence, or None if it is archived, erased or not fetched yet.
    """

    number: int
    tally: int
    approved_ms: int
    proposal: Proposal | None = None
    disclosure: Disclosure | None = None


def approved_calls(store: Store, since_ms: int, after: int = 0, limit: int = 256) -> list[ApprovedCall]:
    """Return one page of the calls that were approved at or after a time, in the order of their approval.

    Args:
        store: The node's database.
        since_ms: The earliest block time.
        after: The `tally` of the last call of the previous page.
        limit: The maximum number of calls. Only the last page has fewer.
    """
    # The times never decrease, so a page reads only its own rows.
    first = "SELECT tally FROM proposals WHERE approved_ms >= ? ORDER BY approved_ms, tally LIMIT 1"
    query = (
        "SELECT number, entry, tally, approved_ms FROM proposals INDEXED BY approved_calls "  # noqa: S608  # constants
        f"WHERE approved_ms IS NOT NULL AND tally >= MAX(?, ({first})) ORDER BY tally LIMIT ?"
    )
    return [_read(store, *row) for row in store.query(query, after + 1, since_ms, limit)]


def _read(store: Store, number: int, entry: int, tally: int, approved_ms: int) -> ApprovedCall:
    if tally < store.base.size and not ((record := store.record(number)) and record.is_counted):
        return ApprovedCall(number, tally, approved_ms)
    return ApprovedCall(number, tally, approved_ms, store.proposal_of(entry), store.disclosures.get(number))
