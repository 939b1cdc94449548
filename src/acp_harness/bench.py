"""The `acp-harness bench` command, and the load generator that it shares with the benchmarks.

Each worker creates a proposal, waits for the committed decision, and repeats. If its node fails, the worker switches to
another node and retries the proposal with the same request ID, so no proposal is created twice.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass, field
from math import ceil
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from replication.admin.enrollment.provision import list_node_dirs, provision_cluster
from replication.admin.local.local_cluster import LocalCluster
from replication.api.client import (
    AsyncClient,
    ClientConfig,
    ClusterOverview,
    merge,
    wait_until_ready,
    wait_until_settled,
)
from replication.api.messages.cluster import ClusterStatus, Counters
from replication.cli.common.main import ExitCode
from replication.cli.common.output import CommandResult, note, pairs
from replication.cli.common.signals import StoppableRunner
from replication.consensus.model import Decision
from replication.errors import RemoteError
from replication.policy.settings import PolicyKind, PolicySettings

CALL_SECONDS: Final = 20.0
PAUSE_AFTER_ERROR_SECONDS: Final = 0.1
SETTLE_SECONDS: Final = 60.0
WARM_UP_PROPOSALS: Final = 2


@dataclass(slots=True)
class LoadResult:
    """The results that the workers observed during a load run.

    `decisions` contains the acknowledged decisions by proposal ID, and `errors` counts failed requests by error code.
    """

    seconds: float = 0.0
    latencies_ms: list[float] = field(default_factory=list)
    decisions: dict[str, Decision] = field(default_factory=dict)
    errors: Counter[str] = field(default_factory=Counter)


@dataclass(frozen=True, slots=True)
class Measurement:
    """The results and resource usage of a load run.

    Attributes:
        figures: Throughput, latency and resource usage, summed over the nodes that responded after the run.
        missing: The acknowledged decisions that each reachable node lacks. Any missing decision is a safety violation.
    """

    load: LoadResult
    figures: Mapping[str, Any]
    reachable: Sequence[str]
    heads_equal: bool
    missing: Mapping[str, Sequence[str]]

    @property
    def complete(self) -> bool:
        """Whether all reachable nodes have the same audit log and it contains every acknowledged decision."""
        return self.heads_equal and not any(self.missing.values())


async def measure(config: ClientConfig, *, clients: int, seconds: float, spread: bool) -> Measurement:
    """Run `clients` concurrent workers against a cluster for `seconds` and return the measurement.

    If `spread` is true, the workers start on different nodes. Otherwise, all workers start on the first node.
    """
    count = len(config.endpoints) if spread else 1
    async with AsyncExitStack() as stack:
        connections = [
            await stack.enter_async_context(AsyncClient(config.starting_at(index)))
            for index in range(min(count, clients))
        ]
        observer = connections[0]
        for connection in connections:
            for _ in range(WARM_UP_PROPOSALS):  # warm up connections, caches and imports
                await _propose_and_wait(connection, "bench")
        before = await observer.survey()
        own_before = time.process_time()
        load = await _run(connections, clients, seconds)
        own_cpu = time.process_time() - own_before
        after = await observer.survey()
        costs = _costs(before, after)
        blocks = _height(after) - _height(before)
        cost = {name: sum(node_cost[name] for node_cost in costs) for name in _COUNTED}
        processes = [node_cost[name] for node_cost in costs for name in _PROCESSES]
        cost |= {
            "client_cpu_seconds": own_cpu,
            "cpu_seconds": sum(processes) + own_cpu,
            # With one host per node, the busiest process limits throughput.
            "busiest_cpu_seconds": max(processes, default=0.0),
        }
        overview = await wait_until_settled(observer, SETTLE_SECONDS, len(after))
        last = overview or merge(after)
        figures = {
            "nodes": last.status.n,
            "clients": clients,
            "seconds": round(load.seconds, 3),
            "decisions": len(load.decisions),
            "decisions_per_second": _ratio(len(load.decisions), load.seconds),
            "latency_p50_ms": percentile(load.latencies_ms, 0.50),
            "latency_p99_ms": percentile(load.latencies_ms, 0.99),
            "latency_max_ms": percentile(load.latencies_ms, 1.0),
            **{f"{name}_per_decision": _ratio(value, len(load.decisions)) for name, value in cost.items()},
            "decisions_per_block": _ratio(len(load.decisions), blocks),
            "blocks": blocks,
            "cpus": os.cpu_count(),
            "outcomes": Counter(decision.value for decision in load.decisions.values()),
            "errors": load.errors,
        }
        missing = await _missing(observer, last, load.decisions)
        return Measurement(load, figures, sorted(last.answered), overview is not None, missing)


def percentile(values: Sequence[float], share: float) -> float | None:
    """Return the nearest-rank percentile for a `share` from 0 to 1, or None if there are no values."""
    return round(sorted(values)[max(0, ceil(share * len(values)) - 1)], 3) if values else None


async def _run(connections: Sequence[AsyncClient], clients: int, seconds: float) -> LoadResult:
    result = LoadResult()
    start = time.perf_counter()
    stop = start + seconds
    await asyncio.gather(
        *(_work(connections[index % len(connections)], index, stop, result) for index in range(clients))
    )
    result.seconds = time.perf_counter() - start
    return result


async def _work(client: AsyncClient, index: int, stop: float, result: LoadResult) -> None:
    """Create proposals and wait for their decisions until the `stop` time."""
    while (begin := time.perf_counter()) < stop:
        try:
            proposal_id, decision = await _propose_and_wait(client, f"bench-{index}")
        except RemoteError as error:
            result.errors[error.reason] += 1
            await asyncio.sleep(PAUSE_AFTER_ERROR_SECONDS)
            continue
        result.latencies_ms.append((time.perf_counter() - begin) * 1000)
        result.decisions[proposal_id] = decision


async def _propose_and_wait(client: AsyncClient, target: str) -> tuple[str, Decision]:
    proposal = await client.propose(
        "quarantine",
        target,
        {"signal": "load", "score": 0.97},
        window_ms=0,
        expiry_ms=round(CALL_SECONDS * 1000),
        wait_for_decision=True,
        timeout_seconds=CALL_SECONDS,
    )
    return proposal.id, proposal.decision


async def _missing(
    client: AsyncClient, overview: ClusterOverview, decisions: Mapping[str, Decision]
) -> dict[str, tuple[str, ...]]:
    """Return, for each responding node, the acknowledged decisions that it lacks or reports differently."""
    missing = {}
    for node in sorted(overview.answered):
        known = {item.id: item.decision async for item in client.list_proposals(page_size=500, node=node)}
        missing[node] = tuple(sorted(key for key, decision in decisions.items() if known.get(key) is not decision))
    return missing


_PROCESSES: Final = ("cpu_seconds", "policy_cpu_seconds")
_COUNTED: Final = ("signatures_verified", "fsyncs", *_PROCESSES)


def _costs(before: Mapping[str, ClusterStatus], after: Mapping[str, ClusterStatus]) -> list[dict[str, float]]:
    """Return each node's resource usage between two status snapshots. A restarted node is counted from zero."""
    costs = []
    for node, status in after.items():
        new = status.counters
        old = before[node].counters if node in before else Counters()
        if new.cpu_seconds < old.cpu_seconds:
            old = Counters()
        costs.append({name: getattr(new, name) - getattr(old, name) for name in _COUNTED})
    return costs


