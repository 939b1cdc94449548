"""Tests of a session's approval rules: required reasons, the proposer's vote, groups and target locks."""

from __future__ import annotations

from collections.abc import Iterable
from fractions import Fraction
from typing import Any

import pytest
from tests.support.voting_sessions import require_proposal

from replication.consensus import ConsensusConfig, ConsensusProtocol, Decision, VoteValue
from replication.consensus.approval import MAX_ACTIONS, MAX_GROUPS, ActionRules, ApprovalRules, GroupRule
from replication.errors import InvalidConfigError, ReasonRequiredError, TargetLockedError

A = VoteValue.APPROVE
R = VoteValue.REJECT
N = VoteValue.ABSTAIN
VOTERS = ("anna", "ben", "cleo", "dan")
HUMANS = {"human": frozenset({"cleo", "dan"})}


def session(voters: Iterable[str] = VOTERS, **approval: Any) -> ConsensusProtocol:
    return ConsensusProtocol(voters, config=ConsensusConfig(approval=ApprovalRules(**approval)))


def decide(voting: ConsensusProtocol, action: str, *approving: str) -> Decision:
    proposal = voting.propose("anna", action, target="agent-7")
    for voter in VOTERS:
        voting.vote(proposal, voter, A if voter in approving else R, "seen it")
    return voting.tally(proposal).decision


def test_vote_without_required_reason_raises_unless_abstaining() -> None:
    voting = session(reason_required=True, actions={"release": ActionRules(reason_required=False)})
    proposal = voting.propose("anna", "quarantine", target="agent-7")
    before = len(voting.audit_log)
    for value in (A, R):
        for reason in (None, ""):
            with pytest.raises(ReasonRequiredError, match="needs a reason") as refused:
                voting.vote(proposal, "ben", value, reason)
            assert (refused.value.reason, isinstance(refused.value, ValueError)) == ("REASON_REQUIRED", True)
    assert (len(voting.audit_log), require_proposal(voting, proposal).votes) == (before, {})
    voting.vote(proposal, "ben", A, "it scans ports")
    voting.vote(proposal, "cleo", N)
    voting.vote(voting.propose("anna", "release"), "ben", A)  # the action's own rule


def test_reason_required_for_one_action_does_not_affect_others() -> None:
    voting = session(actions={"terminate": ActionRules(reason_required=True)})
    voting.vote(voting.propose("anna", "quarantine"), "ben", A)
    with pytest.raises(ReasonRequiredError):
        voting.vote(voting.propose("anna", "terminate"), "ben", A)


def test_target_locking_rejects_second_proposal_from_same_proposer() -> None:
    voting = session(lock_targets=True)
    first = voting.propose("anna", "quarantine", target="agent-7")
    with pytest.raises(TargetLockedError, match=f"{first} by 'anna' on the target 'agent-7' is still open") as refused:
        voting.propose("anna", "terminate", target="agent-7")
    assert (refused.value.reason, len(voting.list_proposals())) == ("TARGET_LOCKED", 1)
    voting.propose("ben", "terminate", target="agent-7")  # One proposer's lock does not affect other proposers.
    voting.propose("anna", "terminate", target="agent-8")
    voting.propose("anna", "escalate")
    voting.propose("anna", "escalate")  # no target is none to lock
    voting.tally(first)
    voting.propose("anna", "terminate", target="agent-7")


def test_proposer_can_reuse_target_when_locking_is_off() -> None:
    voting = session()
    first = voting.propose("anna", "quarantine", target="agent-7")
    second = voting.propose("anna", "quarantine", target="agent-7")
    assert [proposal.id for proposal in voting.list_proposals("open")] == [first, second]


def test_proposal_targeting_all_agents_needs_supermajority() -> None:
    half = ActionRules(threshold=Fraction(1, 2))  # which is no way around it
    voting = session([*VOTERS, "eve"], actions={"restrict": half})  # three of five are no two thirds
    for action in ("release", "restrict"):
        for target, expected in (("agent-7", Decision.APPROVED), ("*", Decision.REJECTED)):
            proposal = voting.propose("anna", action, target=target)
            for voter in (*VOTERS, "eve"):
                voting.vote(proposal, voter, A if voter in VOTERS[:3] else R)
            result = voting.tally(proposal)
            assert (result.decision, result.is_critical) == (expected, target == "*")
            assert require_proposal(voting, proposal).is_critical is (target == "*")


