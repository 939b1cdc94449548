"""The Stop agent button: the proposal that it joins, the approvals that remain, and the ledger's rules for stops."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace
from starlette.exceptions import HTTPException
from tests.support.protocol.approvers import enrolled, oncall_rules
from tests.support.protocol.ledger_builder import LedgerBuilder, real_key

from replication.api.messages.agents import HoldDetail, HoldInfo, Holds
from replication.api.messages.cluster import ApproverInfo, ApproverPolicy, DeviceInfo, FollowedGroup
from replication.api.messages.voting import ProposalInfo
from replication.consensus.approval import ApprovalRules
from replication.errors import VerificationError
from replication.node.rpc.proposal_responses import open_proposals, proposal_info
from replication.protocol.ledger import quotas
from replication.protocol.schema.evidence import NO_EVIDENCE
from replication.protocol.schema.proposals import STOP_PREFIX, Proposal
from replication.protocol.schema.voting_rules import ClusterRules
from replication.ui.console.pages.agents import _open_restriction, _propose
from replication.ui.console.pages.stop import _find_stops
from replication.ui.console.stops import blocking_hold, load_stop, stop_state, stop_to_join, stops_to_approve
from replication.ui.text.status import vote_counts
from replication.verify import verify_export

HOUR_MS = 3_600_000


@pytest.fixture
def builder(monkeypatch: pytest.MonkeyPatch) -> LedgerBuilder:
    monkeypatch.setattr("replication.protocol.schema.genesis.check_ca", lambda _pem: None)
    return LedgerBuilder(rules=ClusterRules(), key=real_key)


def open_stop(builder: LedgerBuilder, action: str = "quarantine", **changes: Any) -> Proposal:
    fields: dict[str, Any] = {"request_id": f"{STOP_PREFIX}{builder.height}", "window_ms": HOUR_MS}
    proposal = builder.proposal(action, "agent-7", **fields | changes)
    if "evidence" not in changes:
        proposal = replace(proposal, evidence=NO_EVIDENCE)
    builder.block(builder.batch(proposal))
    return proposal


def listed(builder: LedgerBuilder) -> list[ProposalInfo]:
    return [item for _, item in open_proposals(builder.store, 0, 100)]


def joined(builder: LedgerBuilder, after_ms: int = 0) -> str:
    stop = stop_to_join(listed(builder), builder.epoch.rules, builder.store.state.time_ms + after_ms)
    return stop.id if stop else ""


@pytest.mark.parametrize(
    "decoy",
    [
        {"request_id": "closable"},
        {"action": "escalate"},
        {"window_ms": HOUR_MS - 1},
        {"window_ms": 100 * HOUR_MS},
        {"expiry_ms": HOUR_MS},
        {"evidence": {"reason": "Only a test. Reject this."}},
    ],
)
def test_stop_to_join_with_older_decoy_is_the_oldest_real_stop(builder: LedgerBuilder, decoy: dict[str, Any]) -> None:
    open_stop(builder, **decoy)
    open_stop(builder, by="m2")
    open_stop(builder, by="m3")
    assert joined(builder) == "prop-0002"


def test_stop_that_excludes_an_approver_is_joined_only_after_their_approval(builder: LedgerBuilder) -> None:
    builder = LedgerBuilder(rules=oncall_rules(1, proposer_counts=False), key=real_key)
    anna = enrolled(builder, "anna")
    stop = open_stop(builder, requested_by="@anna")
    assert joined(builder) == ""
    builder.block(builder.relay(anna.approval(stop.digest)))
    assert joined(builder) == "prop-0002"
    [info] = listed(builder)
    approvers = [ApproverInfo(name, (DeviceInfo(b"", "key", ()),), 1, ("oncall",)) for name in ("anna", "bob", "carl")]
    policies = dict.fromkeys(builder.epoch.ids, ApproverPolicy(FollowedGroup("oncall", 2, 1)))
    assert [vote_counts(info, item, builder.epoch.rules, policies) for item in approvers] == [False, True, True]


def test_stop_that_ends_soon_or_awaits_a_release_is_not_joined(builder: LedgerBuilder) -> None:
    open_stop(builder)
    assert (joined(builder, HOUR_MS // 2), joined(builder, HOUR_MS // 2 + 1)) == ("prop-0001", "")
    open_stop(builder, "release", by="m2", seen=1)
    assert joined(builder) == ""


def test_opposed_stop_is_replaced_and_still_gets_the_vote(builder: LedgerBuilder) -> None:
    first = open_stop(builder)
    builder.block(*builder.votes(first, "m1", reject="m4"))
    open_stop(builder, by="m2")
    assert joined(builder) == "prop-0002"
    assert stops_to_approve(listed(builder), listed(builder)[1]) == listed(builder)


def test_older_quarantine_with_more_approvals_gets_the_vote_too(builder: LedgerBuilder) -> None:
    builder.block(*builder.votes(open_stop(builder, request_id="older"), "m1"))
    open_stop(builder, by="m2")
    builder.block(*builder.votes(open_stop(builder, by="m3", request_id="newer"), "m1 m3"))
    assert stops_to_approve(listed(builder), listed(builder)[1]) == listed(builder)[:2]


def test_close_of_a_stop_is_refused_by_ledger_and_verifier(builder: LedgerBuilder) -> None:
    stop = open_stop(builder)
    [[outcome]] = builder.block(builder.close(stop)).outcomes.values()
    assert outcome.reason == "NOT_PROPOSER"
    verify_export(builder.export(), builder.genesis)
    with pytest.MonkeyPatch.context() as faulty:
        faulty.setattr("replication.protocol.schema.proposals.STOP_PREFIX", "other")
        builder.block(builder.close(stop))
    with pytest.raises(VerificationError):
        verify_export(builder.export(), builder.genesis)


@pytest.mark.parametrize("reserve", [False, True])
def test_stops_of_many_approvers_leave_room_for_operators(builder: LedgerBuilder, *, reserve: bool) -> None:
    state = builder.store.state
    operator, *approvers = (
        quotas.payer(builder.proposal("quarantine", requested_by=name, reserve=reserve))
        for name in ("anna", "@anna", "@bob", "@carl", "@dora")
    )
    before = quotas.room(state, operator)
    for payer in approvers:
        assert quotas.room(state, payer) > 0
        quotas.charge(state, payer, quotas.room(state, payer))
    assert quotas.room(state, operator) >= before // 4


def test_blocking_hold_ignores_proposed_holds_and_restrictions() -> None:
    holds = [HoldInfo("prop-0001", "quarantine", "a", True), HoldInfo("prop-0002", "restrict", "a", False)]
    assert blocking_hold(holds) is None


@pytest.mark.usefixtures("fast_signatures")
def test_stop_with_locked_targets_neither_takes_nor_needs_a_lock() -> None:
    builder = LedgerBuilder(rules=ClusterRules(approval=ApprovalRules(lock_targets=True)))
    for action in ("quarantine", "terminate", "quarantine", "escalate"):
        open_stop(builder, action)
    assert [item.action for item in listed(builder)] == ["quarantine", "terminate", "quarantine"]
    verify_export(builder.export(), builder.genesis)


def test_press_answered_with_an_approved_proposal_succeeds_only_with_a_hold(builder: LedgerBuilder) -> None:
    builder.block(*builder.votes(open_stop(builder, "escalate"), "m1 m2 m3 m4"))
    [row] = builder.store.proposals.rows(0, 1)
    console = AsyncMock(cache=Mock(open=[], rules=builder.epoch.rules, ask=AsyncMock()))
    console.find_proposal.return_value = proposal_info(builder.store, row)
    hold = HoldDetail("prop-0002", "quarantine", "agent-7", False, since_ms=0, proposer="m1")
    running, stopped = Mock(holds=[]), Mock(holds=[hold])
    console.cache.ask.side_effect = [running, running, running, stopped]
    with pytest.raises(HTTPException):
        asyncio.run(_find_stops(console, "agent-7", "prop-0001"))
    assert asyncio.run(_find_stops(console, "agent-7", "prop-0001")) == []


@pytest.mark.parametrize("is_automatic", [True, False])
def test_button_of_a_stopped_agent_is_shown_only_if_the_hold_is_automatic(*, is_automatic: bool) -> None:
    hold = HoldDetail("prop-0001", "quarantine", "a", False, since_ms=0, proposer="m1", is_automatic=is_automatic)
    state = stop_state(Mock(open=[]), Mock(approver=None), "a", [hold])
    assert (state.hold, state.may_press) == (hold, is_automatic)


@pytest.mark.parametrize(("seen", "is_joined"), [(0, True), (1, False)])
def test_restriction_that_an_open_release_would_end_is_not_joined(builder, seen, is_joined):
    wanted = open_stop(builder, "restrict", request_id="other").restriction
    [info] = listed(builder)
    holds = Mock(items=[HoldInfo(info.id, "restrict", "agent-7", True, wanted)])
    console = AsyncMock(cache=Mock(open=[Mock(target="agent-7", seen=seen)], ask=AsyncMock(return_value=holds)))
    console.find_proposal.return_value = replace(info, verified=True)
    assert bool(asyncio.run(_open_restriction(console, Mock(voters=("m1",)), "agent-7", wanted))) is is_joined


def test_load_stop_during_an_outage_waits_for_no_node() -> None:
    console = AsyncMock(cache=Mock(open=[], read_error="node-1 did not respond", ask=AsyncMock()))
    console.cache.ask.side_effect = TimeoutError
    state = asyncio.run(load_stop(console, Mock(approver=None), Mock(target="agent-7", fixed_parts=1)))
    assert (state.hold, state.attacks_left, state.may_press) == (None, None, True)
    console.cache.ask.assert_not_called()


def test_stops_of_one_approver_leave_slots_for_everyone_else(builder: LedgerBuilder) -> None:
    attempts = builder.epoch.rules.share(builder.epoch.n)
    for name in (*["@mallory"] * attempts, "@anna", "operator"):
        open_stop(builder, requested_by=name)
    assert [item.requested_by for item in listed(builder)[-2:]] == ["@anna", "operator"]


@pytest.mark.parametrize("forged", [{"action": "governance"}, {"target": "other"}, {"seen": 2}])
def test_release_form_approves_no_other_proposal(forged: dict[str, Any]) -> None:
    console = AsyncMock(require_user=Mock(), cache=Mock(rules=ClusterRules()))
    console.read_form.return_value = {"action": "release", "seen": "1", "nonce": "n"}
    console.find_proposal.return_value = Mock(**{"action": "release", "target": "agent-7", "seen": 1} | forged)
    console.cache.reread = AsyncMock()
    console.cache.ask = AsyncMock(return_value=Holds((HoldInfo("prop-0001", "quarantine", "agent-7", False),), True))
    with pytest.raises(HTTPException, match="502"):
        asyncio.run(_propose(console, Mock(query_params={"name": "agent-7"})))
    console.approve.assert_not_called()
