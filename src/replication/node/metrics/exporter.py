"""Prometheus metrics and health checks, served over plain HTTP on a separate address.

* `/metrics`: the metrics in the Prometheus text format. `SNAPSHOT_METRICS` and `counters` define them.
* `/livez`: 200 while the node's event loop is running. Losing the quorum is not a reason to restart a node.
* `/readyz`: 200 while the cluster can rely on this voter, so that a rolling update may stop the next voter.

Both health checks return JSON, and `/readyz` includes the reason for a failure. The node's own event loop serves the
requests, so a response shows that the loop is running.

The endpoints have no authentication. Listen on loopback, or on a network that only operators can reach.
"""

from __future__ import annotations

import asyncio
import ipaddress
import json
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from http import HTTPStatus
from types import SimpleNamespace
from typing import Final
from urllib.parse import urlsplit

from prometheus_client import PlatformCollector, ProcessCollector, generate_latest
from prometheus_client.core import Metric
from prometheus_client.exposition import CONTENT_TYPE_LATEST

from replication._util.limits import MAX_BLOCK_LAG
from replication._util.metrics import MetricDescription
from replication._util.monitoring import HttpResponse
from replication._util.version import VERSION
from replication.api.messages.cluster import ClusterStatus, PolicyInfo, VoterState
from replication.api.messages.tool_calls.permits import LimitUsage, PermitHealth
from replication.api.messages.voting import Summary
from replication.consensus import VoteValue
from replication.node.core.tool_calls.call_counts import CountReason
from replication.node.core.tool_calls.permit_evaluator import PROBLEM_CAUSES
from replication.node.core.tool_calls.quarantine import QuarantineStats
from replication.node.metrics.hold_counts import HELD_STATUSES
from replication.node.runtime.counters import RpcMetrics, WorkCounts
from replication.node.runtime.peers import SendQueue
from replication.node.tool_calls.verdicts.verdict_counts import VerdictCounts
from replication.policy.file.format import LIMIT, RULE
from replication.protocol.crypto.pki import expiry, lifetime
from replication.protocol.schema.tool_calls.permits import SHOWN_VALUES

FINAL_STATES: Final = ("approved", "rejected", "no_quorum", "expired")
"""The values of the `decision` label, which are also the names of the counts in `Summary`."""


@dataclass(frozen=True, slots=True)
class MetricsSnapshot:
    """The state of a node at the time of one Prometheus scrape.

    Metrics are computed from state that the node keeps anyway. They add no work to ordering, and their cost does not
    grow with the audit log.

    Attributes:
        certificates: The TLS certificates in PEM format, by the value of the `certificate` label.
        queues: The send queue of each peer.
        awaiting_vote: The start and the deadline, in milliseconds, of each open proposal that lacks this voter's vote.
        permits: The use of the quotas for permit requests.
        verdicts: The numbers of verdicts since the process started.
        permit_problems: The number of problems with permit requests since the process started, by cause.
        limits: The use of the limits.
        held_agents: The number of targets of holds, by status.
        pending_call_age_ms: The time for which the oldest pending tool call has waited, or 0.
    """

    status: ClusterStatus
    summary: Summary
    faulty: frozenset[str]
    executors: int
    counters: WorkCounts
    invalid_messages: Counter[str]
    certificates: dict[str, bytes]
    queues: Mapping[str, SendQueue]
    rpcs: RpcMetrics
    disk_free_bytes: int
    awaiting_vote: Sequence[tuple[int, int]] = ()
    permits: PermitHealth = field(default_factory=PermitHealth)
    verdicts: VerdictCounts = field(default_factory=VerdictCounts)
    permit_problems: Counter[str] = field(default_factory=Counter)
    quarantine: QuarantineStats = field(default_factory=QuarantineStats)
    held_agents: Counter[str] = field(default_factory=Counter)
    pending_call_age_ms: int = 0
    limits: tuple[LimitUsage, ...] = ()

    def quota_used(self, quota: str) -> int:
        """Return the amount that is in use of a permit quota."""
        return next((usage.used for usage in self.permits.quotas if usage.quota == quota), 0)

    @property
    def policy(self) -> PolicyInfo:
        """The voter's active policy."""
        return self.status.policy or PolicyInfo("")

    @property
    def peers(self) -> list[VoterState]:
        """The other voters from which this node has received a heartbeat."""
        return [voter for voter in self.status.voters if voter.id != self.status.node_id and voter.audit_size]


