"""The duration of a unit test with `replication.testing`, from creating the client to closing it.

The tests use the policy of the support example, and no agent framework. The first test of a process is reported
separately, because it also builds the decoders of all records.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from agent_consensus.errors import PermitDeniedError, PermitPendingError
from replication.testing import InProcessClient

POLICY = Path(__file__).parents[2] / "deploy/examples/support/support.toml"
RUNS = 30


def request(permits: InProcessClient, tool: str, **arguments: object) -> None:
    context = {"order": {"id": "A-1", "email": "maria@example.com"}}
    messages = [{"role": "user", "content": "My kettle is broken."}]
    permits.permit("support", tool, arguments, wait=False, messages=messages, context=context, conversation="T-1")


def denied(permits: InProcessClient) -> None:
    with suppress(PermitDeniedError):
        request(permits, "refund", order_id="A-1", amount=9000)


def within_limit(permits: InProcessClient) -> None:
    request(permits, "refund", order_id="A-1", amount=80)


def granted(permits: InProcessClient) -> None:
    permits.grant("support", "send_email", "to", "carrier@example.com")
    request(permits, "send_email", to="carrier@example.com", body="Hello")


def approved_and_resumed(permits: InProcessClient) -> None:
    with suppress(PermitPendingError):
        request(permits, "refund", order_id="A-1", amount=450)
    [call] = permits.pending("support")
    permits.approve(call)
    request(permits, "refund", order_id="A-1", amount=450)


def measure(name: str, test: Callable[[InProcessClient], None], runs: int) -> None:
    """Print the median duration of a test, and its mean CPU time, which depends less on other load."""
    seconds = []
    cpu_started = time.process_time()
    for _ in range(runs):
        started = time.perf_counter()
        with InProcessClient(POLICY) as permits:
            test(permits)
        seconds.append(time.perf_counter() - started)
    cpu_seconds = (time.process_time() - cpu_started) / runs
    print(f"{name:26} {1000 * statistics.median(seconds):6.1f} ms, CPU {1000 * cpu_seconds:5.1f} ms")


def main() -> None:
    measure("first test of the process", approved_and_resumed, 1)
    for test in (denied, within_limit, granted, approved_and_resumed):
        measure(test.__name__, test, RUNS)


if __name__ == "__main__":
    main()
