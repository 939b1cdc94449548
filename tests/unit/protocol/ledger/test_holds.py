"""Tests for holds and releases (PROTOCOL.md §17.6), and for early votes that could outlive a release (§17.4)."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest
from tests.support.protocol.ledger_builder import OPEN_ENDED, LedgerBuilder

from replication._util.codec import encode
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.consensus.holds import HOLD_ACTIONS
from replication.errors import VerificationError
from replication.protocol.errors import CommandError
from replication.protocol.ledger.results import Reason
from replication.protocol.ledger.validate import check_vote
from replication.protocol.ordering.application import Body
from replication.protocol.schema.audit_chain import Equivocation
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.proposals import Proposal, Vote
from replication.protocol.schema.status_list import MAX_RESTRICTIONS, PendingAction
from replication.verify import verify_certificate, verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")

AGENT = "agent-7"
SHARE = MAX_RESTRICTIONS // 2 // 4
"""The number of restrictions that each of four voters may have on one target."""

every_hold = pytest.mark.parametrize("action", HOLD_ACTIONS)


@pytest.fixture
def builder(fast_signatures: None) -> Iterator[LedgerBuilder]:
    """Provide a new ledger, and verify its audit log and decision certificates after the test."""
    builder = LedgerBuilder(rules=replace(OPEN_ENDED, max_active_proposals=1_000))
    yield builder
    verify_export(builder.export(), builder.genesis)
    for row in builder.store.proposals.rows(0, 20):
        if row.tally is not None:
            verify_certificate(builder.certificate(row.number), builder.genesis)


def holds(builder: LedgerBuilder, target: str = AGENT) -> list[str]:
    """Return the holds in force on a target, such as "quarantine 1"."""
    return [f"{hold.action} {hold.number}" for hold in builder.store.state.status_list.holds(target)]


def cause(builder: LedgerBuilder, proposal: Proposal) -> str:
    """Return the cause of a proposal's tally, or "open"."""
    finished = builder.store.state.finished(proposal.digest)
    return "open" if finished is None else finished.cause


def reasons(builder: LedgerBuilder, *commands: Body) -> list[str]:
    """Commit a block and return the reason code of each item, which is empty for an item that took effect."""
    return [outcome.reason for outcomes in builder.block(*commands).outcomes.values() for outcome in outcomes]


def one_vote_short(builder: LedgerBuilder, action: str, target: str = AGENT) -> Proposal:
    """Commit a proposal with two approvals. The faulty voter m4 can add the deciding vote at any time."""
    proposal = builder.proposal(action, target)
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m1 m2"))
    return proposal


# Only a release weakens a hold.


def test_restricting_a_quarantined_agent_does_not_lift_the_quarantine(builder: LedgerBuilder) -> None:
    builder.decide("quarantine")
    builder.decide("restrict")
    assert holds(builder) == ["quarantine 1", "restrict 2"]
    assert builder.store.state.blocking_hold(AGENT) is not None


def test_restriction_cannot_bypass_human_approval_for_release(
    builder: LedgerBuilder,
) -> None:
    builder.decide("quarantine")
    actions = {"release": ActionRules(requires={"reviewers": 1})}
    approval = ApprovalRules(groups={"reviewers": frozenset({"@anna"})}, actions=actions)
    builder.change(UpdateRules(replace(OPEN_ENDED, approval=approval)))
    release = builder.decide("release")
    builder.decide("restrict")
    assert cause(builder, release) == "open"
    assert builder.store.state.blocking_hold(AGENT) is not None


@every_hold
def test_new_hold_leaves_other_proposals_open(builder: LedgerBuilder, action: str) -> None:
    others = [one_vote_short(builder, other) for other in (*HOLD_ACTIONS, "release")]
    builder.decide(action)
    assert [cause(builder, other) for other in others] == ["open"] * 4


# The scope of a release.


@every_hold
@pytest.mark.parametrize("in_one_block", [False, True])
def test_release_delayed_by_withheld_vote_does_not_end_newer_holds(
    builder: LedgerBuilder, action: str, *, in_one_block: bool
) -> None:
    builder.decide("quarantine")
    release = one_vote_short(builder, "release")
    newer = builder.proposal(action, by="m2")
    last_vote = builder.votes(release, approve="m4")
    builder.block(builder.batch(newer), *builder.votes(newer, approve="m1 m2 m3"), *(last_vote if in_one_block else ()))
    builder.block(*last_vote)
    assert (cause(builder, release), holds(builder)) == ("settled", [f"{action} 3"])


