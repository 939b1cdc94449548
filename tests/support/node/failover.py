"""Makes a real cluster's coordinator fail under load, and measures the time until the next decision."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

from tests.support.real_cluster import WAIT_SECONDS, Cluster

from acp_harness.bench import LoadResult
from replication.api.client import AsyncClient, ClientConfig
from replication.api.messages.audit import EntryInfo
from replication.consensus.model import Decision
from replication.errors import RemoteError
from replication.node.setup.config import TimingSettings

FAILOVER_SECONDS = 3 * TimingSettings().idle_timeout_ms / 1000
"""The maximum time from the coordinator's failure to the next acknowledged decision."""

TRIES = 3
TICK_SECONDS = 0.02
STALL_SECONDS = 0.15


def entries(cluster: Cluster, event_type: str, node: str | None = None) -> list[EntryInfo]:
    """Return all audit entries of one event type."""
    matching: list[EntryInfo] = []
    with cluster.client("viewer") as client:
        while page := client.audit_entries(
            matching[-1].sequence + 1 if matching else 0, 500, event_type=event_type, node=node
        ).items:
            matching += page
    return matching


class Load:
    """Clients that continuously propose to several nodes. `acknowledged` holds the time of each decision's response."""

    def __init__(self, cluster: Cluster, nodes: tuple[str, ...], clients: int = 4) -> None:
        configs = [ClientConfig.from_directory(cluster.directory).only(node) for node in nodes]
        self._clients = [AsyncClient(configs[index % len(configs)], rounds=3) for index in range(clients)]
        self._is_over = False
        self.stalled_seconds = 0.0
        """The number of seconds since the fault during which this mostly idle process was not scheduled."""
        self.acknowledged: list[float] = []
        self.result = LoadResult()

    async def _work(self, client: AsyncClient) -> None:
        # Each client restricts a different agent, so the proposals are independent.
        target = f"agent-{self._clients.index(client)}"
        while not self._is_over:
            try:
                proposal = await client.propose(
                    "restrict", target, deny=["shell"], wait_for_decision=True, timeout_seconds=20.0
                )
            except RemoteError as error:
                self.result.errors[error.reason] += 1
                await asyncio.sleep(0.05)
                continue
            self.acknowledged.append(time.monotonic())
            self.result.decisions[proposal.id] = proposal.decision

    async def run(self, inject: Callable[[], None]) -> float:
        """Inject a fault under load, wait until later proposals are decided, and return the time of the fault."""
        tasks = [asyncio.ensure_future(self._work(client)) for client in self._clients]
        try:
            await self._wait_for_more_than(20)
            # `inject` blocks the event loop only briefly, until the process exits.
            injected_at = time.monotonic()
            inject()
            self.stalled_seconds = 0.0
            await self._wait_for_more_than(len(self.acknowledged) + 20)
        finally:
            self._is_over = True
            await asyncio.wait(tasks, timeout=WAIT_SECONDS)
            for client in self._clients:
                await client.close()
        return injected_at

    async def _wait_for_more_than(self, count: int) -> None:
        async with asyncio.timeout(WAIT_SECONDS):
            while len(self.acknowledged) <= count:
                due = time.monotonic() + TICK_SECONDS
                await asyncio.sleep(TICK_SECONDS)
                late = time.monotonic() - due
                self.stalled_seconds += late if late > STALL_SECONDS else 0.0


def measure_failover(
    cluster: Cluster, others: tuple[str, ...], inject: Callable[[], None]
) -> tuple[float, dict[str, Decision], bool]:
    """Inject a fault under load, and measure the time until a new coordinator's first decision is acknowledged.

    Returns:
        The failover time in seconds, all acknowledged decisions, and whether the measurement is inconclusive. It is
        inconclusive if no new coordinator was needed or the machine stalled.
    """
    load = Load(cluster, others)
    wall = time.time() - time.monotonic()
    injected_at = asyncio.run(load.run(inject))
    after = [acknowledged_at for acknowledged_at in load.acknowledged if acknowledged_at > injected_at]
    # Responses that were in flight during the fault arrive immediately, so count only the new coordinator's blocks.
    recorded = [entry for entry in entries(cluster, "coordinator") if entry.time_ms >= (injected_at + wall) * 1000]
    if not recorded:  # Another node had already become the coordinator.
        return math.inf, load.result.decisions, True
    tallies = [
        entry.time_ms
        for entry in entries(cluster, "tally")
        if (entry.height, entry.time_ms) >= (recorded[0].height, recorded[0].time_ms)
    ]
    by_block = tallies[0] / 1000 - (injected_at + wall)
    successors = [
        acknowledged_at - injected_at for acknowledged_at in after if acknowledged_at - injected_at >= by_block - 0.001
    ]
    return max(by_block, successors[0]), load.result.decisions, load.stalled_seconds > 0


def fail_over(
    cluster: Cluster,
    inject: Callable[..., None],
    heal: Callable[..., None],
    victims: Callable[[str], tuple[str, ...]] = lambda leader: (leader,),
) -> tuple[str, ...]:
    """Make the coordinator fail under load, check that no acknowledged decision is lost, and return the failed nodes.

    `victims` selects the nodes that fail. After `heal`, those nodes must also have every decision. The failover
    deadline applies on slow machines too, and only an inconclusive measurement is repeated.
    """
    decisions: dict[str, Decision] = {}
    for _ in range(TRIES):
        failed = victims(cluster.coordinator())
        others = tuple(node for node in cluster.ids if node not in failed)
        took, acknowledged, is_inconclusive = measure_failover(cluster, others, lambda: inject(*failed))  # noqa: B023
        decisions |= acknowledged
        cluster.settle(answering=len(others))
        cluster.require(decisions, *others)
        heal(*failed)
        cluster.settle()
        cluster.require(decisions, *failed)
        if took < FAILOVER_SECONDS:
            print(f"the next decision took {took:.3f} s")
            return failed
        if not is_inconclusive:
            break
    raise AssertionError(f"the next decision took {took:.3f} s, but the limit is {FAILOVER_SECONDS} s")
