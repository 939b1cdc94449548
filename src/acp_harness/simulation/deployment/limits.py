"""Calls under limits: the check of each block, the workload of every plan, and the attacks on limits.

Voters deny most calls that do not fit when they sign their verdicts, but safety must not depend on that. The attacks
therefore save verdicts while a limit is empty, and submit them later.
"""

from __future__ import annotations

import asyncio
from typing import Final

from acp_harness.simulation.deployment.agents import Agents, Answer, TrackedCall
from acp_harness.simulation.deployment.cluster import CREDITS, LIMITS, REFUNDS, Cluster
from acp_harness.simulation.limit_invariant import AMOUNTS, LimitInvariant, SumLimit
from replication.ledger.state import State

SETTLE_SECONDS: Final = 3
"""The time in which a node restarts and a new coordinator takes over."""


class LimitChecker:
    """An observer that checks the Limit invariant after each block."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._invariants = [LimitInvariant(limit, cluster.genesis.epoch.max_faulty) for limit in LIMITS]

    def __call__(self, _state: State) -> None:
        for entry in self._cluster.newest_entries:
            for invariant in self._invariants:
                for problem in invariant.add(entry):
                    self._cluster.engine.violate("limit", problem)


def new_call(cluster: Cluster, limit: SumLimit, amount: int, answer: Answer = None) -> TrackedCall:
    return TrackedCall(limit.call(amount, cluster.rng.randbytes(8).hex()), answer, is_after_quarantine=False)


def work(cluster: Cluster, agents: Agents, seconds: float) -> None:
    """Let three calls race for each limit, at a random time within `seconds`."""

    async def race(limit: SumLimit) -> None:
        await asyncio.sleep(cluster.rng.uniform(0, seconds))
        calls = [new_call(cluster, limit, amount) for amount in cluster.rng.sample(AMOUNTS, 3)]
        await asyncio.gather(*map(agents.attempt_once, calls))

    for limit in LIMITS:
        agents.sidecar.process.start(race(limit))


def fill_and_exceed(cluster: Cluster, agents: Agents) -> None:
    """Race without faults, so that exactly the calls that fit must run. Approvers then exceed a limit."""
    finish = agents.sidecar.process.finish

    async def race(limit: SumLimit, amount: int, calls: int, fitting: int) -> None:
        ran = await asyncio.gather(*(agents.attempt_once(new_call(cluster, limit, amount)) for _ in range(calls)))
        if sum(ran) != fitting:
            cluster.engine.violate("limit", f"{sum(ran)} calls of {limit.tool} for {amount} ran, but {fitting} fit")

    for _ in range(2):
        finish(race(REFUNDS, 150, calls=12, fitting=6))
        finish(race(REFUNDS, 50, calls=4, fitting=2))
        cluster.humans.block(REFUNDS.window_seconds + 1)
    finish(agents.attempt(new_call(cluster, CREDITS, 5000)))  # This call waits for approvers, and must take no room.
    finish(race(CREDITS, 300, calls=5, fitting=3))
    excess = new_call(cluster, CREDITS, 300, "approve")
    if finish(agents.attempt(excess)) or not finish(agents.attempt(excess, 10)):
        cluster.engine.violate("limit", f"an excess must run after its approval, and only then: {excess.error}")
    finish(race(CREDITS, 1, calls=1, fitting=0))
