"""Measures the CPU time to classify a call under a limit, and to count a limit again from the audit log.

Usage: `python -m tests.benchmarks.bench_limit_totals`

Each measured call is opened and approved, and pushes the oldest call out of the window. The two sizes alternate, so
that both meet the same machine load. The target is a ratio of at most 2.
"""

from __future__ import annotations

import time
from unittest.mock import patch

from msgspec import Raw
from tests.support.ledger_builder import LedgerBuilder, real_key

from replication.node.core.limit_counter import CallKind, LimitCounter
from replication.node.core.limit_keeper import LimitKeeper
from replication.policy.file.limits import ONE, Charge
from replication.policy.file.loading import PolicySet, parse_policy
from replication.schema.permits import PermitRequest

SIZES = (100, 100_000)
ROUNDS = 40
CALLS_PER_ROUND = 500
LOGGED_CALLS = 500


def policy(seconds: int, per: str = "") -> PolicySet:
    limit = f'{{ sum = "args.amount", max = 1e15, window = "{seconds}s"{per} }}'
    return parse_policy({"p.toml": f"[tools.pay]\nlimit = {limit}"})


class Window:
    """A full window with one call for each second. With `per`, each call has its own value."""

    def __init__(self, size: int, per: str) -> None:
        self.counter = LimitCounter(policy(size, per), max_bytes=2**30)
        self.calls = size
        self.seconds = 0.0
        for number in range(size):
            self.counter.totals[0].count(Charge(str(number) if per else "", ONE), 1000 * number)

    def run(self) -> None:
        for number in range(self.calls, self.calls + CALLS_PER_ROUND):
            arguments = Raw(b'{"amount":12.5,"to":%d}' % number)
            request = PermitRequest("0" * 64, "host", "agent", "pay", arguments, Raw(b"{}"), "call", 0)
            digest = request.digest
            started = time.process_time()
            self.counter.open(request, 1000 * number, CallKind.AUTOMATIC)
            assert not self.counter.rejection(digest)
            self.counter.close(digest, 1000 * number, is_approved=True)
            self.seconds += time.process_time() - started
        self.calls += CALLS_PER_ROUND


def measure_loading() -> None:
    with patch("replication.schema.genesis.check_ca"):
        builder = LedgerBuilder(key=real_key)
    for _ in range(LOGGED_CALLS):
        builder.approved_permit(builder.request())
    started = time.process_time()
    keeper = LimitKeeper(policy(3600), builder.store)
    steps = 1
    while keeper.is_loading:
        keeper.load()
        steps += 1
    seconds = time.process_time() - started
    print(f"Counting again: {LOGGED_CALLS / seconds:,.0f} calls per second, {1000 * seconds / steps:.1f} ms per step")


def main() -> None:
    for name, per in ("one total", ""), ("per", ', per = "args.to"'):
        windows = [Window(size, per) for size in SIZES]
        for window in windows * ROUNDS:
            window.run()
        few, many = (1e6 * window.seconds / ROUNDS / CALLS_PER_ROUND for window in windows)
        print(f"{name}: {few:.0f} µs with {SIZES[0]} calls, {many:.0f} µs with {SIZES[1]:,}, ratio {many / few:.2f}")
    measure_loading()


if __name__ == "__main__":
    main()
