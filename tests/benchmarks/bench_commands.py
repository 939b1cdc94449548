"""Compares the time that users wait for commands between this checkout and another one.

Usage: `python -m tests.benchmarks.bench_commands OTHER_PYTHON [--rows WORD ...]`

Each checkout has its own clusters of four voters, and the two take turns. The policy approves a proposal by a rule. A
start counts until `acp up --detach` exits, or until `acp dev` prints its link. No other cluster runs meanwhile.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from secrets import token_hex
from tempfile import TemporaryDirectory
from typing import NamedTuple

from tests.benchmarks.bench_calls import interpreter, progress
from tests.benchmarks.bench_decisions import ratio
from tests.benchmarks.calls.engines import ENVIRONMENT, Engine
from tests.benchmarks.calls.report import table
from tests.benchmarks.decisions.caller import POLICY
from tests.benchmarks.decisions.engines import measure

CALLERS = 64


class Checkout:
    """Runs the commands of one interpreter. Each method that returns a number is one turn, and returns its seconds."""

    def __init__(self, python: str, directory: Path) -> None:
        self.python = python
        self.directory = directory
        self.cluster = directory / "c"
        self.proposals = 0
        self.policy = directory / "policy.toml"
        self.policy.write_text(POLICY)
        self.policy.chmod(0o600)
        self._command = python, "-m", "replication.cli"
        own = {"ACP_DIR": str(self.cluster), "XDG_STATE_HOME": str(directory), "PYTHONDONTWRITEBYTECODE": ""}
        self._environment = ENVIRONMENT | own

    def acp(self, *words: str | Path) -> str:
        done = subprocess.run([*self._command, *words], env=self._environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    @contextmanager
    def running(self, cluster: Path) -> Iterator[float]:
        """Run a cluster, and yield the seconds that it took to start."""
        try:
            yield self.run("up", "--detach", "--dir", cluster, "--policy", self.policy)
        finally:
            if cluster.exists():
                self.acp("down", "--dir", cluster)

    def fill(self, proposals: int) -> None:
        """Add approved proposals to the running cluster, until it has at least the given number."""
        with ExitStack() as stack:
            if self.proposals < proposals:
                engine = Engine(stack, "The callers").start_agent(
                    self.python, "decisions.caller", "cluster", self.cluster
                )
            while self.proposals < proposals:
                self.proposals += len(measure(engine, min(CALLERS, proposals - self.proposals), 0).latencies)

    def run(self, *words: str | Path) -> float:
        started = time.perf_counter()
        self.acp(*words)
        return time.perf_counter() - started

    def status(self) -> float:
        time.sleep(1)  # A node accepts one probe a second.
        return self.run("status")

    def propose(self) -> float:
        return self.run(*_open_proposal())

    def vote(self) -> float:
        proposal = json.loads(self.acp(*_open_proposal(), "--json"))
        return self.run("vote", proposal["id"], "approve", "--node", "node-1", "--yes")

    def create(self) -> float:
        with self.running(self.directory / token_hex(4)) as seconds:
            return seconds

    def restart(self) -> float:
        with self.running(self.cluster) as seconds:
            return seconds

    def first_status(self) -> float:
        with self.running(self.cluster):
            return self.run("status")

    def dev(self) -> float:
        command = *self._command, "dev", "--json", "--dir", self.directory / token_hex(4)
        started = time.perf_counter()
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        with subprocess.Popen(command, env=self._environment, text=True, **pipes) as process:
            try:
                assert process.stdout.readline(), process.stderr.read()
                return time.perf_counter() - started
            finally:
                process.terminate()
                process.communicate()


def _open_proposal() -> tuple[str, ...]:
    return "propose", "quarantine", token_hex(4), "--evidence", '{"score": 0}'  # The policy leaves it to humans.


class Row(NamedTuple):
    """One measurement. Its turns need a cluster with `proposals`, which runs unless the turn starts a cluster."""

    title: str
    turn: Callable[[Checkout], float]
    proposals: int = 0
    starts_cluster: bool = False


def all_rows(many: int) -> Iterator[Row]:
    """Yield the rows in the order of their clusters' sizes."""
    yield Row("acp up, new cluster", Checkout.create, starts_cluster=True)
    yield Row("acp dev, new cluster", Checkout.dev, starts_cluster=True)
    for count in sorted({min(10, many), many}):
        yield Row(f"acp status, first after a start, {count:,} proposals", Checkout.first_status, count, True)
        yield Row(f"acp status, repeated, {count:,} proposals", Checkout.status, count)
    yield Row("acp propose", Checkout.propose, many)
    yield Row("acp vote", Checkout.vote, many)
    for command in "proposal list", "audit report", "audit verify":
        turn = partial(lambda words, checkout: checkout.run(*words), command.split())
        yield Row(f"acp {command}, {many:,} proposals", turn, many)
    yield Row(f"acp up, restart, {many:,} proposals", Checkout.restart, many, starts_cluster=True)


def compare(rows: list[Row], checkouts: list[Checkout], rounds: int) -> Iterator[list[str]]:
    """Yield the title and the ratio of each row."""
    with ExitStack() as clusters:
        are_running = False
        for row in rows:
            progress(f"Measuring {row.title}")
            if not are_running and (not row.starts_cluster or checkouts[0].proposals < row.proposals):
                for checkout in checkouts:
                    clusters.enter_context(checkout.running(checkout.cluster))
                are_running = True
            for checkout in checkouts:
                checkout.fill(row.proposals)
            if row.starts_cluster:
                clusters.close()
                are_running = False
            times: list[list[float]] = [[], []]
            # The first of several rounds is not counted, because it writes any missing bytecode.
            for number in range(rounds + (rounds > 1)):
                for side in (1, 0) if number % 2 else (0, 1):
                    times[side].append(row.turn(checkouts[side]))
            result = ratio(*(side[-rounds:] for side in times))
            progress(result)
            yield [row.title, result]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other", type=interpreter, help="interpreter of another checkout")
    parser.add_argument("--rounds", type=int, default=10, help="turns of each checkout (default: %(default)s)")
    parser.add_argument("--proposals", type=int, default=4000, help="size of a large cluster (default: %(default)s)")
    parser.add_argument("--rows", nargs="+", default=[""], metavar="WORD", help="measure only the rows with this text")
    options = parser.parse_args()
    if options.rounds < 1 or options.proposals < 1:
        parser.error("--rounds and --proposals must be at least 1")
    rows = [row for row in all_rows(options.proposals) if any(word in row.title for word in options.rows)]
    if not rows:
        parser.error(f"no row matches; the rows are: {'; '.join(row.title for row in all_rows(options.proposals))}")
    with TemporaryDirectory(prefix="acp-") as own, TemporaryDirectory(prefix="acp-") as other:
        checkouts = [Checkout(sys.executable, Path(own)), Checkout(options.other, Path(other))]
        print(table(["This checkout / the other", "Seconds"], list(compare(rows, checkouts, options.rounds))))


if __name__ == "__main__":
    main()