_Reader = Callable[[MetricsSnapshot], float | Mapping[str, float] | Mapping[tuple[str, str], float] | None]
"""A function that returns the value of a metric, its values by labels, or None if the metric has no sample."""

_Labels = str | tuple[str, ...]
"""The names or the values of a metric's labels. A single label needs no tuple."""


def _as_tuple(labels: _Labels) -> tuple[str, ...]:
    return (labels,) if isinstance(labels, str) else labels


def _gauge(name: str, help_text: str, read: _Reader, label: _Labels = ()) -> tuple[MetricDescription, _Reader]:
    return MetricDescription(name, "gauge", _as_tuple(label), help_text), read


def _counter(name: str, help_text: str, read: _Reader, label: _Labels = ()) -> tuple[MetricDescription, _Reader]:
    return MetricDescription(name, "counter", _as_tuple(label), help_text), read


def _by_check_and_value(node: MetricsSnapshot) -> dict[tuple[str, str], int]:
    checks = node.verdicts.checks
    return {(check, value.value): counts[value] for check, counts in checks.items() for value in SHOWN_VALUES}


def _by_limit_and_state(node: MetricsSnapshot) -> dict[tuple[str, str], float]:
    """Return the used and the remaining amount of each limit. A limit with `per` reports only its fullest total.

    The values of `per`, such as customer IDs, are omitted, because callers choose them and anyone can read the metrics.
    """
    # A limit's totals are listed fullest first, so in reverse the fullest one overwrites the others.
    fullest = {usage.name: usage for usage in reversed(node.limits)}
    return {
        (name, state): float(amount)
        for name, usage in fullest.items()
        for state, amount in (("used", usage.used), ("left", usage.left))
    }


def _by_vote_value(votes: Counter[str]) -> dict[str, int]:
    return {vote.value: votes[vote.value] for vote in VoteValue}


def _has_diverged(peer: VoterState, summary: Summary) -> bool:
    return peer.audit_size == summary.audit_entries and peer.audit_head != summary.audit_head


