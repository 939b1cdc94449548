"""Measures the cost of attacks and of slow links and disks.

Usage: `python -m tests.benchmarks.bench_attacks [--seconds 60] [--rows PREFIX] [BENCHMARK]`

* floods: The decision rate while 1 of 4 or 2 of 7 voters flood the others, as a percentage of the rate while those
  voters are silent. The target is at least 50%. The cluster is simulated and has the default audit log quota.
* unsigned: The highest CPU cost of a message with an invalid signature, measured in Ed25519 verifications. The target
  is at most 10 for messages up to 4 KiB, and 100 for any message.
* slow: Whether a simulated cluster with slow links and disks, but no faulty voter, decides every proposal and stops
  changing coordinators.

A result that misses its target is marked MISSED.
"""

from __future__ import annotations

import argparse
import time
import timeit
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from math import inf
from unittest.mock import patch

from acp_harness.simulation.enumeration import FLOOD, Forges, rows, run_row, unsigned_limit
from acp_harness.simulation.families import FAMILIES
from acp_harness.simulation.signatures import fast_signatures
from acp_harness.simulation.timed_cluster import AttackMessage
from acp_harness.simulation.world import run
from replication.errors import PeerError
from replication.node.core.state_machine import Core
from replication.protocol.crypto.keys import SigningKey, verifications, verify
from replication.protocol.ordering.messages import MESSAGES, CommandOffer
from replication.protocol.ordering.replica import Replica
from replication.protocol.schema.voting_rules import ClusterRules

Lines = Iterator[tuple[str, bool]]
"""The lines of output, each with whether the result meets its target."""


def floods(prefix: str, seconds: float) -> Lines:
    with fast_signatures():
        names = [name for name in rows() if name.startswith(prefix)]
    for voters in (4, 7):
        plan = replace(FLOOD, attack_ms=int(1000 * seconds), voters=voters, room_mib=ClusterRules().audit_log_mib)
        for name in names:
            result = run_row(name, plan)
            if result.flooded_percent is not None or result.problem:
                line = f"{voters} voters, {seconds:g} s, {name}: {result.flooded_percent} % of the decisions"
                yield f"{line} {result.failing_cases} {result.problem}", not result.problem


def cpu_seconds(work: Callable[[], object]) -> float:
    return min(timeit.repeat(work, timer=time.thread_time, repeat=3, number=1))


def unsigned() -> Lines:
    key = SigningKey.generate()
    costs = list[tuple[float, int, str]]()
    signature = key.sign(b"")  # Sign other data, because valid signatures are cached.

    def price(attacker: Forges, message: AttackMessage, core: Core, now_ms: int) -> None:
        def receive() -> None:
            with suppress(PeerError):
                core.receive_bytes(attacker.voter, message, now_ms)

        before = verifications.count
        receive()
        # Count these separately, because simulated verifications take almost no time.
        checked = verifications.count - before
        verification_seconds = cpu_seconds(lambda: verify(key.public_key, signature, bytes(300)))
        costs.append((cpu_seconds(receive) / verification_seconds + checked, len(message), message.case))

    awaiting_block = patch.multiple(Replica, accepts_blocks_from=lambda *_: True, wanted="0" * 64)
    with patch.object(Forges, "price", price), awaiting_block:
        run_row("impostor forges anything")
    # A node reads messages larger than a command offer only from the coordinator, or after requesting a block.
    for sender, max_size in (
        ("any voter", 4096),
        ("any voter", MESSAGES[CommandOffer].max_bytes),
        ("coordinator", inf),
    ):
        cost, size, case = max(sample for sample in costs if sample[1] <= max_size)
        limit = unsigned_limit(size)
        yield f"{sender}, {size} bytes: {cost:.1f} verifications (at most {limit}); {case}", cost <= limit


def slow() -> Lines:
    for time_ms in (1, 100, 300, 500, 700, 1000):
        for link_ms, sync_ms in dict.fromkeys(((time_ms, 1), (1, time_ms), (time_ms, time_ms))):
            ways_ms = ((link_ms + 1) // 2,) * 4  # A link's latency is the sum of the delays at both ends.
            result = run(replace(FAMILIES["slow"](0), voters=4, ways_ms=ways_ms, syncs_ms=(sync_ms,) * 4))
            outcome = result.violations[0] if result.failed else f"all decided, stable after {result.views} views"
            yield f"links {link_ms} ms, disks {sync_ms} ms: {outcome}", not result.failed


def main() -> None:
    """Run the selected benchmarks and print their results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("benchmark", nargs="?", choices=["floods", "unsigned", "slow"])
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument(
        "--rows",
        default="voter offers signedba",
        help="Name prefix of the attacks to run (default: the most expensive attack). Use 'voter' for all.",
    )
    arguments = parser.parse_args()
    benchmarks = {"unsigned": unsigned(), "slow": slow(), "floods": floods(arguments.rows, arguments.seconds)}
    for name in [arguments.benchmark] if arguments.benchmark else benchmarks:
        for line, meets_target in benchmarks[name]:
            print(f"{name:9} {line.strip()}{'' if meets_target else '  MISSED'}", flush=True)


if __name__ == "__main__":
    main()
