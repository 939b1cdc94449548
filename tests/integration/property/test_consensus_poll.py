"""`Poll` against a brute-force oracle: every way the outstanding votes could still come in, under any rules.

The oracle shares nothing with the library but the names of the votes and decisions: quantities are fractions,
the quorum is found by counting up, and a completion is tried by trying it.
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
ALWAYS_CRITICAL = [frozenset[str](), frozenset({"restrict"})]
STRANGER = "z"
"""In a group, or the proposer, but not (any more) in the electorate."""

Votes = dict[str, VoteValue]

shares = st.fractions(min_value=Fraction(1, 20), max_value=1, max_denominator=20)
# Few different weights, so that ties and shares that meet a threshold exactly are common.
weights = st.sampled_from([Fraction(1), Fraction(1), Fraction(2), Fraction(3), Fraction(1, 3), Fraction(100)])
groups = st.dictionaries(
    st.sampled_from(["human", "night"]), st.frozensets(st.sampled_from((*IDS, STRANGER)), min_size=1), max_size=2
)


@dataclass(frozen=True)
class Setting:
    """What a poll is made of."""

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
def situations(draw: st.DrawFn, voters: int = 5, *, plain: bool = False) -> tuple[Setting, Votes]:
    """A setting, and the votes of some voters in some order. `plain` are rules without conditions of approval."""
    # Counted down, since small numbers are drawn more often, and with fewer than four voters f is 0.
    names = IDS[: voters - draw(st.integers(0, voters - 1))]
    approval = ApprovalRules() if plain or draw(st.booleans()) else draw(approvals())
    majority, supermajority = (Fraction(1, 2), Fraction(2, 3)) if approval.actions else (draw(shares), draw(shares))
    setting = Setting(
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
    return setting, {voter_id: draw(st.sampled_from(VALUES)) for voter_id in voted}


def oracle(setting: Setting, votes: Votes) -> Decision:
    """The rules of the vote, sentence by sentence."""
    rules = setting.rules
    approval = setting.rules.approval
    n = len(setting.weights)
    faulty = max(f for f in range(n) if 3 * f + 1 <= n)
    counted = {voter: value for voter, value in votes.items() if approval.proposer_counts or voter != setting.proposer}
    approving = {voter for voter, value in counted.items() if value is A}
    rejecting = {voter for voter, value in counted.items() if value is R}
    participants = len(approving) + len(rejecting)
    if participants < n * rules.quorum_fraction or participants < 2 * faulty + 1:
        return Decision.NO_QUORUM
    in_favour, against = (
        sum((setting.weights[voter] for voter in side), Fraction(0)) for side in (approving, rejecting)
    )
    critical = {"terminate", *approval.critical_actions, *rules.always_critical}
    is_critical = setting.action in critical or setting.target == "*"
    threshold = rules.supermajority_threshold if is_critical else rules.majority_threshold
    asked = [*approval.requires.items()]
    if setting.action in approval.actions:
        own = approval.actions[setting.action]
        threshold = max(threshold, own.threshold or threshold)
        asked += own.requires.items()
    if in_favour / (in_favour + against) < threshold or in_favour <= against or len(approving) <= faulty:
        return Decision.REJECTED
    if is_critical and 2 * len(approving) - n <= faulty:  # others could decide the opposite, and only liars both
        return Decision.REJECTED
    if any(len(approval.groups[group] & approving) < count for group, count in asked):
        return Decision.REJECTED
    return Decision.APPROVED


def completions(setting: Setting, votes: Votes) -> Iterable[Votes]:
    """Every way to go on: each voter who has not voted does not, approves, rejects or abstains."""
    outstanding = [voter_id for voter_id in setting.weights if voter_id not in votes]
    for choice in itertools.product([None, A, R, N], repeat=len(outstanding)):
        yield votes | {voter_id: value for voter_id, value in zip(outstanding, choice, strict=True) if value}


@given(situations(voters=4))
def test_every_decision_is_the_oracles_and_what_is_missing_is_why(situation: tuple[Setting, Votes]) -> None:
    setting, _ = situation
    for votes in completions(setting, {}):
        poll = setting.poll(votes)
        decision = oracle(setting, votes)
        assert poll.decision() is poll.result("prop-0001").decision is decision
        assert poll.quorum_met is (decision is not Decision.NO_QUORUM)
        assert (decision is Decision.APPROVED) is (poll.missing() == ())


@given(situations())
def test_settled_means_that_no_completion_changes_the_decision(situation: tuple[Setting, Votes]) -> None:
    setting, votes = situation
    poll = setting.poll(votes)
    assert poll.decision() is oracle(setting, votes)
    outcomes = {oracle(setting, completed) for completed in completions(setting, votes)}
    assert poll.settled() is (len(outcomes) == 1)
    if any(len(lack.voters) < lack.count for lack in poll.missing()):
        assert Decision.APPROVED not in outcomes, "nobody is left who could make up for it"


@given(situations(plain=True))
def test_as_many_approvals_are_missing_as_it_takes(situation: tuple[Setting, Votes]) -> None:
    setting, votes = situation
    stated = sum(lack.count for lack in setting.poll(votes).missing() if lack.condition == "approvals")
    enough = [
        sum(value is A for voter_id, value in completed.items() if voter_id not in votes)
        for completed in completions(setting, votes)
        if oracle(setting, completed) is Decision.APPROVED
    ]
    assert stated == min(enough, default=stated)


@given(situations(voters=4))
def test_what_is_settled_stays_settled_and_decided_as_it_was(situation: tuple[Setting, Votes]) -> None:
    setting, votes = situation
    poll = setting.poll(votes)
    if poll.settled():
        for completed in completions(setting, votes):
            later = setting.poll(completed)
            assert later.settled()
            assert later.decision() is poll.decision()


@given(situations(voters=6))
def test_conditions_only_make_approval_harder(situation: tuple[Setting, Votes]) -> None:
    """But for one thing: a proposer that does not count cannot speak against its own proposal either."""
    setting, votes = situation
    if not setting.rules.approval.proposer_counts and votes.get(setting.proposer) is R:
        return
    if setting.poll(votes).decision() is Decision.APPROVED:
        plain = replace(setting, rules=replace(setting.rules, approval=ApprovalRules()))
        assert plain.poll(votes).decision() is Decision.APPROVED


@given(situations(voters=6), st.data())
def test_a_changed_mind_moves_the_decision_only_its_own_way(
    situation: tuple[Setting, Votes], data: st.DataObject
) -> None:
    setting, votes = situation
    sides = [voter_id for voter_id, value in votes.items() if value is not N]
    if not sides:
        return
    voter_id = data.draw(st.sampled_from(sides), label="voter")
    against, in_favour = (setting.poll({**votes, voter_id: value}).decision() for value in (R, A))
    if against is Decision.APPROVED:
        assert in_favour is Decision.APPROVED
    assert (against is Decision.NO_QUORUM) is (in_favour is Decision.NO_QUORUM)


@given(situations(voters=6))
def test_with_a_quorum_a_further_vote_moves_the_decision_only_its_own_way(situation: tuple[Setting, Votes]) -> None:
    setting, votes = situation
    poll = setting.poll(votes)
    if not poll.quorum_met:
        return
    for voter_id in setting.weights.keys() - votes.keys():
        approved = {value: setting.poll({**votes, voter_id: value}).decision() for value in VALUES}
        assert approved[N] is poll.decision()
        if poll.decision() is Decision.APPROVED:
            assert approved[A] is Decision.APPROVED
        else:
            assert approved[R] is Decision.REJECTED


@given(situations(voters=6), st.data())
def test_neither_order_nor_earlier_votes_matter(situation: tuple[Setting, Votes], data: st.DataObject) -> None:
    setting, votes = situation
    poll = setting.poll(votes)
    other = setting.poll({})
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
def test_neither_names_nor_the_unit_of_weight_matter(
    situation: tuple[Setting, Votes], names: list[str], unit: Fraction
) -> None:
    setting, votes = situation
    renamed = dict(zip(IDS, names, strict=True))
    heavier = {renamed[voter_id]: weight * unit for voter_id, weight in reversed(setting.weights.items())}
    poll = setting.poll(votes)
    twin = replace(setting, weights=heavier).poll({renamed[voter_id]: value for voter_id, value in votes.items()})
    assert (twin.decision(), twin.settled(), twin.counts) == (poll.decision(), poll.settled(), poll.counts)
    assert twin.weight(A) == poll.weight(A) * unit