SNAPSHOT_METRICS: Final = (
    _gauge(
        "acp_build_info",
        "The node's software version and voter ID. Always 1.",
        lambda node: {(VERSION, node.status.node_id): 1},
        label=("version", "voter"),
    ),
    # Ordering
    _gauge(
        "acp_view",
        "The current view within the epoch. Each view change selects a new coordinator.",
        lambda node: node.status.view,
    ),
    _gauge(
        "acp_is_coordinator",
        "Whether this node is the coordinator (1) or not (0).",
        lambda node: node.status.coordinator == node.status.node_id,
    ),
    _gauge(
        "acp_has_quorum",
        "Whether this node can reach a commit quorum of voters (1) or not (0).",
        lambda node: node.status.can_progress,
    ),
    _gauge(
        "acp_signing_enabled",
        "Whether this node signs protocol messages (1) or only follows the cluster (0).",
        lambda node: not node.status.signing_disabled_reason,
    ),
    _gauge(
        "acp_block_height",
        "The height of the latest block that is committed and durable on this node.",
        lambda node: node.summary.height,
    ),
    _gauge(
        "acp_pending_commands",
        "The number of commands on this node that are waiting to be committed.",
        lambda node: node.status.pending_commands,
    ),
    _gauge("acp_voters", "The number of voters in the current epoch.", lambda node: node.status.n),
    _gauge(
        "acp_commit_quorum",
        "The number of voters that must sign a block to commit it.",
        lambda node: node.status.commit_quorum,
    ),
    _counter(
        "acp_view_changes_total",
        "The number of view changes since the process started.",
        lambda node: node.counters.views,
    ),
    _counter(
        "acp_blocks_total",
        "The number of blocks committed since the process started.",
        lambda node: node.counters.blocks,
    ),
    # Storage
    _gauge(
        "acp_disk_free_bytes",
        "The free space on the file system that holds the audit log.",
        lambda node: node.disk_free_bytes,
    ),
    # Proposals and votes
    _gauge("acp_proposals_open", "The number of proposals that are open for voting.", lambda node: node.summary.open),
    _counter(
        "acp_decisions_total",
        "The number of finished proposals in the audit log, by result: approved, rejected, no_quorum or expired.",
        lambda node: {state: getattr(node.summary, state) for state in FINAL_STATES},
        label="decision",
    ),
    _gauge(
        "acp_executions_pending",
        "The number of approved proposals that are waiting to be executed.",
        lambda node: node.summary.unconfirmed,
    ),
    _gauge("acp_executors", "The number of registered executors.", lambda node: node.executors),
    _counter(
        "acp_votes_recorded_total",
        "The number of votes from all voters committed since the process started, by vote value.",
        lambda node: _by_vote_value(node.counters.recorded),
        label="value",
    ),
    _gauge(
        "acp_proposals_awaiting_vote",
        "The number of open proposals on which this voter has not voted.",
        lambda node: len(node.awaiting_vote),
    ),
    _gauge(
        "acp_vote_midpoint_timestamp_seconds",
        "The earliest Unix time at which a proposal that awaits this voter's vote is halfway to its deadline. Absent "
        "if there is no such proposal.",
        lambda node: min(((start_ms + end_ms) / 2000 for start_ms, end_ms in node.awaiting_vote), default=None),
    ),
    _gauge(
        "acp_unrecorded_vote_age_seconds",
        "The age of this voter's oldest vote that is not in the audit log yet, or 0.",
        lambda node: node.status.unrecorded_votes.oldest_ms / 1000,
    ),
    _gauge(
        "acp_missing_evidence",
        "The number of open proposals that the policy cannot evaluate because this node lacks their evidence.",
        lambda node: node.status.missing_evidence.count,
    ),
    _gauge(
        "acp_missing_evidence_age_seconds",
        "The age of the oldest open proposal whose evidence this node lacks, or 0.",
        lambda node: node.status.missing_evidence.oldest_ms / 1000,
    ),
    # Agents
    _gauge(
        "acp_agents_held",
        "The number of agents that have a hold of their own, by the strictest such hold: restricted, quarantined or "
        "terminated. A hold on a parent or on `*` counts once, however many agents it affects.",
        lambda node: {status: node.held_agents[status] for status in HELD_STATUSES},
        label="status",
    ),
    # Policy
    _gauge(
        "acp_policy_info",
        "The kind and the digest of this voter's active policy. Always 1.",
        lambda node: {(node.policy.kind, node.policy.digest): 1},
        label=("kind", "digest"),
    ),
    _gauge(
        "acp_policy_change_pending",
        "Whether a file of the policy has an edit that is not active (1) or not (0).",
        lambda node: node.policy.pending_change,
    ),
    _gauge(
        "acp_policy_reload_failed",
        "Whether the last reload failed, so that the node still runs the previous policy (1) or not (0).",
        lambda node: bool(node.policy.load_error),
    ),
    _gauge(
        "acp_policy_recent_errors",
        "The number of evaluations of tool calls and proposals in which the active policy failed during the last 10 "
        "minutes.",
        lambda node: node.policy.recent_errors,
    ),
    # Permits
    _counter(
        "acp_permit_verdicts_total",
        "The number of verdicts that this voter has signed since the process started: allow, deny, review or error.",
        lambda node: {value.value: node.verdicts.signed[value] for value in SHOWN_VALUES},
        label="value",
    ),
    _gauge(
        "acp_shadow_mode",
        "1 if a policy file of this voter is in shadow mode, in which it blocks no tool call, otherwise 0.",
        lambda node: bool(node.policy.shadow_agents),
    ),
    _counter(
        "acp_permit_shadow_verdicts_total",
        "The number of verdicts in shadow mode since the process started, by the value that this voter would have "
        "signed otherwise: allow, deny, review or error.",
        lambda node: {value.value: node.verdicts.shadow[value] for value in SHOWN_VALUES},
        label="value",
    ),
    _counter(
        "acp_permit_checks_fired_total",
        "The number of tool calls on which each check of this voter's policy fired since the process started, by "
        "the voter's verdict on the call. In shadow mode, `value` is the verdict that the voter would have signed "
        "otherwise. A rule counts as `rule`. After 64 different names, further checks count as "
        "`other`.",
        _by_check_and_value,
        label=("check", "value"),
    ),
    _counter(
        "acp_quarantine_counted_calls_total",
        "The number of distinct attacks that have counted against an agent since the process started: denied by "
        "this voter's policy, or marked by approvers.",
        lambda node: {cause.value: node.quarantine.counted[cause] for cause in CountReason},
        label="cause",
    ),
    _counter(
        "acp_quarantine_dropped_calls_total",
        "The number of counted tool calls that this voter forgot early, because the memory quota of their account or "
        "enforcement point was full.",
        lambda node: node.quarantine.dropped,
    ),
    _counter(
        "acp_quarantine_proposals_total",
        "The number of quarantines that this voter has proposed from its own count since the process started.",
        lambda node: node.quarantine.proposed,
    ),
    _gauge(
        "acp_quarantine_pending_holds",
        "The number of holds that this voter's count supports but that are not in force. A value that stays above 0 "
        "means that too few other voters have reached their thresholds, or that this voter cannot propose the hold.",
        lambda node: node.quarantine.undecided,
    ),
    _counter(
        "acp_permit_problems_total",
        "The number of problems with permit requests since the process started. The causes invalid_request, "
        "invalid_call, unauthorized_agent, clock_skew, queue_quota and policy_overloaded "
        "count `error` verdicts. "
        "policy_failed counts exceptions, crashes and timeouts of the policy. transcript_missing counts the calls "
        "whose transcript was late, invalid or over a quota. verdicts_dropped counts the verdicts "
        "that the full verdict log dropped before their retention period ended. recording_failed counts the "
        "tool calls that are missing from the node's recordings.",
        lambda node: {cause.value: node.permit_problems[cause] for cause in PROBLEM_CAUSES},
        label="cause",
    ),
    _gauge(
        "acp_permit_quota_used_ratio",
        "The used fraction of the fullest instance of each permit quota: account_queue, enforcer_queue, "
        "account_pending_calls, enforcer_pending_calls, cluster_pending_calls or verdict_log. "
        "The audit log has audit_log_share, audit_log_reserve and audit_log_client. "
        "The quota audit_log_archives is the archive directory, and is 1 while the node cannot write an archive. "
        "`acp doctor` names the agent and the enforcement point.",
        lambda node: {usage.quota: usage.used / usage.limit for usage in node.permits.quotas},
        label="quota",
    ),
    _gauge(
        "acp_limit_amount",
        "The amount or the number of calls of each limit in the policy files that is used or left. A limit "
        "with `per` reports its fullest value.",
        _by_limit_and_state,
        label=("limit", "state"),
    ),
    _gauge(
        "acp_pending_calls",
        "The number of tool calls that have an open proposal and wait for approvers.",
        lambda node: node.quota_used("cluster_pending_calls"),
    ),
    _gauge(
        "acp_pending_call_age_seconds",
        "The time for which the oldest pending tool call has waited for approvers, or 0.",
        lambda node: node.pending_call_age_ms / 1000,
    ),
    _gauge(
        "acp_verdict_log_bytes",
        "The space in the verdict log that counts against `permits.max_log_mib`.",
        lambda node: node.quota_used("verdict_log"),
    ),
    # Status list
    _gauge(
        "acp_node_status_list_age_seconds",
        "The age of this node's latest status list. It is negative if the list is dated in the future.",
        lambda node: node.status.status_list_age_ms / 1000,
    ),
    _gauge(
        "acp_node_status_list_max_age_seconds",
        "The status list age above which gates deny all agents.",
        lambda node: node.status.max_status_list_age_ms / 1000,
    ),
    # Voters
    _gauge(
        "acp_voter_faulty",
        "Whether the audit log contains an equivocation proof against the voter (1) or not (0).",
        lambda node: {voter.id: voter.id in node.faulty for voter in node.status.voters},
        label="voter",
    ),
    _gauge(
        "acp_voter_reachable",
        "Whether this node has recently received a message from the voter (1) or not (0).",
        lambda node: {peer.id: peer.reachable for peer in node.peers},
        label="voter",
    ),
    _gauge(
        "acp_voter_last_contact_seconds",
        "The time since this node last received a message from the voter.",
        lambda node: {peer.id: peer.silent_ms / 1000 for peer in node.peers},
        label="voter",
    ),
    _gauge(
        "acp_voter_diverged",
        "Whether the voter's audit log has the same length as this node's but a different hash (1) or not (0).",
        lambda node: {peer.id: _has_diverged(peer, node.summary) for peer in node.peers},
        label="voter",
    ),
    _gauge(
        "acp_voter_queue_messages",
        "The number of messages that are waiting to be sent to the voter.",
        lambda node: {voter: len(queue) for voter, queue in node.queues.items()},
        label="voter",
    ),
    _counter(
        "acp_voter_invalid_messages_total",
        "The number of invalid messages received from the voter since the process started.",
        lambda node: {peer.id: node.invalid_messages[peer.id] for peer in node.peers},
        label="voter",
    ),
    _counter(
        "acp_voter_dropped_messages_total",
        "The number of messages to the voter that were dropped from a full send queue since the connection was set up.",
        lambda node: {voter: queue.dropped for voter, queue in node.queues.items()},
        label="voter",
    ),
    # TLS
    _gauge(
        "acp_tls_certificate_expiry_timestamp_seconds",
        "The Unix time at which the TLS certificate of the node, of its intermediate CA or of its root CA expires.",
        lambda node: {name: expiry(pem).timestamp() for name, pem in node.certificates.items()},
        label="certificate",
    ),
    _gauge(
        "acp_tls_certificate_lifetime_seconds",
        "The time from the issuing of the certificate to its expiry.",
        lambda node: {name: lifetime(pem).total_seconds() for name, pem in node.certificates.items()},
        label="certificate",
    ),
    _gauge(
        "acp_tls_renewal_failing",
        "1 if the TLS certificate is due and the latest attempt to renew it through the issuer failed, otherwise 0.",
        lambda node: bool(node.status.renewal_error),
    ),
)
"""The metrics that are computed from a `MetricsSnapshot`, each with the function that reads its value."""


