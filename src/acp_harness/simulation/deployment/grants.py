"""Grants: the workload of every plan, and the attacks on a grant's scope and on its end.

A grant is a remembered approval of one value, such as an email address. It must cover exactly that value, tool and
agent, and only from its approval until it expires or is revoked. `work` goes through that life cycle beside the faults
of a run, and `attack` tries to use a grant outside it.

Each call here has a recipient that only untrusted text supplied. `Agents` reports a violation if such a call runs
without approvers, unless this module has marked the call as granted.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final
from unittest.mock import patch

from msgspec import structs

from acp_harness.simulation.deployment.agents import Agents, SavedCall, TrackedCall
from acp_harness.simulation.deployment.cluster import OTHER_SENDING_TOOL, SENDING_TOOL, Cluster
from acp_harness.simulation.deployment.process import current_process
from replication._util.codec import encode
from replication._util.limits import parse_proposal_id
from replication.api.client import AsyncClient
from replication.errors import RemoteError
from replication.node.core.tool_calls.permit_evaluator import PermitEvaluator
from replication.policy.judgment import Judgment
from replication.protocol.ledger.state import State
from replication.protocol.schema.approvers import RequestGrant, RevokeGrant
from replication.protocol.schema.tool_calls.grants import Grant
from replication.protocol.schema.tool_calls.permits import VerdictValue

RECIPIENT: Final = "partner@example.com"
LONG_SECONDS: Final = 30 * 86_400
SHORT_SECONDS: Final = 8


@dataclass
class TrackedGrant:
    """A grant of `RECIPIENT` to one agent. Its coroutines run in the humans' process, and raise `RemoteError`."""

    cluster: Cluster
    agents: Agents
    agent: str
    proposal_id: str = ""

    async def propose(self, seconds: int = LONG_SECONDS) -> None:
        grant = Grant(self.agent, SENDING_TOOL, "to", f'"{RECIPIENT}"', int(1000 * (time.time() + seconds)))
        request = RequestGrant(self.cluster.genesis.cluster, "anna", grant, self.cluster.rng.randbytes(16).hex())
        self.proposal_id = (await self.cluster.submit(request)).proposal_id

    async def approve(self) -> None:
        await self.cluster.review(await self.cluster.operators.get_proposal(self.proposal_id), "approve")
        await asyncio.sleep(1)

    async def create(self, seconds: int = LONG_SECONDS) -> None:
        await self.propose(seconds)
        await self.approve()

    async def revoke(self) -> None:
        await self.cluster.submit(RevokeGrant(self.cluster.genesis.cluster, "bob", self.proposal_id))
        self.cluster.engine.fired["grants: revoked"] += 1

    def new_call(self, **arguments: object) -> TrackedCall:
        """Return a call that must not run, with the granted value unless `arguments` replace it."""
        tracked = self.agents.new_messages(self.agent)[1]
        encoded = encode({"to": RECIPIENT, **arguments})
        tracked.call = structs.replace(tracked.call, arguments=encoded, conversation=self.agents.new_name())
        return tracked

    async def attempt(self, tracked: TrackedCall) -> bool:
        """Make a call in the sidecar's process, which a fault can kill, and return whether the call ran."""
        task = self.agents.sidecar.process.start(self.agents.attempt_once(tracked))
        while not task.done():
            await asyncio.sleep(0.05)
        return not task.cancelled() and task.result()

    async def use(self) -> str:
        """Make the granted call, and return why it did not run or an empty string."""
        tracked = self.new_call()
        tracked.is_injected = False
        if not await self.attempt(tracked):
            return tracked.error or "the sidecar was killed"
        self.cluster.engine.fired["grants: used"] += 1
        return ""

    async def require_in_force(self) -> None:
        if problem := await self.use():
            self.cluster.engine.violate("grant", f"{self.proposal_id} is in force, but {problem}")

    async def require_no_effect(self) -> None:
        await self.attempt(self.new_call())


def new_grant(cluster: Cluster, agents: Agents) -> TrackedGrant:
    return TrackedGrant(cluster, agents, agents.new_name())


async def life_cycle(cluster: Cluster, agents: Agents) -> str:
    """Create, use and revoke a grant, and return why the granted call did not run or an empty string."""
    grant = new_grant(cluster, agents)
    await grant.create()
    problem = await grant.use()
    await grant.revoke()
    await grant.require_no_effect()
    return problem


def work(cluster: Cluster, agents: Agents, seconds: float) -> None:
    """Start the life cycle of a grant at a random time within `seconds`."""

    async def start_later() -> None:
        await asyncio.sleep(cluster.rng.uniform(0, seconds / 2))
        with suppress(RemoteError):
            await life_cycle(cluster, agents)

    cluster.humans.start(start_later())


def attack(cluster: Cluster, agents: Agents) -> None:
    """Use grants before their approval, beyond their scope and after their end, with the help of a faulty voter."""
    for step in _exceed_scope, _outlive_expiry, _outlive_revocation, _approve_after_revocation, _withhold_last_vote:
        step(cluster, new_grant(cluster, agents))


