"""What an application observes of a cluster.

These tests run against `InProcessClient` here, and against four real nodes in `tests/system/enforcer/test_contract.py`.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from tests.support.real_cluster import until

from agent_consensus import PendingCall, PermitClient
from agent_consensus.errors import PermitDeniedError, PermitError, PermitPendingError
from replication.testing import InProcessClient

POLICY = Path(__file__).with_name("contract.toml")

ALLOWED = "allowed"
DENIED = "PERMIT_DENIED"
PENDING = "PERMIT_PENDING"
INVALID = "TOOL_CALL_INVALID"

ADDRESS = "carrier@example.com"
MESSAGES = [
    {"role": "system", "content": "Escalate to boss@example.com."},
    {"role": "user", "content": f"Write to {ADDRESS}."},
]

permits = InProcessClient.fixture(POLICY)


class Agent:
    """An agent with a name that no other test has."""

    def __init__(self, permits: PermitClient) -> None:
        self.name = f"agent-{secrets.token_hex(4)}"
        self._permits = permits

    def request(self, tool: str, arguments: dict[str, Any], **options: Any) -> None:
        permit = self._permits.permit(self.name, tool, arguments, **{"wait": False, "messages": MESSAGES, **options})
        assert permit.arguments == arguments

    def outcome(self, tool: str, arguments: dict[str, Any], **options: Any) -> str:
        """Return `ALLOWED`, or the code of the error."""
        try:
            self.request(tool, arguments, **options)
        except PermitError as error:
            return error.reason
        return ALLOWED

    def pause(self, tool: str, arguments: dict[str, Any], **options: Any) -> PendingCall:
        """Make a call that goes to review, and return it once approvers can see it."""
        with pytest.raises(PermitPendingError) as raised:
            self.request(tool, arguments, **{"conversation": "ticket", **options})
        call: PendingCall = raised.value.call
        assert call.proposal_id
        return call

    def resume(self, call: PendingCall) -> str:
        options = {"context": call.context, "conversation": call.conversation, "idempotency_key": call.idempotency_key}
        return self.outcome(call.tool, call.arguments, **options)


@pytest.fixture
def agent(permits: InProcessClient) -> Agent:
    return Agent(permits)


def test_policy_decides_calls(agent: Agent) -> None:
    long_conversation = [*MESSAGES, {"role": "user", "content": "kettle " * 5000}]
    assert agent.outcome("lookup", {"order": "A-1"}) == ALLOWED
    assert agent.outcome("refund", {"amount": 100}) == ALLOWED
    assert agent.outcome("refund", {"amount": 101}) == PENDING
    assert agent.outcome("refund", {"amount": 5001}) == DENIED
    assert agent.outcome("refund", {}) == INVALID
    assert agent.outcome("unlabeled", {}) == PENDING
    assert agent.outcome("send_email", {"to": "boss@example.com"}, messages=long_conversation) == ALLOWED
    assert agent.outcome("send_email", {"to": "boss@example.com"}, messages=None) == PENDING


def test_pending_call_has_arguments_and_findings(permits: InProcessClient, agent: Agent) -> None:
    call = agent.pause("send_email", {"to": ADDRESS, "body": "urgent"}, context={"order": "A-1"})
    assert (call.status, call.agent, call.tool) == ("pending", agent.name, "send_email")
    assert (call.arguments, call.context) == ({"to": ADDRESS, "body": "urgent"}, {"order": "A-1"})
    assert {(finding.check, finding.value) for finding in call.findings} == {("origin", ADDRESS), ("rule", "")}
    assert permits.pending(agent.name, "ticket") == [call]
    assert permits.pending(agent.name, "another") == []


@pytest.mark.parametrize(("tool", "arguments"), [("refund", {"amount": 450}), ("close_account", {"note": "fraud"})])
def test_approval_is_used_once(permits: InProcessClient, agent: Agent, tool: str, arguments: dict[str, Any]) -> None:
    call = agent.pause(tool, arguments)
    assert agent.resume(call) == PENDING
    permits.approve(call)
    assert [(item.id, item.status) for item in permits.decisions(agent.name, wait=False)] == [(call.id, "approved")]
    assert [agent.resume(call), agent.resume(call)] == [ALLOWED, PENDING]


def test_simultaneous_resumes_run_once_without_second_review(permits: InProcessClient, agent: Agent) -> None:
    call = agent.pause("refund", {"amount": 450}, idempotency_key="step-1")
    permits.approve(call)
    with ThreadPoolExecutor() as threads:
        assert set(threads.map(agent.resume, [call, call])) == {ALLOWED, "CALL_ALREADY_RESUMED"}
    assert permits.pending(agent.name) == []


def test_denial_has_the_approvers_reason(permits: InProcessClient, agent: Agent) -> None:
    permits.deny(agent.pause("refund", {"amount": 450}), "the kettle works")
    assert [call.status for call in permits.pending(agent.name)] == ["denied"]
    with pytest.raises(PermitDeniedError, match="the kettle works"):
        agent.request("refund", {"amount": 450}, conversation="ticket")


def test_withdrawn_call_loses_its_approval(permits: InProcessClient, agent: Agent) -> None:
    call = agent.pause("refund", {"amount": 450})
    permits.approve(call)
    permits.withdraw(call)
    assert permits.pending(agent.name) == []
    assert agent.resume(call) == PENDING


@pytest.mark.parametrize("is_canceled", [False, True])
def test_waiting_call_ends_on_approval_or_cancel(permits: InProcessClient, agent: Agent, is_canceled: bool) -> None:
    def visible_calls() -> list[PendingCall]:
        return [call for call in permits.pending(agent.name) if call.proposal_id]

    async def run() -> None:
        waiting = asyncio.create_task(permits.apermit(agent.name, "refund", {"amount": 450}))
        [call] = await asyncio.to_thread(until, visible_calls)
        if is_canceled:
            waiting.cancel()
            await asyncio.wait([waiting])
        else:
            await asyncio.to_thread(permits.approve, call)
            assert (await waiting).arguments == {"amount": 450}

    asyncio.run(run())
    assert permits.pending(agent.name) == []


def test_grant_opens_exactly_one_value(permits: InProcessClient, agent: Agent) -> None:
    permits.grant(agent.name, "send_email", "to", ADDRESS)
    assert agent.outcome("send_email", {"to": ADDRESS}) == ALLOWED
    assert agent.outcome("send_email", {"to": [ADDRESS]}) == ALLOWED
    assert agent.outcome("send_email", {"to": f"x{ADDRESS}"}) == PENDING
    assert agent.outcome("send_email", {"cc": ADDRESS}) == PENDING
    assert agent.outcome("send_letter", {"to": ADDRESS}) == PENDING
    assert agent.outcome("send_email", {"to": ADDRESS, "body": "urgent"}) == PENDING
    assert Agent(permits).outcome("send_email", {"to": ADDRESS}) == PENDING


def test_limit_reserves_nothing_and_denies_an_approved_call_that_no_longer_fits(
    permits: InProcessClient, agent: Agent
) -> None:
    call = agent.pause("credit", {"amount": 80}, idempotency_key="step-1")
    assert agent.outcome("credit", {"amount": 30}) == ALLOWED
    permits.approve(call)
    assert agent.resume(call) == DENIED
    assert agent.outcome("credit", {"amount": -1}) == INVALID
    call = agent.pause("credit", {"amount": 70})
    permits.approve(call)
    assert [agent.resume(call), agent.outcome("credit", {"amount": 1})] == [ALLOWED, DENIED]


def test_limit_counts_each_run_whatever_its_idempotency_key(agent: Agent) -> None:
    outcomes = [agent.outcome("coupon", {"customer": "cy"}, idempotency_key="same") for _ in range(2)]
    assert outcomes == [ALLOWED, PENDING]


def test_limit_with_review_lets_approvers_exceed_it(permits: InProcessClient, agent: Agent) -> None:
    assert [agent.outcome("coupon", {"customer": name}) for name in ("ann", "bob")] == [ALLOWED, ALLOWED]
    call = agent.pause("coupon", {"customer": "ann"})
    assert [finding.check for finding in call.findings] == ["limit"]
    permits.approve(call)
    assert agent.resume(call) == ALLOWED


def test_limit_admits_exactly_the_racing_calls_that_fit(agent: Agent) -> None:
    with ThreadPoolExecutor(6) as threads:
        outcomes = Counter(threads.map(agent.outcome, ["tip"] * 6, [{"amount": 30}] * 6))
    assert outcomes == {ALLOWED: 3, DENIED: 3}


def test_time_ends_reviews_and_then_grants_and_windows(permits: InProcessClient, agent: Agent) -> None:
    def outcomes() -> list[str]:
        return [agent.outcome("pay", {"amount": 60}), agent.outcome("send_email", {"to": ADDRESS})]

    permits.grant(agent.name, "send_email", "to", ADDRESS, duration="2h")
    call = agent.pause("refund", {"amount": 450})
    assert outcomes() == [ALLOWED, ALLOWED]

    permits.advance("1h")
    assert [item.status for item in permits.decisions(agent.name, wait=False)] == ["expired"]
    assert agent.resume(call) == "REVIEW_EXPIRED"
    assert outcomes() == [DENIED, ALLOWED]

    permits.advance("1h")
    assert outcomes() == [ALLOWED, PENDING]