def node_metrics(snapshot: MetricsSnapshot) -> Iterator[Metric]:
    """Yield the `acp_*` metric families of a node."""
    snapshot.verdicts.declare((RULE, LIMIT, *snapshot.policy.checks))
    for description, read in SNAPSHOT_METRICS:
        values = read(snapshot)
        if isinstance(values, Mapping):
            yield description.family({_as_tuple(labels): float(value) for labels, value in values.items()})
        else:
            yield description.family({} if values is None else {(): float(values)})
    yield from snapshot.counters.write_duration.collect()
    yield from snapshot.counters.decision_duration.collect()
    yield from snapshot.rpcs.collect()


CACHE_SECONDS: Final = 1.0
"""How long the rendered metrics are cached. Rendering costs as much CPU time as several votes."""


def not_ready_reason(status: ClusterStatus) -> str | None:
    """Return the reason why a node is not ready to serve requests, or None if the node is ready."""
    if status.signing_disabled_reason:
        return f"{status.node_id} is not signing: {status.signing_disabled_reason}"
    if 0 < status.certificate_expires_ms < status.clock_ms:
        return f"the TLS certificate of {status.node_id} has expired"
    if not status.can_progress:
        return f"{status.node_id} cannot reach a commit quorum of voters"
    if (missing := _block_lag(status)) > MAX_BLOCK_LAG:
        return f"{status.node_id} is catching up: at least {missing} blocks are missing"
    return None


