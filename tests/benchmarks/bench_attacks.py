"""What attacks and slowness cost: `python -m tests.benchmarks.bench_attacks [--seconds 60] [--rows PREFIX] [FIGURE]`.

* floods: decisions while one voter of four, and two of seven, flood the others with a row of the enumeration, in
  percent of those with the same voters silent; at least 50. Simulated, with the default share of the record.
* unsigned: the most CPU time that a message with a bad signature costs, in Ed25519 verifications of the same run; at
  most 10 for 4 KiB, and 100 for any.
* slow: whether all is decided on slow links and disks with nobody faulty, and coordinators stop changing. Simulated.

A figure that is not reached is marked MISSED.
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

from acp_harness.simulation.arena import Shot
from acp_harness.simulation.enumeration import FLOOD, Forges, examine, rows, unsigned_limit
from acp_harness.simulation.families import FAMILIES
from acp_harness.simulation.signatures import fast_signatures
from acp_harness.simulation.world import run
from replication.crypto.keys import SigningKey, verifications, verify
from replication.errors import PeerError
from replication.node.core import Core
from replication.ordering.messages import MESSAGES, CommandOffer
from replication.ordering.replica import Replica
from replication.schema.voting_rules import Rules

Lines = Iterator[tuple[str, bool]]
"""Figures as text, each with whether it is reached."""


def floods(prefix: str, seconds: float) -> Lines:
    with fast_signatures():
        names = [name for name in rows() if name.startswith(prefix)]
    for voters in (4, 7):
        plan = replace(FLOOD, attack_ms=int(1000 * seconds), voters=voters, record_mib=Rules().audit_log_mib_per_day)
        for name in names:
            found = examine(name, plan)
            if found.flooded_percent is not None or found.problem:
                line = f"{voters} voters, {seconds:g} s, {name}: {found.flooded_percent} % of the decisions"
                yield f"{line} {found.guilty} {found.problem}", not found.problem


def cpu_seconds(work: Callable[[], object]) -> float:
    return min(timeit.repeat(work, timer=time.thread_time, repeat=3, number=1))


def unsigned() -> Lines:
    key = SigningKey.generate()
    costs = list[tuple[float, int, str]]()
    signature = key.sign(b"")  # over something else, since good signatures are remembered

    def price(attacker: Forges, shot: Shot, core: Core, now_ms: int) -> None:
        def hear() -> None:
            with suppress(PeerError):
                core.hear(attacker.voter, shot, now_ms)

        before = verifications.count
        hear()
        checked = verifications.count - before  # those of a simulation take next to no time
        one = cpu_seconds(lambda: verify(key.public_key, signature, bytes(300)))
        costs.append((cpu_seconds(hear) / one + checked, len(shot), shot.case))

    asks_for_a_block = patch.multiple(Replica, takes_blocks_from=lambda *_: True, wanted="0" * 64)
    with patch.object(Forges, "price", price), asks_for_a_block:
        examine("impostor forges anything")
    # Larger messages than offers are read only from the coordinator, or when a block was asked for.
    for who, most_bytes in (("anybody", 4096), ("anybody", MESSAGES[CommandOffer].most_bytes), ("coordinator", inf)):
        cost, size, case = max(one for one in costs if one[1] <= most_bytes)
        limit = unsigned_limit(size)
        yield f"{who}, {size} bytes: {cost:.1f} verifications (at most {limit}); {case}", cost <= limit


def slow() -> Lines:
    for time_ms in (1, 100, 300, 500, 700, 1000):
        for link_ms, sync_ms in dict.fromkeys(((time_ms, 1), (1, time_ms), (time_ms, time_ms))):
            ways_ms = ((link_ms + 1) // 2,) * 4  # a link is the ways of both its ends
            result = run(replace(FAMILIES["slow"](0), voters=4, ways_ms=ways_ms, syncs_ms=(sync_ms,) * 4))
            outcome = result.violations[0] if result.failed else f"all decided, steady after {result.views} views"
            yield f"links {link_ms} ms, disks {sync_ms} ms: {outcome}", not result.failed


def main() -> None:
    """Print the figures that were asked for."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("figure", nargs="?", choices=["floods", "unsigned", "slow"])
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--rows", default="voter offers signedba", help="the dearest by default; 'voter' for all")
    arguments = parser.parse_args()
    figures = {"unsigned": unsigned(), "slow": slow(), "floods": floods(arguments.rows, arguments.seconds)}
    for name in [arguments.figure] if arguments.figure else figures:
        for line, is_reached in figures[name]:
            print(f"{name:9} {line.strip()}{'' if is_reached else '  MISSED'}", flush=True)


if __name__ == "__main__":
    main()
