"""Tests the sidecar's LiteLLM guardrail with requests in LiteLLM's format. `tests/clients` uses the real proxy."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpx2
import pytest
from tests.support.pending_calls import new_agent, quarantine
from tests.support.permits import approvers_decide, bank_cluster, running_sidecar
from tests.support.real_cluster import WAIT_SECONDS, Cluster, until

pytestmark = pytest.mark.cluster

SMALL = '{"amount": 900}'
RISKY = '{"amount": 2000}'
HUGE = '{"amount": 9000}'
PER_KEY = {"X-Acp-Conversation": "key"}

Check = Callable[..., str]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with bank_cluster(tmp_path_factory.mktemp("guardrail")) as running:
        yield running


@pytest.fixture(scope="module")
def check(cluster: Cluster) -> Iterator[Check]:
    """Return a function that reports a response's tool calls with a gateway token, and returns the outcome."""
    with running_sidecar(cluster) as sidecar, httpx2.Client(trust_env=False, timeout=WAIT_SECONDS) as http:
        authorization = {"Authorization": f"Bearer {sidecar.token('litellm', is_gateway=True)}"}

        def post(alias: str, *arguments: str, key: str = "key", headers: Any = None, **fields: Any) -> str:
            body = {
                "input_type": "response",
                "request_data": {"user_api_key_alias": alias, "user_api_key_hash": key},
                "tool_calls": [{"function": {"name": "pay", "arguments": text}} for text in arguments],
            }
            url = f"http://{sidecar.address}/beta/litellm_basic_guardrail_api"
            response = http.post(url, json=body | fields, headers=authorization | (headers or {}))
            result = response.raise_for_status().json()
            return "allowed" if result == {"action": "NONE"} else str(result["blocked_reason"].partition(":")[0])

        yield post


def test_guardrail_judges_responses_and_checks_gate_on_requests(cluster: Cluster, check: Check) -> None:
    agent = new_agent()
    assert [check(agent, SMALL), check(agent, SMALL, HUGE), check(agent)] == ["allowed", "denied", "allowed"]
    assert check(agent, HUGE, input_type="request") == "allowed"  # A request lists past calls.
    quarantine(cluster, agent)
    assert [check(agent, input_type="request"), check(agent), check(agent, SMALL)] == ["denied"] * 3


def test_guardrail_blocks_ambiguous_or_incomplete_input(check: Check) -> None:
    agent = new_agent()
    for arguments in ('{"amount": 9000, "amount": 1}', '{"amount": 9', "[]", SMALL + HUGE):
        assert check(agent, arguments) == "invalid"
    assert check(agent, tool_calls=[{"type": "custom"}]) == "invalid"
    assert check(agent, SMALL, input_type=None) == "invalid"
    assert check("", SMALL) == "invalid"
    assert check(agent, SMALL, headers={"X-Acp-Wait": "60"}) == "invalid"
    assert check(agent, SMALL, headers={"X-Acp-Conversation": "user"}) == "invalid"
    assert check(agent, SMALL, headers={"X-Acp-Transcript": "no"}) == "invalid"
    assert check(agent, SMALL, headers={"Authorization": "Bearer wrong"}) == "unavailable"


def test_guardrail_redeems_approvals_together_and_only_for_their_key(cluster: Cluster, check: Check) -> None:
    agent = new_agent()
    for _ in range(2):
        assert check(agent, RISKY, RISKY, headers=PER_KEY) == "pending"
        approvers_decide(cluster, agent)
    assert check(agent, RISKY, key="another", headers=PER_KEY) == "pending"
    until(lambda: check(agent, RISKY, RISKY, headers=PER_KEY) == "allowed")
    assert check(agent, RISKY, headers=PER_KEY) == "pending"


def test_guardrail_without_session_allows_call_only_if_approved_while_waiting(cluster: Cluster, check: Check) -> None:
    assert check(new_agent(), RISKY) == "unavailable"
    agent = new_agent()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(check, agent, RISKY, headers={"X-Acp-Wait": "20"})
        approvers_decide(cluster, agent)
        assert waiting.result() == "allowed"
