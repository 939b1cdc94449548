"""Tests that a node shares its turns and its audit log quota fairly among the accounts of an enforcement point."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.policy.findings import explanation
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication._util.codec import encode
from replication.api.messages.tool_calls.permits import ApprovalStatus, RequestApprovalRequest, WithdrawApprovalRequest
from replication.consensus.model import Decision
from replication.enforcer.permits.collector import VerdictCollector
from replication.node.errors import NoQuorumError
from replication.node.tool_calls import approval_service
from replication.node.tool_calls.approval_service import MAX_WAITING_CALLS, ApprovalService
from replication.protocol.ledger import quotas
from replication.protocol.ledger.results import CommandOutcome
from replication.protocol.schema.evidence import Disclosure
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.tally import TallyCause
from replication.protocol.schema.tool_calls.permits import (
    Permit,
    PermitVerdict,
    SignedVerdicts,
    VerdictValue,
    excerpt_of,
)
from replication.protocol.schema.voting_rules import ClusterRules

pytestmark = pytest.mark.usefixtures("fast_signatures")


class LedgerDriver:
    """A driver for the voter m1 that commits each proposal in a block of its own."""

    def __init__(self, rules: ClusterRules) -> None:
        self.builder = LedgerBuilder(rules=rules)
        self.has_quorum = True
        self.tickets = asyncio.Queue[tuple[asyncio.Future[CommandOutcome], str]]()
        self.core = SimpleNamespace(
            voter="m1",
            replica=SimpleNamespace(host_ms=lambda now_ms: now_ms),
            genesis=self.builder.genesis,
            application=self.builder.application,
            propose=self._commit,
            await_decision=lambda *ticket: self.tickets.put_nowait(ticket),
            contacts=SimpleNamespace(can_decide=lambda _: self.has_quorum),
        )
        self._service = ApprovalService(cast("Any", self))

    def clock(self) -> int:
        return self.builder.now_ms

    async def read(self, function: Callable[[Any], Any]) -> Any:
        return function(self.builder.store)

    async def ask(
        self, request: Callable[[asyncio.Future[CommandOutcome], int], None], **_options: bool
    ) -> CommandOutcome:
        await asyncio.sleep(0)
        ticket = asyncio.Future[CommandOutcome]()
        request(ticket, self.clock())
        return await ticket

    def _commit(self, ticket: asyncio.Future[CommandOutcome], proposal: Proposal, disclosure: Disclosure) -> None:
        self.builder.disclosures[disclosure.salted] = disclosure
        [[outcome]] = self.builder.block(self.builder.batch(proposal)).outcomes.values()
        ticket.set_result(outcome)

    async def request(self, permit: Permit, wait_ms: int = 0) -> ApprovalStatus:
        caller: Any = SimpleNamespace(identity=SimpleNamespace(name="gateway"))
        return await self._service.request_approval(RequestApprovalRequest(encode(permit), wait_ms), caller)

    async def withdraw(self, permit: Permit, key: str) -> ApprovalStatus:
        caller: Any = SimpleNamespace(identity=SimpleNamespace(name="gateway"))
        return await self._service.withdraw_approval(WithdrawApprovalRequest(encode(permit), key), caller)

    async def decide(self, **votes: str) -> None:
        """Commit votes on the next proposal for which the service waits."""
        ticket, digest = await asyncio.wait_for(self.tickets.get(), 10)
        self.builder.block(*self.builder.votes(self.builder.store.state.open[digest].proposal, **votes))
        ticket.set_result(CommandOutcome(True))

    def submit(self, agents: list[str], **fields: Any) -> list[ApprovalStatus]:
        """Submit one call for each agent, all at the same time."""
        permits = [self.builder.reviewed(self.builder.request(agent, **fields)) for agent in agents]

        async def submit_all() -> list[ApprovalStatus]:
            return await asyncio.gather(*map(self.request, permits))

        return asyncio.run(submit_all())


def test_call_does_not_wait_behind_the_backlog_of_another_account() -> None:
    flood = [f"evil/{number}" for number in range(MAX_WAITING_CALLS + 4)]
    statuses = LedgerDriver(ClusterRules()).submit([*flood, "good"])
    assert statuses[-1].proposal_id == "prop-0002"
    assert [(status.decision, status.proposal_id) for status in statuses[-4:-1]] == [(Decision.PENDING, "")] * 3


def test_call_of_a_quarantined_agent_ends_with_the_hold_as_its_cause() -> None:
    driver = LedgerDriver(ClusterRules())
    driver.builder.decide("quarantine", "evil")
    (status,) = driver.submit(["evil"])
    assert (status.decision, status.cause) == (Decision.NO_QUORUM, TallyCause.BLOCKED)


def test_account_that_has_used_its_share_of_the_audit_log_is_refused_alone() -> None:
    driver = LedgerDriver(ClusterRules(audit_log_mib=32))
    state = driver.builder.store.state
    for voter in state.epoch.ids:
        account = quotas.path(voter, quotas.Part.SHARE, "gateway", "evil")
        quotas.charge(state, account, quotas.room(state, account) - 500_000)
    large = Raw(encode({"text": "x" * 60_000}))
    *_, last, other = driver.submit([*(f"evil/{number}" for number in range(16)), "good"], arguments=large)
    assert (last.decision, last.proposal_id) == (Decision.PENDING, "")
    assert "audit log" in last.reason
    assert other.proposal_id
    assert driver.submit(["good-2"])[0].proposal_id


@pytest.mark.parametrize(("full_voters", "decision"), [(2, Decision.PENDING), (3, Decision.NO_QUORUM)])
def test_call_ends_with_the_fix_once_too_few_voters_have_room(full_voters: int, decision: Decision) -> None:
    driver = LedgerDriver(ClusterRules())
    state = driver.builder.store.state
    for voter in state.epoch.ids[:full_voters]:
        account = quotas.path(voter, quotas.Part.SHARE, "gateway", "evil")
        quotas.charge(state, account, quotas.room(state, account))
    (status,) = driver.submit(["evil"])
    assert status.decision is decision
    assert "next checkpoint" in status.reason


def test_account_gets_128_slots_and_at_most_three_quarters_of_the_rest() -> None:
    driver = LedgerDriver(ClusterRules())
    for agent, slots in ("first", 128), ("second", 96), ("third", 24):
        builder = driver.builder
        builder.block(*(builder.batch(builder.pending_call(builder.request(agent))) for _ in range(slots - 1)))
        last, excess = driver.submit([agent] * 2)
        assert (bool(last.proposal_id), last.is_full, excess.proposal_id, excess.is_full) == (True, False, "", True)


def test_call_whose_grant_is_not_in_force_ends_with_that_cause() -> None:
    driver = LedgerDriver(ClusterRules())
    permit = driver.builder.with_grant(driver.builder.reviewed(driver.builder.request()), 7, "m1 m2")
    status = asyncio.run(driver.request(permit))
    assert (status.decision, status.cause) == (Decision.NO_QUORUM, "grant_ended")


def test_isolated_node_does_not_report_an_unknown_call_as_expired() -> None:
    driver = LedgerDriver(ClusterRules())
    assert driver.submit(["a"], requested_ms=1)[0].decision is Decision.NO_QUORUM
    driver.has_quorum = False
    with pytest.raises(NoQuorumError):
        driver.submit(["a"], requested_ms=1)


def test_long_polls_are_bounded_share_one_ticket_and_end_with_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(approval_service, "MAX_LONG_POLLS_PER_ENFORCER", 2)
    driver = LedgerDriver(ClusterRules())

    async def poll() -> None:
        permit = driver.builder.reviewed(driver.builder.request())
        await driver.request(permit)
        *waiting, excess = (asyncio.create_task(driver.request(permit, 20_000)) for _ in range(3))
        assert (await asyncio.wait_for(excess, 10)).deadline_ms == driver.builder.now_ms + 3_600_000
        await driver.decide(approve="m1 m2 m3")
        assert [status.decision for status in await asyncio.gather(*waiting)] == [Decision.APPROVED] * 2
        assert driver.tickets.empty()

    for _ in range(2):  # The second round needs the room that the first one used.
        driver.tickets = asyncio.Queue()
        asyncio.run(poll())


def test_call_without_its_excerpt_enters_no_batch_but_can_be_withdrawn() -> None:
    driver = LedgerDriver(ClusterRules())
    request = driver.builder.request(key="secret")
    excerpt = excerpt_of(request, explanation("Pay."))
    verdict = PermitVerdict.to(request, 1, VerdictValue.REVIEW, "", position=(0, 0), excerpt=excerpt)
    collector = VerdictCollector(request, driver.builder.epoch)
    for voter in driver.builder.epoch.ids:
        collector.add(voter, SignedVerdicts.by(driver.builder.keys[voter], request.cluster, (verdict,), (excerpt,)), 0)
    permit = replace(collector.permit(), excerpts=())
    assert asyncio.run(driver.request(permit)).decision is Decision.NO_QUORUM
    assert not driver.builder.disclosures
    withdrawn = asyncio.run(driver.withdraw(permit, "secret"))
    assert (withdrawn.proposal_id, withdrawn.decision) == ("prop-0001", Decision.NO_QUORUM)
