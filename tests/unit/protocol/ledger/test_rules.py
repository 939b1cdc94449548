"""Tests for the effects that commands have on the audit log, and for the reasons that commands are rejected."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import replace
from fractions import Fraction
from itertools import count
from typing import Any, get_args

import pytest
from msgspec import Raw
from msgspec.structs import replace as replace_struct
from tests.support.protocol.ledger_builder import OPEN_ENDED, LedgerBuilder

from agent_consensus.formats.canonical import canonical_json
from replication._util.codec import encode
from replication.consensus import ConsensusConfig, ConsensusProtocol
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.errors import InvariantError, VerificationError
from replication.protocol.errors import CommandError
from replication.protocol.ledger.admission import count_fitting
from replication.protocol.ledger.governance import MAX_OPEN_CHANGES
from replication.protocol.ledger.selection import select
from replication.protocol.ledger.validate import MAX_RECEIPTS
from replication.protocol.ordering.application import Body
from replication.protocol.ordering.limits import MAX_BLOCK_BYTES, MAX_COMMAND_BYTES
from replication.protocol.schema.audit_chain import Equivocation
from replication.protocol.schema.ballots import SignedBatch
from replication.protocol.schema.blocks import NewView, Timeout
from replication.protocol.schema.commands import Ballot, Batch, Receipt
from replication.protocol.schema.epochs import (
    Add,
    AddExecutor,
    Approvable,
    Checkpoint,
    Remove,
    RepairClock,
    Replace,
    UpdateRules,
    prove_possession,
)
from replication.protocol.schema.fields import MAX_ITEMS
from replication.protocol.schema.proposals import Proposal, Vote
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tally import Tally
from replication.protocol.schema.voting_rules import ClusterRules
from replication.verify import verify_certificate, verify_export

HOUR_MS = 3_600_000
HUMAN = {"human": frozenset({"m3", "m4"})}

pytestmark = pytest.mark.usefixtures("fast_signatures")
"""Other test modules cover real signatures."""


def builder_with(voters: int = 4, **approval: Any) -> LedgerBuilder:
    return LedgerBuilder(voters, rules=replace(OPEN_ENDED, approval=ApprovalRules(**approval)))


def reasons(builder: LedgerBuilder, *commands: Body, after_ms: int = 10) -> list[str]:
    """Commit a block and return the reason code of each item, which is empty for an item that took effect."""
    execution = builder.block(*commands, after_ms=after_ms)
    return [outcome.reason for outcomes in execution.outcomes.values() for outcome in outcomes]


def decision(builder: LedgerBuilder, proposal: Proposal) -> str:
    finished = builder.application.state.finished(proposal.digest)
    return "open" if finished is None else finished.decision.value


def verify_independently(builder: LedgerBuilder) -> None:
    """Check the audit log and every decision certificate with the independent verifier."""
    verify_export(builder.export(), builder.genesis)
    for number in range(1, builder.store.state.proposals + 1):
        row = builder.store.proposals.row(number)
        if row is not None and row.tally is not None:
            verify_certificate(builder.certificate(number), builder.genesis)


# Decisions.

VOTES = {
    "quorum approves": (4, "quarantine", "m1 m2 m3", "", "approved"),
    "critical action needs two thirds": (5, "terminate", "m1 m2 m3", "m4 m5", "rejected"),
    "ordinary action needs a majority": (5, "quarantine", "m1 m2 m3", "m4 m5", "approved"),
    "a tie": (4, "quarantine", "m1 m2", "m3 m4", "rejected"),
    "missing vote could change the decision": (4, "quarantine", "m1 m2", "m3", "open"),
    "below quorum": (7, "quarantine", "m1 m2 m3 m4", "", "open"),
    "single voter": (1, "quarantine", "m1", "", "approved"),
}


@pytest.mark.parametrize(("voters", "action", "approve", "reject", "expected"), VOTES.values(), ids=VOTES)
def test_tally_with_given_votes_reaches_expected_decision(
    voters: int, action: str, approve: str, reject: str, expected: str
) -> None:
    builder = builder_with(voters)
    proposal = builder.proposal(action)
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve=approve, reject=reject))
    assert decision(builder, proposal) == expected
    verify_independently(builder)


def test_tally_with_one_heavily_weighted_approval_rejects_proposal() -> None:
    """No set of f voters can approve a proposal, regardless of weight."""
    builder = LedgerBuilder(4, weights=(100, 1, 1, 1))
    proposal = builder.proposal()
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m1", reject="m2 m3 m4"))
    assert decision(builder, proposal) == "rejected"
    verify_independently(builder)


def test_proposal_with_too_few_votes_ends_without_quorum() -> None:
    builder = builder_with(actions={"quarantine": ActionRules(window_ms=100)})
    windowed = builder.proposal(window_ms=100)
    expiring = builder.proposal("release", expiry_ms=100)
    builder.block(
        builder.batch(windowed),
        builder.batch(expiring),
        *builder.votes(windowed, approve="m1 m2"),
        *builder.votes(expiring, approve="m1"),
    )
    builder.block(after_ms=100)
    assert decision(builder, windowed) == decision(builder, expiring) == "open"
    assert builder.application.next_deadline_ms == builder.now_ms
    builder.block(after_ms=1)
    assert (decision(builder, windowed), decision(builder, expiring)) == ("no_quorum", "no_quorum")
    assert [entry.event_type for entry in builder.entries()][-2:] == ["tally", "expired"]
    verify_independently(builder)


def test_proposal_closed_too_early_ends_without_quorum() -> None:
    builder = LedgerBuilder()
    proposal = builder.proposal()
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m1 m2"))
    assert reasons(builder, builder.close(proposal, by="m2")) == ["NOT_PROPOSER"]
    assert reasons(builder, builder.close(proposal)) == [""]
    assert decision(builder, proposal) == "no_quorum"
    verify_independently(builder)


def test_approval_rules_enforce_groups_reasons_and_proposer_exclusion() -> None:
    builder = builder_with(groups=HUMAN, requires={"human": 1}, proposer_counts=False, reason_required=True)
    proposal = builder.proposal()
    assert reasons(builder, builder.batch(proposal), *builder.votes(proposal, approve="m2"))[1] == "REASON_REQUIRED"
    builder.block(
        *builder.votes(proposal, approve="m1 m2", reason="seen"), *builder.votes(proposal, reject="m3", reason="no")
    )
    assert decision(builder, proposal) == "open", "the vote of the proposer m1 must not count"
    builder.block(*builder.votes(proposal, approve="m4", reason="seen"))
    assert decision(builder, proposal) == "approved"
    verify_independently(builder)


def test_tally_applies_action_and_wildcard_rules() -> None:
    action_rules = {"wipe": ActionRules(requires={"human": 2}), "restrict": ActionRules(threshold=Fraction(9, 10))}
    builder = builder_with(5, groups=HUMAN, actions=action_rules)
    for action, target, reject, expected in (
        ("wipe", "agent-7", "m3", "rejected"),
        ("restrict", "agent-7", "m5", "rejected"),
        ("quarantine", "agent-7", "m4 m5", "approved"),
        ("quarantine", "*", "m4 m5", "rejected"),
    ):
        proposal = builder.proposal(action, target)
        approve = " ".join(voter for voter in builder.epoch.ids if voter not in reject)
        builder.block(builder.batch(proposal), *builder.votes(proposal, approve=approve, reject=reject))
        assert decision(builder, proposal) == expected, (action, target)
    verify_independently(builder)


@pytest.mark.parametrize(
    ("action", "target", "expected"),
    [
        ("quarantine", "agent-7", "approved"),
        ("restrict", "agent-7", "approved"),
        ("quarantine", "*", "rejected"),
        ("terminate", "agent-7", "rejected"),
        ("escalate", "agent-7", "rejected"),
        ("release", "agent-7", "rejected"),
        ("governance", "", "rejected"),
    ],
)
def test_approval_by_half_of_voters_passes_only_noncritical_actions(action: str, target: str, expected: str) -> None:
    """Two of four voters approve, one rejects, and the fourth does not vote."""
    builder = LedgerBuilder(rules=ClusterRules(default_window_ms=HOUR_MS))
    evidence = Remove("m4") if action == "governance" else None
    proposal = builder.proposal(action, target, evidence=evidence, window_ms=HOUR_MS)
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m1 m2", reject="m3"))
    assert decision(builder, proposal) == "open", "the fourth vote can still change the decision"
    builder.block(after_ms=HOUR_MS + 1)
    assert decision(builder, proposal) == expected
    verify_independently(builder)


@pytest.mark.parametrize(
    ("rule_window_ms", "window_ms", "expected"),
    [
        (HOUR_MS, 200, ("no_quorum", "expired")),
        (HOUR_MS, HOUR_MS - 1, ("no_quorum", "expired")),
        (HOUR_MS, HOUR_MS, ("approved", "window")),
        (HOUR_MS, HOUR_MS + 1, ("approved", "window")),
        (0, HOUR_MS, ("no_quorum", "expired")),
    ],
)
def test_proposer_cannot_force_approval_by_shortening_the_voting_window(
    rule_window_ms: int, window_ms: int, expected: tuple[str, str]
) -> None:
    """The proposer m1 is faulty, m2 is mistaken, and m4 would have rejected the proposal a moment later."""
    builder = LedgerBuilder(rules=ClusterRules(default_window_ms=rule_window_ms))
    proposal = builder.proposal(window_ms=window_ms)
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m1 m2", reject="m3"))
    builder.block(after_ms=window_ms + 1)
    finished = builder.store.state.finished(proposal.digest)
    assert finished is not None
    assert (finished.decision.value, finished.cause) == expected
    verify_independently(builder)


def test_short_voting_window_still_allows_decisive_approval() -> None:
    builder = LedgerBuilder(rules=ClusterRules())
    assert decision(builder, builder.decide(window_ms=200)) == "approved"
    verify_independently(builder)


def test_shortening_required_voting_window_is_not_retroactive() -> None:
    builder = LedgerBuilder(rules=ClusterRules())
    proposal = builder.proposal(window_ms=200)
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m1 m2", reject="m3"))
    builder.change(
        UpdateRules(ClusterRules(approval=ApprovalRules(actions={"quarantine": ActionRules(window_ms=100)})))
    )
    builder.block(after_ms=200)
    assert decision(builder, proposal) == "no_quorum"
    verify_independently(builder)


def test_verifier_rejects_approval_forced_by_too_short_voting_window(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "replication.protocol.ledger.apply.deadline_of", lambda _, start_ms, __: (start_ms + 200, "window")
    )
    builder = LedgerBuilder(rules=ClusterRules())
    proposal = builder.proposal(window_ms=200)
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m1 m2", reject="m3"))
    builder.block(after_ms=201)
    assert decision(builder, proposal) == "approved"
    with pytest.raises(VerificationError):
        verify_export(builder.export(), builder.genesis)
    with pytest.raises(VerificationError):
        verify_certificate(builder.certificate(1), builder.genesis)


# Rejected commands.


def test_reused_request_id_requires_identical_content() -> None:
    builder = LedgerBuilder()
    proposal = builder.proposal(request_id="r")
    builder.block(builder.batch(proposal))
    again = builder.proposal(request_id="r")
    elsewhere = builder.proposal(request_id="r", by="m2")
    other = builder.proposal("release", request_id="r")
    assert (
        reasons(builder, builder.batch(proposal), builder.batch(again), builder.batch(elsewhere)) == ["DUPLICATE"] * 3
    )
    assert reasons(builder, builder.batch(other)) == ["REQUEST_ID_REUSED"]
    builder.block(*builder.votes(proposal, approve="m1 m2 m3"))
    assert reasons(builder, builder.batch(elsewhere), builder.batch(other)) == ["DUPLICATE", "REQUEST_ID_REUSED"]


def test_withdrawn_proposal_does_not_block_same_request_from_other_voter() -> None:
    """A coordinator must not be able to veto a request by committing a copy first and closing the copy."""
    builder = LedgerBuilder()
    copy = builder.proposal(by="m2", request_id="r")
    own = builder.proposal(request_id="r")
    builder.block(builder.batch(copy), builder.close(copy))
    assert reasons(builder, builder.batch(builder.proposal(by="m2", request_id="r"))) == ["DUPLICATE"]
    assert reasons(builder, builder.batch(own)) == [""]
    builder.block(*builder.votes(own, approve="m1 m2 m3"))
    assert reasons(builder, builder.batch(builder.proposal(by="m3", request_id="r"))) == ["DUPLICATE"]
    verify_independently(builder)


def test_evidence_with_number_beyond_safe_integer_range_verifies() -> None:
    builder = LedgerBuilder()
    builder.block(builder.batch(builder.proposal(evidence=Raw(canonical_json({"seen_ns": 1.7e18})))))
    verify_independently(builder)


def test_proposal_is_rejected_for_bad_timestamp_unknown_action_or_locked_target() -> None:
    builder = builder_with(lock_targets=True)
    old = builder.proposal(created_ms=builder.now_ms - 601_000)
    new = builder.proposal(created_ms=builder.now_ms + 61_000)
    assert reasons(builder, builder.batch(old)) == ["PROPOSAL_TOO_OLD"]
    assert reasons(builder, builder.batch(new)) == ["PROPOSAL_TOO_NEW"]
    assert reasons(builder, builder.batch(builder.proposal("dance"))) == ["UNKNOWN_ACTION"]
    assert reasons(builder, builder.batch(builder.proposal())) == [""]
    assert reasons(builder, builder.batch(builder.proposal("release"))) == ["TARGET_LOCKED"]
    assert reasons(builder, builder.batch(builder.proposal("release", by="m2"))) == [""], (
        "a lock must not affect other voters"
    )


def test_target_lock_covers_proposals_opened_before_locking_was_enabled() -> None:
    builder = builder_with()
    older = [builder.proposal(), builder.proposal()]
    builder.block(builder.batch(*older))
    builder.change(UpdateRules(replace(OPEN_ENDED, approval=ApprovalRules(lock_targets=True))))
    for proposal in reversed(older):
        assert reasons(builder, builder.batch(builder.proposal())) == ["TARGET_LOCKED"]
        builder.block(*builder.votes(proposal, reject="m1 m2 m3 m4"))
    assert reasons(builder, builder.batch(builder.proposal())) == [""]
    verify_independently(builder)


@pytest.mark.slow
def test_target_lock_cost_does_not_grow_with_open_proposals() -> None:
    def steps(proposals: int) -> int:
        """Return the number of Python lines that the ledger, verifier and library run for this many proposals."""
        approval = ApprovalRules(lock_targets=True)
        lines = count()
        tracer = sys.gettrace()
        builder = LedgerBuilder(rules=replace(OPEN_ENDED, max_active_proposals=1000, approval=approval))
        library = ConsensusProtocol(["m1"], config=ConsensusConfig(max_active_proposals=1000, approval=approval))

        def trace(*_: object) -> Any:
            next(lines)
            return trace

        sys.settrace(trace)
        try:
            targets = [f"agent-{number}" for number in range(proposals)]
            builder.block(builder.batch(*(builder.proposal(target=target) for target in targets)))
            verify_export(builder.export(), builder.genesis)
            for target in targets:
                library.propose("m1", "quarantine", target)
        finally:
            sys.settrace(tracer)
        return next(lines)

    steps(1)  # Warm up, so that one-time initialization is not counted.
    few = steps(80)
    some = steps(160)
    many = steps(240)
    assert (many - some) - (some - few) < 80**2


def test_open_proposal_limit_applies_per_voter() -> None:
    builder = LedgerBuilder(rules=ClusterRules(default_window_ms=0, max_active_proposals=8))
    mine = [builder.proposal(target=f"agent-{number}") for number in range(3)]
    assert reasons(builder, *map(builder.batch, mine)) == ["", "", "TOO_MANY_PROPOSALS"]
    assert reasons(builder, builder.batch(builder.proposal(by="m2"))) == [""]
    changes = [
        builder.proposal("governance", "", evidence=Remove(f"m{2 + number % 3}"))
        for number in range(MAX_OPEN_CHANGES + 1)
    ]
    assert reasons(builder, *map(builder.batch, changes)) == [*[""] * MAX_OPEN_CHANGES, "TOO_MANY_PROPOSALS"]


def test_inapplicable_votes_are_not_counted() -> None:
    builder = LedgerBuilder()
    proposal = builder.proposal()
    unknown = builder.proposal()
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m2"))
    assert reasons(builder, *builder.votes(proposal, approve="m2")) == ["DUPLICATE"]
    assert reasons(builder, *builder.votes(unknown, approve="m2")) == ["UNKNOWN_PROPOSAL"]
    assert reasons(builder, *builder.votes(proposal, approve="m2", revision=1)) == ["ALREADY_VOTED"]
    builder.block(*builder.votes(proposal, approve="m1 m3"))
    late = [
        *builder.votes(proposal, approve="m3"),
        *builder.votes(proposal, reject="m1"),
        *builder.votes(proposal, approve="m4"),
    ]
    assert reasons(builder, *late) == ["DUPLICATE", "ALREADY_VOTED", "PROPOSAL_NOT_OPEN"]


def test_double_vote_marks_voter_as_faulty() -> None:
    builder = LedgerBuilder(5)
    proposal = builder.proposal()
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m1 m2"))
    assert reasons(builder, *builder.votes(proposal, reject="m2")) == ["ALREADY_VOTED"]
    assert set(builder.application.state.faulty) == {"m2"}
    builder.block(*builder.votes(proposal, approve="m3 m4"))
    row = builder.store.proposals.row(1)
    assert row is not None
    assert row.tally is not None
    tally: Any = builder.store.chain.entry(row.tally).data
    assert (tally.approve_count, tally.abstain_count, set(tally.excluded)) == (3, 1, {"m2"})
    verify_independently(builder)


def test_changed_vote_must_carry_the_next_revision_number() -> None:
    builder = LedgerBuilder(rules=replace(OPEN_ENDED, allow_vote_change=True))
    proposal = builder.proposal()
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m1"))
    assert reasons(builder, *builder.votes(proposal, reject="m1", revision=2)) == ["REVISION_OUT_OF_ORDER"]
    assert reasons(builder, *builder.votes(proposal, reject="m1", revision=1)) == [""]
    assert not builder.application.state.faulty
    verify_independently(builder)


def test_ledger_accepts_only_authorized_receipts() -> None:
    builder = LedgerBuilder(executors=["x1"])
    rejected = builder.decide(reject=True)
    approved = builder.decide("terminate")
    with pytest.raises(CommandError, match="not authorized"):
        builder.block(builder.receipt("m1", approved))  # If the cluster has executors, voters cannot sign receipts.
    assert builder.store.status_table.pending_action_count == 1  # The action is still pending.
    assert reasons(builder, builder.receipt("x1", rejected)) == ["NOT_APPROVED"]
    failures = [builder.receipt("x1", approved, "failed", f"attempt {number}") for number in range(MAX_RECEIPTS + 1)]
    assert reasons(builder, *failures) == [*[""] * MAX_RECEIPTS, "TOO_MANY_RECEIPTS"]
    assert reasons(builder, failures[0], builder.receipt("x1", approved)) == ["DUPLICATE", ""]
    builder.now_ms += 1
    assert reasons(builder, builder.receipt("x1", approved)) == ["ALREADY_EXECUTED"]
    assert builder.store.counts.executed == 1
    verify_independently(builder)


def test_receipt_dated_before_approval_is_rejected() -> None:
    builder = LedgerBuilder()
    proposal = builder.proposal()
    early = builder.receipt("m1", proposal)
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m1 m2 m3"))
    assert reasons(builder, early) == ["NOT_APPROVED"]


# Epoch changes and quotas.


def test_added_voter_becomes_active_only_after_joining() -> None:
    builder = LedgerBuilder()
    builder.change(Add(builder.voter("x1")))
    assert (builder.epoch.n, builder.epoch.number) == (4, 1)
    with pytest.raises(CommandError, match="not authorized"):
        builder.batch(builder.proposal(by="x1")) and builder.block(builder.batch(builder.proposal(by="x1")))
    builder.block(builder.rejoin("x1"))
    assert (builder.epoch.ids[4:], builder.epoch.number) == (("x1",), 2)
    verify_independently(builder)


def test_key_replacement_drops_votes_and_faulty_status_of_old_key() -> None:
    builder = LedgerBuilder(5)
    proposal = builder.proposal("terminate")
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m1 m2 m3"))
    builder.block(*builder.votes(proposal, reject="m2"))
    new = builder.voter("x1")
    builder.change(Replace("m2", replace(new, id="m2", possession=_possession(builder, "m2", "x1"))))
    builder.keys["m2"] = builder.keys["x1"]
    item = builder.application.state.open[proposal.digest]
    assert set(item.votes) == {"m1", "m3"}
    assert not builder.application.state.faulty
    assert reasons(builder, *builder.votes(proposal, approve="m2")) == [""]
    verify_independently(builder)


@pytest.mark.parametrize("rekeyed", ["m2", "m3"])
def test_delayed_vote_cannot_restore_replaced_key(rekeyed: str) -> None:
    """A proposal to reweight m2 contains the old key of m2. Its last votes arrive after a key has been replaced."""
    builder = LedgerBuilder()
    heavier = builder.proposal("governance", "", evidence=Replace("m2", replace(builder.voter("m2"), weight=2)))
    builder.block(builder.batch(heavier), *builder.votes(heavier, approve="m4"))
    new = replace(builder.voter(rekeyed), public_key=builder.keys["x1"].public_key)
    builder.change(Replace(rekeyed, replace(new, possession=_possession(builder, rekeyed, "x1"))))
    builder.keys[rekeyed] = builder.keys["x1"]
    before = builder.epoch
    builder.block(*builder.votes(heavier, approve="m3 m1"))
    expected = ("no_quorum", True) if rekeyed == "m2" else ("approved", False)
    assert (decision(builder, heavier), builder.epoch == before) == expected
    verify_independently(builder)


CHANGE_AND_REVERSAL: dict[type, Any] = {
    Add: lambda builder: (Add(builder.voter("x1")), Remove("x1")),
    AddExecutor: lambda builder: (AddExecutor(builder.executor("x1")), Remove("x1")),
    Remove: lambda builder: (Remove("x2"), AddExecutor(builder.executor("x2"))),
    Replace: lambda builder: (Replace("m4", builder.voter("m4", weight=2)), Replace("m4", builder.voter("m4"))),
    Checkpoint: lambda _: [Checkpoint(height, 1, "0" * 64, "0" * 64, 1, {}) for height in (1, 2)],
    RepairClock: lambda _: (RepairClock(), RepairClock()),
    UpdateRules: lambda builder: (UpdateRules(replace(OPEN_ENDED, max_active_proposals=7)), UpdateRules(OPEN_ENDED)),
}


@pytest.mark.parametrize("kind", get_args(Approvable), ids=lambda kind: kind.__name__)
@pytest.mark.parametrize("in_one_block", [False, True])
def test_delayed_vote_cannot_reapply_governance_change_that_was_reverted(kind: type, in_one_block: bool) -> None:
    """The change is proposed twice, and m1 withholds the deciding vote on the copy until the change is reverted."""
    builder = LedgerBuilder(executors=["x2"])
    change, reversal = CHANGE_AND_REVERSAL[kind](builder)
    first, copy = (builder.proposal("governance", "", by=by, evidence=change) for by in ("m2", "m1"))
    if in_one_block:
        approval: list[Body] = [builder.batch(first), *builder.votes(first, approve="m1 m2 m3"), builder.close(first)]
        builder.block(*approval, builder.batch(copy), *builder.votes(copy, approve="m2 m3"))
    else:
        builder.block(builder.batch(first), builder.batch(copy), *builder.votes(copy, approve="m2 m3"))
        builder.block(*builder.votes(first, approve="m1 m2 m3"))
    builder.change(reversal)
    before = builder.epoch
    assert (reasons(builder, *builder.votes(copy, approve="m1")), builder.epoch) == (["PROPOSAL_NOT_OPEN"], before)
    assert [builder.store.state.finished(copy.digest).cause, decision(builder, copy)] == ["superseded", "no_quorum"]  # type: ignore[union-attr]
    verify_independently(builder)


def test_removing_an_executor_keeps_voter_removal_pending() -> None:
    builder = LedgerBuilder(5, executors=["x1", "x2"])
    old, other, removal = (builder.proposal("governance", "", evidence=Remove(name)) for name in ("x1", "x2", "m5"))
    builder.block(builder.batch(old, other, removal), *builder.votes(old, approve="m1 m2 m3"))
    builder.block(*builder.votes(old, approve="m5"))
    assert [*builder.store.state.open] == [removal.digest]
    verify_independently(builder)


def test_voter_removal_cancels_pending_removal_of_new_voter() -> None:
    builder = LedgerBuilder(5)
    builder.change(Add(builder.voter("x1")))
    builder.block(builder.batch(builder.proposal("governance", "", by="m2", evidence=Remove("x1"))))
    builder.block(builder.rejoin("x1"))
    builder.change(Remove("m5"))
    assert not builder.store.state.open
    verify_independently(builder)


def test_delayed_vote_cannot_remove_a_voter_after_another_removal() -> None:
    """A withheld vote must not shrink five voters to three when every approving voter intended to keep four."""
    builder = LedgerBuilder(5)
    old = builder.proposal("governance", "", by="m2", evidence=Remove("m4"))
    builder.block(builder.batch(old), *builder.votes(old, approve="m2 m3"))
    builder.change(Remove("m5"))
    assert (reasons(builder, *builder.votes(old, "m1")), builder.epoch.n) == (["PROPOSAL_NOT_OPEN"], 4)
    verify_independently(builder)


def test_rejoin_does_not_reset_audit_log_quotas() -> None:
    builder = LedgerBuilder(executors=["x1"])
    builder.block(builder.receipt("x1", builder.decide("terminate"), detail="x" * 1000))
    before = builder.application.state.charged_bytes
    builder.block(builder.rejoin("m4"))
    assert "m1 share (executors) x1" in before
    assert builder.application.state.charged_bytes.items() > before.items()


def test_decision_certificate_verifies_when_evidence_uses_reserved_json_keys() -> None:
    builder = LedgerBuilder()
    builder.decide("terminate", evidence={"call": {"payloadType": 1, "type": "permitaudit", "attachments": []}})
    verify_independently(builder)


def test_approved_change_that_violates_newer_rules_is_not_applied() -> None:
    builder = LedgerBuilder(5)
    removal = builder.proposal("governance", "", evidence=Remove("m5"))
    builder.block(builder.batch(removal))
    needed = ApprovalRules(groups={"lead": frozenset({"m5"})}, actions={"terminate": ActionRules(requires={"lead": 1})})
    builder.change(UpdateRules(replace(OPEN_ENDED, approval=needed)))
    builder.block(*builder.votes(removal, approve="m1 m2 m3 m4"))
    assert (decision(builder, removal), builder.epoch.n) == ("approved", 5)
    verify_independently(builder)


def _possession(builder: LedgerBuilder, name: str, key: str) -> bytes:
    return prove_possession(builder.keys[key], name, builder.genesis.nonce)


def test_governance_change_needs_2f_plus_1_voters_regardless_of_weight() -> None:
    builder = LedgerBuilder(4, weights=(100, 100, 1, 1))
    proposal = builder.proposal("governance", "", evidence=Remove("m4"))
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m1 m2", reject="m3 m4"))
    assert (decision(builder, proposal), builder.epoch.number) == ("rejected", 0)
    verify_independently(builder)


def test_voter_removal_can_decide_open_proposal() -> None:
    builder = LedgerBuilder(5)
    proposal = builder.proposal()
    builder.block(
        builder.batch(proposal), *builder.votes(proposal, approve="m1 m2"), *builder.votes(proposal, reject="m3")
    )
    builder.change(Remove("m3"))
    assert decision(builder, proposal) == "open"
    builder.change(Remove("m4"))
    assert builder.application.next_deadline_ms == 0
    builder.block()
    assert decision(builder, proposal) == "approved"
    verify_independently(builder)


def test_block_applies_at_most_one_epoch_change() -> None:
    builder = LedgerBuilder(5)
    first = builder.proposal("governance", "", by="m1", evidence=Remove("m4"))
    second = builder.proposal("governance", "", by="m2", evidence=Replace("m5", builder.voter("x1")))
    both = [*builder.votes(first, approve="m1 m2 m3 m4"), *builder.votes(second, approve="m1 m2 m3 m4")]
    builder.block(builder.batch(first), builder.batch(second), *both)
    assert (builder.epoch.ids, decision(builder, second)) == (("m1", "m2", "m3", "m5"), "open")
    builder.block()
    assert builder.epoch.ids == ("m1", "m2", "m3", "x1")
    verify_independently(builder)


def test_deferred_governance_change_preserves_tally_order() -> None:
    rules = replace(OPEN_ENDED, supermajority_threshold=Fraction(9, 10), default_window_ms=HOUR_MS)
    builder = LedgerBuilder(rules=replace(rules, approval=ApprovalRules(critical_actions=frozenset({"governance"}))))
    change = builder.proposal("governance", "", evidence=Remove("m4"), window_ms=HOUR_MS + 100)
    waiting = builder.proposal("governance", "", evidence=AddExecutor(builder.executor("x1")), window_ms=HOUR_MS + 200)
    expiring = builder.proposal(expiry_ms=HOUR_MS + 300)
    closing = builder.proposal(window_ms=HOUR_MS + 400)
    builder.block(builder.batch(change, waiting, expiring, closing), *builder.votes(change, approve="m1 m2 m3"))
    tallies = [
        entry.data.proposal for entry in builder.block(after_ms=2 * HOUR_MS).entries if isinstance(entry.data, Tally)
    ]
    assert tallies == [change.digest, expiring.digest, closing.digest]
    verify_independently(builder)


INVALID_CHANGES: dict[str, Any] = {
    "unknown voter": lambda builder: Remove("m9"),
    "existing voter": lambda builder: Add(builder.voter("m1")),
    "invalid proof of possession": lambda builder: Add(replace(builder.voter("x1"), possession=bytes(64))),
    "proof of possession for another ID": lambda builder: AddExecutor(replace(builder.executor("x1"), id="x2")),
    "no difference": lambda builder: Replace("m1", builder.voter("m1")),
    "unsatisfiable rules": lambda builder: UpdateRules(
        ClusterRules(approval=ApprovalRules(groups={"g": frozenset({"m8", "m9"})}, requires={"g": 1}))
    ),
    "unknown change type": lambda builder: {"type": "party"},
}


@pytest.mark.parametrize("change", INVALID_CHANGES.values(), ids=INVALID_CHANGES)
def test_invalid_governance_change_is_rejected(change: Any) -> None:
    builder = LedgerBuilder()
    assert reasons(builder, builder.batch(builder.proposal("governance", "", evidence=change(builder)))) == [
        "GOVERNANCE_REFUSED"
    ]


def test_rejoin_in_block_that_already_ends_the_epoch_is_deferred() -> None:
    builder = LedgerBuilder()
    assert reasons(builder, builder.rejoin("m1"), builder.rejoin("m2")) == ["", "EPOCH_ENDED"]
    assert builder.epoch.number == 1
    assert reasons(builder, builder.rejoin("m2")) == [""]
    verify_independently(builder)


def test_commit_of_block_executed_on_an_earlier_state_raises() -> None:
    builder = LedgerBuilder()
    stale = builder.application.execute(builder.now_ms + 1, [])
    builder.decide()
    with pytest.raises(InvariantError):
        builder.application.commit(stale)
    assert builder.application.state.proposals == 1


def test_rejoin_is_rate_limited_per_voter() -> None:
    builder = LedgerBuilder()
    assert reasons(builder, builder.rejoin("m1", "01" * 32)) == [""]
    assert reasons(builder, builder.rejoin("m1", "01" * 32)) == ["DUPLICATE"]
    assert reasons(builder, builder.rejoin("m1", "02" * 32)) == ["REJOIN_REFUSED"]
    assert reasons(builder, builder.rejoin("m1", "02" * 32), after_ms=61_000) == [""]
    builder.block(*builder.votes(builder.decide(), approve="m2"))
    verify_independently(builder)


def test_audit_entry_for_double_vote_names_the_affected_proposal() -> None:
    """An equivocation proof that is submitted as a command names the proposal of the conflicting votes."""
    builder = LedgerBuilder(5)
    proposal = builder.proposal()
    both = [builder.ballot("m2", Vote(proposal.digest, value)).inclusion_proof(0) for value in ("approve", "reject")]
    builder.block(builder.batch(proposal))
    assert reasons(builder, Equivocation("m2", *both)) == [""]
    assert [entry.proposal_id for entry in builder.entries("equivocation")] == ["prop-0001"]
    verify_independently(builder)


def test_rejoin_of_faulty_voter_is_rejected() -> None:
    builder = LedgerBuilder(5)
    proposal = builder.proposal()
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m2"))
    builder.block(*builder.votes(proposal, reject="m2"))
    assert reasons(builder, builder.rejoin("m2")) == ["REJOIN_REFUSED"]


def test_equivocation_proof_survives_rejoin_but_not_key_change() -> None:
    builder = LedgerBuilder()
    statements = [builder.sign("m4", Timeout, view=0, height=height) for height in (0, 1)]
    vote = [builder.ballot("m3", Vote("ab" * 32, value)).inclusion_proof(0) for value in ("approve", "reject")]
    builder.block(builder.rejoin("m4"))
    assert reasons(builder, Equivocation("m4", *statements)) == [""]
    key = builder.keys["x3"]
    possession = prove_possession(key, "m3", builder.genesis.nonce)
    builder.change(Replace("m3", replace(builder.voter("m3"), public_key=key.public_key, possession=possession)))
    with pytest.raises(CommandError, match="did not sign for this cluster"):
        builder.application.admit(encode(Equivocation("m3", *vote)))
    verify_independently(builder)


def test_rejected_commands_count_toward_audit_log_quota() -> None:
    """A block stores a whole batch or ballot even if only one item takes effect."""
    builder = LedgerBuilder()
    first, *others = [builder.proposal(request_id="same", created_ms=builder.now_ms - number) for number in range(200)]
    builder.block(builder.batch(first, *others))
    paid = builder.application.state.charged_bytes["m1 share"]
    builder.block(builder.batch(builder.proposal(by="m2")))
    assert paid > 5 * builder.application.state.charged_bytes["m2 share"]
    reason = "x" * 1_000
    votes = (Vote(f"{number:064x}", "approve", reason) for number in range(200))
    builder.block(builder.ballot("m3", Vote(first.digest, "approve"), *votes))
    assert builder.application.state.charged_bytes["m3 share"] > 200 * len(reason)
    builder.block(builder.ballot("m4", Vote(first.digest, "approve", "seen it too")))
    assert "m4 share" not in builder.application.state.charged_bytes
    verify_independently(builder)


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_replayed_batch_has_no_effect_and_uses_no_audit_log_quota(*, is_forgotten: bool) -> None:
    """A batch must not be committed and charged repeatedly when only one of its proposals fits at a time."""
    builder = LedgerBuilder(rules=replace(OPEN_ENDED, max_active_proposals=4))
    first = builder.proposal()
    second = builder.proposal()
    batch = builder.batch(first, second)
    assert reasons(builder, batch) == ["", "TOO_MANY_PROPOSALS"]
    builder.block(*builder.votes(first, approve="m1 m2 m3"))
    builder.decide(by="m2")
    if is_forgotten:  # Simulate a restart.
        builder.store.proposals._recent.clear()
    paid = builder.application.state.charged_bytes["m1 share"]
    replayed = builder.application.admit(encode(batch))
    assert select(builder.application.state, [replayed], builder.now_ms + 1).void == (replayed,)
    assert reasons(builder, batch) == ["DUPLICATE", "PROPOSAL_TOO_OLD"]
    assert builder.application.state.charged_bytes["m1 share"] == paid
    assert reasons(builder, builder.batch(second, first)) == ["", "DUPLICATE"], (
        "the proposer can resubmit the proposal in a new batch"
    )


def test_verifier_rejects_batch_that_took_effect_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.protocol.ledger.execution.check_replayed_batch", lambda *_: [])
    builder = LedgerBuilder(rules=replace(OPEN_ENDED, max_active_proposals=4))
    batch = builder.batch(builder.proposal(), builder.proposal())
    builder.block(batch, *builder.votes(batch.proposals[0], approve="m1 m2 m3"))
    assert reasons(builder, batch) == ["DUPLICATE", ""]
    with pytest.raises(VerificationError, match="batch has already taken effect"):
        verify_export(builder.export(), builder.genesis)


def test_batch_with_too_many_governance_proposals_is_rejected() -> None:
    builder = LedgerBuilder()
    changes = [builder.proposal("governance", "", evidence=Remove("m4")) for _ in range(5)]
    assert count_fitting([builder.proposal(), *changes]) == 5
    with pytest.raises(CommandError, match="at most 4 governance proposals"):
        builder.application.admit(encode(builder.batch(*changes)))


@pytest.mark.slow
def test_long_receipts_use_up_their_signers_audit_log_quota() -> None:
    builder = LedgerBuilder(rules=replace(OPEN_ENDED, audit_log_mib=32))
    codes = []
    for proposal in [builder.decide("terminate", f"agent-{number}") for number in range(40)]:
        for _ in range(8):
            receipt = Receipt(builder.genesis.cluster, 0, proposal.digest, "failed", "\x01" * 1024, builder.now_ms)
            codes += reasons(builder, Signed.by("m2", builder.keys["m2"], receipt))
    assert (codes[0], codes[-1]) == ("", "AUDIT_LOG_QUOTA_EXCEEDED")


def test_ledger_rejects_command_when_validation_raises_unexpected_exception(monkeypatch: pytest.MonkeyPatch) -> None:
    """A bug in a ledger check must reject the command on every node instead of crashing the cluster."""
    builder = LedgerBuilder()
    builder.decide()
    monkeypatch.setattr("replication.protocol.ledger.validate._check_capacity", lambda *_: 1 // 0)
    command = builder.application.admit(encode(builder.batch(builder.proposal())))
    assert [outcome and outcome.reason for outcome in builder.application.final_outcomes(command)] == [
        "INTERNAL_RULE_ERROR"
    ]
    assert reasons(builder, builder.batch(builder.proposal())) == ["INTERNAL_RULE_ERROR"]


# Admission.


def test_admission_cache_keeps_two_blocks_of_most_recently_used_commands() -> None:
    builder = LedgerBuilder()
    application = builder.application
    in_use = application.admit(encode(builder.ballot("m3", Vote(64 * "0", "reject"))))
    flood: list[bytes] = []
    while sum(map(len, flood)) < 3 * MAX_BLOCK_BYTES:
        votes = (Vote(f"{len(flood):032x}{index:032x}", "reject") for index in range(MAX_ITEMS))
        flood.append(encode(builder.ballot("m4", *votes)))
        application.admit(flood[-1])
        assert application.admit(in_use.raw) is in_use
    cached_bytes = sum(len(raw) for raw in flood if application.authors([raw]))
    assert MAX_BLOCK_BYTES < cached_bytes <= 2 * MAX_BLOCK_BYTES


MALFORMED_COMMANDS: dict[str, Any] = {
    "not JSON": lambda builder: b"\x00",
    "white space": lambda builder: encode(builder.batch(builder.proposal())) + b" ",
    "two signatures": lambda builder: encode(builder.close(builder.proposal())).replace(
        b'"signer":', b'"signatures":{},"signer":'
    ),
    "proposal of another voter": lambda builder: encode(
        SignedBatch.by("m2", builder.keys["m2"], builder.genesis.cluster, 0, (builder.proposal(by="m1"),))
    ),
    "votes in place of proposals": lambda builder: encode(builder.batch(builder.proposal())).replace(
        b'"proposals":', b'"votes":'
    ),
    "items differ from signed root": lambda builder: _encode_with(
        builder.batch(builder.proposal()), proposals=(builder.proposal("release"),)
    ),
    "an empty ballot": lambda builder: encode(builder.sign("m1", Ballot, root="00" * 32, size=0)),
    "invalid vote value": lambda builder: encode(builder.ballot("m1", Vote("00" * 32, "maybe"))),
    "two votes on one proposal": lambda builder: encode(builder.ballot("m1", *[Vote("00" * 32, "approve")] * 2)),
    "unknown signer": lambda builder: encode(builder.close(builder.proposal(), by="x1")),
    "a signature that does not verify": lambda builder: _encode_with(
        builder.close(builder.proposal()), signature=bytes(64)
    ),
    "new view from non-coordinator": lambda builder: encode(builder.sign("m1", NewView, view=1, certificate="00" * 32)),
    "evidence is not an object": lambda builder: encode(
        builder.batch(builder.proposal("governance", "", evidence=[1]))
    ),
    "quarantine with release-only field": lambda builder: encode(builder.batch(builder.proposal(seen=1))),
    "quarantine without target": lambda builder: encode(builder.batch(builder.proposal(target=""))),
    "target with homoglyph": lambda builder: encode(builder.batch(builder.proposal(target="\u0430gent"))),
}


def test_equivocation_proof_with_extra_fields_is_rejected() -> None:
    """An equivocation proof must not carry padding, because it is stored permanently and copied into certificates."""
    builder = LedgerBuilder()
    votes = [builder.ballot("m2", Vote("ab" * 32, value)) for value in ("approve", "reject")]
    builder.application.admit(encode(Equivocation("m2", *(vote.inclusion_proof(0) for vote in votes))))
    padded: list[Any] = [replace_struct(vote.inclusion_proof(0), signed=vote) for vote in votes]
    with pytest.raises(CommandError, match="unknown field"):
        builder.application.admit(encode(Equivocation("m2", *padded)))


def _encode_with(signed: Signed, **changes: Any) -> bytes:
    return encode(replace_struct(signed, **changes))


@pytest.mark.parametrize("raw", MALFORMED_COMMANDS.values(), ids=MALFORMED_COMMANDS)
def test_ledger_refuses_to_admit_malformed_command(raw: Any) -> None:
    builder = LedgerBuilder()
    with pytest.raises(CommandError):
        builder.application.admit(raw(builder))


def _batch_with_understated_length(builder: LedgerBuilder) -> SignedBatch:
    batch = builder.batch(builder.proposal())
    record = batch.statement.record
    statement = builder.sign("m1", Batch, root=record.root, size=record.size, length=record.length - 1)
    return replace_struct(batch, statement=statement)


def _equivocation_with_invented_vote(builder: LedgerBuilder) -> Equivocation:
    honest = builder.ballot("m2", Vote("ab" * 32, "approve")).inclusion_proof(0)
    return Equivocation("m2", honest, replace_struct(honest, item=Vote("ab" * 32, "reject")))


def _equivocation_with_vote_signed_as_batch(builder: LedgerBuilder) -> Equivocation:
    first, second = (builder.ballot("m2", Vote("ab" * 32, value)) for value in ("approve", "reject"))
    batch = builder.sign("m2", Batch, root=second.statement.record.root, size=1, length=1)
    return Equivocation("m2", first.inclusion_proof(0), replace_struct(second.inclusion_proof(0), signed=batch))


INVALID_CONTENTS: dict[str, tuple[Callable[[LedgerBuilder], Body], str]] = {
    "oversize command": (
        lambda builder: builder.batch(builder.proposal("governance", "", evidence={"a": "x" * MAX_COMMAND_BYTES})),
        "the command has",
    ),
    "understated batch length": (_batch_with_understated_length, "signed length"),
    "unknown outcome": (lambda builder: builder.receipt("m1", builder.proposal(), "done"), "outcome must be"),
    "invalid action": (lambda builder: builder.batch(builder.proposal("Shut Down")), "action must be"),
    "permit for every agent": (lambda builder: builder.batch(builder.proposal("permit", "*")), "a single agent"),
    "invented vote": (_equivocation_with_invented_vote, "not in the signed ballot"),
    "vote signed as a batch": (_equivocation_with_vote_signed_as_batch, "not in the signed ballot"),
}


@pytest.mark.parametrize(("command", "problem"), INVALID_CONTENTS.values(), ids=INVALID_CONTENTS)
def test_admit_with_valid_signatures_and_invalid_content_raises(
    command: Callable[[LedgerBuilder], Body], problem: str
) -> None:
    builder = LedgerBuilder()
    with pytest.raises(CommandError, match=problem):
        builder.application.admit(encode(command(builder)))


# Command selection.


def test_block_selection_orders_commands_by_priority_and_drops_duplicates() -> None:
    builder = LedgerBuilder(5)
    old = builder.proposal()
    new = builder.proposal("release")
    other = builder.proposal(by="m2")
    builder.block(builder.batch(old), *builder.votes(old, approve="m2"))
    waiting = [
        *builder.votes(new, approve="m1"),
        *builder.votes(builder.proposal(), approve="m3"),  # This proposal is unknown.
        builder.batch(new),
        builder.close(old),
        *builder.votes(old, approve="m2"),  # This vote is already committed.
        builder.batch(other),
    ]
    commands = [builder.application.admit(encode(command)) for command in waiting]
    chosen = select(builder.application.state, commands, builder.now_ms + 5)
    assert [commands.index(command) for command in chosen.commands] == [3, 2, 5, 0]
    assert [commands.index(command) for command in chosen.void] == [4]
    assert not chosen.complete, "more votes on the new proposals may still arrive"
    settled = [
        *commands,
        *(builder.application.admit(encode(ballot)) for ballot in builder.votes(new, approve="m2 m3 m4")),
    ]
    without = [command for command in settled if command is not commands[5]]
    assert select(builder.application.state, without, builder.now_ms + 5).complete


def test_vote_on_unknown_proposal_does_not_delay_its_ballot() -> None:
    """Neither a vote on an unknown proposal nor a new proposal may delay the votes on open proposals."""
    builder = LedgerBuilder(5)
    old = builder.proposal()
    new = builder.proposal("release", by="m2")
    builder.block(builder.batch(old))
    unknown_vote = Vote("ab" * 32, "approve")
    ballots = [builder.ballot("m3", Vote(old.digest, "approve"), unknown_vote), builder.ballot("m3", unknown_vote)]
    commands = [builder.application.admit(encode(command)) for command in (builder.batch(new), *ballots)]
    chosen = select(builder.application.state, commands, builder.now_ms + 5)
    assert [commands.index(command) for command in chosen.commands] == [1, 0]
    assert chosen.void == ()


def test_block_selection_skips_votes_that_would_not_count() -> None:
    """A vote that cannot count must not cause a block, because its voter would resend it indefinitely."""
    builder = LedgerBuilder(5, rules=replace(OPEN_ENDED, allow_vote_change=True))
    proposal = builder.proposal()
    builder.block(builder.batch(proposal))
    early = builder.application.admit(encode(builder.ballot("m2", Vote(proposal.digest, "approve", revision=1))))
    chosen = select(builder.application.state, [early], builder.now_ms + 5)
    assert (chosen.commands, chosen.void) == ((), ())


def test_block_selection_orders_ballots_round_robin_by_voter() -> None:
    """Voters must take turns in a block, because commands that do not fit are cut from the end."""
    builder = LedgerBuilder(5)
    old = [builder.proposal(target=f"agent-{number}") for number in range(3)]
    builder.block(builder.batch(*old))
    ballots = [builder.ballot("m2", Vote(proposal.digest, "approve")) for proposal in old]
    waiting = [*ballots, builder.ballot("m3", Vote(old[0].digest, "approve"))]
    chosen = select(
        builder.application.state, [builder.application.admit(encode(ballot)) for ballot in waiting], builder.now_ms + 5
    )
    assert [command.author for command in chosen.commands] == ["m2", "m3", "m2", "m2"]
