"""Follows the cluster's decisions in the order of the audit log, for `acp audit stream`.

A decision certificate proves what was decided, but not that no other decision came before it. The order of the
decisions therefore comes from f + 1 matching voters, and their content from verified decision certificates.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from replication._util.grouping import group_by_key
from replication.api.client import AsyncClient
from replication.api.messages.audit import EntryPage, ListEntriesRequest
from replication.api.messages.voting import GetCertificateRequest
from replication.errors import OperatorError, UnavailableError, VerificationError
from replication.history.decisions import VerifiedDecision
from replication.protocol.schema.audit_chain import AuditEventType
from replication.protocol.verify.certificate import (
    claimed_block,
)
from replication.protocol.verify.epochs import EpochChain
from replication.ui.activity.voters import VoterPanel

PAGE_SIZE: Final = 100

POLL_SECONDS: Final = 1.0


ArchiveReader = Callable[[EpochChain, range], tuple[range, list[VerifiedDecision]]]
"""A blocking function that returns the first part of a range of sequence numbers that it has, and its decisions."""


class _TallyId(NamedTuple):
    """The identity of the audit entry that decides a proposal."""

    sequence: int
    hash: str
    proposal_id: str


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
    end = None
    while True:
        panel = VoterPanel(client)
        pages = await _read_pages(client, panel, start)
        if (resumed := panel.epochs.resume_at(start, repaired)) < start:
            start, end = resumed, None
            continue
        repaired = panel.epochs.latest.repaired
        if all(page.audit_size < start for page in pages.values()):
            raise UnavailableError(
                f"No reachable voter has audit entry {start - 1}, which the cursor has passed. Check acp status. If "
                "the only voter came back from a disk snapshot, repair it with acp node restore."
            )
        max_faulty = panel.epochs.latest.max_faulty
        if end is None:  # Skip the f largest sizes, which faulty voters could have inflated.
            end = sorted((page.audit_size for page in pages.values()), reverse=True)[max_faulty]
        # More than f voters must report a gap. The pages of fewer are ignored, because they may omit tallies.
        archived = sorted((page.archived_size for page in pages.values()), reverse=True)[max_faulty]
        if start < archived:
            found, decisions = range(archived, archived), list[VerifiedDecision]()
            if read_archive is not None:
                found, decisions = await asyncio.to_thread(read_archive, panel.epochs.copy(), range(start, archived))
            if start < found.start:
                yield range(start, found.start)
            for decision in decisions:
                yield decision
            start = found.stop
            continue
        confirmed = _confirmed_tallies(
            {name: page for name, page in pages.items() if page.archived_size <= start}, max_faulty
        )
        for tally in confirmed:
            yield await _fetch_decision(panel, tally)
            start = tally.sequence + 1
        if not is_following and (not confirmed or start >= end):
            return
        if not confirmed:
            await asyncio.sleep(POLL_SECONDS)


async def _read_pages(client: AsyncClient, panel: VoterPanel, start: int) -> dict[str, EntryPage]:
    """Return each voter's next page of tallies, by voter ID. At most f of the current voters are missing."""

    async def read_page(voter: str) -> EntryPage:
        page = await panel.call(voter, ListEntriesRequest(start, PAGE_SIZE, AuditEventType.TALLY))
        # Every voter is asked, so that no voter can conceal a change of the voters.
        await client.epoch(node=voter)
        return page

    pages = await panel.ask(read_page)
    epoch = panel.epochs.latest
    if len(pages) < epoch.n - epoch.max_faulty:
        raise UnavailableError(f"Only {len(pages)} of {epoch.n} voters listed the decisions. Check acp status.")
    return pages


def _confirmed_tallies(pages: Mapping[str, EntryPage], max_faulty: int) -> list[_TallyId]:
    """Return the longest sequence of tallies with which more than f pages start.

    One of these pages is from a correct voter, so the sequence omits no tally.
    """
    confirmed: list[_TallyId] = []
    voters = list(pages)
    while True:
        reporters = group_by_key(
            (_TallyId(entry.sequence, entry.hash, entry.proposal_id), voter)
            for voter in voters
            for entry in pages[voter].items[len(confirmed) : len(confirmed) + 1]
        )
        tally = next((tally for tally, matching in reporters.items() if len(matching) > max_faulty), None)
        if tally is None:
            return confirmed
        confirmed.append(tally)
        voters = reporters[tally]


async def _fetch_decision(panel: VoterPanel, tally: _TallyId) -> VerifiedDecision:
    """Return a tally's decision from any valid decision certificate. All voters are asked, so none can delay it."""
    certificates = await panel.ask(lambda voter: panel.call(voter, GetCertificateRequest(tally.proposal_id)))
    for voter, certificate in certificates.items():
        with suppress(VerificationError, OperatorError):  # A newer protocol is reported below.
            panel.epochs.report(voter, [claimed_block(certificate.text.encode())])
            decision = VerifiedDecision.of(certificate.text, panel.epochs)
            if decision.report.entry_hash == tally.hash:
                return decision
    panel.epochs.require_supported()
    raise UnavailableError(f"No voter sent a valid decision certificate of {tally.proposal_id}. Check acp status.")
