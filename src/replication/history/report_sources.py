"""Collects the audit entries for `acp audit report`, either from a running cluster or from exported files.

`load_from_cluster` reads one node's log without verifying it, and adds the current health of the cluster.
`load_from_exports` works offline, and verifies every file that it uses. Both return a `ReportInput`.

Nodes move old blocks into archives, so either source may lack the older part of the requested range. `_add_exports`
fills that part from the available archives, and whatever is still missing is reported as the *gap*.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from replication._util.limits import MAX_PAGE_SIZE, parse_proposal_id
from replication._util.times import host_time_ms
from replication.admin.doctor.checks import DoctorFinding, Observations, diagnose
from replication.admin.doctor.health import assess
from replication.api.client import AsyncClient
from replication.api.messages.audit import EntryInfo
from replication.api.messages.voting import UnmetCondition
from replication.consensus.model import Decision, ProposalStatus
from replication.errors import NotFoundError, VerificationError
from replication.history.collector import DECISION_EVENT_TYPES, HISTORY_EVENT_TYPES, CollectedEntries
from replication.history.entries import read_entry
from replication.history.files import naming, read_lines
from replication.history.summary import ReportData, build_report_data
from replication.node.storage.archives import Archive
from replication.protocol.schema.audit_chain import AuditEventType
from replication.protocol.schema.epochs import Epoch
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.export import ExportReport, verify_export

DEFAULT_ENTRIES: Final = 20_000
"""The number of recent audit entries that a report covers by default."""

MAX_HISTORY_ENTRIES: Final = 10_000
"""The maximum number of audit entries per type to read from before the report's range.

The limit is needed because a Byzantine node could send entries indefinitely.
"""

MAX_OPEN: Final = 50
"""The maximum number of open proposals whose missing votes are fetched, at one request per proposal."""


@dataclass(frozen=True, slots=True)
class ReportInput:
    """The data that a report presents.

    Attributes:
        name: The name of the cluster.
        cluster_id: The ID of the cluster.
        generated_ms: The creation time of the report, in milliseconds since the Unix epoch.
        source: A sentence that states where the data comes from and whether it was verified.
        data: The history computed from the audit log.
        head: The head hash of the audit log.
        can_decide: Whether the nodes report that they can decide. It is None for an export, or if no node responded.
        findings: The findings of `acp doctor` about the running cluster, or None in the same cases.
        missing: The unmet requirements of each open proposal, by proposal ID.
        gap: The number of entries in the report's range that are archived, and that no available archive has.
    """

    name: str
    cluster_id: str
    generated_ms: int
    source: str
    data: ReportData
    head: str = ""
    can_decide: bool | None = None
    findings: Sequence[DoctorFinding] | None = None
    missing: Mapping[str, Sequence[UnmetCondition]] = field(default_factory=dict)
    gap: int = 0


async def load_from_cluster(
    client: AsyncClient,
    observations: Observations,
    last: int,
    archives: Sequence[Archive],
    confirm: Callable[[EpochChain], None],
    warn: Callable[[str], None],
) -> ReportInput:
    """Build the input of a report from the unverified audit log of the first node that responds.

    Args:
        client: The client for the cluster.
        observations: The state of the nodes.
        last: The number of recent audit entries to include.
        archives: The archives that supply the entries which the node no longer has.
        confirm: A blocking function that proves archived blocks from a time when the cluster was so small that today's
            faulty voters could have forged their signatures. It is called only if the archives are needed.
        warn: A function that is told why an archive cannot be used.

    Raises:
        ResponseError: The node returned invalid entries.
        UpgradeNeededError: The cluster uses a protocol version that this release does not support.
    """
    genesis = client.epoch_chain().genesis
    node = (await client.status()).node_id
    head = await client.audit_head(node=node)
    try:
        epoch = await client.epoch(node=node)
    finally:  # A later epoch proof of a newer protocol may not parse.
        client.epoch_chain().require_supported()
    collected = await _collect(client, node, last, head.audit_size)
    if archives and _gap(collected, head.audit_size):
        await asyncio.to_thread(confirm, client.epoch_chain().copy())
    _add_exports(collected, archives, client.epoch_chain(), last, head.audit_size, warn)
    if archives and _gap(collected, head.audit_size):
        collected.still_open = {proposal.id async for proposal in client.list_proposals("open", node=node)}
        collected.still_due = await _due(client, node)
    data = build_report_data(collected, genesis)
    await _ask_about_archived_proposals(client, node, data)
    missing = {}
    for name in [proposal.id for proposal in data.proposals if proposal.state == "open"][-MAX_OPEN:]:
        with suppress(NotFoundError):  # It has been decided and archived meanwhile.
            missing[name] = (await client.get_proposal(name, node=node)).missing
    return ReportInput(
        name=genesis.name,
        cluster_id=genesis.cluster,
        generated_ms=host_time_ms(),
        source=(
            f"This report uses the audit log of {node}, which was not verified (use acp audit "
            "report --from to verify an export). The status of each node is self-reported."
        ),
        data=data,
        head=head.audit_head,
        can_decide=_can_decide(observations, epoch) if observations.statuses else None,
        findings=diagnose(observations) if observations.statuses else None,
        missing=missing,
        gap=_gap(collected, head.audit_size),
    )


def load_from_exports(
    exports: Sequence[Archive], known: EpochChain, last: int, warn: Callable[[str], None]
) -> ReportInput:
    """Build the input of a report from the `last` entries of sorted exports, and verify the exports that it uses.

    Raises:
        VerificationError: The newest export is invalid.
    """
    genesis = known.genesis
    *older, newest = sorted(exports, key=lambda export: export.last)
    entries, verified = _read_export(newest.path, known, last)
    # A checkpoint keeps every proposal that is open or awaits execution, with its tally and its receipts.
    kept = {entry.proposal_id for entry in entries.entries if entry.event_type == AuditEventType.PROPOSE}
    entries.still_open = entries.still_due = kept
    _add_exports(entries, older, known, last, verified.size, warn)
    return ReportInput(
        name=genesis.name,
        cluster_id=verified.cluster,
        generated_ms=host_time_ms(),
        source=(
            f"This report uses exports of an audit log with {verified.size:,} entries, in which every signature, "
            "tally and commit was verified against the genesis file. A truncated export would also pass "
            "verification, so compare its head hash with the head hashes of several nodes."
        ),
        data=build_report_data(entries, genesis),
        head=verified.head,
        gap=_gap(entries, verified.size),
    )


def _read_export(path: Path, known: EpochChain, last: int) -> tuple[CollectedEntries, ExportReport]:
    entries = CollectedEntries(last)
    with naming(path):
        return entries, verify_export(entries.watch(read_lines(path)), known.genesis, known)


def _add_exports(
    entries: CollectedEntries,
    exports: Sequence[Archive],
    known: EpochChain,
    last: int,
    size: int,
    warn: Callable[[str], None],
) -> None:
    """Fill the gaps below `size` from the newest exports. Another copy takes the place of a damaged file."""
    finished = set[tuple[int, int]]()  # The ranges of blocks of which one copy has been read.
    for export in sorted(exports, key=lambda export: export.last, reverse=True):
        if (export.first, export.last) in finished or not _gap(entries, size):
            continue
        try:
            found, verified = _read_export(export.path, known, last)
        except (OSError, VerificationError) as error:
            warn(str(error))
            continue
        if verified.size <= entries.start:
            return
        finished.add((export.first, export.last))
        entries.add((entry for entry in found.entries if entry.sequence < size), found.evidence)
        entries.epoch_numbers |= found.epoch_numbers


def _gap(entries: CollectedEntries, size: int) -> int:
    """Return how many entries of the report's range, which ends before `size`, have not been collected."""
    return size - entries.start - sum(entry.sequence >= entries.start for entry in entries.entries)


