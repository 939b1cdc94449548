"""Measures how long one hostile tool call can keep a node's own process busy.

For each family of `tests.support.policy.costly_calls`, it tries sizes on both sides of the step budget. A call that the
node gives up counts too, because the node has spent the time. It prints the slowest size of each family.

Usage: python -m tests.benchmarks.bench_inline
"""

from __future__ import annotations

from tests.support.policy.conversations import transcript_of
from tests.support.policy.costly_calls import FAMILIES, POLICY, CostlyCall
from tests.support.policy.evaluations import encoded_call

from agent_consensus.formats.transcripts import record
from replication.node.tool_calls.permit_quotas import Stopwatch
from replication.policy.file.loading import parse_policy
from replication.policy.file.policy import FilePolicy

SIZES = 2000, 4000, 5200, 8000, 12_000, 15_500, 32_000, 63_000


def cpu_ms(call: CostlyCall) -> float:
    """Return the CPU time of the node's attempt at a call."""
    policy = FilePolicy(parse_policy({"policy.toml": POLICY}))
    transcript = transcript_of([])
    for entries in (*call.history, []):
        transcript = record(transcript, entries)
        policy.evaluate_inline(encoded_call("read_ticket", {"path": "/a"}, transcript))
    encoded = encoded_call(call.tool, call.arguments or {}, record(transcript, call.entries))
    stopwatch = Stopwatch()
    policy.evaluate_inline(encoded, stopwatch.is_late)
    return stopwatch.cpu_ms()


def main() -> None:
    """Print the slowest call of each family, slowest first."""
    rows = []
    for name, family in FAMILIES.items():
        sizes = SIZES[:5] if family(0).history else SIZES
        rows.append((*max((cpu_ms(family(size)), size) for size in sizes), name))
    print("| Hostile call | Characters | CPU time |\n|---|--:|--:|")
    for milliseconds, size, name in sorted(rows, reverse=True):
        print(f"| {name} | {size:,} | {milliseconds:.0f} ms |")


if __name__ == "__main__":
    main()
