"""Tests for the calls that a limit covers, in the ledger and in the independent verifier."""

from __future__ import annotations

from fractions import Fraction
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.approvers import Phone
from tests.support.ledger_builder import LedgerBuilder

from acp_harness.simulation.signatures import FastKey
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.errors import VerificationError
from replication.ledger import admission, validate
from replication.ledger.results import TAKES_EFFECT
from replication.node.rpc import responses
from replication.ordering.application import CommandError
from replication.schema.permits import SignedVerdicts, VerdictValue
from replication.schema.records import Proposal
from replication.schema.voting_rules import AUTOMATIC_CALL_SLOTS, ClusterRules
from replication.verify import verify_certificate, verify_export
from replication.verify.permits import verify_permit

pytestmark = pytest.mark.usefixtures("fast_signatures")

RULES = ClusterRules(max_pending_calls_per_account=2)
REVIEW = VerdictValue.REVIEW


@pytest.fixture
def builder() -> LedgerBuilder:
    return LedgerBuilder(rules=RULES)


def automatic(builder: LedgerBuilder, agent: str = "agent-7") -> Proposal:
    return builder.pending_call(builder.limited(builder.request(agent)))


def submit(builder: LedgerBuilder, *proposals: Proposal, after_ms: int = 10) -> str:
    """Commit a batch, and return the reason codes of its refused proposals."""
    [outcomes] = builder.block(builder.batch(*proposals), after_ms=after_ms).outcomes.values()
    return "".join(outcome.reason for outcome in outcomes)


def require_verifier_refuses(builder: LedgerBuilder, proposal: Proposal, monkeypatch: pytest.MonkeyPatch) -> None:
    verify_export(builder.export(), builder.genesis)
    monkeypatch.setattr(admission, "call_error", lambda *_: "")
    monkeypatch.setattr(validate, "_check_call", lambda *_: TAKES_EFFECT)
    assert submit(builder, proposal) == ""
    with pytest.raises(VerificationError):
        verify_export(builder.export(), builder.genesis)


def test_limited_verdicts_never_form_a_permit(builder: LedgerBuilder) -> None:
    permit = builder.limited(builder.request(), m1=VerdictValue.ALLOW, m2=VerdictValue.ALLOW)
    with pytest.raises(VerificationError):
        verify_permit(permit, builder.genesis, builder.epoch)


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"m4": None}, True),
        ({"m4": REVIEW}, True),
        ({"m1": VerdictValue.ALLOW, "m2": VerdictValue.ALLOW}, True),
        ({"m3": REVIEW, "m4": None}, False),
        ({"m3": REVIEW, "m4": REVIEW}, False),
    ],
)
def test_call_is_automatic_only_with_a_quorum_without_objection(
    builder: LedgerBuilder, values: dict[str, Any], expected: bool
) -> None:
    proposal = builder.pending_call(builder.limited(builder.request(), **values))
    assert (proposal.is_automatic_call, submit(builder, proposal)) == (expected, "")


def test_call_with_objection_that_shadow_mode_waived_is_not_automatic(builder: LedgerBuilder) -> None:
    permit = builder.limited(builder.request(), m4=None)
    waived = replace(permit.verdicts["m3"].verdict, value=VerdictValue.ALLOW, shadow=VerdictValue.DENY)
    permit.verdicts["m3"] = SignedVerdicts.by(builder.keys["m3"], builder.genesis.cluster, (waived,)).proof(0)
    assert not builder.pending_call(permit).is_automatic_call


