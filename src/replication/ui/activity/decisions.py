"""Follows the cluster's decisions in the order of the audit log, for `acp audit stream`.

A decision certificate proves what was decided, but not that no other decision came before it. The order of the
decisions therefore comes from a confirmed list, and their content from verified decision certificates.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import Final

from replication.api.client import AsyncClient
from replication.api.messages.audit import EntryInfo, ListEntriesRequest
from replication.errors import NotFoundError, ResponseError, UnavailableError, VerificationError
from replication.history.decisions import VerifiedDecision
from replication.protocol.schema.audit_chain import AuditEventType
from replication.protocol.verify.epochs import EpochChain

PAGE_SIZE: Final = 100

POLL_SECONDS: Final = 1.0


ArchiveReader = Callable[[EpochChain, range], tuple[range, list[VerifiedDecision]]]
"""A blocking function that returns the first part of a range of sequence numbers that it has, and its decisions."""


async def follow_decisions(
    client: AsyncClient,
    start: int = 0,
    *,
    is_following: bool = True,
    repaired: int = 0,
    read_archive: ArchiveReader | None = None,
) -> AsyncGenerator[VerifiedDecision | range, None]:
    """Yield every decision from the audit sequence number `start` on. To resume, pass `report.sequence + 1`.

    A range stands for archived audit entries that `read_archive` does not have. To resume after it, pass its `stop`.

    Without `is_following`, the iteration ends at about the length that the audit log had at its start.

    If the only voter of a cluster is restored from a backup, new entries reuse the sequence numbers of the lost ones.
    Each restore raises `Epoch.repaired`, so pass as `repaired` the value that applied when you reached `start`. If
    there has been a restore since, the iteration goes back to it, and so skips no new entry.

    Raises:
        UnavailableError: Too few voters responded. No decision was skipped, so the caller can resume.
        UsageError: The client has no genesis file.
    """
    epochs = client.epoch_chain()
    end = None
    while True:
        page = await client.call_confirmed(ListEntriesRequest(start, PAGE_SIZE, AuditEventType.TALLY))
        if (resumed := epochs.resume_at(start, repaired)) < start:
            start, end = resumed, None
            continue
        repaired = epochs.latest.repaired
        if page.audit_size < start:
            raise UnavailableError(
                f"No reachable voter has audit entry {start - 1}, which the cursor has passed. Check acp status. If "
                "the only voter came back from a disk snapshot, repair it with acp node restore."
            )
        if end is None:
            end = page.audit_size
        if start < (archived := page.archived_size):
            found, decisions = range(archived, archived), list[VerifiedDecision]()
            if read_archive is not None:
                found, decisions = await asyncio.to_thread(read_archive, epochs.copy(), range(start, archived))
            if start < found.start:
                yield range(start, found.start)
            for decision in decisions:
                yield decision
            start = found.stop
            continue
        for tally in page.items:
            yield await _fetch_decision(client, tally)
            start = tally.sequence + 1
        if not is_following and (not page.items or start >= end):
            return
        if not page.items:
            await asyncio.sleep(POLL_SECONDS)


async def _fetch_decision(client: AsyncClient, tally: EntryInfo) -> VerifiedDecision:
    """Return the decision of a tally, or raise `UnavailableError` so that the caller reads the list again."""
    problem = f"No voter sent a valid decision certificate of {tally.proposal_id}. Check acp status."
    try:
        certificate = await client.certificate(tally.proposal_id)
    except (NotFoundError, ResponseError, VerificationError) as error:  # It may have been archived just now.
        raise UnavailableError(problem) from error
    decision = VerifiedDecision.of(certificate.text, client.epoch_chain(), certificate.report)
    if decision.report.entry_hash != tally.hash:  # A restore of the only voter has reused the ID.
        raise UnavailableError(problem)
    return decision
