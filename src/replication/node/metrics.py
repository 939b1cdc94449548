"""What a node tells a monitoring system: Prometheus metrics, made when they are asked for.

The work of ordering pays nothing for them: a scrape reads the state and the totals that a node keeps anyway,
and its cost does not grow with history. Names end in the unit, counters in `_total`, as the Prometheus
conventions have it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from cryptography import x509
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    InfoMetricFamily,
    Metric,
)

from replication import __version__
from replication.api import ClusterStatus, Summary
from replication.consensus import VoteValue
from replication.identity import keys
from replication.node.calls import CallMeter
from replication.node.counters import Totals
from replication.node.peers import SendQueue

STATES: Final = ("approved", "rejected", "no_quorum", "expired")


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Everything that a scrape shows. `certificates` are PEM by name; `queues` hold what waits for each other member.
    `awaited` are the open proposals on which this member has not voted: when each was made, and when it ends.
    """

    status: ClusterStatus
    summary: Summary
    faulty: frozenset[str]
    executors: int
    counters: Totals
    inbox: int
    refused: Counter[str]
    certificates: dict[str, bytes]
    queues: Mapping[str, SendQueue]
    calls: CallMeter
    disk_free: int
    """Bytes on the file system of the record."""
    awaited: Sequence[tuple[int, int]] = ()


def node_metrics(found: Snapshot) -> Iterator[Metric]:
    """The metrics of one node at one moment."""
    yield InfoMetricFamily("acp_build", "The program.", value={"version": __version__, "member": found.status.node_id})
    yield from _ordering(found)
    yield from _record(found)
    yield from _awaited(found.awaited)
    yield from _members(found)
    yield from _work(found.counters)
    yield from found.calls.collect()
    ends = {name: x509.load_pem_x509_certificate(pem).not_valid_after_utc for name, pem in found.certificates.items()}
    yield _by(
        *(GaugeMetricFamily, "acp_certificate_expiry_timestamp_seconds", "When a transport certificate ends."),
        *("certificate", {name: end.timestamp() for name, end in ends.items()}),
    )


def _by(
    family: type[GaugeMetricFamily | CounterMetricFamily], name: str, text: str, label: str, values: Mapping[str, float]
) -> Metric:
    """A metric with a value for each value of one label."""
    metric = family(name, text, labels=[label])
    for key, value in values.items():
        metric.add_metric([key], value)
    return metric


def _ordering(found: Snapshot) -> Iterator[Metric]:
    status, summary = found.status, found.summary
    for name, text, value in (
        ("acp_epoch", "Version of the member set.", status.epoch),
        ("acp_view", "View of this epoch; a higher one has another coordinator.", status.view),
        ("acp_is_coordinator", "1 if this node coordinates.", status.coordinator == status.node_id),
        ("acp_can_progress", "1 if this node is in contact with a commit quorum.", status.can_progress),
        ("acp_signs", "1 if this node may sign; 0 if it only follows.", not status.why_silent),
        ("acp_suspects_coordinator", "1 if this node suspects the coordinator.", bool(status.suspected)),
        ("acp_height", "Blocks that are committed and durable here.", summary.height),
        ("acp_audit_entries", "Length of the audit chain here.", summary.audit_entries),
        ("acp_pending_commands", "Commands known here that are not committed.", status.pending_commands),
        ("acp_inbox_messages", "Messages of members that wait to be taken in.", found.inbox),
        ("acp_members", "Members of this epoch.", status.n),
        ("acp_commit_quorum", "Members that have to sign a block.", status.commit_quorum),
        ("acp_disk_free_bytes", "What is left on the disk of the record.", found.disk_free),
        ("acp_proposals_open", "Proposals that are still voted on.", summary.open),
        ("acp_executions_unconfirmed", "Approved, and still to be carried out.", summary.unconfirmed),
        ("acp_executors", "Executors that the record knows.", found.executors),
        ("acp_votes_awaited", "Open proposals on which this member has not voted.", len(found.awaited)),
    ):
        yield GaugeMetricFamily(name, text, value=float(value))