def test_automatic_call_with_the_window_of_a_review_is_refused(
    builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    proposal = replace(automatic(builder), window_ms=RULES.default_window_ms, expiry_ms=0)
    with pytest.raises(CommandError):
        submit(builder, proposal)
    require_verifier_refuses(builder, proposal, monkeypatch)


def test_automatic_call_with_hoarded_verdicts_is_refused(
    builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = automatic(builder), automatic(builder)
    assert submit(builder, first, after_ms=RULES.permit_ttl_ms + RULES.max_clock_skew_ms) == ""
    assert submit(builder, second) == "CALL_TOO_OLD"
    require_verifier_refuses(builder, second, monkeypatch)


def test_automatic_call_without_votes_expires_and_frees_its_slot(builder: LedgerBuilder) -> None:
    submit(builder, automatic(builder))
    builder.block(after_ms=RULES.permit_ttl_ms + 1)
    assert verify_certificate(builder.certificate(1), builder.genesis).cause == "expired"
    assert not builder.store.state.automatic_calls


def test_automatic_calls_have_their_own_bounded_slots(builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch) -> None:
    assert submit(builder, builder.pending_call(builder.request())) == ""
    for _ in range(AUTOMATIC_CALL_SLOTS[-1] // 8):
        assert submit(builder, *(automatic(builder) for _ in range(8))) == ""
    assert submit(builder, builder.pending_call(builder.request()), automatic(builder, "other")) == ""
    assert submit(builder, automatic(builder)) == "TOO_MANY_PROPOSALS"
    require_verifier_refuses(builder, automatic(builder), monkeypatch)


def test_automatic_calls_are_in_no_inbox_and_await_no_vote(builder: LedgerBuilder) -> None:
    submit(builder, automatic(builder), automatic(builder))
    state = builder.store.state
    assert (responses.awaiting_vote(state, "m1"), responses.pending_call_age_ms(state, builder.now_ms + 9)) == ([], 0)
    submit(builder, *(builder.pending_call(builder.request()) for _ in range(2)))
    assert [item.id for _, item in responses.open_proposals(builder.store, 0, 1)] == ["prop-0003"]


@pytest.mark.parametrize("changes_epoch", [False, True])
def test_any_commit_quorum_approves_an_automatic_call_but_no_review(changes_epoch: bool) -> None:
    strict = ActionRules(threshold=Fraction(1), requires={"oncall": 1})
    approval = ApprovalRules(proposer_counts=False, groups={"oncall": frozenset({"@anna"})}, actions={"permit": strict})
    builder = LedgerBuilder(rules=ClusterRules(approval=approval), weights=(1, 1, 1, 2))
    call, review = automatic(builder), builder.pending_call(builder.request())
    submit(builder, call, review)
    if changes_epoch:
        builder.block(builder.rejoin("m4"))
    builder.block(*builder.votes(call, "m1 m2"), *builder.votes(review, "m1 m2 m3 m4"))
    assert len(builder.store.state.open) == 2
    builder.block(*builder.votes(call, "m3"))
    assert verify_certificate(builder.certificate(1), builder.genesis).authorizes
    verify_export(builder.export(), builder.genesis)


@pytest.mark.parametrize(
    ("manual", "approver", "lifetime_ms"),
    [
        ("", "", RULES.permit_ttl_ms),
        ("m1", "", RULES.permit_ttl_ms),
        ("m1 m4", "reject", RULES.permit_ttl_ms),
        ("m1 m2", "", RULES.approved_permit_ttl_ms),
        ("", "approve", RULES.approved_permit_ttl_ms),
    ],
)
def test_approval_has_the_long_lifetime_only_with_proof_of_a_human(
    manual: str, approver: str, lifetime_ms: int
) -> None:
    """The faulty proposer m1 presents the call as a review. The voter m4 rejects the call."""
    builder = LedgerBuilder(rules=ClusterRules(approval=ApprovalRules(groups={"oncall": frozenset({"@anna"})})))
    phone = Phone(builder.genesis.cluster, "anna", key=FastKey)
    builder.decide("governance", "anna", evidence=phone.enrollment)
    permit = builder.limited(builder.request(), m1=REVIEW, m4=None)
    proposal = builder.pending_call(permit)
    submit(builder, proposal)
    if approver:
        builder.block(builder.relay(phone.approval(proposal.digest, approver)))
    for voter in reversed(builder.epoch.ids):
        vote = {"reject" if voter == "m4" else "approve": voter, "requested_by": "operator" if voter in manual else ""}
        builder.block(*builder.votes(proposal, **vote))
    approved = replace(permit, certificate=builder.certificate(2).decode())
    assert verify_permit(approved, builder.genesis, builder.epoch) == (builder.now_ms, builder.now_ms + lifetime_ms)
