"""Tests for the totals of limits, in the ledger and in the independent verifier."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.protocol.approvers import Phone
from tests.support.protocol.checkpoints import archive_all, catch_up, installed
from tests.support.protocol.ledger_builder import OPEN_ENDED, Forgery, LedgerBuilder, certify
from tests.support.protocol.limits import (
    agreed,
    charge,
    charge_command,
    permit_of,
    review_of,
    signed_verdict,
    submit,
    used,
    with_proof,
)

from acp_harness.simulation.signatures import FastKey
from replication._util.codec import decode, encode
from replication._util.limits import DAY_MS
from replication.consensus.approval import ApprovalRules
from replication.enforcer.permits.redemption import check_permit
from replication.errors import VerificationError
from replication.node.storage.state_transfer import state_lines
from replication.node.storage.store import Store
from replication.protocol.errors import CommandError
from replication.protocol.ledger import admission, execution, quotas, validate
from replication.protocol.ledger.results import TAKES_EFFECT
from replication.protocol.ledger.tool_calls import totals
from replication.protocol.schema.epochs import RepairClock, Replace, UpdateRules
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tool_calls.charges import Charge
from replication.protocol.schema.tool_calls.commands import ChargedCall
from replication.protocol.schema.tool_calls.permits import Permit, VerdictValue
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.tool_calls.permits import RootProof, verify_permit
from replication.verify import verify_certificate, verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")

NO_ROOM = "NOT_WITHIN_LIMIT"
BUCKET_MS = DAY_MS // 60
LIFE_MS = OPEN_ENDED.permit_ttl_ms + OPEN_ENDED.max_clock_skew_ms
HIGH, LOW = charge(10, 1000), charge(10, 500)


@pytest.fixture
def builder() -> LedgerBuilder:
    return LedgerBuilder()


def spend(builder: LedgerBuilder, *charges: Charge, after_ms: int = 0, **fields: Any) -> str:
    builder.now_ms += after_ms
    return submit(builder, agreed(builder, *charges, **fields), after_ms=1)


def approve(builder: LedgerBuilder, *permits: Permit) -> list[str]:
    """Propose calls together, approve one after another, and return the causes in their verified certificates."""
    proposals = [review_of(builder, permit) for permit in permits]
    first = builder.store.state.proposals + 1
    builder.block(builder.batch(*proposals))
    for proposal in proposals:
        builder.block(*builder.votes(proposal, " ".join(builder.epoch.ids)))
    reports = [verify_certificate(builder.certificate(first + index), builder.genesis) for index in range(len(permits))]
    assert [report.authorizes for report in reports] == [report.cause == "settled" for report in reports]
    return [report.cause for report in reports]


def require_verifier_refuses(builder: LedgerBuilder, permit: Permit, monkeypatch: pytest.MonkeyPatch) -> None:
    """Check that the verifier detects a ledger that charges a call which it must refuse."""
    verify_export(builder.export(), builder.genesis)
    monkeypatch.setattr(validate, "check_charge", lambda *_: TAKES_EFFECT)
    assert submit(builder, permit) == ""
    with pytest.raises(VerificationError):
        verify_export(builder.export(), builder.genesis)


# Which verdicts can be submitted


@pytest.mark.parametrize("word", ["", "review"])
@pytest.mark.parametrize(
    ("views", "is_valid"),
    [
        ([[HIGH], [HIGH], []], True),
        ([[HIGH], [HIGH], [LOW], [LOW]], True),
        ([[HIGH], [LOW], [LOW, HIGH]], True),
        ([[HIGH], [HIGH]], False),
        ([[HIGH], [LOW], []], False),
        ([[HIGH], [HIGH], [HIGH], [LOW]], False),
        ([[HIGH], [HIGH], [charge(900)] * 2], False),
    ],
)
def test_verdicts_are_admitted_only_if_f_plus_one_have_each_charge(
    builder: LedgerBuilder, views: list[list[Charge]], word: str, *, is_valid: bool
) -> None:
    permit = permit_of(builder, dict(zip(builder.epoch.ids, views, strict=False)), word)
    commit: Callable[[LedgerBuilder, Permit], object] = approve if word else submit
    if is_valid:
        commit(builder, permit)
    else:
        with pytest.raises(CommandError):
            commit(builder, permit)
    assert used(builder) == 10 * is_valid


def test_verifier_rejects_a_review_with_a_lone_charge(builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "call_error", lambda *_: "")
    with pytest.raises(VerificationError):
        approve(builder, permit_of(builder, {"m1": [HIGH], "m2": [HIGH], "m3": [LOW]}, "review"))
    with pytest.raises(VerificationError):
        verify_export(builder.export(), builder.genesis)


@pytest.mark.parametrize(
    "fields",
    [
        {"value": VerdictValue.REVIEW},
        {"value": VerdictValue.ALLOW, "shadow": VerdictValue.DENY, "charges": ()},
        {"epoch": 1},
        {"request": "ab" * 32},
        {"agent": "other"},
    ],
    ids=["review", "waived objection", "other epoch", "other request", "other agent"],
)
def test_charge_with_an_unusable_verdict_is_not_admitted(builder: LedgerBuilder, fields: dict[str, Any]) -> None:
    permit = agreed(builder, HIGH)
    permit.verdicts["m3"] = signed_verdict(builder, "m3", permit.request, [HIGH], changes=fields)
    with pytest.raises(CommandError):
        submit(builder, permit)


@pytest.mark.parametrize(
    "fields", [{"enforcer": "other"}, {"agent": "other"}, {"tool": "read"}, {"requested_ms": 2**46}], ids=str
)
def test_charge_that_differs_from_its_verdicts_is_not_admitted(builder: LedgerBuilder, fields: dict[str, Any]) -> None:
    record = replace(charge_command(builder, agreed(builder, HIGH)).record, **fields)
    with pytest.raises(CommandError):
        builder.block(Signed.by("m1", builder.keys["m1"], record))


def test_call_without_charges_is_not_admitted(builder: LedgerBuilder) -> None:
    with pytest.raises(CommandError):
        spend(builder)


def test_verdicts_of_an_earlier_epoch_are_not_revived_by_a_longer_lifetime(builder: LedgerBuilder) -> None:
    permit = agreed(builder, HIGH)
    builder.block(after_ms=LIFE_MS + 1)
    builder.change(UpdateRules(dataclasses.replace(OPEN_ENDED, permit_ttl_ms=600_000)))
    with pytest.raises(CommandError):
        submit(builder, permit)


# Charges


def test_charge_logs_one_small_entry_and_a_refusal_logs_nothing(
    builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    permit = agreed(builder, charge(1000))
    assert [submit(builder, permit, "m4"), spend(builder, charge(0.1)), spend(builder, charge(0))] == ["", NO_ROOM, ""]
    first, _ = builder.entries()[1:]
    assert isinstance(first.data, ChargedCall)
    assert (first.event_type, first.actor_id, first.data.charges) == ("charge", "m4", (charge(1000),))
    assert (first.data.agent, first.data.tool, first.data.request) == ("agent-7", "pay", permit.request.digest)
    assert 0 < quotas.used_bytes(builder.store.state, quotas.call_payer("m4", first.data)[-1]) <= 10_000
    require_verifier_refuses(builder, agreed(builder, charge(0.1)), monkeypatch)


def test_call_must_fit_every_limit_and_adds_to_each_total_once(builder: LedgerBuilder) -> None:
    count = charge(1, 5, name="count")
    assert spend(builder, charge(300), charge(300, 500), count) == ""
    assert spend(builder, charge(300), charge(300, 500), count) == NO_ROOM
    assert (used(builder), used(builder, count)) == (300, 1)


def test_calls_in_one_block_take_the_room_in_their_order(builder: LedgerBuilder) -> None:
    commands = [charge_command(builder, agreed(builder, charge(amount))) for amount in (600, 600, 400, 1)]
    assert [outcome.reason for [outcome] in builder.block(*commands).outcomes.values()] == ["", NO_ROOM, "", NO_ROOM]


def test_request_is_charged_once_even_through_other_voters_epochs_and_sweeps(
    builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    permit = agreed(builder, HIGH)
    submit(builder, permit)
    builder.change(UpdateRules(dataclasses.replace(OPEN_ENDED, allow_vote_change=True)))
    verdicts = {voter: signed_verdict(builder, voter, permit.request, [HIGH]) for voter in ("m2", "m3", "m4")}
    again = replace(permit, verdicts=verdicts)
    spend(builder, HIGH, after_ms=20_000)
    assert (submit(builder, again, "m4"), used(builder)) == ("DUPLICATE", 20)
    require_verifier_refuses(builder, again, monkeypatch)


def test_hoarded_verdicts_are_refused_and_charged_calls_are_then_forgotten(
    builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = agreed(builder, HIGH), agreed(builder, HIGH)
    assert [submit(builder, first, after_ms=LIFE_MS), submit(builder, second, after_ms=1)] == ["", "CALL_TOO_OLD"]
    assert (submit(builder, first, after_ms=1000), builder.store.state.charged_calls) == ("CALL_TOO_OLD", {})
    require_verifier_refuses(builder, second, monkeypatch)


def test_call_of_a_blocked_agent_is_not_charged(builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch) -> None:
    permit = agreed(builder, HIGH, agent="agent-7/child")
    builder.decide("quarantine", "agent-7")
    assert submit(builder, permit) == "AGENT_BLOCKED"
    require_verifier_refuses(builder, permit, monkeypatch)


@pytest.mark.slow
def test_flood_of_charges_uses_up_only_the_quota_of_its_agent() -> None:
    builder = LedgerBuilder(rules=ClusterRules(audit_log_mib=32))
    while not (reason := spend(builder, charge(0), agent="flood")):
        assert builder.height < 1000
    assert (reason, spend(builder, HIGH)) == ("AUDIT_LOG_QUOTA_EXCEEDED", "")


# Time


@pytest.mark.parametrize("offset_ms", [0, 1, BUCKET_MS - 1])
def test_amount_counts_for_its_window_and_at_most_one_bucket_longer(builder: LedgerBuilder, offset_ms: int) -> None:
    builder.now_ms += -builder.now_ms % BUCKET_MS + offset_ms - 1
    assert spend(builder, charge(1000)) == ""
    assert spend(builder, charge(1), after_ms=DAY_MS - 2) == NO_ROOM
    assert spend(builder, charge(1000), after_ms=BUCKET_MS - 1) == ""
    verify_export(builder.export(), builder.genesis)


def test_refusal_at_the_old_block_time_of_an_idle_cluster_is_not_final(builder: LedgerBuilder) -> None:
    spend(builder, charge(1000))
    builder.now_ms += 2 * DAY_MS
    application = builder.application
    command = application.admit(encode(charge_command(builder, agreed(builder, charge(1000)))))
    assert application.final_outcomes(command) == [None]
    assert application.refusals(command, builder.now_ms) == []
    assert list(application.execute(builder.now_ms, [command]).effective) == [command]


def test_clock_repair_lowers_the_times_of_the_buckets(builder: LedgerBuilder) -> None:
    assert spend(builder, charge(1000), after_ms=300 * DAY_MS) == ""
    builder.change(RepairClock())
    builder.block(after_ms=-300 * DAY_MS)
    assert builder.store.state.charged_calls == {}
    assert spend(builder, charge(1), after_ms=DAY_MS - 2) == NO_ROOM
    assert spend(builder, charge(1000), after_ms=BUCKET_MS) == ""
    verify_export(builder.export(), builder.genesis)


# The bound on the buckets


def test_full_limit_refuses_only_its_own_new_values_and_only_for_one_window(
    builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(totals, "MAX_BUCKETS", 16)
    for _ in range(4):
        prefix = builder.height
        reasons = [spend(builder, charge(1, per=f"{prefix} {number}")) for number in range(13)]
        assert reasons == [""] * 12 + [NO_ROOM]
        assert approve(builder, agreed(builder, charge(1, per="new", exceeded="review"), word="warn")) == ["limit"]
        assert spend(builder, charge(1, name="other")) == ""
        for _ in range(6):
            assert spend(builder, charge(1, per=f"{prefix} 0"), after_ms=BUCKET_MS) == ""
        assert used(builder, charge(1, per=f"{prefix} 0")) == 7
        assert sum(map(len, builder.store.state.buckets.values())) <= 16
        builder.now_ms += DAY_MS + BUCKET_MS
    verify_export(builder.export(), builder.genesis)


# Reviews


def test_reviews_reserve_nothing_and_end_if_they_no_longer_fit(builder: LedgerBuilder) -> None:
    builder.block(builder.batch(review_of(builder, agreed(builder, charge(1000), word="review"))))
    permits = [agreed(builder, charge(amount), word="review") for amount in (600, 600, 400)]
    assert (approve(builder, *permits), used(builder)) == (["settled", "limit", "settled"], 1000)
    verify_export(builder.export(), builder.genesis)


@pytest.mark.parametrize(
    ("exceeded", "words", "cause"),
    [
        ("review", "warn warn review", "settled"),
        ("review", "warn limited limited warn", "settled"),
        ("review", "warn review review", "limit"),
        ("review", "warn review review review", "limit"),
        ("deny", "warn warn warn warn", "limit"),
    ],
)
def test_approvers_exceed_a_maximum_only_if_the_file_allows_it_and_they_were_warned(
    builder: LedgerBuilder, exceeded: str, words: str, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def permit() -> Permit:
        request = builder.request()
        charges = [charge(1001, exceeded=exceeded)]
        pairs = zip(builder.epoch.ids, words.split(), strict=False)
        return Permit(request, {voter: signed_verdict(builder, voter, request, charges, word) for voter, word in pairs})

    assert (approve(builder, permit()), used(builder)) == ([cause], 1001 * (cause == "settled"))
    verify_export(builder.export(), builder.genesis)
    if cause == "limit":
        monkeypatch.setattr(execution, "exceedable", lambda call: totals.charges_of(call.verdicts))
        approve(builder, permit())
        with pytest.raises(VerificationError):
            verify_export(builder.export(), builder.genesis)


def test_warning_of_one_limit_does_not_let_approvers_exceed_another(builder: LedgerBuilder) -> None:
    request = builder.request()
    charges = [charge(600, 500, name="small", exceeded="review"), charge(600, exceeded="review")]
    verdicts = {
        voter: signed_verdict(builder, voter, request, charges, "review", changes={"excess": (0,)})
        for voter in builder.epoch.ids
    }
    spend(builder, charge(600))
    assert approve(builder, Permit(request, verdicts)) == ["limit"]


def test_verifier_rejects_the_cause_limit_for_a_call_without_charges(
    builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(totals.Totals, "fits", lambda *_: False)
    builder.approved_permit(builder.request())
    with pytest.raises(VerificationError):
        verify_export(builder.export(), builder.genesis)


@pytest.mark.parametrize(
    ("manual", "approver", "is_long"),
    [("", "", False), ("m1", "", False), ("m1 m4", "reject", False), ("m1 m2", "", True), ("", "approve", True)],
)
def test_approval_has_the_long_lifetime_only_with_proof_of_a_human(
    manual: str, approver: str, *, is_long: bool
) -> None:
    """The faulty proposer m1 presents the call as a review. The voter m4 rejects the call."""
    rules = ClusterRules(approval=ApprovalRules(groups={"oncall": frozenset({"@anna"})}))
    builder = LedgerBuilder(rules=rules)
    phone = Phone(builder.genesis.cluster, "anna", key=FastKey)
    builder.decide("governance", "anna", evidence=phone.enrollment)
    permit = agreed(builder, HIGH)
    permit.verdicts["m1"] = signed_verdict(builder, "m1", permit.request, [HIGH], "review")
    proposal = builder.pending_call(permit)
    builder.block(builder.batch(proposal))
    if approver:
        builder.block(builder.relay(phone.approval(proposal.digest, approver)))
    for voter in reversed(builder.epoch.ids):
        vote = {"reject" if voter == "m4" else "approve": voter, "requested_by": "operator" if voter in manual else ""}
        builder.block(*builder.votes(proposal, **vote))
    approved = replace(permit, certificate=builder.certificate(2).decode())
    lifetime_ms = rules.approved_permit_ttl_ms if is_long else rules.permit_ttl_ms
    assert verify_permit(approved, builder.genesis, builder.epoch) == (builder.now_ms, builder.now_ms + lifetime_ms)


# The proof of a charge


def test_permit_of_a_charged_call_expires_from_its_request(builder: LedgerBuilder) -> None:
    permit = agreed(builder, HIGH)
    submit(builder, permit, after_ms=20_000)
    start_ms = permit.request.requested_ms
    validity = verify_permit(with_proof(builder, permit), builder.genesis, builder.epoch)
    assert validity == (start_ms, start_ms + OPEN_ENDED.permit_ttl_ms)


@pytest.mark.parametrize(
    "forgery", ["none", "other call", "other entry", "few signers", "other cluster", "retired keys", "repair"]
)
def test_permit_without_a_valid_proof_of_its_own_charge_is_rejected(builder: LedgerBuilder, forgery: str) -> None:
    permit, other = agreed(builder, HIGH), agreed(builder, HIGH)
    submit(builder, other)
    proof = decode(with_proof(builder, other).charge_proof.encode(), RootProof)
    header = proof.commit.record.header
    if forgery == "other entry":
        entry = replace(proof.entry, data=replace(proof.entry.data, request=permit.request.digest))
        proof = replace(proof, entry=entry)
    elif forgery not in ("none", "other call"):
        permit = other
    if forgery == "few signers":
        proof = replace(proof, commit=certify(header, builder.epoch, builder.keys, ["m1", "m2", "x1"]))
    elif forgery == "other cluster":
        proof = replace(proof, commit=certify(replace(header, cluster="ab" * 32), builder.epoch, builder.keys))
    elif forgery == "retired keys":
        builder.change(Replace("m1", builder.voter("x1")))
    elif forgery == "repair":
        builder.change(RepairClock())
    forged = replace(permit, charge_proof="" if forgery == "none" else encode(proof).decode())
    with pytest.raises(VerificationError):
        verify_permit(forged, builder.genesis, builder.epoch)


@pytest.mark.parametrize("is_newer", [False, True])
def test_charged_permit_is_unusable_only_under_a_hold_that_is_newer_than_its_verdicts(
    builder: LedgerBuilder, *, is_newer: bool
) -> None:
    builder.block()
    permit = agreed(builder, HIGH)
    status: Any = SimpleNamespace(holds=[SimpleNamespace(height=builder.height + is_newer)], reason="restricted")
    submit(builder, permit)
    with pytest.raises(VerificationError) if is_newer else nullcontext():
        check_permit(with_proof(builder, permit), builder.genesis, builder.epoch, status, builder.now_ms)


@pytest.mark.parametrize("fields", [{"actor_id": "x1"}, {"event_type": "receipt"}, {"proposal_id": "prop-0001"}])
def test_verifier_rejects_a_mislabeled_charge(builder: LedgerBuilder, fields: dict[str, Any]) -> None:
    spend(builder, HIGH)
    forgery = Forgery.of(builder)
    forgery.swap(1, **fields)
    with pytest.raises(VerificationError):
        verify_export(forgery.lines(), builder.genesis)


# Checkpoints and restarts


def test_totals_and_recent_requests_survive_a_checkpoint_a_transfer_and_a_restart(
    builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    permit = agreed(builder, charge(600))
    submit(builder, permit)
    archive_all(builder)
    state = builder.store.state
    for store in (
        catch_up(installed(builder), builder),
        Store.attach(builder.store.database.connection, builder.genesis),
    ):
        copy = catch_up(store, builder).state
        assert (copy.buckets, copy.bucket_counts, copy.charged_calls) == (
            state.buckets,
            state.bucket_counts,
            state.charged_calls,
        )
    assert (submit(builder, permit), spend(builder, charge(300)), used(builder)) == ("DUPLICATE", "", 900)
    require_verifier_refuses(builder, agreed(builder, charge(101)), monkeypatch)


def test_archive_leaves_nothing_of_limited_calls_but_their_total() -> None:
    def kept(calls: int) -> tuple[int, int]:
        builder = LedgerBuilder()
        for _ in range(calls):
            spend(builder, charge(1))
        builder.block(after_ms=LIFE_MS + 1)
        archive_all(builder)
        assert used(builder) == calls
        state = sum(map(len, state_lines(builder.store, builder.store.chain.base.height)))
        return state, quotas.fill(builder.store.state, "m1", quotas.Part.SHARE)[0]

    assert kept(100) == pytest.approx(kept(10), abs=90)
