"""Measures how request floods affect a real cluster.

Usage: `python -m tests.benchmarks.bench_floods [--seconds 60] [KIND ...]`

Four voters decide proposals from honest clients while a separate process floods node-1, the coordinator. For each
flood, the benchmark prints the decision rate without and with the flood, their ratio, the node's memory growth, and the
responses that the attacker received.

tests/support/node/floods.py defines the kinds of flood. The defaults are oversized requests, streams, and messages with
invalid signatures. For a flood from a voter, node-4 is stopped and the attacker uses its keys.

The attacker shares this machine's CPUs with the cluster, at a lower priority. The exit code is 1 if the node's memory
grew by more than 64 MiB, the node exited, or no proposal was decided.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from contextlib import nullcontext
from pathlib import Path
from typing import Final

from tests.support.node.floods import FLOODS, VOTER_FLOODS, flooding, memory_bytes
from tests.support.real_cluster import Cluster, provisioned_cluster

from acp_harness.bench import Measurement, measure
from replication.api.client import ClientConfig

DEFAULT: Final = ("oversize", "watch", "signatures")
CLIENTS: Final = 4
MAX_GROWTH_BYTES: Final = 64 * 1024 * 1024


def load(cluster: Cluster, seconds: float) -> Measurement:
    """Run honest clients against all nodes and return the measurement."""
    config = ClientConfig.from_directory(cluster.directory)
    return asyncio.run(measure(config, clients=CLIENTS, seconds=seconds, spread=True))


def run(cluster: Cluster, kind: str, seconds: float) -> bool:
    """Measure one kind of flood, print the result, and return whether the node withstood the flood."""
    pid = cluster.pid("node-1")
    rates = []
    load(cluster, 1.0)
    before = memory_bytes(pid)
    growth = 0
    for flood in (nullcontext(), flooding(kind, cluster.directory)):
        with flood as attack:
            measured = load(cluster, seconds)
            rates.append(len(measured.load.decisions) / measured.load.seconds)
            growth = max(growth, memory_bytes(pid) - before) if attack else 0
    quiet, flooded = rates
    answers = dict(attack.answers) if attack else {}
    passed = growth < MAX_GROWTH_BYTES and flooded > 0 and cluster.pid("node-1") == pid
    print(
        f"{kind:12} {quiet:8.1f}/s quiet {flooded:8.1f}/s flooded  ratio {flooded / quiet:.2f}  "
        f"memory {growth / 2**20:+.0f} MiB  {answers}{'' if passed else '  FAILED'}",
        flush=True,
    )
    return passed


def main() -> int:
    """Run the selected floods and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("kinds", nargs="*", metavar="KIND", choices=[*FLOODS, []])
    parser.add_argument("--seconds", type=float, default=60.0)
    arguments = parser.parse_args()
    kinds = sorted(arguments.kinds or DEFAULT, key=lambda kind: kind in VOTER_FLOODS)
    passed = True
    with (
        tempfile.TemporaryDirectory(prefix="acp-floods-") as directory,
        provisioned_cluster(Path(directory) / "cluster", approving=True) as cluster,
    ):
        stopped = False
        for kind in kinds:
            if kind in VOTER_FLOODS and not stopped:
                cluster.stop("node-4")
                stopped = True
            passed = run(cluster, kind, arguments.seconds) and passed
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
