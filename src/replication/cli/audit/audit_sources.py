"""The input of a report, from one node of a running cluster or from an audit log export."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from replication._util.limits import MAX_PAGE_SIZE
from replication._util.times import host_time_ms
from replication.admin.doctor.checks import Finding, Observations, diagnose
from replication.api.messages import EntryInfo, UnmetCondition
from replication.cli.audit.audit_summary import ReportData, build_report_data
from replication.client import AsyncClient, merge
from replication.schema.epochs import Epoch
from replication.schema.genesis import Genesis
from replication.schema.records import AuditEventType
from replication.ui.console.health import ClusterHealth, assess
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


@dataclass(frozen=True, slots=True)
class LiveStatus:
    """The self-reported state of a running cluster, and the findings of `acp doctor` about it."""

    health: ClusterHealth
    findings: Sequence[Finding]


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
        live: The state of the running cluster, or None for a report on an export.
        missing: The unmet requirements of each open proposal, by proposal ID.
    """

    name: str
    cluster_id: str
    generated_ms: int
    source: str
    data: ReportData
    head: str = ""
    live: LiveStatus | None = None
    missing: Mapping[str, Sequence[UnmetCondition]] = field(default_factory=dict)


async def load_from_cluster(client: AsyncClient, observations: Observations, last: int) -> ReportInput:
    """Build the input of a report from the unverified audit log of the first node that responds.

    Args:
        client: The client for the cluster.
        observations: The state of the nodes.
        last: The number of recent audit entries to include.

    Raises:
        ResponseError: The node returned invalid entries.
    """
    genesis = client.config.genesis
    status = await client.status()
    node = status.node_id
    head = await client.audit_head(node=node)
    start = max(0, head.audit_size - last)
    entries = []
    for event_type in HISTORY_EVENT_TYPES:
        entries += await _read_entries(client, node, range(start), event_type, MAX_HISTORY_ENTRIES)
    entries += await _read_entries(client, node, range(start, head.audit_size), "", last)
    data = _summarize(entries, None if genesis is None else genesis.epoch, start)
    open_ids = [proposal.id for proposal in data.proposals if proposal.state == "open"][-MAX_OPEN:]
    missing = {name: (await client.get_proposal(name, node=node)).missing for name in open_ids}
    epoch = None if genesis is None else await client.epoch(node=node)
    return ReportInput(
        name=status.name if genesis is None else genesis.name,
        cluster_id=status.cluster_id if genesis is None else genesis.cluster,
        generated_ms=host_time_ms(),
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
        generated_ms=host_time_ms(),
        source=(
            f"This report uses an audit log export with {verified.size:,} entries, in which every signature, "
            "tally and commit was verified against the genesis file. A truncated export would also pass "
            "verification, so compare its head hash with the head hashes of several nodes."
        ),
        data=build_report_data(entries.entries, genesis.epoch, entries.start, entries.evidence),
        head=verified.head,
    )


async def _read_entries(
    client: AsyncClient, node: str, sequences: range, event_type: str, limit: int
) -> list[EntryInfo]:
    """Return up to `limit` of a node's entries of one type, or of all types, among the given sequence numbers."""
    entries: list[EntryInfo] = []
    start = sequences.start
    while start < sequences.stop and len(entries) < limit:
        page = await client.audit_entries(start, MAX_PAGE_SIZE, event_type=event_type, node=node)
        wanted = [entry for entry in page.items if entry.sequence in sequences][: limit - len(entries)]
        if not wanted:
            break
        entries += wanted
        start = wanted[-1].sequence + 1
    return entries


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
