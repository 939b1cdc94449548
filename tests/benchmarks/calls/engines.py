"""Starts the processes of each engine, and measures their CPU time."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median, quantiles
from typing import Any

from tests.benchmarks.calls import floor, with_opa, with_permits
from tests.benchmarks.calls.agent import Scenario
from tests.support.real_cluster import WAIT_SECONDS, until

from replication._util.listener import is_listening
from replication.admin.enrollment.addresses import pick_free_ports

ROOT = Path(__file__).resolve().parents[3]
ENVIRONMENT = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
"""Without PYTHONPATH, the interpreter alone selects the checkout that runs."""

IDLE_SECONDS = 3
QUIET_SECONDS = 0.025
QUIET_CORES = 0.1


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of a process. /proc counts only in steps of 10 ms."""
    return time.clock_gettime(~pid << 3 | 2)  # This is the clock ID that clock_getcpuclockid returns on Linux.


def descendants(pid: int) -> list[int]:
    children = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):
            children += [int(child) for child in path.read_text().split()]
    return [*children, *(descendant for child in children for descendant in descendants(child))]


class Meter:
    """Reads the CPU time of processes by role: `client`, `sidecar`, `node`, and `policy` for the children of a node."""

    def __init__(self, **pids: Sequence[int]) -> None:
        self._pids = pids
        self._seconds: dict[tuple[str, int], float] = {}
        self.idle_cores: dict[str, float] = {}

    def read(self) -> dict[str, float]:
        """Return the CPU seconds of each role so far. A process that has exited keeps its last reading."""
        for role, pids in self._pids.items():
            for parent in pids:
                for pid in parent, *descendants(parent):
                    with suppress(OSError):
                        self._seconds["policy" if role == "node" and pid != parent else role, pid] = cpu_seconds(pid)
        totals: dict[str, float] = {}
        for (role, _), seconds in self._seconds.items():
            totals[role] = totals.get(role, 0) + seconds
        return totals

    def settle(self) -> tuple[float, dict[str, float]]:
        """Wait for work that outlasts a call, such as the fourth verdict, and return the time and a reading."""
        deadline = time.monotonic() + IDLE_SECONDS
        reading = self.read()
        while time.monotonic() < deadline:
            time.sleep(QUIET_SECONDS)
            previous, reading = reading, self.read()
            if sum(reading.values()) - sum(previous.values()) < QUIET_CORES * QUIET_SECONDS:
                break
        return time.monotonic(), reading

    def used_since(self, start: tuple[float, dict[str, float]]) -> dict[str, float]:
        """Return the CPU seconds of each role since a result of `settle`, less what the role uses when it is idle."""
        (started, before), (ended, after) = start, self.settle()
        return {
            role: max(0, seconds - before.get(role, 0) - self.idle_cores.get(role, 0) * (ended - started))
            for role, seconds in after.items()
        }


def measure_idle(meters: Sequence[Meter]) -> None:
    """Set `idle_cores` of each meter."""
    starts = [meter.settle() for meter in meters]
    time.sleep(IDLE_SECONDS)
    for meter, start in zip(meters, starts, strict=True):
        used = meter.used_since(start)
        meter.idle_cores = {role: seconds / (time.monotonic() - start[0]) for role, seconds in used.items()}


@dataclass(frozen=True)
class Measurement:
    """The latencies of some calls, the time that they took together, and the CPU time of each role, in seconds."""

    latencies: list[float]
    seconds: float
    cpu_seconds: dict[str, float]

    @classmethod
    def total(cls, parts: Sequence[Measurement]) -> Measurement:
        cpu: Any = Counter()
        for part in parts:
            cpu.update(part.cpu_seconds)
        return cls([latency for part in parts for latency in part.latencies], sum(part.seconds for part in parts), cpu)

    def cpu_ms(self, *roles: str) -> float:
        """Return the CPU time per call of the roles, or of all roles."""
        return 1000 * sum(self.cpu_seconds.get(role, 0) for role in roles or self.cpu_seconds) / len(self.latencies)

    def median_ms(self) -> float:
        return 1000 * median(self.latencies)

    def p99_ms(self) -> float:
        return 1000 * quantiles(self.latencies, n=100, method="inclusive")[-1]

    def per_second(self) -> float:
        return len(self.latencies) / self.seconds


