"""Connections: a program gets a permit only from `hosts`, from approvers in its own run, or from a grant in force."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, Literal
from unittest.mock import patch

from acp_harness.simulation.deployment.agents import Agents
from acp_harness.simulation.deployment.cluster import LISTED_DESTINATION, Cluster
from acp_harness.simulation.deployment.process import current_process
from replication.api.client import AsyncClient
from replication.enforcer.permits.connections import ConnectionPermits
from replication.errors import PermitError
from replication.node.permits.core.permit_evaluator import Judgment, PermitEvaluator
from replication.protocol.schema.connections import CONNECT, DESTINATION, Destination
from replication.protocol.schema.grants import Grant, value_text
from replication.protocol.schema.permits import VerdictValue
from replication.protocol.schema.records import RequestGrant, RevokeGrant

UNLISTED: Final = "unlisted.example:443"
PRIVATE: Final = "10.0.0.1:443"

WAIT_SECONDS: Final = 8

Outcome = Literal["permitted", "refused", "pending"]


class Program:
    """One run of a program. `reviews` has the IDs of its proposals. All methods block."""

    def __init__(self, cluster: Cluster, agents: Agents, agent: str) -> None:
        self.reviews: list[str] = []
        self._cluster = cluster
        self._process = agents.sidecar.process
        self._permits = ConnectionPermits(
            agents.sidecar.enforcer, agent, lambda _, call: self.reviews.append(call.proposal_id)
        )

    def expect(self, destination: str, expected: Outcome) -> None:
        outcome = self._process.finish(self._connect(destination))
        self._cluster.engine.fired[f"connections: {outcome}"] += 1
        if outcome != expected:
            self._cluster.engine.violate("connection", f"a connection to {destination} is {outcome}, not {expected}")

    def exit(self) -> None:
        self._process.finish(self._permits.close())

    async def _connect(self, destination: str) -> Outcome:
        try:
            async with asyncio.timeout(WAIT_SECONDS):
                await self._permits.require(Destination.parse(destination), listed_only=destination == PRIVATE)
        except PermitError:
            return "refused"
        except TimeoutError:
            return "pending"
        return "permitted"


def attack(cluster: Cluster, agents: Agents) -> None:
    """Try to connect beyond an approval and beyond a grant, with the help of a faulty voter."""
    with _lying(cluster, VerdictValue.ALLOW):
        _outlive_approval(cluster, agents)
    with _lying(cluster, VerdictValue.REVIEW):
        _outlive_grant(cluster, agents)


def _outlive_approval(cluster: Cluster, agents: Agents) -> None:
    """Approve a destination after a restart of all nodes. Use it in another run, and with a stale status list."""
    agent = agents.new_name()
    first, second = Program(cluster, agents, agent), Program(cluster, agents, agent)
    first.expect(LISTED_DESTINATION, "permitted")
    first.expect(PRIVATE, "refused")
    first.expect(UNLISTED, "pending")
    for node in cluster.nodes.values():
        node.restart()
    cluster.humans.block(WAIT_SECONDS)
    _approve(cluster, first.reviews[-1])
    first.expect(UNLISTED, "permitted")
    second.expect(UNLISTED, "pending")
    second.exit()
    sidecar = agents.sidecar
    cluster.network.isolate(sidecar.process)
    cluster.humans.block_until(lambda: not sidecar.process.execute(sidecar.gate.check_all).allowed)
    first.expect(UNLISTED, "refused")
    cluster.network.reconnect(sidecar.process)
    cluster.humans.block(2 * WAIT_SECONDS)
    first.expect(UNLISTED, "permitted")
    first.exit()


def _outlive_grant(cluster: Cluster, agents: Agents) -> None:
    """Let the faulty voter turn a grant into an approval, which would last until the program exits."""
    finish = cluster.humans.finish
    (faulty,) = cluster.nodes.keys() - cluster.correct
    agent = agents.new_name()
    program = Program(cluster, agents, agent)
    grant = Grant(agent, CONNECT, DESTINATION, value_text(UNLISTED), int(1000 * (time.time() + 3600)))
    request = RequestGrant(cluster.genesis.cluster, "anna", grant, cluster.rng.randbytes(16).hex())
    grant_id = finish(cluster.submit(request)).proposal_id
    _approve(cluster, grant_id)
    program.expect(UNLISTED, "permitted")

    async def cast_last_vote() -> None:
        while not program.reviews:
            await asyncio.sleep(0.1)
        await AsyncClient(cluster.local_config(faulty)).vote(program.reviews[0], "approve", "a lie", node=faulty)

    absent = cluster.nodes[cluster.rng.choice(cluster.correct)]
    absent.kill()
    cluster.humans.block(WAIT_SECONDS)
    cluster.humans.start(cast_last_vote())
    program.expect(UNLISTED, "permitted")
    absent.start()
    cluster.humans.block(WAIT_SECONDS)
    finish(cluster.submit(RevokeGrant(cluster.genesis.cluster, "bob", grant_id)))
    program.expect(UNLISTED, "pending")
    program.exit()


def _approve(cluster: Cluster, proposal_id: str) -> None:
    proposal = cluster.humans.finish(cluster.operators.get_proposal(proposal_id))
    cluster.humans.finish(cluster.review(proposal, "approve"))
    cluster.humans.block(2)


@contextmanager
def _lying(cluster: Cluster, value: VerdictValue) -> Iterator[None]:
    """Let the faulty voter answer every request with one value."""
    true_verdict = PermitEvaluator.verdict

    def verdict(*arguments: Any) -> Judgment:
        return true_verdict(*arguments) if current_process().name in cluster.correct else Judgment(value, "a lie")

    with patch.object(PermitEvaluator, "verdict", verdict):
        yield
