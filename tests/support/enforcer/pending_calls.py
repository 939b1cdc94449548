"""Helpers for tests in which an agent's calls wait for approvers on a real cluster."""

from __future__ import annotations

import secrets
from typing import Any

from tests.support.real_cluster import Cluster, until

from replication import Gate


def new_agent() -> str:
    """Return an agent name that no other test uses."""
    return f"agent-{secrets.token_hex(4)}"


def pending_ids(cluster: Cluster, agent: str) -> list[str]:
    """Return the IDs of the open proposals about an agent."""
    with cluster.client() as client:
        return [proposal.id for proposal in client.list_proposals("open") if proposal.target == agent]


def pending_evidence(cluster: Cluster, agent: str) -> Any:
    """Wait for the only pending call of an agent, and return the evidence that approvers see."""
    (proposal_id,) = until(lambda: pending_ids(cluster, agent), "a call is pending")
    with cluster.client() as client:
        return client.get_proposal(proposal_id).evidence


def quarantine(cluster: Cluster, agent: str) -> None:
    """Quarantine an agent, and wait until the cluster's gate blocks it. The policy must approve the proposal."""
    cluster.decide(agent)
    gate = Gate.from_directory(cluster.directory)
    until(lambda: gate.check(agent).holds, "the gate has the hold")


def restrict(cluster: Cluster, agent: str, *deny: str) -> None:
    """Deny some tools to an agent, and wait until the cluster's gate has the restriction."""
    with cluster.client() as client:
        assert client.propose("restrict", agent, {"score": 1}, deny=list(deny), wait_for_decision=True).approved
    gate = Gate.from_directory(cluster.directory)
    until(lambda: gate.check(agent).restrictions, "the gate has the restriction")