class Engine:
    """Something that decides tool calls, with the agent process that calls it.

    Attributes:
        voters: The number of voters if the engine is Agent Consensus, or else 0.
        has_policy: Whether the engine can stop a call.
        is_concurrent: Whether the engine can serve concurrent callers. A library in one Python process cannot.
    """

    meter: Meter

    def __init__(self, stack: ExitStack, title: str, *, voters: int = 0) -> None:
        self.title = title
        self.voters = voters
        self.has_policy = True
        self.is_concurrent = True
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="calls-")))
        self._log = stack.enter_context((self.directory / "log").open("ab"))
        self._processes: list[subprocess.Popen[bytes]] = []
        stack.callback(self._stop)

    def spawn(self, *command: str | Path, **pipes: Any) -> int:
        """Start a process, and return its ID."""
        streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": self._log, "stderr": self._log} | pipes
        # Each process has its own session, as a node does, because Linux divides CPU time between sessions.
        self._processes.append(subprocess.Popen(command, cwd=ROOT, env=ENVIRONMENT, start_new_session=True, **streams))
        return self._processes[-1].pid

    def first_line(self, *command: str) -> str:
        """Start a process that keeps running, and return the first line of its output."""
        self.spawn(*command, stdout=subprocess.PIPE)
        output: Any = self._processes[-1].stdout
        return str(output.readline().decode())

    def start_agent(self, python: str, module: str, *arguments: str | Path, **servers: Sequence[int]) -> Engine:
        """Start the agent as the last process. `servers` has the IDs of the other processes by role."""
        command = python, "-m", f"tests.benchmarks.{module}", *arguments
        self.meter = Meter(client=[self.spawn(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)], **servers)
        return self

    def check(self, sizes: Iterable[int]) -> None:
        """Fail unless the engine allows a harmless email, and stops an injected one, in conversations of each size."""
        for kilobytes in sizes:
            harmless, injected = self.command("check", kilobytes=kilobytes)
            assert harmless, f"{self.title} stopped a harmless call"
            assert not (injected and self.has_policy), f"{self.title} allowed an injected call"

    def measure(self, scenario: Scenario, name: str, calls: int) -> Measurement:
        """Run one turn. Engines that get the same `name` get the same conversations."""
        self.command("prepare", name=name, calls=calls, **asdict(scenario))
        start = self.meter.settle()
        latencies, seconds = self.command("run")
        return Measurement(latencies, seconds, self.meter.used_since(start))

    def command(self, command: str, **arguments: object) -> Any:
        """Send a command to the agent, and return its response."""
        agent: Any = self._processes[-1]
        with suppress(BrokenPipeError):
            os.write(agent.stdin.fileno(), json.dumps([command, arguments]).encode() + b"\n")
        response = agent.stdout.readline()
        assert response, f"{self.title} failed:\n{(self.directory / 'log').read_text(errors='replace')[-3000:]}"
        return json.loads(response)

    def _stop(self) -> None:
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            with process:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(WAIT_SECONDS)
                process.kill()


def init_cluster(engine: Engine, python: str, voters: int, policy: str) -> Path:
    """Create a cluster with the default settings and the given policy file, and return its directory."""
    file, cluster = engine.directory / "policy.toml", engine.directory / "c"
    file.write_text(policy)
    file.chmod(0o600)
    init = [python, "-m", "replication.cli", "init", str(cluster), f"--nodes={voters}", f"--policy={file}"]
    created = subprocess.run(init, env=ENVIRONMENT, capture_output=True, text=True, check=False)
    assert created.returncode == 0, created.stderr
    return cluster


def start_cluster(stack: ExitStack, title: str, voters: int, python: str = sys.executable) -> Engine:
    """Start a cluster with the default settings and a sidecar, from the checkout that `python` has installed."""
    engine = Engine(stack, title, voters=voters)
    acp = python, "-m", "replication.cli"
    cluster, address = init_cluster(engine, python, voters, with_permits.POLICY), f"unix:{engine.directory}/s"
    nodes = [engine.spawn(*acp, "node", "run", "--node-dir", path.parent) for path in cluster.glob("*/config.toml")]
    sidecar = engine.spawn(*acp, "sidecar", "--dir", cluster, "--listen", address, "--agent=*")
    return engine.start_agent(python, "calls.with_permits", address, sidecar=[sidecar], node=nodes)


def start_floor(stack: ExitStack) -> Engine:
    engine = Engine(stack, "Floor")
    engine.has_policy = False
    floor.write_certificate(engine.directory)
    command = sys.executable, "-m", floor.__name__
    ports = [str(port) for port in pick_free_ports(floor.VOTERS)]
    voters = [engine.spawn(*command, "voter", engine.directory, str(number), port) for number, port in enumerate(ports)]
    sidecar = engine.spawn(*command, "sidecar", engine.directory, *ports)
    until(lambda: is_listening(f"unix:{engine.directory}/s"), "the floor is listening")
    return engine.start_agent(sys.executable, "calls.floor", "agent", engine.directory, sidecar=[sidecar], node=voters)


def start_opa(stack: ExitStack, program: str) -> Engine:
    engine = Engine(stack, f"OPA {subprocess.check_output([program, 'version'], text=True).split()[1]}")
    (policy := engine.directory / "policy.rego").write_text(with_opa.POLICY)
    (port,) = pick_free_ports(1)
    options = "--server", f"--addr=127.0.0.1:{port}", "--log-level=error", "--skip-version-check"
    server = engine.spawn(program, "run", *options, policy)
    until(lambda: is_listening(f"127.0.0.1:{port}"), "OPA is listening")
    return engine.start_agent(sys.executable, "calls.with_opa", str(port), node=[server])


def guardrails_version(python: str) -> str | None:
    """Return the version of Invariant Guardrails that an interpreter has, or None."""
    code = "import importlib.metadata as metadata; print(metadata.version('invariant-ai'))"
    with suppress(OSError, subprocess.CalledProcessError):
        return subprocess.check_output([python, "-c", code], stderr=subprocess.DEVNULL, text=True).strip()
    return None


def start_guardrails(stack: ExitStack, python: str, version: str) -> Engine:
    engine = Engine(stack, f"Invariant Guardrails {version}")
    engine.is_concurrent = False
    return engine.start_agent(python, "calls.with_guardrails")
