"""Load for a cluster: concurrent clients that propose and wait for the decision, and what that cost.

Every worker proposes, waits until the decision is committed, and proposes again. When its node goes away it
goes on with another one; a proposal that was sent is repeated there under its request id, so that nothing
happens twice.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from math import ceil
from typing import Any, Final

from replication.api.messages import ClusterStatus, Counters, Decision
from replication.client import AsyncClient, ClientConfig, ClusterOverview, RemoteError, merge, wait_until_settled

CALL_SECONDS: Final = 20.0
PAUSE_AFTER_ERROR_SECONDS: Final = 0.1
SETTLE_SECONDS: Final = 60.0
WARM_UP_PROPOSALS: Final = 2


@dataclass(slots=True)
class LoadResult:
    """What the workers saw.

    `decisions` are the acknowledged ones, by proposal id; latencies in milliseconds.
    """

    seconds: float = 0.0
    latencies_ms: list[float] = field(default_factory=list)
    decisions: dict[str, Decision] = field(default_factory=dict)
    errors: Counter[str] = field(default_factory=Counter)


@dataclass(frozen=True, slots=True)
class Measurement:
    """A load, and its cost in `figures`: sums over all nodes that could be asked before and after.

    `missing` are acknowledged decisions that a reachable node does not have: none, or something is badly wrong.
    """

    load: LoadResult
    figures: Mapping[str, Any]
    reachable: Sequence[str]
    heads_equal: bool
    missing: Mapping[str, Sequence[str]]

    @property
    def complete(self) -> bool:
        """Whether every acknowledged decision is on every reachable node, and all of those agree."""
        return self.heads_equal and not any(self.missing.values())


async def measure(handle: ClientConfig, *, clients: int, seconds: float, spread: bool) -> Measurement:
    """Load the cluster for `seconds` with `clients` workers and report what came of it.

    With `spread` the workers start at different nodes, else all at the first one.
    """
    count = len(handle.endpoints) if spread else 1
    async with AsyncExitStack() as stack:
        connections = [
            await stack.enter_async_context(AsyncClient(handle.starting_at(index)))
            for index in range(min(count, clients))
        ]
        observer = connections[0]
        for connection in connections:
            for _ in range(WARM_UP_PROPOSALS):  # connections, caches, first-time imports
                await _one(connection, "bench")
        before = await observer.survey()
        own_before = time.process_time()
        load = await _run(connections, clients, seconds)
        own_cpu = time.process_time() - own_before
        after = await observer.survey()
        costs = _costs(before, after)
        blocks = _height(after) - _height(before)
        cost = {name: sum(each[name] for each in costs) for name in _COUNTED}
        processes = [each[name] for each in costs for name in _PROCESSES]
        cost |= {
            "client_cpu_seconds": own_cpu,
            "cpu_seconds": sum(processes) + own_cpu,
            # With one host per node, the busiest process limits throughput.
            "busiest_cpu_seconds": max(processes, default=0.0),
        }
        picture = await wait_until_settled(observer, SETTLE_SECONDS, len(after))
        last = picture or merge(after)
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
        return Measurement(load, figures, sorted(last.answered), picture is not None, missing)


def percentile(values: Sequence[float], share: float) -> float | None:
    """The smallest value that is at least as large as `share` of all values (nearest rank); None without values."""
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
    """One worker: propose and wait, again and again, until the time is up."""
    while (begin := time.perf_counter()) < stop:
        try:
            proposal_id, decision = await _one(client, f"bench-{index}")
        except RemoteError as error:
            result.errors[error.reason] += 1
            await asyncio.sleep(PAUSE_AFTER_ERROR_SECONDS)
            continue
        result.latencies_ms.append((time.perf_counter() - begin) * 1000)
        result.decisions[proposal_id] = decision


async def _one(client: AsyncClient, target: str) -> tuple[str, Decision]:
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
    client: AsyncClient, picture: ClusterOverview, decisions: Mapping[str, Decision]
) -> dict[str, tuple[str, ...]]:
    """For each voter that answers, the acknowledged decisions that it does not have, or has otherwise."""
    missing = {}
    for node in sorted(picture.answered):
        known = {item.id: item.decision async for item in client.list_proposals(page_size=500, node=node)}
        missing[node] = tuple(sorted(key for key, decision in decisions.items() if known.get(key) is not decision))
    return missing


_PROCESSES: Final = ("cpu_seconds", "policy_cpu_seconds")
_COUNTED: Final = ("signatures_verified", "fsyncs", *_PROCESSES)


def _costs(before: Mapping[str, ClusterStatus], after: Mapping[str, ClusterStatus]) -> list[dict[str, float]]:
    """Work done in between by each node that answered at the end. A restarted node counts from zero."""
    costs = []
    for node, status in after.items():
        new = status.counters
        old = before[node].counters if node in before else Counters()
        if new.cpu_seconds < old.cpu_seconds:
            old = Counters()
        costs.append({name: getattr(new, name) - getattr(old, name) for name in _COUNTED})
    return costs


def _height(answers: Mapping[str, ClusterStatus]) -> int:
    return max((voter.height for status in answers.values() for voter in status.voters), default=0)


def _ratio(part: float, whole: float) -> float | None:
    return round(part / whole, 6) if whole else None
