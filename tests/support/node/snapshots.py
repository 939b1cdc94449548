"""Synthetic node snapshots for testing metrics."""

from __future__ import annotations

from collections import Counter
from typing import Any

from msgspec.structs import replace

from replication.api.messages.cluster import ClusterStatus, Counters, VoterState
from replication.api.messages.tool_calls.permits import LimitUsage, PermitHealth, QuotaUsage
from replication.api.messages.voting import Summary
from replication.node.metrics.exporter import MetricsSnapshot
from replication.node.runtime.counters import RpcMetrics, WorkCounts
from replication.node.runtime.peers import SendQueue
from replication.protocol.crypto.pki import create_ca

HEAD = "01" * 32
NAMES = ("node-1", "node-2", "node-3", "node-4")


def counters() -> WorkCounts:
    """Return counters with two disk writes of 2 and 40 ms, and one decision that took 30 s."""
    totals = WorkCounts()
    totals.recorded["reject"] = 3
    totals.write_duration.observe(0.002)
    totals.write_duration.observe(0.04)
    totals.decision_duration.observe(30)
    return totals


def status(**changes: Any) -> ClusterStatus:
    """Return the status of node-1 in a cluster of four nodes that are all reachable."""
    voters = tuple(VoterState(name, f"{name}:7001", True, 7, 20, HEAD, 1, 50) for name in NAMES)
    healthy = ClusterStatus("ab" * 32, "test", 0, 3, "node-4", 4, 1, 3, 3, "node-1", voters, 2, Counters(), "1")
    return replace(healthy, **changes)


def summary(audit_entries: int = 20, audit_head: str = HEAD) -> Summary:
    """Return a summary of nine proposals, five of which were approved."""
    return Summary(4, 1, 3, 9, 1, 5, 2, 0, 4, 1, audit_entries, audit_head, 7, 1)


def snapshot(own: Summary | None = None, **changes: Any) -> MetricsSnapshot:
    """Return a complete snapshot of node-1. `changes` override fields of its cluster status."""
    calls = RpcMetrics()
    calls.in_flight.labels("VotingService.Watch").set(2)
    calls.completed.labels("VotingService.Propose", "OK").inc()
    calls.duration.labels("VotingService.Propose").observe(0.003)
    queue = SendQueue()
    queue.put(b"message")
    return MetricsSnapshot(
        status=status(**changes),
        summary=own or summary(),
        faulty=frozenset({"node-3"}),
        executors=0,
        counters=counters(),
        invalid_messages=Counter({"node-4": 4}),
        certificates={"ca": create_ca("test")[0]},
        queues={"node-2": queue},
        rpcs=calls,
        disk_free_bytes=10**11,
        awaiting_vote=[(60_000, 120_000), (10_000, 140_000)],
        permits=PermitHealth((QuotaUsage("verdict_log", 300, 1000),)),
        limits=(
            LimitUsage("p.toml:pay", "", ("*",), "deny", "10", "9.5", "0.5", "args.to", "fullest"),
            LimitUsage("p.toml:pay", "", ("*",), "deny", "10", "1", "9", "args.to", "second"),
        ),
    )
