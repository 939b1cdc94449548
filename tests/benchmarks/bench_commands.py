"""Compares the time that users wait for the daily commands between this checkout and another one.

Usage: `python -m tests.benchmarks.bench_commands OTHER_PYTHON`

Each checkout runs its own four voters, and the two take turns. The audit logs are filled with one decision in each
block before `acp audit verify` is timed, which takes a few minutes.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from secrets import token_hex

from tests.benchmarks.bench_calls import interpreter, progress
from tests.benchmarks.bench_decisions import ratio
from tests.benchmarks.calls.engines import ENVIRONMENT, Engine
from tests.benchmarks.calls.report import table
from tests.benchmarks.decisions.engines import Setting, measure, start_cluster

Acp = Callable[..., str]


def runner(engine: Engine, python: str) -> Acp:
    """Return a function that runs a command against an engine's cluster, and returns the output."""
    environment = ENVIRONMENT | {"ACP_DIR": str(engine.directory / "c"), "PYTHONDONTWRITEBYTECODE": ""}
    return lambda *words: (
        subprocess.run(
            [python, "-m", "replication.cli", *words], env=environment, capture_output=True, text=True, check=True
        ).stdout
    )


def seconds_of(acp: Acp, command: str) -> float:
    words = command.split()
    if command == "status":
        time.sleep(1)  # A node accepts one probe a second.
    elif command == "propose":
        words += ["quarantine", token_hex(4), "--evidence", '{"score": 0}']  # The policy leaves it to humans.
    elif command == "vote":
        proposal = json.loads(acp("propose", "quarantine", token_hex(4), "--evidence", '{"score": 0}', "--json"))
        words += [proposal["id"], "approve", "--node", "node-1", "--yes"]
    started = time.perf_counter()
    acp(*words)
    return time.perf_counter() - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other", type=interpreter, help="interpreter of another checkout")
    parser.add_argument("--rounds", type=int, default=10, help="turns of each checkout (default: %(default)s)")
    parser.add_argument("--blocks", type=int, default=8000, help="length of the audit logs (default: %(default)s)")
    options = parser.parse_args()
    rows = []
    with ExitStack() as stack:
        running = [
            (start_cluster(stack, python, Setting(4, 0), python), python) for python in (sys.executable, options.other)
        ]
        runners = [runner(engine, python) for engine, python in running]
        for command in "status", "propose", "vote", "audit verify":
            progress(f"Measuring acp {command}")
            for (engine, _), acp in zip(running, runners, strict=True):
                missing = options.blocks if command == "audit verify" else 1
                while missing > 0:
                    missing -= len(measure(engine, 1, 0).latencies)
                seconds_of(acp, "status" if command == "audit verify" else command)  # This writes any missing bytecode.
            times: list[list[float]] = [[], []]
            for number in range(options.rounds):
                for side in (1, 0) if number % 2 else (0, 1):
                    times[side].append(seconds_of(runners[side], command))
            rows.append([f"acp {command}", ratio(*times)])
    print(table(["This checkout / the other", "Seconds"], rows))


if __name__ == "__main__":
    main()
