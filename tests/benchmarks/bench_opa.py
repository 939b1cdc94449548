"""Compares permits from four voters with decisions from one Open Policy Agent (OPA) server.

Usage: `python -m tests.benchmarks.bench_opa [SECONDS]`

Both sides evaluate the example payments policy on the same call, in alternating rounds. The comparison favors OPA where
the two differ: OPA runs without TLS and without a request log, and `wrk`, which is written in C, generates its
concurrent load. The voters use mutual TLS, and sign and log each verdict. Each call opens a connection to
the sidecar, which verifies the signatures.

The benchmark needs the programs `opa` and `wrk`, which `make bench` installs from conda-forge if it finds micromamba.
"""

from __future__ import annotations

import asyncio
import http.client
import json
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from tests.support.environment import find_program
from tests.support.permits import bank_cluster
from tests.support.real_cluster import until

from agent_consensus import PermitClient
from replication.admin.enrollment.addresses import pick_free_ports

POLICIES = Path(__file__).parents[2] / "deploy" / "examples" / "policies"
TOOL = "transfer_funds"
ARGUMENTS = {"amount": 900, "to": "DE89370400440532013000"}
OPA_PATH = "/v1/data/acp/decision"
POLICY = f"""
[tools.{TOOL}]
content = ["amount"]
known.to = ["{ARGUMENTS["to"]}"]
deny = "args.amount > 5000"
review = "args.amount <= 0 || args.amount > 1000"
"""
"""The rules of payments.rego. The recipient is known, because the origin check would otherwise ask for a review."""
OPA_INPUT = json.dumps({"input": {"action": "permit", "evidence": {"tool": TOOL, "arguments": ARGUMENTS}}})
CONCURRENT_CALLS = 64
ROUNDS = 5


@contextmanager
def opa_server() -> Iterator[int]:
    """Run OPA on loopback, and yield its port."""
    (port,) = pick_free_ports(1)
    options = ["--server", f"--addr=127.0.0.1:{port}", "--log-level=error", "--skip-version-check"]
    # Start a new session, as nodes do, because Linux divides CPU time between sessions.
    with subprocess.Popen(["opa", "run", *options, POLICIES / "payments.rego"], start_new_session=True) as process:
        try:
            until(partial(is_listening, port), "OPA is listening")
            yield port
        finally:
            process.terminate()


def is_listening(port: int) -> bool:
    with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        try:
            connection.connect()
        except ConnectionRefusedError:
            return False
    return True


def ask_opa(connection: http.client.HTTPConnection) -> None:
    connection.request("POST", OPA_PATH, OPA_INPUT.encode())
    assert json.load(connection.getresponse())["result"]["answer"] == "allow"


def median_latency_ms(call: Callable[[], object], seconds: float) -> float:
    latencies = []
    deadline = time.perf_counter() + seconds
    while (started := time.perf_counter()) < deadline:
        call()
        latencies.append(time.perf_counter() - started)
    return 1000 * median(latencies)


async def permit_rate(permits: PermitClient, seconds: float) -> float:
    """Return the permits per second of concurrent callers in one process."""

    async def count_permits() -> int:
        count = 0
        while time.perf_counter() < started + seconds:
            await permits.apermit("agent-7", TOOL, ARGUMENTS)
            count += 1
        return count

    started = time.perf_counter()
    counts = await asyncio.gather(*(count_permits() for _ in range(CONCURRENT_CALLS)))
    return sum(counts) / (time.perf_counter() - started)


def opa_rate(port: int, script: Path, seconds: int) -> float:
    """Return OPA's decisions per second under the load of `wrk`."""
    options = ["--threads=1", f"--connections={CONCURRENT_CALLS}", f"--duration={seconds}s", f"--script={script}"]
    report = subprocess.check_output(["wrk", *options, f"http://127.0.0.1:{port}{OPA_PATH}"], text=True)
    rate = re.search(r"Requests/sec:\s*([0-9.]+)", report)
    assert rate is not None, report
    assert "Non-2xx" not in report, report
    return float(rate[1])


def print_row(title: str, rounds: list[tuple[float, float]], precision: int) -> None:
    """Print each side's range over the rounds, and the median ratio within a round."""
    ranges = (f"{min(side):,.{precision}f} to {max(side):,.{precision}f}" for side in zip(*rounds, strict=True))
    ratio = median(cluster / opa for cluster, opa in rounds)
    print(f"{title:34}", *(f"{text:>18}" for text in ranges), f"{ratio:8.2f}")


def main(seconds: int) -> None:
    if missing := [program for program in ("opa", "wrk") if find_program(program) is None]:
        print(f"NOT RUN: the comparison with OPA needs {' and '.join(missing)}")
        return
    latencies = []
    rates = []
    with (
        tempfile.TemporaryDirectory() as scratch,
        bank_cluster(Path(scratch), 60, POLICY) as cluster,
        opa_server() as port,
        closing(http.client.HTTPConnection("127.0.0.1", port)) as connection,
    ):
        permits = cluster.permits()
        script = Path(scratch) / "request.lua"
        script.write_text(f"wrk.method = 'POST'\nwrk.body = [[{OPA_INPUT}]]\n")
        calls = partial(permits.permit, "agent-7", TOOL, ARGUMENTS, wait=False), partial(ask_opa, connection)
        for call in calls:
            median_latency_ms(call, 1)  # Warm up.
        for _ in range(ROUNDS):
            latencies.append((median_latency_ms(calls[0], seconds), median_latency_ms(calls[1], seconds)))
            rates.append((asyncio.run(permit_rate(permits, seconds)), opa_rate(port, script, seconds)))
    version = subprocess.check_output(["opa", "version"], text=True).split()[1]
    print(f"{f'{ROUNDS} rounds':34} {'four voters':>18} {f'OPA {version}':>18} {'ratio':>8}")
    print_row("one caller, median latency in ms", latencies, 2)
    print_row(f"{CONCURRENT_CALLS} concurrent calls, per second", rates, 0)


if __name__ == "__main__":
    main(int(sys.argv[1]) if sys.argv[1:] else 2)
