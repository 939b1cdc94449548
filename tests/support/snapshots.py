"""A snapshot of a node that is no node's, for tests of its metrics."""

from __future__ import annotations

from collections import Counter
from typing import Any

from msgspec.structs import replace

from replication.api.messages import ClusterStatus, Counters, Summary, VoterState
from replication.crypto.pki import create_authority
from replication.node.counters import CallMeter, Totals
from replication.node.metrics import Snapshot
from replication.node.peers import SendQueue

HEAD = "01" * 32
NAMES = ("node-1", "node-2", "node-3", "node-4")


def counters() -> Totals:
    """Two syncs, of 2 and 40 ms; one decision in 30 s."""
    made = Totals(evidence=1, fsyncs=9)
    made.cast["approve"] = made.recorded["reject"] = 3
    made.writes.observe(0.002)
    made.writes.observe(0.04)
    made.decided.observe(30)
    return made


def status(**changes: Any) -> ClusterStatus:
    """node-1 of four, which hears all others."""
    voters = tuple(VoterState(name, f"{name}:7001", True, 7, 20, HEAD, 1, 50) for name in NAMES)
    made = ClusterStatus("ab" * 32, "test", 0, 3, "node-4", 4, 1, 3, 3, "node-1", voters, 2, Counters(), "1")
    return replace(made, **changes)


def summary(audit_entries: int = 20, audit_head: str = HEAD) -> Summary:
    """Nine proposals, of which five were approved."""
    return Summary(4, 1, 3, 9, 1, 5, 2, 0, 4, 1, audit_entries, audit_head, 7, 1)


def snapshot(own: Summary | None = None, **changes: Any) -> Snapshot:
    """Everything of that node; `changes` are of its status."""
    calls = CallMeter()
    calls.under_way.labels("VotingService.Watch").set(2)
    calls.ended.labels("VotingService.Propose", "OK").inc()
    calls.seconds.labels("VotingService.Propose").observe(0.003)
    queue = SendQueue()
    queue.put(b"message")
    return Snapshot(
        status=status(**changes),
        summary=own or summary(),
        faulty=frozenset({"node-3"}),
        executors=0,
        counters=counters(),
        inbox=0,
        refused=Counter({"node-4": 4}),
        certificates={"authority": create_authority("test")[0]},
        queues={"node-2": queue},
        calls=calls,
        disk_free=10**11,
        awaited=[(60_000, 120_000), (10_000, 140_000)],
    )