@every_hold
def test_delayed_release_does_not_end_later_holds(builder: LedgerBuilder, action: str) -> None:
    """A faulty coordinator keeps the release out of the audit log until there is a new incident."""
    builder.decide("quarantine")
    release = builder.proposal("release")
    builder.decide(action, by="m2")
    pending = one_vote_short(builder, action)
    builder.block(builder.batch(release), *builder.votes(release, approve="m1 m2 m3"))
    assert (holds(builder), cause(builder, pending)) == ([f"{action} 2"], "open")


@every_hold
@pytest.mark.parametrize("in_one_block", [False, True])
def test_release_cancels_older_pending_hold_proposals(
    builder: LedgerBuilder, action: str, *, in_one_block: bool
) -> None:
    """A withheld vote on an older hold proposal must not undo a release."""
    older = one_vote_short(builder, action)
    release = builder.proposal("release")
    last_vote = builder.votes(older, approve="m4")
    builder.block(builder.batch(release))
    builder.block(*builder.votes(release, approve="m1 m2 m3"), *(last_vote if in_one_block else ()))
    builder.block(*last_vote)
    assert holds(builder) == []
    assert cause(builder, older) == "released"


def test_rejected_release_does_not_cancel_open_quarantine_proposal(builder: LedgerBuilder) -> None:
    older = one_vote_short(builder, "quarantine")
    builder.decide("release", reject=True)
    assert cause(builder, older) == "open"


@pytest.mark.parametrize("released", ["*", "crew", "crew/1/a", "crew/2"])
def test_releasing_one_agent_does_not_end_holds_on_another(builder: LedgerBuilder, released: str) -> None:
    builder.decide("quarantine", "crew/1")
    pending = one_vote_short(builder, "terminate", "crew/1")
    builder.decide("release", released)
    assert (holds(builder, "crew/1"), cause(builder, pending)) == (["quarantine 1"], "open")


def test_release_can_end_quarantine_while_keeping_a_newer_restriction(builder: LedgerBuilder) -> None:
    """An agent can move from quarantine to a restriction without ever being unrestricted."""
    builder.decide("quarantine")
    builder.decide("restrict")
    builder.decide("release", seen=1)
    assert holds(builder) == ["restrict 2"]


def test_second_release_in_block_does_not_prevent_quarantine_cancellation(builder: LedgerBuilder) -> None:
    pending = one_vote_short(builder, "quarantine")
    releases = [builder.proposal("release", seen=seen) for seen in (1, 0)]
    builder.block(builder.batch(*releases))
    builder.block(*(ballot for release in releases for ballot in builder.votes(release, approve="m1 m2 m3")))
    assert cause(builder, pending) == "released"


@pytest.mark.parametrize("action", ["quarantine", "terminate"])
def test_late_approved_hold_does_not_replace_newer_hold(builder: LedgerBuilder, action: str) -> None:
    older = one_vote_short(builder, action)
    release = one_vote_short(builder, "release")
    builder.decide(action)
    builder.block(*builder.votes(older, approve="m4"))
    builder.block(*builder.votes(release, approve="m4"))
    assert holds(builder) == [f"{action} 3"]


def test_releasing_an_agent_cancels_its_pending_termination(builder: LedgerBuilder) -> None:
    builder.decide("terminate")
    assert builder.store.state.status_list.get(PendingAction, "prop-0001") is not None
    builder.decide("release")
    assert builder.store.state.status_list.get(PendingAction, "prop-0001") is None


def test_release_covering_future_proposals_is_rejected(builder: LedgerBuilder) -> None:
    builder.decide("quarantine")
    assert reasons(builder, builder.batch(builder.proposal("release", seen=2))) == [Reason.SEEN_TOO_HIGH]
    assert reasons(builder, builder.batch(builder.proposal("release", seen=1))) == [""]


def test_verifier_rejects_release_that_claims_to_cover_future_proposals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.protocol.ledger.validate._check_seen", lambda *_: None)
    builder = LedgerBuilder()
    builder.decide("release", seen=1)
    with pytest.raises(VerificationError, match="seen"):
        verify_export(builder.export(), builder.genesis)
    with pytest.raises(VerificationError, match="seen"):
        verify_certificate(builder.certificate(1), builder.genesis)