@pytest.mark.parametrize("counts", [True, False])
def test_proposers_own_vote_counts_only_if_the_rules_allow_it(counts: bool) -> None:
    voting = session(proposer_counts=counts)
    proposal = voting.propose("anna", "quarantine")
    for voter in ("anna", "ben", "cleo"):
        voting.vote(proposal, voter, A)
    assert voting.tally(proposal).decision is (Decision.APPROVED if counts else Decision.NO_QUORUM)


def test_proposal_without_required_group_approvals_is_rejected() -> None:
    voting = session(groups=HUMANS, requires={"human": 1}, actions={"wipe": ActionRules(requires={"human": 2})})
    assert decide(voting, "restrict", "anna", "ben", "cleo") is Decision.APPROVED
    assert decide(voting, "wipe", "anna", "ben", "cleo") is Decision.REJECTED
    assert decide(voting, "wipe", "ben", "cleo", "dan") is Decision.APPROVED
    voting = session([*VOTERS, "eve"], groups=HUMANS, requires={"human": 1})
    proposal = voting.propose("anna", "restrict")
    for voter in ("anna", "ben", "eve"):
        voting.vote(proposal, voter, A)
    assert voting.tally(proposal).decision is Decision.REJECTED


def test_stricter_action_rules_require_more_approvals() -> None:
    voters = [*VOTERS, "eve"]  # three of five are no two thirds
    voting = session(voters, critical_actions=frozenset({"wipe"}), actions={"ban": ActionRules(threshold=Fraction(1))})

    def decided(action: str, approving: int) -> Decision:
        proposal = voting.propose("anna", action)
        for number, voter in enumerate(voters):
            voting.vote(proposal, voter, A if number < approving else R)
        return voting.tally(proposal).decision

    assert decided("restrict", 3) is Decision.APPROVED
    assert [decided("wipe", count) for count in (3, 4)] == [Decision.REJECTED, Decision.APPROVED]
    assert [decided("ban", count) for count in (4, 5)] == [Decision.REJECTED, Decision.APPROVED]


def test_stricter_of_two_group_requirements_applies() -> None:
    rules = ApprovalRules(groups=HUMANS, requires={"human": 2}, actions={"wipe": ActionRules(requires={"human": 1})})
    assert rules.group_rules("wipe") == (GroupRule("human", HUMANS["human"], 2),)


@pytest.mark.parametrize(
    ("approval", "expected"),
    [
        ({"groups": {f"g{number}": frozenset({"anna"}) for number in range(MAX_GROUPS + 1)}}, "32 groups"),
        ({"actions": {f"a{number}": ActionRules() for number in range(MAX_ACTIONS + 1)}}, "256 actions"),
        ({"groups": {"": frozenset({"anna"})}}, "groups contains the invalid name ''; a name must have 1 to 64"),
        ({"groups": {"human": frozenset()}}, "group 'human' must have voters"),
        ({"actions": {"Wipe": ActionRules()}}, "actions contains the invalid name 'Wipe'; a name must have 1 to 64"),
        ({"critical_actions": frozenset({"wipe "})}, "critical_actions contains the invalid name 'wipe '"),
        ({"groups": HUMANS, "requires": {"human": 3}}, "from 1 to 2 .the size of the group., got 3"),
        ({"groups": HUMANS, "requires": {"human": 0}}, "from 1 to 2"),
        ({"groups": HUMANS, "requires": {"human": True}}, "from 1 to 2"),
        ({"requires": {"human": 1}}, "names the group 'human', which is not defined"),
        ({"actions": {"wipe": ActionRules(requires={"human": 1})}}, r"actions\.wipe\.requires names"),
    ],
)
def test_approval_rules_with_invalid_name_or_requirement_raise(approval: dict[str, Any], expected: str) -> None:
    with pytest.raises(InvalidConfigError, match=expected):
        ApprovalRules(**approval)
