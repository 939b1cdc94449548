"""Tests for the life cycle of pending calls in the ledger, and for the independent verifier's checks of it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.enforcer.permits import permit_for
from tests.support.protocol.ledger_builder import Forgery, LedgerBuilder
from tests.support.protocol.tampered_calls import TAMPERINGS

from replication._util.codec import decode, encode
from replication._util.errors import MalformedError
from replication.cli.common.permit_views import audit_report
from replication.consensus.approval import ApprovalRules
from replication.errors import VerificationError
from replication.node.storage.proofs import epoch_proofs
from replication.node.storage.scrubber import scrub
from replication.protocol.errors import CommandError
from replication.protocol.ledger import admission, validate
from replication.protocol.ledger.admission import count_fitting
from replication.protocol.ledger.execution import Execution
from replication.protocol.ledger.results import TAKES_EFFECT
from replication.protocol.ledger.tool_calls.pending import MAX_CALLS_PER_BATCH, find_call
from replication.protocol.schema.audit_chain import Entry
from replication.protocol.schema.epochs import Replace
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.tally import Tally, TallyCause
from replication.protocol.schema.tool_calls.permits import (
    PermitRequest,
    VerdictValue,
    proposed_request,
    withdrawal_hash,
)
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.certificate import DecisionCertificate
from replication.protocol.verify.checkpoint import ExportedBlock
from replication.protocol.verify.tool_calls.permits import PermitAudit, verify_permit
from replication.ui.text.entries import summarize_entry
from replication.verify import verify_certificate, verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")

WINDOW_MS = 60_000
RULES = ClusterRules(
    default_window_ms=WINDOW_MS, max_pending_calls=5, max_pending_calls_per_enforcer=4, max_pending_calls_per_account=2
)
FULL = "TOO_MANY_PROPOSALS"


@pytest.fixture
def builder() -> Iterator[LedgerBuilder]:
    """Provide a ledger with small limits, and verify its audit log and decision certificates after the test."""
    builder = LedgerBuilder(rules=RULES)
    yield builder
    verify_export(builder.export(), builder.genesis)
    list(scrub(builder.store))
    for row in builder.store.proposals.rows(0, 999):
        if row.tally is not None:
            verify_certificate(builder.certificate(row.number), builder.genesis)


def reason(builder: LedgerBuilder, command: Any, after_ms: int = 10) -> str:
    [[outcome]] = builder.block(command, after_ms=after_ms).outcomes.values()
    return outcome.reason


def submit(builder: LedgerBuilder, agent: str = "agent-7", by: str = "m1", **fields: Any) -> str:
    """Propose a new call, and return the reason code, which is empty if the call is now pending."""
    return reason(builder, builder.batch(builder.pending_call(builder.request(agent, **fields), by=by)))


def opened(builder: LedgerBuilder, request: PermitRequest) -> Proposal:
    proposal = builder.pending_call(request)
    assert reason(builder, builder.batch(proposal)) == ""
    return proposal


def last_tally(builder: LedgerBuilder) -> tuple[Entry, Tally]:
    entry = builder.entries()[-1]
    assert isinstance(entry.data, Tally)
    return entry, entry.data


# What a proposer can choose.


@pytest.mark.parametrize("name", TAMPERINGS)
def test_pending_call_that_differs_from_its_request_is_rejected_by_ledger_and_verifier(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    builder = LedgerBuilder(rules=RULES)
    request = builder.request("agent-7/child")
    batch = builder.batch(TAMPERINGS[name](builder, request, builder.pending_call(request)))
    with pytest.raises(CommandError):
        builder.block(batch)
    monkeypatch.setattr(admission, "call_error", lambda *_: "")
    monkeypatch.setattr(admission, "_require_matching_evidence", lambda _: None)
    assert reason(builder, batch) == ""
    with pytest.raises(VerificationError):
        verify_export(builder.export(), builder.genesis)


@pytest.mark.parametrize("value", [VerdictValue.DENY, VerdictValue.ERROR])
def test_pending_call_without_quorum_of_allow_or_review_is_rejected(
    builder: LedgerBuilder, value: VerdictValue
) -> None:
    permit = builder.reviewed(builder.request(), m1=value, m2=value)
    with pytest.raises(CommandError):
        builder.block(builder.batch(builder.pending_call(permit)))


def test_pending_call_with_verdicts_of_replaced_voters_is_rejected(builder: LedgerBuilder) -> None:
    proposal = builder.pending_call(builder.reviewed(builder.request(), m4=None))
    builder.change(Replace("m3", builder.voter("x1")))
    with pytest.raises(CommandError):
        builder.block(builder.batch(proposal))


def test_proposed_request_without_call_or_with_unreadable_evidence_raises(builder: LedgerBuilder) -> None:
    request = builder.request()
    proposal = builder.pending_call(request)
    evidence = encode(request.evidence)
    assert proposed_request(proposal, evidence, request.cluster).digest == request.digest
    with pytest.raises(MalformedError):
        proposed_request(replace(proposal, call=None), evidence, request.cluster)
    for unreadable in b"{}", evidence[:-1], encode({**request.evidence, "call_id": 1}):
        with pytest.raises(MalformedError):
            proposed_request(proposal, unreadable, request.cluster)


def test_verdict_proof_with_path_that_does_not_fit_its_batch_does_not_verify(builder: LedgerBuilder) -> None:
    proof = builder.reviewed(builder.request()).verdicts["m1"]
    proofs = proof, replace(proof, index=1), replace(proof, size=2), replace(proof, path=("ab" * 32,))
    key = builder.keys["m1"].public_key
    assert [each.verifies(builder.genesis.cluster, key) for each in proofs] == [True, False, False, False]


def test_pending_call_verifies_after_its_evidence_is_erased(builder: LedgerBuilder) -> None:
    request = builder.request(arguments=Raw(b'{"iban":"DE00-SECRET"}'), context=Raw(b'{"user":"SECRET-USER"}'))
    permit = builder.approved_permit(request)
    header, *blocks = builder.export()
    erased = [encode(replace(decode(line.strip(), ExportedBlock), disclosures=())) + b"\n" for line in blocks]
    assert not any(secret in b"".join(erased) for secret in (b"SECRET", request.call_id.encode()))
    verify_export([header, *erased], builder.genesis)
    bare = encode(replace(decode(permit.certificate.strip().encode(), DecisionCertificate), disclosure=None))
    assert verify_certificate(bare, builder.genesis).request_id == request.digest


def test_decision_certificate_permits_only_its_own_request(builder: LedgerBuilder) -> None:
    request = builder.request()
    permit = builder.approved_permit(request)
    verify_permit(permit, builder.genesis, builder.epoch)
    for other in replace(request, requested_ms=request.requested_ms + 1), replace(request, withdrawal=""):
        with pytest.raises(VerificationError):
            verify_permit(replace(permit, request=other), builder.genesis, builder.epoch)


# One proposal for each request.


def test_permit_request_is_proposed_at_most_once(builder: LedgerBuilder) -> None:
    request = builder.request()
    proposal = builder.pending_call(request)
    block = builder.block(builder.batch(proposal), builder.batch(builder.pending_call(request, by="m2")))
    assert [outcome.reason for [outcome] in block.outcomes.values()] == ["", "DUPLICATE"]
    builder.block(builder.withdrawal(proposal))
    assert reason(builder, builder.batch(builder.pending_call(request, by="m3"))) == "DUPLICATE"
    assert builder.store.state.proposals == 1


def test_request_id_of_a_call_cannot_be_taken_by_another_proposal(builder: LedgerBuilder) -> None:
    request = builder.request()
    builder.block(builder.batch(builder.proposal("escalate", request_id=request.digest)))
    assert find_call(builder.store.state, request.digest) is None
    opened(builder, request)


def test_request_id_of_a_call_stays_available_to_other_proposals(builder: LedgerBuilder) -> None:
    call = opened(builder, builder.request())
    assert reason(builder, builder.batch(builder.proposal(by=call.proposer, request_id=call.request_id))) == ""


def test_call_is_accepted_only_within_the_voting_window_after_its_request(builder: LedgerBuilder) -> None:
    timely, late = builder.request(), builder.request()
    assert reason(builder, builder.batch(builder.pending_call(timely)), after_ms=WINDOW_MS) == ""
    assert reason(builder, builder.batch(builder.pending_call(late)), after_ms=1) == "CALL_TOO_OLD"


def test_pending_call_needs_commit_quorum_of_approvals(builder: LedgerBuilder) -> None:
    empty = builder.store.state.status_list.root
    split = builder.pending_call(builder.request())
    builder.block(builder.batch(split), *builder.votes(split, approve="m1 m2", reject="m3", abstain="m4"))
    builder.approved_permit(builder.request())
    report = verify_export(builder.export(), builder.genesis)
    assert (report.decisions["approved"], report.executed, builder.store.counts.executed) == (1, 1, 1)
    assert builder.store.state.status_list.root == empty


# Withdrawal.


def test_pending_call_is_withdrawn_only_with_its_key(builder: LedgerBuilder) -> None:
    proposal = opened(builder, builder.request())
    assert reason(builder, builder.close(proposal)) == "WITHDRAWAL_REFUSED"
    assert reason(builder, builder.withdrawal(proposal, "guess", by="m1")) == "WITHDRAWAL_REFUSED"
    assert reason(builder, builder.withdrawal(proposal, by="m4")) == ""
    entry, tally = last_tally(builder)
    assert (tally.decision, tally.cause) == ("no_quorum", TallyCause.WITHDRAWN)
    assert "withdrawn" in summarize_entry(entry)
    assert not builder.store.state.pending_calls


def test_call_without_withdrawal_hash_cannot_be_closed(builder: LedgerBuilder) -> None:
    for withdrawal in "", withdrawal_hash(""):
        proposal = opened(builder, builder.request(withdrawal=withdrawal))
        assert reason(builder, builder.close(proposal)) == "WITHDRAWAL_REFUSED"


def test_withdrawal_key_does_not_close_other_proposals(builder: LedgerBuilder) -> None:
    proposal = builder.proposal()
    builder.block(builder.batch(proposal))
    assert reason(builder, builder.withdrawal(proposal, by="m1")) == "WITHDRAWAL_REFUSED"


def test_withdrawal_beats_approvals_in_the_same_block(builder: LedgerBuilder) -> None:
    proposal = opened(builder, builder.request())
    builder.block(*builder.votes(proposal, approve="m1 m2 m3 m4"), builder.withdrawal(proposal))
    assert last_tally(builder)[1].decision == "no_quorum"


def test_call_withdrawn_before_its_proposal_can_never_become_pending(builder: LedgerBuilder) -> None:
    assert [submit(builder) for _ in range(2)] == ["", ""]
    queued = builder.request()
    assert reason(builder, builder.batch(builder.pending_call(queued, withdrawal_key="secret"))) == ""
    assert last_tally(builder)[1].cause == TallyCause.WITHDRAWN
    assert reason(builder, builder.batch(builder.pending_call(queued, by="m4"))) == "DUPLICATE"
    assert builder.store.state.pending_calls[()] == 2


# Holds.


@pytest.mark.parametrize("action", ["quarantine", "terminate"])
@pytest.mark.parametrize(("target", "left"), [("crew", ["crew-2"]), ("crew/a", ["crew", "crew-2"]), ("*", [])])
def test_blocking_hold_closes_the_pending_calls_of_its_family(
    builder: LedgerBuilder, action: str, target: str, left: list[str]
) -> None:
    assert [submit(builder, agent) for agent in ("crew", "crew/a/b", "crew-2")] == [""] * 3
    builder.decide(action, target)
    entry, tally = last_tally(builder)
    assert (tally.decision, tally.cause, tally.blocked_by) == ("no_quorum", TallyCause.BLOCKED, "prop-0004")
    assert "closed by prop-0004" in summarize_entry(entry)
    assert [item.proposal.target for item in builder.store.state.open.values()] == left
    assert builder.store.state.pending_calls[()] == len(left)
    assert submit(builder, "crew/a/c") == "AGENT_BLOCKED"
    builder.decide("release", target)
    assert submit(builder, "crew/a/c") == ""


def test_blocking_hold_closes_a_call_that_its_own_block_proposes_and_approves(builder: LedgerBuilder) -> None:
    hold = builder.proposal(by="m2")
    call = builder.pending_call(builder.request())
    everyone = "m1 m2 m3 m4"
    builder.block(
        builder.batch(hold), builder.batch(call), *builder.votes(hold, everyone), *builder.votes(call, everyone)
    )
    assert last_tally(builder)[1].cause == TallyCause.BLOCKED


def withdraw_as_hold_is_approved(builder: LedgerBuilder) -> Execution:
    """Withdraw a call in the block in which a voting window closes and approves a quarantine of its agent."""
    hold = builder.proposal(window_ms=WINDOW_MS)
    builder.block(builder.batch(hold), *builder.votes(hold, approve="m1 m2", reject="m3"))
    builder.block(after_ms=WINDOW_MS // 2)
    return builder.block(builder.withdrawal(opened(builder, builder.request())), after_ms=WINDOW_MS // 2)


def test_withdrawal_after_blocking_hold_in_the_same_block_has_no_effect(builder: LedgerBuilder) -> None:
    [[outcome]] = withdraw_as_hold_is_approved(builder).outcomes.values()
    assert (outcome.reason, last_tally(builder)[1].cause) == ("PROPOSAL_NOT_OPEN", TallyCause.BLOCKED)


def test_restriction_leaves_calls_pending(builder: LedgerBuilder) -> None:
    submit(builder)
    builder.decide("restrict")
    assert (builder.store.state.pending_calls[()], submit(builder)) == (1, "")


# Limits.


def test_pending_calls_are_limited_per_account_enforcer_and_cluster(builder: LedgerBuilder) -> None:
    assert [submit(builder, f"evil/{number}", f"m{number}") for number in (1, 2, 3)] == ["", "", FULL]
    assert [submit(builder, agent) for agent in ("good", "late")] == ["", FULL]
    assert [submit(builder, f"evil/{number}", enforcer="second", fixed_parts=2) for number in range(3)] == [
        "",
        "",
        FULL,
    ]
    builder.block(after_ms=2 * WINDOW_MS)
    assert not builder.store.state.pending_calls


def test_byzantine_voters_cannot_take_the_slots_of_an_agent() -> None:
    builder = LedgerBuilder(7, rules=RULES)
    colluders = dict.fromkeys(("m1", "m2", "m3", "m4", "m5"))
    real = builder.request()
    for voter in "m6", "m7":
        with pytest.raises(CommandError):
            builder.block(
                builder.batch(builder.pending_call(builder.reviewed(builder.request(), **colluders), by=voter))
            )
        builder.block(builder.batch(builder.pending_call(real, by=voter)))
    assert (builder.store.state.pending_calls[()], submit(builder)) == (1, "")


def test_default_limits_let_ten_parallel_calls_reach_approvers_through_one_voter() -> None:
    builder = LedgerBuilder(rules=ClusterRules())
    assert [submit(builder) for _ in range(10)] == [""] * 10


@pytest.mark.parametrize("limits", [{"max_pending_calls_per_account": 256}, {"max_pending_calls_per_enforcer": 1024}])
def test_voting_rules_that_give_one_owner_every_slot_are_rejected(limits: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(limits))):
        ClusterRules(**limits)


def test_pending_calls_leave_quota_and_targets_for_quarantines() -> None:
    rules = ClusterRules(max_active_proposals=4, audit_log_mib=32, approval=ApprovalRules(lock_targets=True))
    builder = LedgerBuilder(rules=rules)
    large = Raw(encode({"a": "x" * 60_000}))
    assert "AUDIT_LOG_QUOTA_EXCEEDED" in [submit(builder, arguments=large) for _ in range(20)]
    assert reason(builder, builder.batch(builder.proposal())) == ""
    verify_export(builder.export(), builder.genesis)


def test_batch_never_mixes_pending_calls_with_other_proposals(builder: LedgerBuilder) -> None:
    calls = [builder.pending_call(builder.request()) for _ in range(MAX_CALLS_PER_BATCH + 1)]
    assert count_fitting([builder.proposal(), *calls]) == count_fitting([calls[0], builder.proposal()]) == 1
    assert count_fitting(calls) == MAX_CALLS_PER_BATCH
    with pytest.raises(CommandError):
        builder.block(builder.batch(*calls))


# The verifier, on audit logs that a compromised quorum has signed.


def twice(builder: LedgerBuilder) -> None:
    request = builder.request()
    builder.block(*(builder.batch(builder.pending_call(request, by=by)) for by in ("m1", "m2")))


def blocked(builder: LedgerBuilder) -> None:
    builder.decide("quarantine", "*")
    submit(builder)


def closed(builder: LedgerBuilder) -> None:
    builder.block(builder.close(opened(builder, builder.request())))


ILLEGAL_HISTORIES: dict[str, Callable[[LedgerBuilder], object]] = {
    "proposed twice": twice,
    "too old": lambda builder: submit(builder, requested_ms=builder.now_ms - WINDOW_MS),
    "agent blocked": blocked,
    "account full": lambda builder: [submit(builder, f"a/{number}") for number in range(3)],
    "enforcer full": lambda builder: [submit(builder, f"a{number}") for number in range(4)],
    "cluster full": lambda builder: [submit(builder, enforcer=f"e{number}") for number in range(6)],
    "closed by proposer": closed,
    "withdrawn after a hold": withdraw_as_hold_is_approved,
    "wrong key": lambda builder: builder.block(builder.withdrawal(opened(builder, builder.request()), "guess")),
}


@pytest.mark.parametrize("name", ILLEGAL_HISTORIES)
def test_verify_export_rejects_illegal_life_cycle(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(validate, "_check_call", lambda *_: TAKES_EFFECT)
    monkeypatch.setattr(validate, "_check_withdrawal", lambda *_: TAKES_EFFECT)
    builder = LedgerBuilder(rules=RULES)
    ILLEGAL_HISTORIES[name](builder)
    with pytest.raises(VerificationError):
        verify_export(builder.export(), builder.genesis)


@pytest.mark.parametrize("ending", ["hold", "withdrawn while queued"])
def test_verify_export_rejects_call_that_stays_pending_after_its_end(builder: LedgerBuilder, ending: str) -> None:
    if ending == "hold":
        submit(builder)
        builder.decide()
    else:
        builder.block(builder.batch(builder.pending_call(builder.request(), withdrawal_key="secret")))
    forgery = Forgery.of(builder)
    forgery.blocks[-1][1].pop()
    with pytest.raises(VerificationError):
        verify_export(forgery.lines(), builder.genesis)


def test_verify_export_rejects_call_that_is_withdrawn_twice(builder: LedgerBuilder) -> None:
    builder.block(builder.withdrawal(opened(builder, builder.request())))
    forgery = Forgery.of(builder)
    forgery.blocks[-1][1].append(last_tally(builder)[0])
    with pytest.raises(VerificationError, match="does not refer to a pending call"):
        verify_export(forgery.lines(), builder.genesis)


def test_verify_export_rejects_call_closed_by_the_wrong_hold(builder: LedgerBuilder) -> None:
    submit(builder)
    builder.decide()
    entry, tally = last_tally(builder)
    forgery = Forgery.of(builder)
    forgery.swap(entry.sequence, data=replace(tally, blocked_by="prop-0001"))
    with pytest.raises(VerificationError):
        verify_export(forgery.lines(), builder.genesis)


# `acp permits`.


def decisions(builder: LedgerBuilder, request: PermitRequest, certificate: str) -> list[str]:
    """Return the decisions on a tool call that a saved audit proves."""
    permit = permit_for(builder, request, "review review review")
    epochs = tuple(epoch_proofs(builder.store, builder.epoch.number))
    audit = PermitAudit(builder.now_ms, epochs, (), (permit,), (certificate,))
    document: Any = audit_report(audit, builder.genesis).document
    return [*document["decisions"].values()]


def test_permit_audit_matches_decisions_to_calls_by_request_digest(builder: LedgerBuilder) -> None:
    request = builder.request()
    builder.block(builder.withdrawal(opened(builder, request)))
    certificate = builder.certificate(1).decode()
    assert decisions(builder, request, certificate) == ["prop-0001 withdrawn"]
    assert decisions(builder, replace(request, requested_ms=1), certificate) == []


def test_permit_audit_rejects_certificate_signed_by_retired_keys(builder: LedgerBuilder) -> None:
    retired = LedgerBuilder(genesis=builder.genesis, keys=builder.keys)
    for old, new in (("m1", "x1"), ("m2", "x2"), ("m3", "x3")):
        builder.decide("governance", "", by="m4", evidence=Replace(old, builder.voter(new)))
    request = retired.request()
    with pytest.raises(VerificationError, match="retired keys"):
        decisions(builder, request, retired.approved_permit(request).certificate)
