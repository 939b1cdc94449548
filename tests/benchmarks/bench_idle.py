"""What a cluster costs while nothing is asked: `python -m tests.benchmarks.bench_idle [VOTERS ...]`.

Beside it stands what it costs this machine merely to wake an event loop, which is the floor under every heartbeat.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from pathlib import Path

from replication.cli.demo import running_cluster
from replication.cli.signals import StoppableRunner
from replication.client import AsyncClient, open_directory

SECONDS = 20
WAKE_UPS = 100


async def measure(directory: Path) -> str:
    async with AsyncClient(open_directory(directory)) as client:
        before = await client.survey()
        own = time.thread_time()
        for _ in range(WAKE_UPS):
            await asyncio.sleep(SECONDS / WAKE_UPS)
        wake_up_ms = 1000 * (time.thread_time() - own) / WAKE_UPS
        after = await client.survey()
    pairs = [(before[name].counters, after[name].counters) for name in before]
    cores = sum(new.cpu_seconds - old.cpu_seconds for old, new in pairs) / SECONDS
    return f"{cores:.3f} cores (a bare wake-up: {wake_up_ms:.2f} ms)"


def main() -> None:
    for voters in map(int, sys.argv[1:] or ["4", "13"]):
        with tempfile.TemporaryDirectory(prefix="acp-idle-") as scratch, StoppableRunner() as runner:
            directory = Path(scratch) / "cluster"
            with running_cluster(runner, directory, nodes=voters, name="idle"):
                print(f"{voters} idle voters: {runner.run(measure(directory))}")


if __name__ == "__main__":
    main()
