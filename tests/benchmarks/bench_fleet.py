"""Measures the cost of a tool call in a fleet of agents, and prints the sizing table of the performance page.

Usage: `python -m tests.benchmarks.bench_fleet [--agents N] [--rounds N] [--calls N]`

Two clusters with the default settings get the same conversations and calls, through four sidecars each, as fast as the
machine allows. In the first cluster, each conversation has its own agent. In the second, one agent has them all. The
clusters take turns, and start with full caches. The target for the ratio of a node's CPU time per call is at most 1.5.

CPU times exclude what an idle process uses. They include work that a node defers until the other cluster's turn.
"""

from __future__ import annotations

import argparse
import asyncio
import secrets
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from itertools import count, islice, repeat
from pathlib import Path
from statistics import mean

from tests.support.fleet_load import (
    CONVERSATION_CALLS,
    RESULT_BYTES,
    Kind,
    Load,
    RunningFleet,
    mixed_calls,
    running_fleet,
)

from replication.api.messages import ListSeenAgentsRequest, ProbePermitRequest
from replication.ledger.quotas import Part, nominal_size
from replication.ledger.state import REMEMBERED_DAYS
from replication.node.setup.config import NodeConfig, read_config
from replication.node.setup.memory import MemorySizes
from replication.schema.voting_rules import ClusterRules

SIDECARS = 4
IDLE_SECONDS = 10
LONG_CONVERSATION_CALLS = 100

SECONDS_BETWEEN_CALLS = 10
"""The pace of each agent that the sizing table assumes, around the clock."""

FLEET_SIZES = (100, 1_000, 10_000)
KEPT_BYTES_PER_CALL = 30
"""What stays charged after a checkpoint. One call in 100 causes a review or a grant, which leaves 3 KB."""

MAX_NODE_LOAD = 0.5
"""The part of a core to plan for. A node runs on one core, and needs the rest for bursts, archives and catching up."""


@dataclass
class Cost:
    """What some calls used.

    Attributes:
        totals: The CPU seconds of one `node`, its `policy` processes and every `sidecar`, the bytes of one node's
            `verdict_log`, and the bytes that are charged to every `audit_log_share`.
    """

    calls: int = 0
    seconds: float = 0
    totals: dict[str, float] = field(default_factory=dict)

    def per_call(self, resource: str) -> float:
        return self.totals[resource] / self.calls

    @classmethod
    def sum(cls, costs: list[Cost]) -> Cost:
        totals = {resource: sum(cost.totals[resource] for cost in costs) for resource in costs[0].totals}
        return cls(sum(cost.calls for cost in costs), sum(cost.seconds for cost in costs), totals)


