"""The input of a report, from one node of a running cluster or from an audit log export."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from typing import Final

from replication._util.codec import encode
from replication._util.limits import MAX_PAGE_SIZE
from replication.admin.doctor import Observations, diagnose
from replication.api.messages import EntryInfo
from replication.client import AsyncClient, merge
from replication.errors import ResponseError
from replication.schema.epochs import Epoch
from replication.schema.genesis import Genesis
from replication.schema.records import AuditEventType
from replication.ui.console.health import assess
from replication.ui.console.report.page import LiveStatus, ReportInput
from replication.ui.console.report.summary import ReportData, build_report_data
from replication.ui.text.entries import HISTORY_EVENT_TYPES, ExportedEntries, read_entry
from replication.verify import verify_export

DEFAULT_ENTRIES: Final = 20_000
"""The number of recent audit entries that a report covers by default."""

MAX_HISTORY_ENTRIES: Final = 10_000
"""The maximum number of audit entries per type to read from before the report's range.

The limit is needed because a Byzantine node could send entries indefinitely.
"""

MAX_OPEN: Final = 50
"""The maximum number of open proposals whose missing votes are fetched, at one request per proposal."""


async def load_from_cluster(
    client: AsyncClient, observations: Observations, last: int, *, node: str | None = None, max_bytes: int | None = None
) -> ReportInput:
    """Build the input of a report from the unverified audit log of one node.

    Args:
        client: The client for the cluster.
        observations: The state of the nodes.
        last: The number of recent audit entries to include.
        node: The voter whose audit log to read. Defaults to the first node that responds.
        max_bytes: The maximum total size of the entries, or None for no limit.

    Raises:
        ResponseError: The node returned invalid entries, or more than `max_bytes`.
    """
    genesis = client.config.genesis
    status = await client.status(node=node)
    node = node or status.node_id
    head = await client.audit_head(node=node)
    start = max(0, head.audit_size - last)
    reader = _EntryReader(client, node, max_bytes)
    for event_type in HISTORY_EVENT_TYPES:
        await reader.read(range(start), event_type, MAX_HISTORY_ENTRIES)
    await reader.read(range(start, head.audit_size), "", last)
    data = await asyncio.to_thread(_summarize, reader.entries, None if genesis is None else genesis.epoch, start)
    open_ids = [proposal.id for proposal in data.proposals if proposal.state == "open"][-MAX_OPEN:]
    missing = {name: (await client.get_proposal(name, node=node)).missing for name in open_ids}
    epoch = None if genesis is None else await client.epoch(node=node)
    return ReportInput(
        name=status.name if genesis is None else genesis.name,
        cluster_id=status.cluster_id if genesis is None else genesis.cluster,
        generated_ms=time.time_ns() // 1_000_000,
        source=(
            f"This report uses the audit log of {node}, which was not verified (use acp audit "
            "report --from to verify an export). The status of each node is self-reported."
        ),
        data=data,
        head=head.audit_head,
        live=_live_status(observations, epoch),
        missing=missing,
    )


def load_from_export(lines: Iterable[bytes], genesis: Genesis, last: int) -> ReportInput:
    """Verify an audit log export, and build the input of a report from its `last` entries.

    Raises:
        VerificationError: The export is invalid.
    """
    entries = ExportedEntries(last)
    verified = verify_export(entries.watch(lines), genesis)
    return ReportInput(
        name=genesis.name,
        cluster_id=verified.cluster,
        generated_ms=time.time_ns() // 1_000_000,
        source=(
            f"This report uses an audit log export with {verified.size:,} entries, in which every signature, "
            "tally and commit was verified against the genesis file. A truncated export would also pass "
            "verification, so compare its head hash with the head hashes of several nodes."
        ),
        data=build_report_data(entries.entries, genesis.epoch, entries.start, entries.evidence),
        head=verified.head,
    )


class _EntryReader:
    """A collector of one node's audit entries, within a limit on their total size."""

    def __init__(self, client: AsyncClient, node: str, max_bytes: int | None) -> None:
        self.entries: list[EntryInfo] = []
        self._client = client
        self._node = node
        self._max_bytes = max_bytes
        self._bytes = 0

    async def read(self, sequences: range, event_type: str, limit: int) -> None:
        """Collect up to `limit` entries of one type, or of all types, among the given sequence numbers."""
        start = sequences.start
        while start < sequences.stop and limit > 0:
            page = await self._client.audit_entries(start, MAX_PAGE_SIZE, event_type=event_type, node=self._node)
            wanted = [entry for entry in page.items if entry.sequence in sequences][:limit]
            if not wanted:
                return
            self._charge(wanted)
            self.entries += wanted
            limit -= len(wanted)
            start = wanted[-1].sequence + 1

    def _charge(self, entries: Sequence[EntryInfo]) -> None:
        if self._max_bytes is None:
            return
        self._bytes += len(encode(entries))
        if self._bytes > self._max_bytes:
            raise ResponseError(
                f"The audit entries of {self._node} exceed {self._max_bytes >> 20} MiB. Export fewer entries, or run "
                "acp audit report --html FILE."
            )


def _summarize(entries: Iterable[EntryInfo], first_epoch: Epoch | None, start: int) -> ReportData:
    ordered = sorted(entries, key=lambda entry: entry.sequence)
    evidence = {entry.proposal_id: entry.evidence for entry in ordered if entry.event_type == AuditEventType.PROPOSE}
    return build_report_data(map(read_entry, ordered), first_epoch, start, evidence)


def _live_status(observations: Observations, epoch: Epoch | None) -> LiveStatus | None:
    if not observations.statuses:
        return None
    voters = [voter.id for voter in merge(observations.statuses).voters] if epoch is None else epoch.ids
    membership = observations.membership
    faulty = [] if membership is None else [voter.id for voter in membership.voters if voter.faulty]
    return LiveStatus(assess(voters, observations.statuses, faulty), diagnose(observations))