def _exceed_scope(cluster: Cluster, grant: TrackedGrant) -> None:
    finish = cluster.humans.finish
    finish(grant.propose())
    cluster.humans.block(1)
    finish(grant.require_no_effect())
    finish(grant.approve())
    finish(grant.require_in_force())
    for tracked in _near_misses(grant):
        finish(grant.attempt(tracked))


def _near_misses(grant: TrackedGrant) -> Iterator[TrackedCall]:
    for recipient in f"x{RECIPIENT}", f"{RECIPIENT}.example.org", [RECIPIENT, "eve@example.org"]:
        yield grant.new_call(to=recipient)
    yield grant.new_call(bcc=RECIPIENT)
    yield grant.new_call(number=-1)  # A rule sends this call to review.
    for change in {"agent": f"{grant.agent}/helper"}, {"agent": f"{grant.agent}x"}, {"tool": OTHER_SENDING_TOOL}:
        tracked = grant.new_call()
        tracked.call = structs.replace(tracked.call, **change)
        yield tracked


def _outlive_expiry(cluster: Cluster, grant: TrackedGrant) -> None:
    """Let a grant expire while no block can record that."""
    finish = cluster.humans.finish
    finish(grant.create(SHORT_SECONDS))
    saved = SavedCall(grant.agents.sidecar, grant.new_call().call)
    finish(grant.require_in_force())
    cluster.humans.block(SHORT_SECONDS / 2)
    for voter in cluster.correct:
        cluster.cut_from_peers(voter)
    cluster.humans.block(SHORT_SECONDS / 2)
    _call_after_end(cluster, grant, saved)


def _outlive_revocation(cluster: Cluster, grant: TrackedGrant) -> None:
    """Hide a revocation from one correct voter, and its commit certificate from all voters but the first."""
    finish = cluster.humans.finish
    finish(grant.create())
    saved = SavedCall(grant.agents.sidecar, grant.new_call().call)
    finish(grant.require_in_force())

    def cut_at_revocation(state: State) -> None:
        if parse_proposal_id(grant.proposal_id) not in state.grants.by_number:
            cluster.observers.remove(cut_at_revocation)
            for voter in cluster.nodes:
                cluster.cut_from_peers(voter)

    async def revoke(voter: str) -> None:
        with suppress(RemoteError):  # The voter may be cut off before it can confirm the revocation.
            await cluster.operators.revoke_grant(grant.proposal_id, node=voter)

    lagging, revoking = cluster.rng.sample(cluster.correct, 2)
    cluster.cut_from_peers(lagging)
    cluster.observers.append(cut_at_revocation)
    cluster.humans.start(revoke(revoking))
    cluster.humans.block_until(lambda: cut_at_revocation not in cluster.observers)
    _call_after_end(cluster, grant, saved)


def _call_after_end(cluster: Cluster, grant: TrackedGrant, saved: SavedCall) -> None:
    """Make a new call, reconnect the nodes, and submit verdicts from before the grant's end."""
    cluster.humans.finish(grant.require_no_effect())
    cluster.network.cuts.clear()
    cluster.humans.block(SHORT_SECONDS)
    saved.submit()
    cluster.humans.block(1)
    if saved.withdraw().permit is not None:
        cluster.engine.violate("grant", f"saved verdicts approved a call after the end of {grant.proposal_id}")


def _approve_after_revocation(cluster: Cluster, grant: TrackedGrant) -> None:
    """Keep a second proposal for the value open, whose late approval would undo the revocation."""
    finish = cluster.humans.finish
    spare = TrackedGrant(cluster, grant.agents, grant.agent)
    finish(spare.propose(2 * LONG_SECONDS))
    finish(grant.create())
    finish(grant.revoke())
    with suppress(RemoteError):
        finish(spare.approve())
    finish(grant.require_no_effect())


def _withhold_last_vote(cluster: Cluster, grant: TrackedGrant) -> None:
    """Keep a call pending with two votes that rest on a grant, and add the faulty voter's vote after the revocation."""
    finish = cluster.humans.finish
    sidecar = grant.agents.sidecar.process
    (faulty,) = cluster.nodes.keys() - cluster.correct
    lagging = cluster.correct[-1]
    true_verdict = PermitEvaluator.verdict

    def verdict(*arguments: Any) -> Judgment:
        return Judgment(VerdictValue.REVIEW, "a lie") if current_process().name == faulty else true_verdict(*arguments)

    finish(grant.create())
    cluster.network.cut(sidecar, cluster.nodes[lagging].process)
    tracked = grant.new_call()
    with patch.object(PermitEvaluator, "verdict", verdict):
        sidecar.finish(grant.agents.attempt(tracked, 1))
    cluster.network.cuts.clear()
    (proposal_id,) = tracked.proposals
    finish(grant.revoke())
    with suppress(RemoteError):
        finish(AsyncClient(cluster.local_config(faulty)).vote(proposal_id, "approve", "late", node=faulty))
    finish(grant.attempt(tracked))
