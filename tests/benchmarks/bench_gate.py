"""What a gate costs: `python -m tests.benchmarks.bench_gate`.

Measured: a question about an agent three levels deep that is free, and one whose parent is quarantined; the first
question after a decision, whose list has to be verified; and questions to `acp gate --listen`. Then
what `acp supervise` takes of a processor, and how long a program and its children live once the list is there.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from http.client import HTTPConnection
from pathlib import Path

from tests.support.fleet import Fleet
from tests.support.real_cluster import until

from replication.admin.addresses import pick_free_ports
from replication.gate.gate import Gate

QUESTIONS = 20_000
CERTIFICATES = 50
REQUESTS = 5_000
GUARD_SECONDS = 10


def measure_checks(gate: Gate, agent: str) -> None:
    """Print what one question costs."""
    gate.check(agent)
    started = time.perf_counter()
    for _ in range(QUESTIONS):
        answer = gate.check(agent)
    each = (time.perf_counter() - started) / QUESTIONS
    print(f"gate: three levels deep, {answer.state:<11} {each * 1e6:>7.1f} us a question")


def measure_first(fleet: Fleet, gate: Gate) -> None:
    """Print what the first question after a decision costs."""
    times = []
    for _ in range(CERTIFICATES):
        fleet.decide("release", "agent-released")
        started = time.perf_counter()
        gate.check("agent-released")
        times.append(time.perf_counter() - started)
    print(f"gate: the first one after a decision {statistics.median(times) * 1e6:>7.0f} us")


def measure_service(directory: Path) -> None:
    """Print how long a gateway waits for an answer, one question after another on one connection."""
    (port,) = pick_free_ports(1)
    command = ["gate", "--listen", f"127.0.0.1:{port}", "--gate", str(directory / "gate"), "--dir", str(directory)]
    with (directory / "log").open("wb") as log:
        service = subprocess.Popen([sys.executable, "-m", "replication.cli", *command], stderr=log)
    try:
        until(lambda: "answering" in (directory / "log").read_text(), "the service answers")
        connection = HTTPConnection("127.0.0.1", port)
        times = []
        for _ in range(REQUESTS):
            started = time.perf_counter()
            connection.request("GET", "/", headers={"X-Agent-Id": "agent-released"})
            connection.getresponse().read()
            times.append(time.perf_counter() - started)
        last = statistics.quantiles(times, n=100)[98]
        print(f"gate service: {statistics.median(times) * 1e6:.0f} us an answer, one in a hundred {last * 1e6:.0f} us")
    finally:
        service.terminate()
        service.wait()


def measure_guard(directory: Path, fleet: Fleet) -> None:
    """Print what a guard costs while nothing happens, and how fast it ends a program with ten children."""
    place = ["--gate", str(directory / "gate"), "--dir", str(directory)]
    program = ["sh", "-c", "for i in 1 2 3 4 5 6 7 8 9 10; do sleep 600 & done; echo running; wait"]
    command = [sys.executable, "-m", "replication.cli", "supervise", "agent-guarded", *place, "--", *program]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as guard:
        assert guard.stdout
        guard.stdout.readline()
        both = guard.pid, int(subprocess.check_output(["ps", "-o", "pid=", "--ppid", str(guard.pid)]))
        before = sum(map(processor_seconds, both))
        time.sleep(GUARD_SECONDS)
        share = (sum(map(processor_seconds, both)) - before) / GUARD_SECONDS
        fleet.decide("terminate", "agent-guarded")
        started = time.perf_counter()
        guard.wait()
    print(f"guard: {share:.2%} of a processor; {time.perf_counter() - started:.2f} s until the last process is gone")


def processor_seconds(pid: int) -> float:
    """What a process has used so far."""
    facts = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    return (int(facts[11]) + int(facts[12])) / os.sysconf("SC_CLK_TCK")


def main() -> None:
    """Make a directory as a follower keeps it, and measure."""
    with tempfile.TemporaryDirectory(prefix="bench-gate-") as name:
        directory = Path(name)
        fleet = Fleet(Path(name))
        gate = Gate.of(directory)
        fleet.decide("quarantine", "agent-stopped")
        measure_first(fleet, gate)
        for agent in ("agent-free/researcher/2", "agent-stopped/researcher/2"):
            measure_checks(gate, agent)
        measure_service(directory)
        measure_guard(directory, fleet)


if __name__ == "__main__":
    main()
