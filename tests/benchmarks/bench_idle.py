"""Measures the CPU usage of an idle `acp dev` and of idle voters, as a container runtime would.

Usage: `python -m tests.benchmarks.bench_idle [VOTERS ...]`

Each voter runs a policy file, and is probed and scraped over HTTP. Its CPU time includes its policy processes.
The goal is 25 millicores per voter in a cluster of four. The benchmark also prints the CPU time of one event loop
wake-up, which is a lower bound for the cost of a heartbeat.
"""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
import time
from pathlib import Path

from tests.support.dev_cluster import dev_cluster

from acp_harness.bench import running_cluster
from replication._util.addresses import split_address
from replication.cli.common.signals import StoppableRunner
from replication.node.setup.config import read_config
from replication.policy.settings import PolicyKind, PolicySettings

SECONDS = 30
SETTLE_SECONDS = 3
WAKE_UPS = 100
REQUEST_INTERVALS = {"/readyz": 2, "/livez": 10, "/metrics": 15}
"""The seconds between two requests for each path."""


def cpu_seconds(root: int) -> float:
    """Return the CPU time of a process and its descendants."""
    ticks = 0
    descendants = 0.0
    for file in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = file.read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if root == int(file.parent.name):
            ticks = sum(map(int, fields[11:15]))
        elif root == int(fields[1]):
            descendants += cpu_seconds(int(file.parent.name))
    return descendants + ticks / os.sysconf("SC_CLK_TCK")


async def request_repeatedly(address: str, path: str, seconds: int) -> None:
    for _ in range(SECONDS // seconds):
        reader, writer = await asyncio.open_connection(*split_address(address))
        writer.write(f"GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
        assert (await reader.read()).startswith(b"HTTP/1.1 200"), path
        writer.close()
        await asyncio.sleep(seconds)


async def measure(pids: dict[Path, int]) -> str:
    cpu_started = time.thread_time()
    for _ in range(WAKE_UPS):
        await asyncio.sleep(SETTLE_SECONDS / WAKE_UPS)
    wake_up_ms = 1000 * (time.thread_time() - cpu_started) / WAKE_UPS
    addresses = [read_config(node_dir / "config.toml").monitoring.listen for node_dir in pids]
    before = {pid: cpu_seconds(pid) for pid in pids.values()}
    started = time.monotonic()
    await asyncio.gather(
        *(request_repeatedly(address, *request) for address in addresses for request in REQUEST_INTERVALS.items())
    )
    millicores = [1000 * (cpu_seconds(pid) - used) / (time.monotonic() - started) for pid, used in before.items()]
    return (
        f"{min(millicores):.1f} to {max(millicores):.1f} millicores each, {sum(millicores) / 1000:.3f} cores in total "
        f"(one event loop wake-up: {wake_up_ms:.2f} ms)"
    )


def measure_dev() -> float:
    """Return the cores that `acp dev` uses with all its processes, while no browser shows its console."""
    with tempfile.TemporaryDirectory() as scratch, dev_cluster(Path(scratch), "--dir", "cluster") as dev:
        time.sleep(SETTLE_SECONDS)
        before = cpu_seconds(dev.process.pid)
        time.sleep(SECONDS)
        return (cpu_seconds(dev.process.pid) - before) / SECONDS


def main() -> None:
    print(f"idle acp dev: {measure_dev():.1%} of a core")
    for voters in map(int, sys.argv[1:] or ["4", "13"]):
        with tempfile.TemporaryDirectory(prefix="acp-idle-") as scratch, StoppableRunner() as runner:
            directory = Path(scratch) / "cluster"
            (file := Path(scratch) / "policy.toml").touch()
            policy = PolicySettings(PolicyKind.FILE, str(file))
            with running_cluster(runner, directory, nodes=voters, name="idle", policy=policy, metrics=True) as cluster:
                print(f"{voters} idle voters: {runner.run(measure(cluster.pids()))}")


if __name__ == "__main__":
    main()
