"""What the pages say: nothing before it is so."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from replication.api.messages import (
    Decision,
    ExecutionOutcome,
    ExecutorInfo,
    Membership,
    MissingInfo,
    ProposalInfo,
    ProposalStatus,
    ReceiptInfo,
    TallyInfo,
    VoteInfo,
    VoterInfo,
    VoteValue,
)
from replication.consensus.approval import ApprovalRules
from replication.schema.voting_rules import Rules
from replication.ui.console import views
from replication.ui.console.cache import Handed

VOTERS = Membership(0, 0, tuple(VoterInfo(f"node-{k}", "", b"", 1) for k in (1, 2)), (ExecutorInfo("fence-1", b""),))
LACKS = (MissingInfo("approvals", 1, ("node-2",)),)
OPEN = ProposalInfo(
    "prop-0001", "node-1", "quarantine", "agent-7", {}, ProposalStatus.OPEN, Decision.PENDING, "a" * 64, "r",
    1, 9, 99, 0, missing=LACKS,
)  # fmt: skip
MINE = VoteInfo("node-2", VoteValue.APPROVE, "", 0, 5, 17)


def decided(decision: Decision, **more: Any) -> ProposalInfo:
    tally = TallyInfo(decision, 2, 0, 0, 2, 2, True, 2, 0, "1/2", False, "settled", 18)
    facts = {"status": ProposalStatus.DECIDED, "decision": decision, "tally": tally, "votes": (MINE,), "missing": ()}
    return replace(OPEN, **{**facts, **more})


def steps(proposal: ProposalInfo, handed: Handed | None = None) -> list[str]:
    return [f"{step.what} {step.state}" for step in views.steps(proposal, "node-2", handed, VOTERS)]


def test_each_step_shows_when_it_is_a_fact() -> None:
    assert steps(OPEN) == []
    rest = ["decided waiting", "carried out waiting"]
    assert steps(OPEN, Handed(VoteValue.APPROVE)) == ["signed waiting", "ordered waiting", *rest]
    assert steps(OPEN, Handed(VoteValue.APPROVE, is_signed=True)) == ["signed done", "ordered waiting", *rest]
    assert steps(OPEN, Handed(VoteValue.APPROVE, problem="no")) == []
    assert steps(replace(OPEN, votes=(MINE,))) == ["signed done", "ordered done", *rest]
    begun = ["signed done", "ordered done", "decided done"]
    assert steps(decided(Decision.REJECTED)) == begun
    assert steps(decided(Decision.APPROVED)) == [*begun, "carried out waiting"]
    failed, done = (
        ReceiptInfo("fence-1", outcome, "", 1, 1) for outcome in (ExecutionOutcome.FAILED, ExecutionOutcome.SUCCEEDED)
    )
    assert steps(decided(Decision.APPROVED, receipts=(failed,))) == [*begun, "carried out failed"]
    carried_out = decided(Decision.APPROVED, receipts=(failed, done), status=ProposalStatus.EXECUTED)
    assert steps(carried_out) == [*begun, "carried out done"]


@pytest.mark.parametrize(
    ("proposal", "handed", "signing_disabled_reason", "may_change", "cause"),
    [
        (OPEN, None, "", False, ""),
        (replace(OPEN, evidence=None), None, "", False, "has not arrived"),
        (OPEN, Handed(VoteValue.APPROVE, problem="no"), "", False, ""),
        (OPEN, Handed(VoteValue.APPROVE), "", False, "on its way"),
        (OPEN, None, "its disk is new", False, "its disk is new"),
        (replace(OPEN, votes=(MINE,)), None, "", False, "final"),
        (replace(OPEN, votes=(MINE,)), None, "", True, ""),
        (decided(Decision.APPROVED), None, "", True, "over"),
    ],
)
def test_why_there_is_no_button(
    proposal: ProposalInfo, handed: Handed | None, signing_disabled_reason: str, may_change: bool, cause: str
) -> None:
    said = views.why_not(proposal, "node-2", handed, signing_disabled_reason, may_change=may_change)
    assert cause in said
    assert bool(cause) is bool(said)


def test_what_is_shown_as_a_warning() -> None:
    grave = [("terminate", "agent-7"), ("quarantine", "*"), ("governance", "")]
    assert all(views.is_grave(replace(OPEN, action=action, target=target), Rules()) for action, target in grave)
    assert not views.is_grave(OPEN, Rules())
    strict = Rules(approval=ApprovalRules(critical_actions=frozenset({"quarantine", "restrict"})))
    assert views.is_grave(OPEN, strict), "what this cluster calls critical"


def test_what_silence_does_and_who_can_change_it() -> None:
    contested = replace(OPEN, missing=(), votes=(replace(MINE, voter_id="node-1"),))
    assert views.fate(contested) == "is approved"
    assert views.deciders(contested, "node-2", VOTERS, Rules()) == "Only node-2 (you) can still change that."
    assert views.deciders(contested, "", VOTERS, Rules(allow_vote_change=True)) == "Any voter can still change that."
    assert views.fate(OPEN) == views.fate(replace(contested, closes_ms=0)) == "ends without an approval"
    assert views.deciders(OPEN, "node", VOTERS, Rules()) == "Needs 1 more approval from node-2."