def _block_lag(status: ClusterStatus) -> int:
    """Return how many blocks this node is behind its peers.

    The reference is the greatest height that at least f + 1 reachable peers report having reached.

    At least one of those peers is honest, so Byzantine voters cannot take a healthy node out of service.
    """
    own = status.voter(status.node_id)
    heights = sorted((peer.height for peer in status.voters if peer.reachable and peer is not own), reverse=True)
    return heights[status.f] - (0 if own is None else own.height) if len(heights) > status.f else 0


def health_response(path: str, readiness: Callable[[], str | None]) -> HttpResponse:
    """Return the response to a health check. `readiness` returns the reason why the node is not ready, or None."""
    if path == "/livez":
        return _json_response(HTTPStatus.OK, live=True)
    if path == "/readyz":
        reason = readiness() or ""
        status = HTTPStatus.SERVICE_UNAVAILABLE if reason else HTTPStatus.OK
        return _json_response(status, ready=not reason, reason=reason)
    return _json_response(
        HTTPStatus.NOT_FOUND, error="Not found. The available paths are /metrics, /livez and /readyz."
    )


def _json_response(status: HTTPStatus, **body: object) -> HttpResponse:
    return status, "application/json", json.dumps(body).encode() + b"\n"


class MonitoringServer:
    """The HTTP handler for a node's metrics and health checks.

    Args:
        take_snapshot: A function that returns the data for the metrics.
        readiness: A function that returns the reason why the node is not ready, or None.
        names: The host names that `/metrics` accepts in the Host header, in addition to IP addresses.
    """

    def __init__(
        self,
        take_snapshot: Callable[[], Awaitable[MetricsSnapshot]],
        readiness: Callable[[], str | None],
        names: Collection[str] = (),
    ) -> None:
        self._take_snapshot = take_snapshot
        self._readiness = readiness
        self._names = {"localhost", *map(str.lower, names)}
        self._process_collectors = ProcessCollector(registry=None), PlatformCollector(registry=None)
        self._text = b""
        self._rendered_at = -math.inf
        self._render_lock = asyncio.Lock()

    async def handle(self, path: str, headers: Mapping[bytes, bytes]) -> HttpResponse:
        """Return the response to an HTTP request."""
        if path != "/metrics":
            return health_response(path, self._readiness)
        # A web page must not read the metrics, either across origins or by DNS rebinding.
        if b"origin" in headers or not self._is_own_host(headers.get(b"host", b"").decode("latin-1")):
            return _json_response(
                HTTPStatus.FORBIDDEN,
                error="Cross-origin requests and unknown host names are not allowed. Use this node's IP address or its "
                "configured host name.",
            )
        return HTTPStatus.OK, CONTENT_TYPE_LATEST, await self._metrics()

    def _is_own_host(self, host: str) -> bool:
        """Return whether a Host header names this node. A missing header passes, because browsers always send it."""
        try:
            name = urlsplit(f"//{host}").hostname or "localhost"
            return name in self._names or bool(ipaddress.ip_address(name))
        except ValueError:
            return False

    async def _metrics(self) -> bytes:
        """Return the metrics in the Prometheus text format, cached for `CACHE_SECONDS`."""
        async with self._render_lock:
            if time.monotonic() - self._rendered_at >= CACHE_SECONDS:
                families = [*node_metrics(await self._take_snapshot())]
                families += [metric for collector in self._process_collectors for metric in collector.collect()]
                self._text = generate_latest(SimpleNamespace(collect=lambda: families))
                self._rendered_at = time.monotonic()
            return self._text
