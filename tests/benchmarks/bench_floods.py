"""Measures how request floods affect a real cluster.

Usage: `python -m tests.benchmarks.bench_floods [--seconds 60] [--voters 4] [KIND ...]`

The voters decide proposals from honest clients while a separate process floods node-1, the coordinator. For each
flood, the benchmark prints the decision rate without and with the flood, their ratio, the node's memory growth, and the
responses that the attacker received.

tests/support/node/floods.py defines the kinds of flood. The defaults are oversized requests, shared calls, streams, and
messages with invalid signatures. For a flood from voters, the last f nodes are stopped, and one attacker uses the keys
of each.

The attacker shares this machine's CPUs with the cluster, at a lower priority. The exit code is 1 if the node's memory
grew by more than 64 MiB, the node exited, or no proposal was decided.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from tests.support.node.floods import FLOODS, VOTER_FLOODS, flooding, memory_bytes
from tests.support.real_cluster import Cluster, provisioned_cluster

from acp_harness.bench import Measurement, measure
from replication.api.client import ClientConfig
from replication.consensus.rules import max_byzantine_faults

DEFAULT: Final = ("oversize", "shared", "watch", "signatures")
CLIENTS: Final = 4
MAX_GROWTH_BYTES: Final = 64 * 1024 * 1024


def load(cluster: Cluster, seconds: float) -> Measurement:
    """Run honest clients against all nodes and return the measurement."""
    config = ClientConfig.from_directory(cluster.directory)
    return asyncio.run(measure(config, clients=CLIENTS, seconds=seconds, spread=True))


def run(cluster: Cluster, kind: str, seconds: float, attackers: int) -> bool:
    """Measure one kind of flood, print the result, and return whether the node withstood the flood."""
    pid = cluster.pid("node-1")
    rates = []
    load(cluster, 1.0)
    before = memory_bytes(pid)
    growth = 0
    for count in (0, attackers):
        with ExitStack() as stack:
            attacks = [stack.enter_context(flooding(kind, cluster.directory, place=-1 - at)) for at in range(count)]
            measured = load(cluster, seconds)
            rates.append(len(measured.load.decisions) / measured.load.seconds)
            growth = max(growth, memory_bytes(pid) - before) if attacks else 0
    quiet, flooded = rates
    answers = dict(sum((Counter(attack.answers) for attack in attacks), Counter[str]()))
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
    parser.add_argument("--voters", type=int, default=4)
    arguments = parser.parse_args()
    faulty = max_byzantine_faults(arguments.voters)
    kinds = sorted(arguments.kinds or DEFAULT, key=lambda kind: kind in VOTER_FLOODS)
    passed = True
    with (
        tempfile.TemporaryDirectory(prefix="acp-floods-") as directory,
        provisioned_cluster(Path(directory) / "cluster", approving=True, nodes=arguments.voters) as cluster,
    ):
        stopped = False
        for kind in kinds:
            if kind in VOTER_FLOODS and not stopped:
                for number in range(faulty):
                    cluster.stop(f"node-{arguments.voters - number}")
                stopped = True
            passed = run(cluster, kind, arguments.seconds, faulty if kind in VOTER_FLOODS else 1) and passed
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
