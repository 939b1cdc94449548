"""Measures the cost of gate checks, the sidecar and the supervisor.

Usage: `python -m tests.benchmarks.bench_gate`

* The first check after a decision, which must verify the new status list.
* A check of a third-level sub-agent, both active and with a quarantined parent.
* A request to the sidecar for an agent's status.
* The CPU usage of `acp supervise`, and the time from a status list update until all supervised processes exit.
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

from tests.support.enforcer.fleet import Fleet
from tests.support.real_cluster import until

from replication.admin.enrollment.addresses import pick_free_ports
from replication.enforcer.gate.gate import Gate

CHECKS = 20_000
DECISIONS = 50
REQUESTS = 5_000
IDLE_SECONDS = 10


def measure_checks(gate: Gate, agent: str) -> None:
    """Print the mean duration of a gate check."""
    gate.check(agent)
    started = time.perf_counter()
    for _ in range(CHECKS):
        result = gate.check(agent)
    seconds = (time.perf_counter() - started) / CHECKS
    print(f"gate: third-level sub-agent, {result.status:<11} {seconds * 1e6:>7.1f} us per check")


def measure_first_check(fleet: Fleet, gate: Gate) -> None:
    """Print the median duration of the first gate check after a decision."""
    times = []
    for _ in range(DECISIONS):
        fleet.decide("release", "agent-released")
        started = time.perf_counter()
        gate.check("agent-released")
        times.append(time.perf_counter() - started)
    print(f"gate: first check after a decision {statistics.median(times) * 1e6:>7.0f} us")


def measure_sidecar(directory: Path) -> None:
    """Print the sidecar's latency for sequential requests on one connection."""
    (port,) = pick_free_ports(1)
    command = ["sidecar", "--dir", str(directory), "--listen", f"127.0.0.1:{port}", "--agent", "agent-released"]
    command += ["--gate-only", "--follow", "http://127.0.0.1:1"]
    with (directory / "log").open("wb") as log:
        service = subprocess.Popen([sys.executable, "-m", "replication.cli", *command], stderr=log)
    try:
        until(lambda: "listening on" in (directory / "log").read_text(), "the sidecar is listening")
        connection = HTTPConnection("127.0.0.1", port)
        times = []
        for _ in range(REQUESTS):
            started = time.perf_counter()
            connection.request("GET", "/v1/status")
            connection.getresponse().read()
            times.append(time.perf_counter() - started)
        p99 = statistics.quantiles(times, n=100)[98]
        print(f"sidecar: median {statistics.median(times) * 1e6:.0f} us per request, p99 {p99 * 1e6:.0f} us")
    finally:
        service.terminate()
        service.wait()


def measure_supervisor(directory: Path, fleet: Fleet) -> None:
    """Print the supervisor's idle CPU usage, and the time that it takes to stop a program with ten children."""
    gate_options = ["--gate-dir", str(directory / "gate"), "--dir", str(directory)]
    program = ["sh", "-c", "for i in 1 2 3 4 5 6 7 8 9 10; do sleep 600 & done; echo running; wait"]
    command = [
        sys.executable,
        "-m",
        "replication.cli",
        "supervise",
        "--agent",
        "agent-supervised",
        *gate_options,
        "--",
        *program,
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as supervisor:
        assert supervisor.stdout
        supervisor.stdout.readline()
        pids = supervisor.pid, int(subprocess.check_output(["ps", "-o", "pid=", "--ppid", str(supervisor.pid)]))
        before = sum(map(processor_seconds, pids))
        time.sleep(IDLE_SECONDS)
        share = (sum(map(processor_seconds, pids)) - before) / IDLE_SECONDS
        fleet.decide("terminate", "agent-supervised")
        started = time.perf_counter()
        supervisor.wait()
    print(f"supervisor: {share:.2%} CPU; {time.perf_counter() - started:.2f} s until the last process exits")


def processor_seconds(pid: int) -> float:
    """Return the CPU time that a process has used, in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def main() -> None:
    """Create a gate directory with a status list, and run the measurements."""
    with tempfile.TemporaryDirectory(prefix="bench-gate-") as name:
        directory = Path(name)
        fleet = Fleet(Path(name))
        gate = Gate.from_directory(directory)
        fleet.decide("quarantine", "agent-stopped")
        measure_first_check(fleet, gate)
        for agent in ("agent-free/researcher/2", "agent-stopped/researcher/2"):
            measure_checks(gate, agent)
        measure_sidecar(directory)
        measure_supervisor(directory, fleet)


if __name__ == "__main__":
    main()
