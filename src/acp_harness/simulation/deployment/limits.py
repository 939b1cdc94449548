"""Calls under limits: the check of each block, the workload of every plan, and the attacks on limits.

Voters deny most calls that do not fit when they sign their verdicts, but safety must not depend on that. The attacks
therefore save verdicts while a limit is empty, and submit them later.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from typing import Final
from unittest.mock import patch

from acp_harness.simulation.deployment.agents import Agents, Answer, SavedCall, Sidecar, TrackedCall
from acp_harness.simulation.deployment.cluster import CREDITS, LIMITS, REFUNDS, Cluster, NodeHost
from acp_harness.simulation.limit_invariant import AMOUNTS, LIMITED_AGENT, LimitInvariant, SumLimit
from replication.ledger.state import State
from replication.node.core.local_voter import LocalVoter
from replication.schema.records import Proposal

SETTLE_SECONDS: Final = 3
"""The time in which a node restarts and a new coordinator takes over."""


class LimitChecker:
    """An observer that checks the Limit invariant after each block."""

    def __init__(self, cluster: Cluster) -> None:
        self._engine = cluster.engine
        self._invariants = [LimitInvariant(limit, cluster.genesis.epoch.max_faulty) for limit in LIMITS]
        self._open: dict[str, tuple[str, Proposal]] = {}
        self._time_ms = 0

    def __call__(self, state: State) -> None:
        if state.time_ms < self._time_ms:
            for invariant in self._invariants:
                invariant.repair_clock(state.time_ms)
        self._time_ms = state.time_ms
        self._open |= {item.proposal.digest: (item.id, item.proposal) for item in state.block.effects.opened}
        for tally in state.block.effects.decided:
            proposal_id, proposal = self._open.pop(tally.proposal)
            if proposal.is_automatic_call:
                self._engine.fired[f"limits: {tally.decision}"] += 1
            for invariant in self._invariants:
                for problem in invariant.add(proposal_id, proposal, tally, state.time_ms):
                    self._engine.violate("limit", problem)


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
        cluster.humans.block(REFUNDS.window_seconds)
    finish(agents.attempt(new_call(cluster, CREDITS, 5000)))  # This call waits for approvers, and must take no room.
    finish(race(CREDITS, 300, calls=5, fitting=3))
    excess = new_call(cluster, CREDITS, 300, "approve")
    if finish(agents.attempt(excess)) or not finish(agents.attempt(excess, 10)):
        cluster.engine.violate("limit", f"an excess must run after its approval, and only then: {excess.error}")
    finish(race(CREDITS, 1, calls=1, fitting=0))


def make_voters_forget(cluster: Cluster, agents: Agents) -> None:
    """Try each way to reset the totals of the correct voters, and submit a saved call after each."""
    thief = _thief(cluster)
    agents.sidecar.process.finish(agents.attempt_once(new_call(cluster, CREDITS, 600)))
    for forget in cluster.rng.sample((NodeHost.restart, _change_limits, NodeHost.replace_disk), 3):
        cluster.archive()
        agents.work(SETTLE_SECONDS)
        for voter in cluster.correct:
            forget(cluster.nodes[voter])
            cluster.humans.block(SETTLE_SECONDS)
        agents.sidecar.process.finish(agents.attempt_once(new_call(cluster, CREDITS, 600)))
        cluster.humans.block(REFUNDS.window_seconds)
        first, second = (SavedCall(thief, REFUNDS.call(600)) for _ in range(2))
        first.submit()
        for voter in cluster.correct:
            cluster.rng.choice((NodeHost.restart, _change_limits))(cluster.nodes[voter])
        cluster.humans.block(SETTLE_SECONDS)
        second.submit()


def make_voters_diverge(cluster: Cluster, _agents: Agents) -> None:
    """Let a different pair of correct voters find room for each of three calls that do not fit together.

    A restarted voter must count an open call that the others know to be an excess. It then rejects the next call, which
    the others approve. If it also recorded that call as an excess, it would give the call's room away.
    """
    thief = _thief(cluster)
    rounds = [[SavedCall(thief, CREDITS.call(amount)) for amount in (1, 1000, 500)] for _ in range(2)]
    last = SavedCall(thief, CREDITS.call(500))
    with _delayed_votes():
        for voter, (small, excess, half) in zip(cluster.rng.sample(cluster.correct, 2), rounds, strict=True):
            small.submit()
            excess.submit()
            small.withdraw()
            cluster.nodes[voter].restart()
            cluster.humans.block(SETTLE_SECONDS)
            half.submit()
            excess.withdraw()
        last.submit()
    cluster.humans.block(SETTLE_SECONDS)
    _forget_open_call(cluster, thief)


def _forget_open_call(cluster: Cluster, thief: Sidecar) -> None:
    """Restart the correct voters between their approval of a call and the tally, and request the call's room."""
    first, small, second = (SavedCall(thief, REFUNDS.call(amount)) for amount in (600, 1, 600))
    with _delayed_votes():
        first.submit()
        small.submit()  # An unsent vote reaches the disk only with the next write.
        cluster.humans.block(1)
        for voter in cluster.correct:
            cluster.nodes[voter].restart()
        cluster.humans.block(SETTLE_SECONDS)
        second.submit()


def shuffle_open_calls(cluster: Cluster, _agents: Agents) -> None:
    """Submit, withdraw and forget calls in a random order, while they all stay open."""
    thief = _thief(cluster)
    rng = cluster.rng
    voters = cycle(cluster.correct)
    for _ in range(3):
        submitted: list[SavedCall] = []
        with _delayed_votes():
            for call in [SavedCall(thief, REFUNDS.call(rng.choice((250, 500, 500, 1000)))) for _ in range(8)]:
                call.submit()
                submitted.append(call)
                if rng.random() < 0.4:
                    submitted.pop(rng.randrange(len(submitted))).withdraw()
                if rng.random() < 0.4:
                    rng.choice((NodeHost.restart, _change_limits))(cluster.nodes[next(voters)])
                    cluster.humans.block(rng.uniform(0, SETTLE_SECONDS))
        cluster.humans.block(cluster.rules.permit_ttl_ms / 1000)


def _thief(cluster: Cluster) -> Sidecar:
    sidecar = Sidecar(cluster, "thief", (LIMITED_AGENT,))
    cluster.humans.block(1)
    return sidecar


@contextmanager
def _delayed_votes() -> Iterator[None]:
    """Keep all votes out of the audit log, as a faulty coordinator can for some seconds. Voters still cast them."""
    with patch.object(LocalVoter, "has_ordinary_votes", False):
        yield


def _change_limits(node: NodeHost) -> None:
    """Reload a policy whose limits have the same meaning but another text, so that the voter must count again."""
    file = node.directory / "policy" / "policy.toml"
    file.write_text(file.read_text().replace('sum = "args.amount', 'sum = "args.amount '))
    node.reload()