def _height(statuses: Mapping[str, ClusterStatus]) -> int:
    return max((voter.height for status in statuses.values() for voter in status.voters), default=0)


def _ratio(part: float, whole: float) -> float | None:
    return round(part / whole, 6) if whole else None


APPROVE_ALL = """\
# The benchmark policy, which approves every proposal.
[[proposal]]
when = 'true'
vote = "approve"
reason = "measurement"
"""


def bench(
    nodes: Annotated[int, typer.Option(help="Number of voters.", min=1, max=100)] = 4,
    clients: Annotated[int, typer.Option(help="Number of concurrent proposals.", min=1)] = 1,
    seconds: Annotated[float, typer.Option(help="Duration of the measurement.", min=0.1)] = 10.0,
    spread: Annotated[
        bool, typer.Option("--spread/--one-node", help="Spread the clients over all nodes, or use only the first node.")
    ] = True,
) -> CommandResult:
    """Measure decision throughput and latency on a temporary cluster.

    All voters approve automatically. Latency is the time from a proposal to its committed decision. The command exits
    with code 1 if a reachable node lacks an acknowledged decision.

    Examples:
        acp-harness bench
        acp-harness bench --nodes 7 --clients 32 --seconds 30
    """
    with StoppableRunner() as runner, tempfile.TemporaryDirectory(prefix="acp-bench-") as scratch:
        policy_file = Path(scratch) / "approve.toml"
        policy_file.write_text(APPROVE_ALL, encoding="utf-8")
        policy = PolicySettings(PolicyKind.FILE, str(policy_file))
        directory = Path(scratch) / "cluster"
        with running_cluster(runner, directory, nodes=nodes, name="bench", policy=policy):
            note(f"Measuring for {seconds:g} s with {clients} clients …")
            config = ClientConfig.from_directory(directory)
            measurement = runner.run(measure(config, clients=clients, seconds=seconds, spread=spread))
    return report(measurement)


def report(measurement: Measurement) -> CommandResult:
    """Build the benchmark's command result, whose exit code is 0 only if decisions were made and none was lost."""
    lost = {node: len(ids) for node, ids in measurement.missing.items() if ids}
    if lost:
        summary = f"MISSING: number of acknowledged decisions that each node lacks: {lost}"
    elif not measurement.heads_equal:
        summary = "The nodes did not converge on the same audit log in time."
    else:
        summary = "Every acknowledged decision is on every reachable node."
    state = {name: getattr(measurement, name) for name in ("reachable", "heads_equal", "missing", "complete")}
    code = ExitCode.OK if measurement.complete and measurement.load.decisions else ExitCode.INTERNAL
    return CommandResult({**measurement.figures, **state}, pairs(measurement.figures), summary, code=code)


@contextmanager
def running_cluster(runner: StoppableRunner, directory: Path, **settings: Any) -> Iterator[LocalCluster]:
    """Create and start a cluster in `directory`, yield it when it is ready, and stop it afterwards.

    `settings` are passed to `provision_cluster`.
    """
    provision_cluster(directory, **settings)
    with LocalCluster(list_node_dirs(directory), is_attached=True) as cluster:
        cluster.start()
        state = runner.run(wait_until_ready(ClientConfig.from_directory(directory), cluster.require_alive)).status
        pids = ", ".join(f"{node_dir.name} {pid}" for node_dir, pid in cluster.pids().items())
        note(f"Started {state.n} nodes (process IDs: {pids}): f = {state.f}, coordinator {state.coordinator}.")
        yield cluster
