"""Tests of the new count of a past proposal's votes under another policy."""

from __future__ import annotations

from typing import Any

import pytest

from replication.api.messages.voting import ApprovalInfo, ProposalInfo, TallyInfo, VoteInfo
from replication.consensus.approval import ApprovalRules
from replication.consensus.model import Decision, ProposalStatus, VoteValue
from replication.consensus.rules import Electorate, Poll
from replication.policy.evaluation.decisions import replayed_decision
from replication.policy.result import Answer
from replication.protocol.schema.tally import TallyCause
from replication.protocol.schema.voting_rules import ClusterRules

VOTERS = ("1", "2", "3", "4")
VALUES = {"a": "approve", "r": "reject", "n": "none", "e": "error"}


def replay(
    votes: str,
    answers: str,
    decision: str,
    *,
    late: str = "----",
    cause: str = "settled",
    faulty: str = "",
    approval: ApprovalRules = ApprovalRules(),  # noqa: B008
    **fields: Any,
) -> str:
    """Replay a termination, which needs three approvals. Each string has a letter per voter, a capital for a human."""

    def infos(letters: str) -> tuple[VoteInfo, ...]:
        return tuple(
            VoteInfo(voter, VoteValue(VALUES[letter.lower()]), "", 0, 0, 0, "anna" if letter.isupper() else "")
            for voter, letter in zip(VOTERS, letters, strict=True)
            if letter != "-"
        )

    tally = TallyInfo(Decision(decision), 0, 0, 0, 4, 3, True, 0, 0, "2/3", True, TallyCause(cause), 9)
    head = ("prop-0001", "1", "terminate", "a", {}, ProposalStatus.DECIDED, Decision(decision), "0" * 64)
    proposal = ProposalInfo(
        *head, fields.pop("request_id", "id"), 1, 0, 0, 2, infos(votes), tally, late_votes=infos(late), **fields
    )
    poll = Poll(Electorate(VOTERS), ClusterRules(approval=approval).voting, "terminate", "a")
    replaced = {voter: Answer(VALUES[letter]) for voter, letter in zip(VOTERS, answers, strict=True) if letter != "-"}
    return replayed_decision(proposal, poll, replaced, faulty)


@pytest.mark.parametrize(
    ("votes", "answers", "decision", "options", "expected"),
    [
        ("aaa-", "rrrr", "approved", {}, "rejected"),
        ("aaa-", "r---", "approved", {"late": "---a"}, "approved"),
        ("aaa-", "r---", "approved", {"late": "---r"}, "rejected"),
        ("aaa-", "r---", "approved", {}, "undecided"),
        ("aaa-", "---r", "approved", {}, "approved"),
        ("aaa-", "e---", "approved", {}, "undecided"),
        ("aaa-", "nnnn", "approved", {}, "undecided"),
        ("AAA-", "nnnn", "approved", {}, "approved"),
        ("aaa-", "nnnn", "approved", {"request_id": "call-count-1"}, "approved"),
        ("aaar", "--rr", "approved", {"faulty": "34"}, "no_quorum"),
        ("aar-", "r---", "rejected", {"cause": "window", "late": "---a"}, "rejected"),
        ("aar-", "--a-", "rejected", {"cause": "window"}, "approved"),
        ("aar-", "n---", "rejected", {"cause": "window"}, "undecided"),
        ("aa--", "--r-", "no_quorum", {"cause": "window", "late": "---a"}, "rejected"),
        ("a---", "r---", "no_quorum", {"cause": "expired"}, "no_quorum"),
        ("AA--", "nnnr", "no_quorum", {"cause": "expired", "late": "--A-"}, "no_quorum"),
        ("----", "aaaa", "no_quorum", {"cause": "expired"}, "approved"),
        ("----", "aaaa", "no_quorum", {"cause": "superseded"}, "no_quorum"),
    ],
)
def test_replayed_decision(votes: str, answers: str, decision: str, options: dict[str, Any], expected: str) -> None:
    assert replay(votes, answers, decision, **options) == expected


def test_replayed_decision_keeps_the_votes_of_approvers() -> None:
    def by_anna(value: VoteValue) -> tuple[ApprovalInfo]:
        return (ApprovalInfo("anna", value, "", 0, b"", 0),)

    required = ApprovalRules(groups={"oncall": frozenset({"@anna"})}, requires={"oncall": 1})
    assert replay("rrr-", "aaaa", "rejected", approval=required) == "undecided"
    assert replay("rrr-", "aaaa", "rejected", approval=required, approvals=by_anna(VoteValue.APPROVE)) == "approved"
    assert replay("rrr-", "aaaa", "rejected", approvals=by_anna(VoteValue.REJECT)) == "rejected"