class Meter:
    """Measures a load on a cluster. `idle` has the cores that the idle processes use."""

    def __init__(self, fleet: RunningFleet, load: Load) -> None:
        self.fleet = fleet
        self.load = load
        self.idle: dict[str, float] = {}

    async def read(self) -> dict[str, float]:
        """Return the `Cost.totals` since the cluster started."""
        await asyncio.sleep(1)  # A node accepts one probe per second.
        values = defaultdict[str, list[float]](list)
        for node in self.fleet.cluster.ids:
            await self.fleet.admin.call(ListSeenAgentsRequest(page_size=1), node=node)  # Flushes the verdict log.
            probe = ProbePermitRequest(secrets.token_hex(16), time.time_ns() // 10**6)
            for quota in (await self.fleet.admin.call(probe, node=node)).health.quotas:
                values[quota.quota].append(quota.used)
        sizes = {"verdict_log": mean(values["verdict_log"]), "audit_log_share": sum(values["audit_log_share"])}
        return sizes | self.cpu_seconds()

    def cpu_seconds(self) -> dict[str, float]:
        seconds = defaultdict[str, list[float]](list)
        for name, usage in self.fleet.usage().items():
            seconds[name.partition("-")[0]].append(usage.cpu_seconds)
        return {"node": mean(seconds["node"]), "policy": mean(seconds["policy"]), "sidecar": sum(seconds["sidecar"])}

    @asynccontextmanager
    async def measuring(self) -> AsyncIterator[Cost]:
        """Yield a cost, whose totals are set when the context exits."""
        cost = Cost()
        before = await self.read()
        started = time.monotonic()
        yield cost
        after = await self.read()
        seconds = time.monotonic() - started
        cost.totals = {name: after[name] - before[name] - seconds * self.idle.get(name, 0) for name in after}

    async def run(self, kinds: Iterable[Kind], cost: Cost) -> None:
        calls = list(kinds)
        started = time.monotonic()
        await self.load.run(calls)
        cost.calls, cost.seconds = len(calls), time.monotonic() - started

    async def measure(self, kinds: Iterable[Kind]) -> Cost:
        async with self.measuring() as cost:
            await self.run(kinds, cost)
        return cost

    async def measure_idle(self) -> None:
        await asyncio.sleep(IDLE_SECONDS)  # The processes finish starting.
        before = self.cpu_seconds()
        started = time.monotonic()
        await asyncio.sleep(IDLE_SECONDS)
        after = self.cpu_seconds()
        self.idle = {name: (after[name] - before[name]) / (time.monotonic() - started) for name in ("node", "sidecar")}

    async def advance(self, length: int, *, to_end: bool = False) -> None:
        """Advance the conversations as `Load.age` does, and upload them."""
        self.load.age(length, to_end=to_end)
        await self.load.run(repeat(Kind.READ, self.load.size))

    def memory(self) -> str:
        usages = self.fleet.usage()
        return ", ".join(
            f"{kind} {max(usage.memory_mib for name, usage in usages.items() if name.startswith(kind)):.0f} MiB"
            for kind in ("node", "policy", "sidecar")
        )


async def compare(many: Meter, one: Meter, rounds: int, calls: int) -> tuple[Cost, Cost]:
    """Run the mix on both clusters in turns, print the ratio, and return the total cost on each."""
    many_costs, one_costs = [], []
    kinds = mixed_calls()
    for number in range(rounds):
        batch = list(islice(kinds, calls))
        async with many.measuring() as many_cost, one.measuring() as one_cost:
            turns = [(many, many_cost), (one, one_cost)]
            for meter, cost in reversed(turns) if number % 2 else turns:
                await meter.run(batch, cost)
        many_costs.append(many_cost)
        one_costs.append(one_cost)
        print(f"Round {number + 1}: {ratios(many_cost, one_cost)}", flush=True)
    totals = Cost.sum(many_costs), Cost.sum(one_costs)
    print(f"CPU time per call against one agent: {ratios(*totals)}. The target for the node is at most 1.5.")
    return totals


def ratios(many: Cost, one: Cost) -> str:
    return ", ".join(f"{name} {many.per_call(name) / one.per_call(name):.2f}" for name in ("node", "policy", "sidecar"))


def print_row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def print_header(*cells: str) -> None:
    print()
    print_row(*cells)
    print("|---|" + "--:|" * (len(cells) - 1))


def print_cost(title: str, cost: Cost) -> None:
    times = (f"{1000 * cost.per_call(name):.1f} ms" for name in ("node", "policy", "sidecar"))
    sizes = (f"{cost.per_call(name) / 1000:.1f} KB" for name in ("verdict_log", "audit_log_share"))
    print_row(title, *times, *sizes)


@dataclass(frozen=True)
class Sizing:
    """A linear extrapolation from the measured cost of the mix.

    Attributes:
        agent_bytes: The space of an agent with one finished conversation in a node's cache of transcripts.
    """

    cost: Cost
    idle_cores: float
    agent_bytes: int
    config: NodeConfig
    rules: ClusterRules

    def per_second(self, resource: str, agents: int) -> float:
        return self.cost.per_call(resource) * agents / SECONDS_BETWEEN_CALLS

    def audit_log_mib(self, agents: int) -> float:
        """Return the size of which the kept records and the calls of two hours fill a third of the shares."""
        kept = KEPT_BYTES_PER_CALL * agents / SECONDS_BETWEEN_CALLS * 86_400 * (REMEMBERED_DAYS + 1)
        return 3 * (kept + self.per_second("audit_log_share", agents) * 7_200) / nominal_size(1, 1, Part.SHARE)

    def cached_agents(self, memory_mib: int) -> int:
        return MemorySizes.of(replace(self.config, memory_mib=memory_mib)).transcript_bytes // self.agent_bytes

    def column(self, agents: int) -> dict[str, str]:
        memory_mib = next(mib for mib in count(512, 256) if self.cached_agents(mib) >= agents)
        return {
            "Calls per second": f"{agents / SECONDS_BETWEEN_CALLS:,.0f}",
            "Cores for each node": f"{self.idle_cores + self.per_second('node', agents):.2f}",
            "Cores for each node's policy": f"{self.per_second('policy', agents):.2f}",
            "Cores for all sidecars": f"{self.per_second('sidecar', agents):.2f}",
            "`memory_mib`": f"{memory_mib:,}",
            "`permits.max_log_mib` for one day": f"{self.per_second('verdict_log', agents) * 86_400 / 2**20:,.0f}",
            "`audit_log_mib`": f"{self.audit_log_mib(agents):,.0f}",
        }

    def print_tables(self) -> None:
        print_header("Extrapolated", *(f"{agents:,} agents" for agents in FLEET_SIZES))
        columns = [self.column(agents) for agents in FLEET_SIZES]
        for title in columns[0]:
            print_row(title, *(column[title] for column in columns))
        ceilings = {
            "The default `audit_log_mib`": self.rules.audit_log_mib / self.audit_log_mib(1),
            "The default `memory_mib`": self.cached_agents(self.config.memory_mib),
            "Half of the node's core": (MAX_NODE_LOAD - self.idle_cores) / self.per_second("node", 1),
        }
        print_header("Resource", "Agents that use it up")
        for title, agents in sorted(ceilings.items(), key=lambda item: item[1]):
            print_row(title, f"{agents:,.0f}")


async def benchmark(directory: Path, agents: int, rounds: int, calls: int) -> None:
    async with running_fleet(directory / "many", SIDECARS) as fleet:
        many = Meter(fleet, Load(fleet.hosts, agents, lambda slot, _: f"agent-{slot}"))
        async with running_fleet(directory / "one", SIDECARS) as baseline:
            one = Meter(baseline, Load(baseline.hosts, agents, lambda *_: "agent-all"))
            await asyncio.gather(many.measure_idle(), one.measure_idle())
            print(f"Idle: {many.memory()}. A node uses {many.idle['node']:.3f} cores.", flush=True)
            for to_end in True, False:
                await asyncio.gather(*(meter.advance(CONVERSATION_CALLS, to_end=to_end) for meter in (many, one)))
            mix, alone = await compare(many, one, rounds, calls)
        print(f"After {mix.calls:,} calls at {mix.calls / mix.seconds:.0f} per second: {many.memory()}.")

        print_header("Measured, per call", "Node", "Policy", "Sidecar", "Verdict log", "Audit log")
        print_cost("One agent", alone)
        print_cost(f"{agents:,} agents", mix)
        print_cost("Only calls within a limit", await many.measure(repeat(Kind.LIMITED, calls // 10)))
        print_cost("Only reviewed calls", await many.measure(repeat(Kind.REVIEWED, calls // 10)))
        await many.advance(LONG_CONVERSATION_CALLS)
        title = f"Conversations of up to {LONG_CONVERSATION_CALLS * RESULT_BYTES // 1000} KB"
        print_cost(title, await many.measure(islice(mixed_calls(), calls)))
        print(f"\nWith the long conversations: {many.memory()}.")
        for name, load in ("The fleet", many.load), ("One agent", one.load):
            completed = ", ".join(f"{number:,} {kind}" for kind, number in load.completed.most_common())
            print(f"{name}: {completed}. Calls with another outcome: {dict(load.diverted) or 'none'}.")

        config = read_config(fleet.cluster.node_dir("node-1") / "config.toml")
        rules = fleet.cluster.genesis.epoch.rules
        Sizing(mix, many.idle["node"], many.load.agent_bytes(), config, rules).print_tables()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--agents", type=int, default=1000, help="number of agents (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=4, help="turns of each cluster (default: %(default)s)")
    parser.add_argument("--calls", type=int, default=2000, help="calls in each turn (default: %(default)s)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-fleet-") as directory:
        asyncio.run(benchmark(Path(directory), options.agents, options.rounds, options.calls))


if __name__ == "__main__":
    main()
