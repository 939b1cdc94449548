"""Measures the CPU usage of an idle cluster.

Usage: `python -m tests.benchmarks.bench_idle [VOTERS ...]`

The benchmark also prints the CPU time of one event loop wake-up, which is a lower bound for the cost of a heartbeat.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from pathlib import Path

from acp_harness.bench import running_cluster
from replication.cli.signals import StoppableRunner
from replication.client import AsyncClient

SECONDS = 20
WAKE_UPS = 100


async def measure(directory: Path) -> str:
    async with AsyncClient.from_directory(directory) as client:
        before = await client.survey()
        cpu_started = time.thread_time()
        for _ in range(WAKE_UPS):
            await asyncio.sleep(SECONDS / WAKE_UPS)
        wake_up_ms = 1000 * (time.thread_time() - cpu_started) / WAKE_UPS
        after = await client.survey()
    pairs = [(before[name].counters, after[name].counters) for name in before]
    cores = sum(new.cpu_seconds - old.cpu_seconds for old, new in pairs) / SECONDS
    return f"{cores:.3f} cores (one event loop wake-up: {wake_up_ms:.2f} ms)"


def main() -> None:
    for voters in map(int, sys.argv[1:] or ["4", "13"]):
        with tempfile.TemporaryDirectory(prefix="acp-idle-") as scratch, StoppableRunner() as runner:
            directory = Path(scratch) / "cluster"
            with running_cluster(runner, directory, nodes=voters, name="idle"):
                print(f"{voters} idle voters: {runner.run(measure(directory))}")


if __name__ == "__main__":
    main()