async def _collect(client: AsyncClient, node: str, last: int, size: int) -> CollectedEntries:
    """Read a node's `last` entries below `size`, and the earlier ones that explain them."""
    collected = CollectedEntries(last)
    start = collected.start = max(0, size - last)
    recent = await _read_entries(client, node, range(start, size), "", last)
    evidence = {entry.proposal_id: entry.evidence for entry in recent if entry.event_type == AuditEventType.PROPOSE}
    collected.add(map(read_entry, recent), evidence)
    # A node serves archived entries of these types only if it is asked for the type, so their range is the whole log.
    wanted = dict.fromkeys(HISTORY_EVENT_TYPES, range(size))
    tallies = (entry for entry in recent if entry.event_type == AuditEventType.TALLY)
    approved = {entry.proposal_id for entry in tallies if entry.data.get("decision") == Decision.APPROVED}
    if start and (earlier := approved - evidence.keys()):
        with suppress(NotFoundError):  # The proposal is archived.
            oldest = await client.get_proposal(min(earlier, key=parse_proposal_id), node=node)
            wanted |= dict.fromkeys(DECISION_EVENT_TYPES, range(oldest.entry, start))
    for event_type, sequences in wanted.items():
        found = await _read_entries(client, node, sequences, event_type, MAX_HISTORY_ENTRIES)
        collected.add(map(read_entry, found), {})
    collected.epoch_numbers = {proof.entry.sequence: proof.commit.record.epoch for proof in client.epoch_chain().proofs}
    return collected


async def _ask_about_archived_proposals(client: AsyncClient, node: str, data: ReportData) -> None:
    """Complete the approved proposals that were made before the node's checkpoint, whose entries it does not serve."""
    unknown = [item for item in data.proposals if item.state == "approved" and item.decided_ms and not item.action]
    due = await _due(client, node) if unknown else set()
    for history in unknown:
        with suppress(NotFoundError):  # Its tally has been archived meanwhile.
            info = await client.get_proposal(history.id, node=node)
            history.action, history.target, history.proposer = info.action, info.target, info.proposer_id
            is_executed = info.status == ProposalStatus.EXECUTED
            history.is_applied |= is_executed and all(receipt.outcome != "succeeded" for receipt in info.receipts)
            history.is_superseded = info.action == "terminate" and not is_executed and history.id not in due


async def _due(client: AsyncClient, node: str) -> set[str]:
    return {proposal.id async for proposal in client.list_proposals(unconfirmed=True, node=node)}


async def _read_entries(
    client: AsyncClient, node: str, sequences: range, event_type: str, limit: int
) -> list[EntryInfo]:
    """Return up to `limit` of a node's entries of one type, or of all types, among the given sequence numbers."""
    entries: list[EntryInfo] = []
    start = sequences.start
    while start < sequences.stop and len(entries) < limit:
        page_size = min(MAX_PAGE_SIZE, sequences.stop - start)
        page = await client.audit_entries(start, page_size, event_type=event_type, node=node)
        wanted = [entry for entry in page.items if entry.sequence in sequences][: limit - len(entries)]
        if not wanted:
            break
        entries += wanted
        start = wanted[-1].sequence + 1
    return entries


def _can_decide(observations: Observations, epoch: Epoch) -> bool:
    membership = observations.membership
    faulty = [] if membership is None else [voter.id for voter in membership.voters if voter.faulty]
    return assess(epoch.ids, observations.statuses, faulty).can_decide
