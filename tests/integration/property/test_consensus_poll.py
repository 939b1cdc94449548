"""Compares `Poll` with a brute-force oracle, for random voting rules and every way that the missing votes could arrive.

The oracle shares only the vote and decision enums with the library. It uses exact fractions, finds the quorum by
counting, and enumerates all completions.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from dataclasses import dataclass, replace
from fractions import Fraction

from hypothesis import given
from hypothesis import strategies as st

from replication.consensus import Decision, VoteValue
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.consensus.rules import Electorate, Poll, VotingRules

A = VoteValue.APPROVE
R = VoteValue.REJECT
N = VoteValue.ABSTAIN
VALUES = [A, R, N]
IDS = "abcdef"
STRANGER = "z"
"""An ID that can be a group member or the proposer, but is not in the electorate."""

Votes = dict[str, VoteValue]

shares = st.fractions(min_value=Fraction(1, 20), max_value=1, max_denominator=20)
# Use few distinct weights, so that ties and exact threshold matches are common.
weights = st.sampled_from([Fraction(1), Fraction(1), Fraction(2), Fraction(3), Fraction(1, 3), Fraction(100)])
groups = st.dictionaries(
    st.sampled_from(["human", "night"]), st.frozensets(st.sampled_from((*IDS, STRANGER)), min_size=1), max_size=2
)


@dataclass(frozen=True)
class PollSetup:
    """The parameters of a poll."""

    weights: dict[str, Fraction]
    rules: VotingRules
    action: str
    target: str
    proposer: str

    def poll(self, votes: Votes) -> Poll:
        poll = Poll(Electorate(self.weights, self.weights), self.rules, self.action, self.target, self.proposer)
        for voter_id, value in votes.items():
            poll.cast(voter_id, value)
        return poll


@st.composite
def approvals(draw: st.DrawFn) -> ApprovalRules:
    known = draw(groups)

    def requires() -> dict[str, int]:
        chosen = draw(st.sets(st.sampled_from(sorted(known)))) if known else set()
        return {name: draw(st.integers(1, len(known[name]))) for name in chosen}

    own = ActionRules(
        threshold=draw(st.sampled_from([None, Fraction(1, 2), Fraction(3, 4), Fraction(1)])), requires=requires()
    )
    criticals = [frozenset(), frozenset({"wipe"})]
    return ApprovalRules(
        proposer_counts=draw(st.booleans()),
        critical_actions=draw(st.sampled_from(criticals[: 1 if own.threshold == Fraction(1, 2) else 2])),
        groups=known,
        requires=requires(),
        actions={"wipe": own} if draw(st.booleans()) else {},
    )


@st.composite
def situations(draw: st.DrawFn, voters: int = 5, *, plain: bool = False) -> tuple[PollSetup, Votes]:
    """Draw a poll setup and an ordered subset of votes. With `plain`, the rules have no approval conditions."""
    # Count down, because Hypothesis prefers small numbers and f is 0 with fewer than four voters.
    names = IDS[: voters - draw(st.integers(0, voters - 1))]
    approval = ApprovalRules() if plain or draw(st.booleans()) else draw(approvals())
    majority, supermajority = (Fraction(1, 2), Fraction(2, 3)) if approval.actions else (draw(shares), draw(shares))
    setup = PollSetup(
        weights={name: draw(weights) for name in names},
        rules=VotingRules(
            draw(shares),
            majority,
            supermajority,
            approval,
            draw(st.sampled_from([frozenset(), frozenset({"restrict"})])),
        ),
        action=draw(st.sampled_from(["wipe", "restrict", "terminate"])),
        target=draw(st.sampled_from(["agent-7", "*"])),
        proposer=draw(st.sampled_from((*names, STRANGER))),
    )
    voted = draw(st.permutations(names))[: draw(st.integers(0, len(names)))]
    return setup, {voter_id: draw(st.sampled_from(VALUES)) for voter_id in voted}


def oracle(setup: PollSetup, votes: Votes) -> Decision:
    """Compute the decision by applying each voting rule literally."""
    rules = setup.rules
    approval = setup.rules.approval
    n = len(setup.weights)
    faulty = max(f for f in range(n) if 3 * f + 1 <= n)
    counted = {voter: value for voter, value in votes.items() if approval.proposer_counts or voter != setup.proposer}
    approving = {voter for voter, value in counted.items() if value is A}
    rejecting = {voter for voter, value in counted.items() if value is R}
    participants = len(approving) + len(rejecting)
    if participants < n * rules.quorum_fraction or participants < 2 * faulty + 1:
        return Decision.NO_QUORUM
    in_favor, against = (sum((setup.weights[voter] for voter in side), Fraction(0)) for side in (approving, rejecting))
    critical = {"terminate", *approval.critical_actions, *rules.always_critical}
    is_critical = setup.action in critical or setup.target == "*"
    threshold = rules.supermajority_threshold if is_critical else rules.majority_threshold
    required = [*approval.requires.items()]
    if setup.action in approval.actions:
        own = approval.actions[setup.action]
        threshold = max(threshold, own.threshold or threshold)
        required += own.requires.items()
    if in_favor / (in_favor + against) < threshold or in_favor <= against or len(approving) <= faulty:
        return Decision.REJECTED
    # Two such groups could overlap only in Byzantine voters and decide differently.
    if is_critical and 2 * len(approving) - n <= faulty:
        return Decision.REJECTED
    if any(len(approval.groups[group] & approving) < count for group, count in required):
        return Decision.REJECTED
    return Decision.APPROVED


def completions(setup: PollSetup, votes: Votes) -> Iterable[Votes]:
    """Yield every combination in which each missing voter approves, rejects, abstains or does not vote."""
    outstanding = [voter_id for voter_id in setup.weights if voter_id not in votes]
    for choice in itertools.product([None, A, R, N], repeat=len(outstanding)):
        yield votes | {voter_id: value for voter_id, value in zip(outstanding, choice, strict=True) if value}


@given(situations(voters=4))
def test_poll_decision_matches_oracle_for_all_vote_combinations(situation: tuple[PollSetup, Votes]) -> None:
    setup, _ = situation
    for votes in completions(setup, {}):
        poll = setup.poll(votes)
        decision = oracle(setup, votes)
        assert poll.decision() is poll.result("prop-0001").decision is decision
        assert poll.quorum_met is (decision is not Decision.NO_QUORUM)
        assert (decision is Decision.APPROVED) is (poll.missing() == ())


@given(situations())
def test_poll_is_settled_exactly_when_missing_votes_cannot_change_decision(situation: tuple[PollSetup, Votes]) -> None:
    setup, votes = situation
    poll = setup.poll(votes)
    assert poll.decision() is oracle(setup, votes)
    outcomes = {oracle(setup, completed) for completed in completions(setup, votes)}
    assert poll.settled() is (len(outcomes) == 1)
    if any(len(lack.voters) < lack.count for lack in poll.missing()):
        assert Decision.APPROVED not in outcomes, "too few voters remain to meet the condition"


@given(situations(plain=True))
def test_poll_reports_minimum_number_of_missing_approvals(situation: tuple[PollSetup, Votes]) -> None:
    setup, votes = situation
    stated = sum(lack.count for lack in setup.poll(votes).missing() if lack.condition == "approvals")
    enough = [
        sum(value is A for voter_id, value in completed.items() if voter_id not in votes)
        for completed in completions(setup, votes)
        if oracle(setup, completed) is Decision.APPROVED
    ]
    assert stated == min(enough, default=stated)


@given(situations(voters=4))
def test_settled_poll_keeps_its_decision_after_further_votes(situation: tuple[PollSetup, Votes]) -> None:
    setup, votes = situation
    poll = setup.poll(votes)
    if poll.settled():
        for completed in completions(setup, votes):
            later = setup.poll(completed)
            assert later.settled()
            assert later.decision() is poll.decision()


@given(situations(voters=6))
def test_approval_conditions_never_turn_rejection_into_approval(situation: tuple[PollSetup, Votes]) -> None:
    """Adding approval conditions can only make approval harder.

    The exception is a proposer whose vote is excluded, because its rejection is also ignored.
    """
    setup, votes = situation
    if not setup.rules.approval.proposer_counts and votes.get(setup.proposer) is R:
        return
    if setup.poll(votes).decision() is Decision.APPROVED:
        plain = replace(setup, rules=replace(setup.rules, approval=ApprovalRules()))
        assert plain.poll(votes).decision() is Decision.APPROVED


@given(situations(voters=6), st.data())
def test_changing_vote_to_approve_never_removes_approval(
    situation: tuple[PollSetup, Votes], data: st.DataObject
) -> None:
    setup, votes = situation
    sides = [voter_id for voter_id, value in votes.items() if value is not N]
    if not sides:
        return
    voter_id = data.draw(st.sampled_from(sides), label="voter")
    against, in_favor = (setup.poll({**votes, voter_id: value}).decision() for value in (R, A))
    if against is Decision.APPROVED:
        assert in_favor is Decision.APPROVED
    assert (against is Decision.NO_QUORUM) is (in_favor is Decision.NO_QUORUM)


@given(situations(voters=6))
def test_extra_vote_after_quorum_never_favors_opposite_decision(
    situation: tuple[PollSetup, Votes],
) -> None:
    setup, votes = situation
    poll = setup.poll(votes)
    if not poll.quorum_met:
        return
    for voter_id in setup.weights.keys() - votes.keys():
        approved = {value: setup.poll({**votes, voter_id: value}).decision() for value in VALUES}
        assert approved[N] is poll.decision()
        if poll.decision() is Decision.APPROVED:
            assert approved[A] is Decision.APPROVED
        else:
            assert approved[R] is Decision.REJECTED


@given(situations(voters=6), st.data())
def test_poll_result_is_independent_of_vote_order_and_replaced_votes(
    situation: tuple[PollSetup, Votes], data: st.DataObject
) -> None:
    setup, votes = situation
    poll = setup.poll(votes)
    other = setup.poll({})
    shuffled = data.draw(st.permutations(list(votes)), label="order")
    for voter_id in shuffled:
        for value in data.draw(st.lists(st.sampled_from(VALUES), max_size=2), label="earlier votes"):
            other.cast(voter_id, value)
    for voter_id in data.draw(st.permutations(shuffled), label="final order"):
        other.cast(voter_id, votes[voter_id])
    for twin in (other, other.copy()):
        assert twin.result("x") == poll.result("x")
        assert (twin.weight(A), twin.weight(R)) == (poll.weight(A), poll.weight(R))
        assert (twin.settled(), twin.missing(), twin.votes) == (poll.settled(), poll.missing(), poll.votes)


@given(situations(voters=6, plain=True), st.permutations(IDS), st.fractions(min_value=Fraction(1, 9), max_value=9))
def test_poll_result_is_independent_of_voter_names_and_weight_scale(
    situation: tuple[PollSetup, Votes], names: list[str], unit: Fraction
) -> None:
    setup, votes = situation
    renamed = dict(zip(IDS, names, strict=True))
    heavier = {renamed[voter_id]: weight * unit for voter_id, weight in reversed(setup.weights.items())}
    poll = setup.poll(votes)
    twin = replace(setup, weights=heavier).poll({renamed[voter_id]: value for voter_id, value in votes.items()})
    assert (twin.decision(), twin.settled(), twin.counts) == (poll.decision(), poll.settled(), poll.counts)
    assert twin.weight(A) == poll.weight(A) * unit
