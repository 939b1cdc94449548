"""Tests of the late votes that the ledger accepts, and of who pays for them (PROTOCOL.md §17.14)."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from tests.support.protocol.late_votes import (
    REFUSED,
    STILL_ACCEPTED,
    TEN_MINUTES_MS,
    late,
    late_ledger,
    proof_of,
    settle,
)
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication._util.codec import encode
from replication._util.limits import MAX_TEXT
from replication.consensus.approval import ApprovalRules
from replication.protocol.errors import CommandError
from replication.protocol.ledger import apply, quotas, sizes
from replication.protocol.ledger.results import TAKES_EFFECT, Reason
from replication.protocol.ledger.validate import check_ballot
from replication.protocol.schema.ballots import SignedBallot
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.proposals import Vote
from replication.verify import verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")


@pytest.fixture
def builder(fast_signatures: None) -> Iterator[LedgerBuilder]:
    """Provide a ledger with the custom action `deploy`, and verify its audit log after the test."""
    builder = late_ledger(approval=ApprovalRules(critical_actions=frozenset({"deploy"})))
    yield builder
    verify_export(builder.export(), builder.genesis)


def reasons(builder: LedgerBuilder, ballot: SignedBallot, after_ms: int = 10) -> list[str]:
    """Commit a ballot, and return the reason code of each vote, which is empty if the vote was recorded."""
    execution = builder.block(ballot, after_ms=after_ms)
    [outcomes] = execution.outcomes.values()
    assert len(execution.state.block.effects.late) == sum(not outcome.reason for outcome in outcomes)
    return [outcome.reason for outcome in outcomes]


@pytest.mark.parametrize("action", ["quarantine", "terminate", "restrict", "release", "escalate", "deploy"])
@pytest.mark.parametrize("decision", ["approve", "reject"])
def test_late_vote_on_a_settled_proposal_is_recorded_once_and_changes_no_decision(
    builder: LedgerBuilder, action: str, decision: str
) -> None:
    proposal = settle(builder, builder.proposal(action), **{decision: "m1 m2 m3"})
    before = builder.certificate(1), builder.store.proposals.row(1), builder.store.state.status_list.root
    assert reasons(builder, late(builder, proposal), after_ms=TEN_MINUTES_MS) == [""]
    assert reasons(builder, late(builder, proposal)) == [Reason.PROPOSAL_NOT_OPEN]
    assert before == (builder.certificate(1), builder.store.proposals.row(1), builder.store.state.status_list.root)
    assert not builder.store.state.late_polls


def test_late_vote_of_one_of_two_missing_voters_cannot_be_repeated_or_changed() -> None:
    builder = late_ledger(7)
    proposal = settle(builder, approve="m1 m2 m3 m4 m5")
    votes = [("reject", "m6"), ("reject", "m6"), ("approve", "m6"), ("approve", "m1"), ("abstain", "m7")]
    assert [reasons(builder, late(builder, proposal, *vote)) == [""] for vote in votes] == [1, 0, 0, 0, 1]


@pytest.mark.parametrize("case", REFUSED)
def test_late_vote_on_a_proposal_that_does_not_await_it_is_refused(builder: LedgerBuilder, case: str) -> None:
    proposal = REFUSED[case](builder)
    assert reasons(builder, late(builder, proposal, "approve")) == [Reason.PROPOSAL_NOT_OPEN]


@pytest.mark.parametrize("case", STILL_ACCEPTED)
def test_late_vote_cannot_be_kept_out_by_the_proposer(builder: LedgerBuilder, case: str) -> None:
    assert reasons(builder, late(builder, STILL_ACCEPTED[case](builder))) == [""]


def test_late_ballot_with_a_refused_vote_still_records_the_others(builder: LedgerBuilder) -> None:
    proposals = settle(builder, approve="m1 m2"), settle(builder)
    ballot = builder.ballot("m4", *(Vote(proposal.digest, "approve", late=True) for proposal in proposals))
    assert reasons(builder, ballot) == [Reason.PROPOSAL_NOT_OPEN, ""]
    assert list(builder.store.state.open[proposals[0].digest].votes) == ["m1", "m2"]


@pytest.mark.parametrize(
    "votes",
    [[{"late": True, "height": 2}], [{"late": True, "revision": 1}], [{"late": True}, {}], [{}, {"late": True}]],
    ids=["height", "revision", "late first", "late second"],
)
def test_admission_refuses_a_malformed_late_ballot(builder: LedgerBuilder, votes: list[dict[str, Any]]) -> None:
    ballot = builder.ballot("m4", *(Vote(settle(builder).digest, "approve", **fields) for fields in votes))
    with pytest.raises(CommandError):
        builder.application.admit(encode(ballot))


def test_admission_refuses_late_votes_and_their_proofs_until_protocol_3_is_active() -> None:
    builder = late_ledger(version=2)
    proposal = settle(builder)
    assert not builder.store.state.late_polls
    for command in late(builder, proposal), proof_of(late(builder, proposal), late(builder, proposal, "approve")):
        with pytest.raises(CommandError):
            builder.application.admit(encode(command))
    builder.change(UpdateRules(replace(builder.epoch.rules, protocol_version=3)))
    assert reasons(builder, late(builder, proposal)) == [Reason.PROPOSAL_NOT_OPEN]
    assert reasons(builder, late(builder, settle(builder))) == [""]
    verify_export(builder.export(), builder.genesis)


def test_late_vote_is_charged_to_the_payer_of_its_proposal_and_not_to_the_voter(builder: LedgerBuilder) -> None:
    proposal = settle(builder, builder.proposal(requested_by="alice"))
    before = builder.store.state
    after = builder.block(late(builder, proposal, reason="\x01" * MAX_TEXT)).state
    changed = {key for key, size in after.charged_bytes.items() if size != before.charged_bytes.get(key)}
    assert changed == set(quotas.payer(proposal))
    assert quotas.room(after, quotas.ballot_payer("m4")) == quotas.room(before, quotas.ballot_payer("m4"))


def test_late_vote_needs_room_for_the_whole_ballot_at_its_payer(builder: LedgerBuilder) -> None:
    poor, rich = (settle(builder, builder.proposal(by=voter)) for voter in ("m1", "m2"))
    alone = late(builder, poor)
    both = builder.ballot("m4", *alone.votes, Vote(rich.digest, "reject", late=True))
    state, payer = builder.store.state.at(builder.now_ms), quotas.payer(poor)
    needed = sizes.alone_bytes(sizes.ballot_length(alone.votes), 4) + 1
    state.charged_bytes = dict(state.charged_bytes)
    quotas.charge(state, payer, quotas.room(state, payer) - needed)
    assert check_ballot(state, alone) == [TAKES_EFFECT]
    refused, accepted = check_ballot(state, both)
    assert refused.outcome is not None
    assert (refused.outcome.reason, accepted) == (Reason.AUDIT_LOG_QUOTA_EXCEEDED, TAKES_EFFECT)
    quotas.charge(state, payer, 1)
    assert check_ballot(state, alone) != [TAKES_EFFECT]


def test_flood_of_proposals_displaces_only_the_decisions_of_its_own_proposer(
    builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(apply, "MAX_LATE_POLLS", 5)
    victim, _ = (settle(builder, builder.proposal(by="m2")) for _ in range(2))
    for number in range(10):
        settle(builder, builder.proposal(requested_by=f"client-{number}", reserve=bool(number % 2)))
        assert len(builder.store.state.late_polls) <= 5
    assert reasons(builder, late(builder, victim)) == [""]


def test_table_of_decisions_drops_its_older_half_when_full_and_empties_in_time(
    builder: LedgerBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(apply, "MAX_LATE_POLLS", 4)
    proposals = [settle(builder) for _ in range(5)]
    assert set(builder.store.state.late_polls) == {proposal.digest for proposal in proposals[2:]}
    assert [reasons(builder, late(builder, proposal)) for proposal in proposals[1:3]] == [
        [Reason.PROPOSAL_NOT_OPEN],
        [""],
    ]
    assert not builder.block(after_ms=TEN_MINUTES_MS + 1000).state.late_polls
