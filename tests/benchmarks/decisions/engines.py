"""Starts the replicated logs that the benchmark of decisions compares."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import tomlkit
from tests.benchmarks.calls.engines import Engine, Measurement, descendants, init_cluster
from tests.benchmarks.decisions import caller, floor

from replication.admin.enrollment.addresses import pick_free_ports


class Setting(NamedTuple):
    """The number of nodes, and the round trip between any two of them. Callers reach the nodes without a delay."""

    voters: int
    round_trip_ms: int


def measure(engine: Engine, callers: int, seconds: float, clients: int = 0) -> Measurement:
    """Run one turn. The CPU time includes the nodes' background work meanwhile, but not the relay's.

    The callers share one client for each node, unless `clients` gives another number.
    """
    before = engine.meter.read()
    latencies, elapsed = engine.command("run", callers=callers, seconds=seconds, clients=clients)
    return Measurement(
        latencies, elapsed, {role: used - before.get(role, 0) for role, used in engine.meter.read().items()}
    )


def peak_mib(engine: Engine) -> tuple[float, float]:
    """Return the highest peak memory of a node's own process, and of a node together with its policy processes."""

    def peak(pid: int) -> float:
        return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024

    nodes = engine.meter._pids["node"]
    return max(map(peak, nodes)), max(sum(map(peak, (pid, *descendants(pid)))) for pid in nodes)


def _distant(engine: Engine, ports: Sequence[int | str], setting: Setting) -> list[str]:
    """Return the address at which the other nodes reach each port."""
    if setting.round_trip_ms:
        command = sys.executable, "-m", "tests.benchmarks.decisions.relay", str(setting.round_trip_ms)
        ports = engine.first_line(*command, *map(str, ports)).split()
    return [f"127.0.0.1:{port}" for port in ports]


def start_cluster(stack: ExitStack, title: str, setting: Setting, python: str = sys.executable) -> Engine:
    """Start a cluster with the default settings, from the checkout that `python` has installed."""
    engine = Engine(stack, title)
    cluster = init_cluster(engine, python, setting.voters, caller.POLICY)
    configs = {path: tomlkit.parse(path.read_text()) for path in cluster.glob("*/config.toml")}
    ports = {str(config["id"]): str(config["listen"]).rpartition(":")[2] for config in configs.values()}
    addresses = dict(zip(ports, _distant(engine, list(ports.values()), setting), strict=True))
    for path, config in configs.items():
        config["peers"] = {voter: address for voter, address in addresses.items() if voter != config["id"]}
        path.write_text(tomlkit.dumps(config))
    nodes = [
        engine.spawn(python, "-m", "replication.cli", "node", "run", "--node-dir", path.parent) for path in configs
    ]
    return engine.start_agent(python, "decisions.caller", "cluster", cluster, node=nodes)


def start_floor(stack: ExitStack, setting: Setting) -> Engine:
    engine = Engine(stack, "Floor")
    ports = pick_free_ports(setting.voters)
    addresses = _distant(engine, ports, setting)
    nodes = [
        engine.spawn(
            sys.executable, "-m", floor.__name__, engine.directory, str(number), f"127.0.0.1:{port}", *addresses
        )
        for number, port in enumerate(ports)
    ]
    return engine.start_agent(sys.executable, "decisions.caller", "floor", f"127.0.0.1:{ports[0]}", node=nodes)


def start_etcd(stack: ExitStack, program: str, setting: Setting) -> Engine:
    version = subprocess.check_output([program, "--version"], text=True).split()[2]
    engine = Engine(stack, f"etcd {version} (tolerates only crashes)")
    ports = pick_free_ports(2 * setting.voters)
    clients = [f"127.0.0.1:{port}" for port in ports[setting.voters :]]
    peers = _distant(engine, ports[: setting.voters], setting)
    members = ",".join(f"n{number}=http://{address}" for number, address in enumerate(peers))
    nodes = [
        engine.spawn(
            program,
            f"--name=n{number}",
            f"--data-dir={engine.directory / str(number)}",
            f"--initial-cluster={members}",
            f"--listen-peer-urls=http://127.0.0.1:{ports[number]}",
            f"--initial-advertise-peer-urls=http://{peers[number]}",
            f"--listen-client-urls=http://{address}",
            f"--advertise-client-urls=http://{address}",
        )
        for number, address in enumerate(clients)
    ]
    return engine.start_agent(sys.executable, "decisions.caller", "etcd", *clients, node=nodes)
