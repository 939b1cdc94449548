"""Measures how scraping metrics affects the decision rate.

Usage: `python -m tests.benchmarks.bench_monitoring [--seconds 4] [--rounds 4]`

A cluster of four voters decides proposals in alternating rounds, with and without a scrape of every node each second.
The benchmark prints each round's decision rate, the ratio of the two totals, and the median scrape duration.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Final
from urllib.request import urlopen

from tests.support.real_cluster import Cluster, provisioned_cluster

from acp_harness.bench import measure
from replication.api.client import ClientConfig
from replication.node.setup.config import read_config

CLIENTS: Final = 4
SCRAPE_INTERVAL_SECONDS: Final = 1.0


@contextmanager
def scraping(urls: list[str], durations: list[float]) -> Iterator[None]:
    """Scrape every node once per second, and append each scrape's duration in seconds to `durations`."""
    stop = threading.Event()

    def work() -> None:
        while not stop.is_set():
            for url in urls:
                started = time.perf_counter()
                with urlopen(url, timeout=10) as response:  # loopback
                    response.read()
                durations.append(time.perf_counter() - started)
            stop.wait(SCRAPE_INTERVAL_SECONDS)

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def rate(cluster: Cluster, seconds: float) -> float:
    """Run clients against all nodes and return the decisions per second."""
    config = ClientConfig.from_directory(cluster.directory)
    load = asyncio.run(measure(config, clients=CLIENTS, seconds=seconds, spread=True)).load
    return len(load.decisions) / load.seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=4.0, help="Duration of each round in seconds (default: 4).")
    parser.add_argument("--rounds", type=int, default=4, help="Number of rounds of each kind (default: 4).")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        provisioned_cluster(Path(directory) / "cluster", approving=True, metrics=True) as cluster,
    ):
        configs = [read_config(node_dir / "config.toml") for node_dir in cluster.local.node_dirs]
        urls = [f"http://{config.monitoring.listen}/metrics" for config in configs]
        durations: list[float] = []
        baseline: list[float] = []
        scraped: list[float] = []
        rate(cluster, 1.0)
        for number in range(2 * options.rounds):
            is_scraped = number % 4 in (1, 2)  # The ABBA order cancels out drift.
            with scraping(urls, durations) if is_scraped else nullcontext():
                (scraped if is_scraped else baseline).append(rate(cluster, options.seconds))
            print("scraped " if is_scraped else "baseline", f"{(scraped if is_scraped else baseline)[-1]:8.1f}/s")
    ratio = sum(scraped) / sum(baseline)
    print(f"ratio {ratio:.3f}; a scrape took {statistics.median(durations) * 1000:.1f} ms (median of {len(durations)})")


if __name__ == "__main__":
    main()
