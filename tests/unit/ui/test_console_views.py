"""Tests for the text that the console shows about a proposal."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication.api.messages.cluster import ExecutorInfo, Membership, VoterInfo
from replication.api.messages.voting import (
    ExecutionOutcome,
    ProposalInfo,
    ReceiptInfo,
    TallyInfo,
    UnmetCondition,
    VoteInfo,
)
from replication.consensus.approval import ApprovalRules
from replication.consensus.model import Decision, ProposalStatus, VoteValue
from replication.policy.needs import Deciders
from replication.protocol.schema.tally import TallyCause
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.epochs import EpochChain
from replication.ui.console import views
from replication.ui.console.cache import SubmittedVote
from replication.ui.text.status import execution_status, outcome_at_deadline, result_label

VOTERS = Membership(0, 0, tuple(VoterInfo(f"node-{k}", "", b"", 1) for k in (1, 2)), (ExecutorInfo("fence-1", b""),))
MISSING = (UnmetCondition("approvals", 1, ("node-2",)),)
OPEN = ProposalInfo(
    "prop-0001", "node-1", "quarantine", "agent-7", {}, ProposalStatus.OPEN, Decision.PENDING, "a" * 64, "r",
    1, 9, 99, 0, missing=MISSING,
)  # fmt: skip
OWN_VOTE = VoteInfo("node-2", VoteValue.APPROVE, "", 0, 5, 17)


def decided(decision: Decision, **more: Any) -> ProposalInfo:
    tally = TallyInfo(decision, 2, 0, 0, 2, 2, True, 2, 0, "1/2", False, TallyCause.SETTLED, 18)
    facts = {
        "status": ProposalStatus.DECIDED,
        "decision": decision,
        "tally": tally,
        "votes": (OWN_VOTE,),
        "missing": (),
    }
    return replace(OPEN, **{**facts, **more})


pytestmark = pytest.mark.usefixtures("fast_signatures")


def steps(proposal: ProposalInfo, submitted_vote: SubmittedVote | None = None) -> list[str]:
    deciders = Deciders(EpochChain(LedgerBuilder().genesis), VOTERS)
    return [f"{step.name} {step.state}" for step in views.steps(proposal, "node-2", submitted_vote, deciders)]


def test_approved_tool_call_is_never_shown_as_executed() -> None:
    call = decided(Decision.APPROVED, action="permit", status=ProposalStatus.EXECUTED)
    assert steps(call) == ["signed done", "committed done", "decided done"]
    assert (result_label(call), execution_status(call)) == ("Allowed", "")


def test_vote_progress_marks_a_step_done_only_after_it_happened() -> None:
    assert steps(OPEN) == []
    rest = ["decided waiting", "executed waiting"]
    assert steps(OPEN, SubmittedVote(VoteValue.APPROVE)) == ["signed waiting", "committed waiting", *rest]
    assert steps(OPEN, SubmittedVote(VoteValue.APPROVE, is_signed=True)) == ["signed done", "committed waiting", *rest]
    assert steps(OPEN, SubmittedVote(VoteValue.APPROVE, problems={"node-2": "no"})) == []
    assert steps(replace(OPEN, votes=(OWN_VOTE,))) == ["signed done", "committed done", *rest]
    begun = ["signed done", "committed done", "decided done"]
    assert steps(decided(Decision.REJECTED)) == begun
    assert steps(decided(Decision.APPROVED)) == [*begun, "executed waiting"]
    failed, done = (
        ReceiptInfo("fence-1", outcome, "", 1, 1) for outcome in (ExecutionOutcome.FAILED, ExecutionOutcome.SUCCEEDED)
    )
    assert steps(decided(Decision.APPROVED, receipts=(failed,))) == [*begun, "executed failed"]
    executed = decided(Decision.APPROVED, receipts=(failed, done), status=ProposalStatus.EXECUTED)
    assert steps(executed) == [*begun, "executed done"]


@pytest.mark.parametrize(
    ("proposal", "submitted_vote", "signing_disabled_reason", "may_change", "cause"),
    [
        (OPEN, None, "", False, ""),
        (replace(OPEN, evidence=None), None, "", False, "has not arrived"),
        (OPEN, SubmittedVote(VoteValue.APPROVE, problems={"node-2": "no"}), "", False, ""),
        (OPEN, SubmittedVote(VoteValue.APPROVE), "", False, "being submitted"),
        (OPEN, None, "its disk is new", False, "its disk is new"),
        (replace(OPEN, votes=(OWN_VOTE,)), None, "", False, "already voted"),
        (replace(OPEN, votes=(OWN_VOTE,)), None, "", True, ""),
        (decided(Decision.APPROVED), None, "", True, "has ended"),
    ],
)
def test_vote_disabled_reason_explains_why_a_user_cannot_vote(
    proposal: ProposalInfo,
    submitted_vote: SubmittedVote | None,
    signing_disabled_reason: str,
    may_change: bool,
    cause: str,
) -> None:
    reason = views.vote_disabled_reason(
        proposal, "node-2", submitted_vote, signing_disabled_reason, may_change=may_change
    )
    assert cause in reason
    assert bool(cause) is bool(reason)


def test_is_critical_follows_the_critical_actions_in_the_voting_rules() -> None:
    critical = [("terminate", "agent-7"), ("quarantine", "*"), ("governance", "")]
    assert all(
        views.is_critical(replace(OPEN, action=action, target=target), ClusterRules()) for action, target in critical
    )
    assert not views.is_critical(OPEN, ClusterRules())
    strict = ClusterRules(approval=ApprovalRules(critical_actions=frozenset({"quarantine", "restrict"})))
    assert views.is_critical(OPEN, strict), "the voting rules define which actions are critical"


def test_console_shows_expected_outcome_of_open_proposal() -> None:
    contested = replace(OPEN, missing=(), votes=(replace(OWN_VOTE, voter_id="node-1"),))
    assert outcome_at_deadline(contested) == "Without more votes, the proposal will be approved."
    assert (
        outcome_at_deadline(OPEN)
        == outcome_at_deadline(replace(contested, closes_ms=0))
        == "Without more votes, the proposal will not be approved."
    )
