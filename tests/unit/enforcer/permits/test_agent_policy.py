"""Tests that no single voter decides what an enforcer reports about an agent's policy."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from replication.api.client.config import Endpoint
from replication.api.messages import AgentPolicy
from replication.enforcer.permits.agent_policy import request_policy
from replication.errors import PermissionDeniedError, UnavailableError

ENFORCING = AgentPolicy("file", "agent.toml")
SHADOW = AgentPolicy("file", "agent.toml", is_shadow=True)
LIE = AgentPolicy("file", "lie.toml")
DOWN = UnavailableError("down")
REFUSED = PermissionDeniedError("refused")
SILENT = None

Response = AgentPolicy | Exception | None


def combined(responses: list[Response]) -> AgentPolicy:
    """Return the result for four voters that respond in this order."""

    async def call_once(endpoint: Endpoint, *_: object) -> AgentPolicy:
        response = responses[int(endpoint.voter_id)]
        if isinstance(response, Exception):
            raise response
        return response or await asyncio.Future[AgentPolicy]()

    transport: Any = SimpleNamespace(call_once=call_once)
    voters = [SimpleNamespace(id=str(index), address="") for index in range(4)]
    epoch: Any = SimpleNamespace(voters=voters, n=4, quorum=3, max_faulty=1)
    return asyncio.run(asyncio.wait_for(request_policy(transport, epoch, "agent"), 30))


@pytest.mark.parametrize("faulty", [ENFORCING, SHADOW, LIE, DOWN, REFUSED, SILENT])
@pytest.mark.parametrize("truth", [ENFORCING, SHADOW])
def test_request_policy_with_one_faulty_voter_returns_the_truth(faulty: Response, truth: AgentPolicy) -> None:
    assert combined([faulty, truth, truth, truth]) == combined([truth, truth, faulty, truth]) == truth


def test_request_policy_without_an_enforcing_quorum_reports_shadow_mode() -> None:
    assert combined([ENFORCING, ENFORCING, SHADOW, DOWN]) == SHADOW


def test_request_policy_without_agreement_names_no_file() -> None:
    assert combined([LIE, ENFORCING, AgentPolicy("http"), DOWN]) == AgentPolicy()


@pytest.mark.parametrize("second", [DOWN, REFUSED])
def test_request_policy_without_a_quorum_raises_a_refusal_only_from_two_voters(second: Exception) -> None:
    with pytest.raises(type(second)):
        combined([REFUSED, second, ENFORCING, ENFORCING])