# Restrictions.


def test_restriction_limit_applies_per_voter_and_target(builder: LedgerBuilder) -> None:
    builder.decide("restrict")
    pending = [builder.proposal("restrict") for _ in range(SHARE)]
    assert reasons(builder, builder.batch(*pending)) == [""] * (SHARE - 1) + [Reason.TOO_MANY_RESTRICTIONS]
    others = (
        builder.proposal("restrict", by="m2"),
        builder.proposal("restrict", "agent-8"),
        builder.proposal("quarantine"),
    )
    assert reasons(builder, *map(builder.batch, others)) == [""] * 3
    builder.decide("release", seen=1)
    assert reasons(builder, builder.batch(builder.proposal("restrict"))) == [""]


def test_verifier_rejects_too_many_restrictions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.protocol.ledger.validate._check_restrictions", lambda *_: None)
    builder = LedgerBuilder(rules=replace(OPEN_ENDED, max_active_proposals=1_000))
    builder.block(builder.batch(*(builder.proposal("restrict") for _ in range(SHARE + SHARE // 2 + 1))))
    with pytest.raises(VerificationError, match="restrictions"):
        verify_export(builder.export(), builder.genesis)


# Early votes.


def test_early_votes_count_in_their_intended_block(builder: LedgerBuilder) -> None:
    proposal = builder.proposal()
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m2 m3 m4", height=builder.height + 1))
    assert holds(builder) == ["quarantine 1"]


def test_withheld_early_votes_cannot_quarantine_agent_after_its_release(builder: LedgerBuilder) -> None:
    saved = builder.proposal()
    early_votes = builder.votes(saved, approve="m2 m3 m4", height=builder.height + 1)
    builder.decide("quarantine")
    builder.decide("release")
    assert reasons(builder, builder.batch(saved), *early_votes) == ["", *[Reason.EARLY_VOTE_MISSED] * 3]
    assert holds(builder) == []


def test_lagging_node_does_not_discard_early_vote_for_future_block(builder: LedgerBuilder) -> None:
    """A node that is one block behind must not discard an early vote."""
    proposal = one_vote_short(builder, "quarantine")
    [ballot] = builder.votes(proposal, approve="m3", height=builder.height + 2)
    result = check_vote(builder.store.state.at(builder.now_ms + 1), ballot, 0)
    assert (result.has_effect, result.final) == (False, False)


@pytest.mark.parametrize(("waited_ms", "expected"), [(15_000, ["quarantine 1"]), (15_001, [])])
def test_withheld_early_votes_expire_even_if_cluster_commits_no_blocks(
    builder: LedgerBuilder, waited_ms: int, expected: list[str]
) -> None:
    saved = builder.proposal()
    commands: list[Body] = [builder.batch(saved), *builder.votes(saved, approve="m2 m3 m4", height=builder.height + 1)]
    admitted = [builder.application.admit(encode(command)) for command in commands]
    assert len(builder.application.select(admitted, builder.now_ms + waited_ms).commands) == (4 if expected else 1)
    builder.block(*commands, after_ms=waited_ms)
    assert holds(builder) == expected


@pytest.mark.parametrize(("height", "waited_ms"), [(7, 10), (1, 15_001)])
def test_verifier_rejects_expired_or_misplaced_early_vote(
    height: int, waited_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.protocol.ledger.validate.check_early_vote", lambda *_: None)
    builder = LedgerBuilder()
    proposal = builder.proposal()
    builder.block(builder.batch(proposal), *builder.votes(proposal, approve="m2", height=height), after_ms=waited_ms)
    with pytest.raises(VerificationError):
        verify_export(builder.export(), builder.genesis)


def test_voting_differently_after_an_uncounted_early_vote_is_not_equivocation(builder: LedgerBuilder) -> None:
    digest = builder.proposal().digest
    early, ordinary, other_early = (
        builder.ballot("m2", Vote(digest, value, height=height)).inclusion_proof(0)
        for value, height in (("approve", 1), ("reject", 0), ("reject", 1))
    )
    with pytest.raises(CommandError):
        builder.block(Equivocation("m2", early, ordinary))
    builder.block(Equivocation("m2", early, other_early))
    assert set(builder.store.state.faulty) == {"m2"}
