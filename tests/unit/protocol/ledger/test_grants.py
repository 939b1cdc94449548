"""Tests for the life cycle of a grant in the ledger, the store and the offline verifier."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from msgspec import structs
from tests.support.protocol.approvers import Phone
from tests.support.protocol.checkpoints import archive_all, catch_up, installed
from tests.support.protocol.ledger_builder import OPEN_ENDED, Forgery, LedgerBuilder

from acp_harness.simulation.signatures import FastKey
from replication._util.limits import DAY_MS
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.errors import VerificationError
from replication.node.storage.scrubber import scrub
from replication.node.tool_calls.responses import grants_after
from replication.protocol.errors import CommandError
from replication.protocol.ledger import quotas
from replication.protocol.ledger.execution import Execution
from replication.protocol.ledger.state import REMEMBERED_DAYS, State
from replication.protocol.ledger.tool_calls.grant_table import MAX_GRANTS_PER_AGENT
from replication.protocol.schema.commands import Revoke
from replication.protocol.schema.epochs import RepairClock
from replication.protocol.schema.evidence import NO_EVIDENCE
from replication.protocol.schema.proposals import Proposal, Vote
from replication.protocol.schema.tally import Tally
from replication.protocol.schema.tool_calls.grants import MAX_GRANT_MS
from replication.verify import verify_certificate, verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")

QUORUM = "m1 m2 m3"


@pytest.fixture
def builder(fast_signatures: None) -> LedgerBuilder:
    return LedgerBuilder()


def in_force(builder: LedgerBuilder) -> list[int]:
    """Return the numbers of the grants in force, after the verifier has accepted the audit log."""
    verify_export(builder.export(), builder.genesis)
    return list(builder.store.state.grants.by_number)


def reasons(block: Execution) -> list[str]:
    return [outcome.reason for outcomes in block.outcomes.values() for outcome in outcomes]


def causes(block: Execution) -> list[str]:
    return [entry.data.cause for entry in block.entries if isinstance(entry.data, Tally)]


def anna(builder: LedgerBuilder) -> Phone:
    phone = Phone(builder.genesis.cluster, "anna", key=FastKey)
    builder.decide("governance", "anna", evidence=phone.enrollment)
    return phone


def test_grant_without_a_commit_quorum_is_not_approved(builder: LedgerBuilder) -> None:
    proposal = builder.grant()
    builder.block(builder.batch(proposal), *builder.votes(proposal, "m1 m2", "m3", "m4"))
    assert in_force(builder) == []


def test_grant_has_the_voting_rules_of_a_call() -> None:
    for_calls = ActionRules(requires={"leads": 1}, reason_required=True, window_ms=5000)
    approval = ApprovalRules(groups={"leads": frozenset({"@anna"})}, actions={"permit": for_calls})
    builder = LedgerBuilder(rules=replace(OPEN_ENDED, approval=approval))
    phone = anna(builder)
    proposal = builder.grant()
    assert proposal.window_ms == 5000
    assert reasons(builder.block(builder.batch(proposal), *builder.votes(proposal, "m1"))) == ["", "REASON_REQUIRED"]
    builder.block(*builder.votes(proposal, QUORUM, reason="known"))
    assert in_force(builder) == []
    builder.block(builder.relay(phone.approval(proposal.digest, reason="known")))
    assert in_force(builder) == [2]
    report = verify_certificate(builder.certificate(2), builder.genesis)
    assert (report.authorizes, report.grant, report.evidence) == (True, proposal.grant, {"value": "x@example.com"})
    assert not builder.store.status_table.pending_action_count


def test_voting_rules_for_the_action_grant_are_rejected() -> None:
    with pytest.raises(ValueError, match=r"actions\.permit"):
        replace(OPEN_ENDED, approval=ApprovalRules(actions={"grant": ActionRules()}))


MALFORMED: dict[str, Callable[[LedgerBuilder], Proposal]] = {
    "every agent": lambda builder: builder.grant(agent="*"),
    "no agent": lambda builder: builder.grant(agent=""),
    "no scope": lambda builder: builder.proposal("grant", evidence={"value": 1}),
    "scope under laxer rules": lambda builder: structs.replace(builder.grant(), action="quarantine"),
    "no evidence": lambda builder: structs.replace(builder.grant(), evidence=NO_EVIDENCE),
    "several values": lambda builder: builder.grant(value='["a","b"]'),
    "further evidence": lambda builder: builder.grant(value='1,"why":"harmless"'),
    "secret": lambda builder: builder.grant(value=f'"ghp_{"A" * 36}"'),
    "address as argument": lambda builder: builder.grant(argument="x@example.com"),
}


@pytest.mark.parametrize("build", MALFORMED.values(), ids=MALFORMED)
def test_malformed_grant_is_not_admitted(builder: LedgerBuilder, build: Callable[[LedgerBuilder], Proposal]) -> None:
    with pytest.raises(CommandError):
        builder.block(builder.batch(build(builder)))


@pytest.mark.parametrize(
    "build",
    [
        *(MALFORMED[name] for name in ("every agent", "no scope", "scope under laxer rules")),
        lambda builder: builder.grant(life_ms=2 * MAX_GRANT_MS),
    ],
)
def test_verifier_rejects_a_grant_that_the_ledger_must_refuse(
    builder: LedgerBuilder, build: Callable[[LedgerBuilder], Proposal], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.protocol.ledger.admission.grant_error", lambda _: "")
    monkeypatch.setattr("replication.protocol.ledger.validate.check_grant", lambda *_: None)
    builder.block(builder.batch(build(builder)))
    with pytest.raises(VerificationError):
        in_force(builder)


@pytest.mark.parametrize(
    ("life_ms", "reason"), [(0, "GRANT_REFUSED"), (1, ""), (MAX_GRANT_MS, ""), (MAX_GRANT_MS + 1, "GRANT_REFUSED")]
)
def test_grant_lifetime_is_bounded(builder: LedgerBuilder, life_ms: int, reason: str) -> None:
    assert reasons(builder.block(builder.batch(builder.grant(life_ms=life_ms + 10)), after_ms=10)) == [reason]
    assert in_force(builder) == []


def test_grant_expires_at_its_end_time_even_if_approved_later(builder: LedgerBuilder) -> None:
    late = builder.grant(life_ms=100)
    builder.granted(life_ms=100)
    builder.block(builder.batch(late), after_ms=89)
    assert in_force(builder) == [1]
    assert grants_after(builder.store, builder.now_ms + 1, 0, 9) == []
    builder.block(after_ms=1)
    assert in_force(builder) == []
    builder.block(*builder.votes(late, QUORUM))
    assert in_force(builder) == []


def test_last_grant_that_fits_cancels_only_its_agents_proposals() -> None:
    builder = LedgerBuilder(rules=replace(OPEN_ENDED, max_active_proposals=10_000))
    proposals = [builder.grant(value=str(number)) for number in range(MAX_GRANTS_PER_AGENT + 1)]
    builder.block(*(builder.batch(*part) for part in (proposals[:130], proposals[130:], [builder.grant(agent="b")])))
    for part in proposals[:130], proposals[130:]:
        votes = [Vote(proposal.digest, "approve") for proposal in part]
        block = builder.block(*(builder.ballot(voter, *votes) for voter in QUORUM.split()))
    assert causes(block)[-2:] == ["settled", "superseded"]
    assert [item.proposal.target for item in block.state.open.values()] == ["b"]
    assert reasons(builder.block(builder.batch(builder.grant()))) == ["GRANT_REFUSED"]
    assert len(in_force(builder)) == MAX_GRANTS_PER_AGENT


def test_grant_in_a_full_cluster_is_refused(builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.protocol.ledger.tool_calls.grant_table.MAX_GRANTS", 1)
    builder.granted(agent="other")
    assert reasons(builder.block(builder.batch(builder.grant()))) == ["GRANT_REFUSED"]


def test_grant_neither_takes_nor_needs_the_lock_on_its_agent() -> None:
    builder = LedgerBuilder(rules=replace(OPEN_ENDED, approval=ApprovalRules(lock_targets=True)))
    assert reasons(builder.block(builder.batch(builder.grant(), builder.proposal(), builder.grant()))) == [""] * 3
    assert in_force(builder) == []


@pytest.mark.parametrize("actor", ["@anna", "m4"])
def test_revocation_ends_one_grant_also_in_a_full_audit_log(
    builder: LedgerBuilder, actor: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    phone = anna(builder)
    grant = builder.granted()
    builder.granted(value="1")
    monkeypatch.setattr(quotas, "room", lambda *_: 0)
    command = builder.sign("m4", Revoke, proposal_id=grant) if actor == "m4" else builder.relay(phone.revokes(grant))
    block = builder.block(command)
    assert [(entry.event_type, entry.proposal_id, entry.actor_id) for entry in block.entries] == [
        ("revocation", grant, actor)
    ]
    assert quotas.usage(block.state) == quotas.usage(block.base)
    assert reasons(builder.block(command)) == ["DUPLICATE"]
    assert in_force(builder) == [3]


def test_revocation_without_a_device_or_a_grant_has_no_effect(builder: LedgerBuilder) -> None:
    stranger = Phone(builder.genesis.cluster, "anna", label="other", key=FastKey)
    anna(builder)
    grant = builder.granted()
    builder.block(builder.batch(builder.grant(value="1")))
    others = (builder.sign("m4", Revoke, proposal_id=f"prop-000{number}") for number in (1, 3, 4))
    block = builder.block(builder.relay(stranger.revokes(grant)), *others)
    assert reasons(block) == ["UNKNOWN_DEVICE", "DUPLICATE", "GRANT_REFUSED", "GRANT_REFUSED"]
    assert not block.entries


@pytest.mark.parametrize("order", ["vote revoke", "revoke vote", "revoke vote close", "revoke"])
def test_revocation_cancels_a_grant_whose_last_vote_was_withheld(builder: LedgerBuilder, order: str) -> None:
    copy = builder.grant(by="m4")
    unrelated = builder.grant(agent="agent-7/child"), builder.proposal()
    builder.block(builder.batch(copy), builder.batch(*unrelated), *builder.votes(copy, "m1 m2"))
    commands: dict[str, Any] = {
        "revoke": builder.sign("m1", Revoke, proposal_id=builder.granted()),
        "vote": builder.votes(copy, "m4")[0],
        "close": builder.close(copy),
    }
    assert causes(builder.block(*(commands[name] for name in order.split()))) == ["superseded"]
    assert in_force(builder) == []
    assert not verify_certificate(builder.certificate(1), builder.genesis).authorizes


def test_verifier_rejects_a_repeated_revocation(builder: LedgerBuilder) -> None:
    block = builder.block(builder.sign("m1", Revoke, proposal_id=builder.granted()))
    forgery = Forgery.of(builder)
    forgery.blocks[-1][1].extend(block.entries)
    with pytest.raises(VerificationError):
        verify_export(forgery.lines(), builder.genesis)


def test_clock_repair_ends_a_grant_from_the_false_time(builder: LedgerBuilder) -> None:
    builder.block(after_ms=1000 * DAY_MS)
    builder.granted()
    builder.change(RepairClock())
    builder.block(after_ms=-1000 * DAY_MS)
    assert in_force(builder) == []


def test_evidence_is_erasable_only_after_the_grant_has_ended(builder: LedgerBuilder) -> None:
    builder.granted(life_ms=20)
    builder.granted()
    builder.block(builder.sign("m1", Revoke, proposal_id=builder.granted()))
    assert builder.store.disclosures.expired(0, builder.now_ms + 1) == ([1, 3], 0)
    assert not any(b"x@example.com" in entry.line for entry in builder.entries())


def test_missing_evidence_of_an_old_grant_is_still_fetched(builder: LedgerBuilder) -> None:
    builder.granted()
    builder.store.database.query("UPDATE evidence SET slot = NULL")
    assert builder.store.disclosures.first_missing(0, builder.now_ms + 1) == (1, False)


def test_grant_survives_checkpoints_and_can_then_be_revoked(builder: LedgerBuilder) -> None:
    grant = builder.granted(life_ms=MAX_GRANT_MS)
    listed = grants_after(builder.store, builder.now_ms, 0, 9)
    for _ in range(2):
        for _ in range(REMEMBERED_DAYS + 2):
            builder.block(after_ms=DAY_MS)
        archive_all(builder)
    newcomer = catch_up(installed(builder), builder)
    assert grants_after(newcomer, builder.now_ms, 0, 9) == listed
    assert verify_certificate(builder.certificate(1), builder.genesis).authorizes
    builder.block(builder.sign("m1", Revoke, proposal_id=grant))
    assert in_force(builder) == list(catch_up(newcomer, builder).state.grants.by_number) == []
    assert list(scrub(newcomer))[-1] == builder.height
    archive_all(builder)
    assert builder.store.disclosures.get(1) is None


def call_with_grant(builder: LedgerBuilder, voters: str, withdrawal_key: str = "") -> Proposal:
    """Return a call for review that some voters allow because of the grant prop-0001."""
    permit = builder.with_grant(builder.reviewed(builder.request(key="secret")), 1, voters)
    return builder.pending_call(permit, withdrawal_key=withdrawal_key)


def end_grant(builder: LedgerBuilder, end: str, *commands: Any) -> Execution:
    """End the grant prop-0001, in a block that first has `commands`."""
    if end == "expired":
        return builder.block(*commands, after_ms=1000)
    return builder.block(*commands, builder.sign("m4", Revoke, proposal_id="prop-0001"))


@pytest.mark.parametrize("end", ["revoked", "expired"])
@pytest.mark.parametrize(("voters", "cause"), [("m1 m2", "grant_ended"), ("m4", "settled")])
def test_end_of_a_grant_beats_the_last_vote_unless_only_one_voter_listed_the_grant(
    builder: LedgerBuilder, end: str, voters: str, cause: str
) -> None:
    builder.granted(life_ms=1000)
    call = call_with_grant(builder, voters)
    builder.block(builder.batch(call), *builder.votes(call, "m1 m2"))
    assert causes(end_grant(builder, end, *builder.votes(call, "m4"))) == [cause]
    assert in_force(builder) == []
    assert verify_certificate(builder.certificate(2), builder.genesis).authorizes == (cause == "settled")
    list(scrub(builder.store))


@pytest.mark.parametrize("end", ["revoked", "expired"])
def test_call_after_the_end_of_its_grant_is_refused_but_can_be_withdrawn(builder: LedgerBuilder, end: str) -> None:
    builder.granted(life_ms=1000)
    end_grant(builder, end, builder.batch(builder.proposal()))
    calls = (
        call_with_grant(builder, "m1 m2"),
        call_with_grant(builder, "m4"),
        call_with_grant(builder, QUORUM, "secret"),
    )
    assert reasons(builder.block(*map(builder.batch, calls))) == ["GRANT_REFUSED", "", ""]
    assert in_force(builder) == []


@pytest.mark.parametrize("is_late", [False, True])
def test_verifier_rejects_a_call_that_outlives_its_grant(
    builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch, is_late: bool
) -> None:
    monkeypatch.setattr(State, "has_lost_grant", lambda *_: False)
    builder.granted()
    if is_late:
        end_grant(builder, "revoked")
    builder.block(builder.batch(call_with_grant(builder, "m1 m2")))
    if not is_late:
        end_grant(builder, "revoked")
    with pytest.raises(VerificationError):
        in_force(builder)