def _record(found: Snapshot) -> Iterator[Metric]:
    summary = found.summary
    text = "Proposals by what became of them; expired is no decision."
    yield _by(
        CounterMetricFamily, "acp_decisions", text, "decision", {state: getattr(summary, state) for state in STATES}
    )
    yield CounterMetricFamily("acp_proposals", "Proposals on record.", value=summary.total_proposals)
    yield CounterMetricFamily("acp_executions", "Approved proposals that were carried out.", value=summary.executed)


def _awaited(awaited: Sequence[tuple[int, int]]) -> Iterator[Metric]:
    """When what waits for this member is due. Where nothing does, there are no times."""
    half_times, ends = [(made_ms + end_ms) / 2000 for made_ms, end_ms in awaited], [end / 1000 for _, end in awaited]
    for name, text, times in (
        ("acp_vote_half_time", "When half of the time of one of them is gone, the earliest.", half_times),
        ("acp_vote_deadline", "When one of them ends, the earliest.", ends),
    ):
        yield GaugeMetricFamily(f"{name}_timestamp_seconds", text, value=min(times) if times else None)


def _members(found: Snapshot) -> Iterator[Metric]:
    status, summary = found.status, found.summary
    others = [peer for peer in status.members if peer.id != status.node_id and peer.audit_size]
    diverging = {
        peer.id: float(peer.audit_size == summary.audit_entries and peer.audit_head != summary.audit_head)
        for peer in others
    }
    faulty = {peer.id: float(peer.id in found.faulty) for peer in status.members}
    waiting = {member: len(queue) for member, queue in found.queues.items()}
    for name, text, gauges in (
        ("faulty", "1 if evidence on record proves that a member lied.", faulty),
        ("reachable", "1 if heard within the last moments.", {peer.id: float(peer.reachable) for peer in others}),
        ("height", "Blocks, as the member last said.", {peer.id: peer.height for peer in others}),
        ("silent_seconds", "Since it was last heard.", {peer.id: peer.silent_ms / 1000 for peer in others}),
        ("diverges", "1 if a chain as long as this node's ends in another hash.", diverging),
        ("queue_messages", "Messages that wait to be sent to a member.", waiting),
    ):
        yield _by(GaugeMetricFamily, f"acp_member_{name}", text, "member", gauges)
    refused = {peer.id: found.refused[peer.id] for peer in others}
    yield _by(CounterMetricFamily, "acp_member_refused_messages", "Messages that were invalid.", "member", refused)
    text = "Messages to a member that found no room, since its link was made."
    dropped = {member: queue.dropped for member, queue in found.queues.items()}
    yield _by(CounterMetricFamily, "acp_member_dropped_messages", text, "member", dropped)


def _work(counters: Totals) -> Iterator[Metric]:
    for name, text, value in (
        ("acp_view_changes", "Views entered since the start of the process.", counters.views),
        ("acp_blocks", "Blocks committed since the start of the process.", counters.blocks),
        ("acp_evidence", "Evidence committed since the start of the process.", counters.evidence),
        ("acp_messages", "Messages taken from members.", counters.messages),
        ("acp_fsyncs", "How often the disk was waited for.", counters.fsyncs),
        ("acp_signatures_verified", "Signatures verified.", keys.verifications.count),
    ):
        yield CounterMetricFamily(name, text, value=value)
    for name, text, votes in (
        ("acp_votes_cast", "Votes of this member since the start of the process.", counters.cast),
        ("acp_votes_recorded", "Votes committed since the start of the process.", counters.recorded),
    ):
        yield _by(CounterMetricFamily, name, text, "value", {choice.value: votes[choice.value] for choice in VoteValue})
    yield from counters.writes.collect()
    yield from counters.decided.collect()
