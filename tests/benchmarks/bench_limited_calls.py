"""Measures the blocks, the size, the latency and the rate of calls within a limit, on a real cluster with four nodes.

Usage: `python -m tests.benchmarks.bench_limited_calls [SECONDS]`

All callers are one agent behind one sidecar. The rows without a limit show an ordinary permit under the same machine
load. The size is what a call takes from the voters' shares of the audit log.
"""

from __future__ import annotations

import asyncio
import secrets
import sys
import tempfile
import time
from pathlib import Path
from statistics import median, quantiles

from tests.support.real_cluster import Cluster, run_acp, running_cluster

from replication.api.messages import ProbePermitRequest

POLICY = """\
[tools."*"]
skip = ["origin"]

[tools.refund]
limit = { sum = "args.amount", max = 1000000000, window = "24h" }
"""


async def latencies_ms(cluster: Cluster, tool: str, callers: int, seconds: float) -> list[float]:
    """Return the latency of each call that the callers make, one after another, within the time."""
    latencies = []
    end = time.perf_counter() + seconds
    permits = cluster.permits()

    async def call_repeatedly() -> None:
        while (started := time.perf_counter()) < end:
            await permits.apermit("support", tool, {"amount": 1})
            latencies.append(1000 * (time.perf_counter() - started))

    await asyncio.gather(*(call_repeatedly() for _ in range(callers)))
    return latencies


def height(cluster: Cluster) -> int:
    cluster.settle()
    with cluster.client() as client:
        return max(voter.height for voter in client.status().voters)


def share_bytes(cluster: Cluster) -> int:
    """Return the bytes that all voters have used of their shares of the audit log."""
    time.sleep(1)  # A node accepts one probe per second.
    with cluster.client() as client:
        probes = [
            client.call(ProbePermitRequest(secrets.token_hex(16), time.time_ns() // 10**6), node=node)
            for node in cluster.ids
        ]
    return sum(quota.used for probe in probes for quota in probe.health.quotas if quota.quota == "audit_log_share")


def report(cluster: Cluster, tool: str, callers: int, seconds: float) -> None:
    before = height(cluster)
    bytes_before = share_bytes(cluster)
    started = time.perf_counter()
    latencies = asyncio.run(latencies_ms(cluster, tool, callers, seconds))
    calls = len(latencies)
    rate = calls / (time.perf_counter() - started)
    blocks = height(cluster) - before
    size_kb = (share_bytes(cluster) - bytes_before) / calls / 1000
    usage = f"{blocks / calls:.2f} blocks and {size_kb:.1f} KB per call" if tool == "refund" else "no limit"
    p99 = quantiles(latencies, n=100, method="inclusive")[-1]
    print(f"{callers:2} callers: {rate:5.0f} calls/s, median {median(latencies):6.1f} ms, p99 {p99:6.1f} ms, {usage}")


def main(seconds: float) -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "policy.toml").write_text(POLICY)
        created = run_acp("init", str(directory / "c"), "--policy", str(directory / "policy.toml"))
        assert created.code == 0, created
        with running_cluster(directory / "c") as cluster:
            cluster.start_gate()
            asyncio.run(latencies_ms(cluster, "refund", 4, 1))  # Opens the connections.
            for callers in 1, 64:
                for tool in "refund", "read":
                    report(cluster, tool, callers, seconds)


if __name__ == "__main__":
    main(float(sys.argv[1]) if len(sys.argv) > 1 else 5)
