"""The arithmetic of a vote: who counts, what a quorum is, and when a proposal is approved.

Everything is exact. Weights are scaled to integers once, thresholds are fractions, and shares are compared by
cross-multiplication, so that no two nodes can round differently. With n voters, f = floor((n - 1) / 3) of
them may be faulty (the bound of Lamport, Shostak and Pease, "The Byzantine Generals Problem", 1982), and 2f +
1 is the smallest number of participants in which the honest are sure to outnumber the faulty.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from fractions import Fraction
from functools import lru_cache
from typing import NamedTuple

from replication.consensus.approval import APPROVER, NOTHING_MORE, ApprovalRules, GroupRule, Missing
from replication.consensus.canonical import is_text
from replication.consensus.errors import InvalidConfigError, InvalidRequestError, UnknownVoterError, shown
from replication.consensus.model import EVERY_TARGET, Decision, ProposalAction, TallyResult, VoteValue

_APPROVE, _REJECT, _ABSTAIN = VoteValue


def max_byzantine_faults(voter_count: int) -> int:
    """Return f = floor((n - 1) / 3), the number of faulty voters that n voters tolerate."""
    return (voter_count - 1) // 3


def bft_quorum(voter_count: int) -> int:
    """Return 2f + 1, the least number of voters who must take part, whatever the configuration says."""
    return 2 * max_byzantine_faults(voter_count) + 1


def commit_quorum(voter_count: int) -> int:
    """Return Q = floor((n + f) / 2) + 1, the least number of voters of which any two sets share an honest one.

    It is 2f + 1 exactly where n = 3f + 1: of 6 voters two sets of 3 need not meet.
    """
    return (voter_count + max_byzantine_faults(voter_count)) // 2 + 1


def approvals_required(is_critical: bool, voter_count: int) -> int:
    """Return how many voters must approve, whatever they weigh: f + 1, or Q for what is critical."""
    return commit_quorum(voter_count) if is_critical else max_byzantine_faults(voter_count) + 1


def exact_fraction(value: object) -> Fraction:
    """Return the exact number that `value` stands for.

    A float stands for the simplest fraction that rounds to it, so that 2 / 3 and 0.1 mean two thirds and one tenth and
    a share of exactly two thirds meets the threshold.

    Raises `InvalidRequestError` (a `ValueError`) for booleans, NaN, infinities and other types.
    """
    if isinstance(value, int | Fraction) and not isinstance(value, bool):
        return Fraction(value)
    if not isinstance(value, float) or not math.isfinite(value):
        raise InvalidRequestError(f"must be a finite number, got {shown(value)}")
    # With a larger bound on the denominator, the closest fraction is closer: so the least bound at which it rounds to
    # the value can be searched by halving.
    exact = Fraction(value)
    too_small = 0
    enough = 1
    while float(exact.limit_denominator(enough)) != value:
        too_small = enough
        enough = 2 * enough
    while enough - too_small > 1:
        middle = (too_small + enough) // 2
        if float(exact.limit_denominator(middle)) == value:
            enough = middle
        else:
            too_small = middle
    return exact.limit_denominator(enough)


def require_share(name: str, value: object) -> Fraction:
    """Return `value` as a fraction in (0, 1], or raise `InvalidConfigError` naming the field `name`."""
    try:
        share = exact_fraction(value)
    except InvalidRequestError:
        share = Fraction(0)
    if not 0 < share <= 1:
        raise InvalidConfigError(f"{name} must be greater than 0 and at most 1, got {shown(value)}")
    return share


@dataclass(frozen=True, eq=False)
class VotingRules:
    """The three shares, each in (0, 1], that decide a vote, and what approval needs beside them.

    `always_critical` are actions that are critical whatever `approval` says, beside terminate and escalate.

    Raises `InvalidConfigError` if a share is out of range, or an action's own threshold is below the one it would have
    otherwise.
    """

    quorum_fraction: Fraction
    majority_threshold: Fraction
    supermajority_threshold: Fraction
    approval: ApprovalRules = NOTHING_MORE
    always_critical: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        for name in ("quorum_fraction", "majority_threshold", "supermajority_threshold"):
            require_share(name, getattr(self, name))
        for action, own in self.approval.actions.items():
            least = self.threshold(self.is_critical(action))
            if own.threshold is not None and not least <= own.threshold <= 1:
                raise InvalidConfigError(
                    f"actions.{action}.threshold must be from {least}, which the action needs anyway, to 1, "
                    f"got {shown(own.threshold)}"
                )

    def quorum_required(self, voter_count: int) -> int:
        """Return how many voters must approve or reject: max(ceil(n * quorum_fraction), 2f + 1)."""
        return max(math.ceil(voter_count * self.quorum_fraction), bft_quorum(voter_count))

    def is_critical(self, action: str, target: str | None = None) -> bool:
        """Whether an action against a target needs the supermajority, and the approval of Q voters."""
        is_named = action in self.always_critical or action in self.approval.critical_actions
        return is_named or ProposalAction.is_critical(action, target)

    def threshold(self, is_critical: bool) -> Fraction:
        """Return the share of the non-abstaining weight that must approve; meeting it exactly is enough."""
        return self.supermajority_threshold if is_critical else self.majority_threshold


class Electorate:
    """The voters of a session and their weights. Never changes; shared by all its polls.

    `weights` are positive; voters left out weigh 1. A float means the simplest fraction that rounds to it.

    Raises `InvalidConfigError` for no voters, duplicates, ids that are not non-empty text, and weights that are not
    positive or whose sum no float can hold.
    """

    __slots__ = ("ids", "n", "scale", "scaled", "scaled_total")

    def __init__(self, voter_ids: Iterable[str], weights: Mapping[str, float | Fraction] | None = None) -> None:
        if isinstance(voter_ids, str) or not isinstance(voter_ids, Iterable):
            raise InvalidConfigError(f"voter_ids must be a collection of voter ids, got {shown(voter_ids)}")
        if not isinstance(weights, Mapping | None):
            raise InvalidConfigError(f"weights must map voter ids to numbers, got {shown(weights)}")
        exact: dict[str, Fraction] = {}
        for voter_id in voter_ids:
            if not is_text(voter_id) or not voter_id:
                raise InvalidConfigError(f"voter_ids must be non-empty text, got {shown(voter_id)}")
            if voter_id in exact:
                raise InvalidConfigError(f"Duplicate voter {shown(voter_id)} in voter_ids: every voter counts once")
            exact[voter_id] = Fraction(1)
        if not exact:
            raise InvalidConfigError("At least one voter is needed, got none")
        for voter_id, weight in (weights or {}).items():
            if voter_id not in exact:
                raise InvalidConfigError(f"Unknown voter {shown(voter_id)} in weights: not in voter_ids")
            exact[voter_id] = _weight(voter_id, weight)
        try:
            float(sum(exact.values()))
        except OverflowError:
            raise InvalidConfigError("weights must be finite, also their sum: it is beyond any float") from None
        self.ids = tuple(exact)
        self.n = len(exact)
        # Integers are many times faster than fractions: every weight is an integer multiple of 1 / scale.
        self.scale = math.lcm(*(weight.denominator for weight in exact.values()))
        self.scaled = {voter_id: int(weight * self.scale) for voter_id, weight in exact.items()}
        self.scaled_total = sum(self.scaled.values())

    def require(self, voter_id: object) -> None:
        """Raise `UnknownVoterError` unless this is one of the voters."""
        if not isinstance(voter_id, str) or voter_id not in self.scaled:
            raise UnknownVoterError(voter_id)


def _weight(voter_id: str, weight: object) -> Fraction:
    try:
        exact = exact_fraction(weight)
    except InvalidRequestError:
        exact = Fraction(0)
    if exact <= 0:
        raise InvalidConfigError(
            f"weights[{shown(voter_id)}] must be a positive, finite number (legal range: > 0), got {shown(weight)}"
        )
    return exact


class Terms(NamedTuple):
    """The conditions for approval, shared by all proposals of one action."""

    is_critical: bool
    """Whether the supermajority threshold applies, and a quorum of heads has to approve."""
    quorum_required: int
    """How many voters must approve or reject."""
    approvals_required: int
    """How many voters must approve, whatever they weigh."""
    threshold: Fraction
    """The share of the non-abstaining weight that must approve."""
    numerator: int
    denominator: int
    groups: tuple[GroupRule, ...]
    """The groups whose approvals are also required."""
    needs_reason: bool
    """Whether an approving or rejecting vote must give a reason."""


@lru_cache(maxsize=1024)
def _terms(electorate: Electorate, rules: VotingRules, action: str, is_for_all: bool) -> Terms:
    approval = rules.approval
    is_critical = rules.is_critical(action, EVERY_TARGET if is_for_all else None)
    usual = rules.threshold(is_critical)
    threshold = max(usual, approval.of(action).threshold or usual)
    return Terms(
        is_critical,
        rules.quorum_required(electorate.n),
        approvals_required(is_critical, electorate.n),
        threshold,
        threshold.numerator,
        threshold.denominator,
        approval.group_rules(action),
        approval.needs_reason(action),
    )


class VoteCounts(NamedTuple):
    """The number of votes of each value."""

    approve: int
    reject: int
    abstain: int


class Poll:
    """The running tally of a voter's proposal of an action against a target, under all rules for it.

    Every operation is O(1), except a copy, which is O(votes). A poll knows nothing of time, identity checks or closing:
    it counts what it is given, and says what would be decided now and whether the missing votes could still change
    that.
    """

    __slots__ = ("_abstaining", "_electorate", "_heads", "_weights", "approvers", "terms", "votes")

    def __init__(
        self, electorate: Electorate, rules: VotingRules, action: str, target: str | None = None, proposer: str = ""
    ) -> None:
        self.terms = _terms(electorate, rules, action, target == EVERY_TARGET)
        self.votes: dict[str, VoteValue] = {}
        """The latest vote by voter, in the order of first votes. Change it only through `cast`."""
        self.approvers: Mapping[str, VoteValue] = {}
        """What approvers have said, by marked name. It counts in groups only. Copies share it: replace it as a whole."""
        self._electorate = electorate
        self._heads = {_APPROVE: 0, _REJECT: 0, _ABSTAIN: 0}
        self._weights = self._heads.copy()  # in units of 1 / electorate.scale
        self._abstaining = ""
        if not rules.approval.proposer_counts and proposer in electorate.scaled:
            self._abstaining = proposer
            self.cast(proposer, _ABSTAIN)

    def cast(self, voter_id: str, value: VoteValue) -> None:
        """Count a vote; a later one of the same voter replaces the earlier.

        Raises `UnknownVoterError` if the voter is not in the electorate, `InvalidRequestError` if `value` is not a
        `VoteValue`; the poll is then unchanged.
        """
        weight = self._electorate.scaled.get(voter_id)
        if weight is None:
            raise UnknownVoterError(voter_id)
        if type(value) is not VoteValue:  # plain text would compare equal, but is not what a poll may store
            raise InvalidRequestError(f"a vote's value must be a VoteValue, got {shown(value)}")
        if voter_id == self._abstaining:
            value = _ABSTAIN
        replaced = self.votes.get(voter_id)
        if replaced is not None:
            self._heads[replaced] -= 1
            self._weights[replaced] -= weight
        self._heads[value] += 1
        self._weights[value] += weight
        self.votes[voter_id] = value

    @property
    def counts(self) -> VoteCounts:
        """How many voters approve, reject and abstain."""
        return VoteCounts(*self._heads.values())

    def weight(self, value: VoteValue) -> Fraction | int:
        """The exact total weight of the votes with this value."""
        scaled = self._weights[value]
        scale = self._electorate.scale
        return scaled if scale == 1 else Fraction(scaled, scale)

    @property
    def quorum_met(self) -> bool:
        """Whether enough voters have approved or rejected; abstentions do not count."""
        return self._heads[_APPROVE] + self._heads[_REJECT] >= self.terms.quorum_required

    def decision(self) -> Decision:
        """Return the decision if the poll were closed now: APPROVED, REJECTED or NO_QUORUM."""
        if not self.quorum_met:
            return Decision.NO_QUORUM
        return Decision.APPROVED if self._approves() and self._groups_agree() else Decision.REJECTED

    def settled(self) -> bool:
        """Return whether no completion of the outstanding votes could change the decision.

        Votes already cast are taken as they are. With the quorum met, approval is monotone: an approving vote more can
        only help it and a rejecting one only hurt, so the two extremes bound every other completion. Without, the
        outcome is only certain (NO_QUORUM) when even all outstanding votes together cannot reach the quorum.
        """
        if not self.quorum_met:
            return self._electorate.n - self._heads[_ABSTAIN] < self.terms.quorum_required
        outstanding = self._electorate.n - len(self.votes)
        missing = self._electorate.scaled_total - sum(self._weights.values())
        at_worst = self._approves(against=missing) and self._groups_agree()
        return at_worst or not (self._approves(outstanding, missing) and self._groups_agree(outstanding=_APPROVE))

    def missing(self) -> tuple[Missing, ...]:
        """Return what the votes so far lack for an approval, and who could still give it."""
        outstanding = tuple(voter for voter in self._electorate.ids if voter not in self.votes)
        terms = self.terms
        found = []
        votes = max(0, terms.quorum_required - self._heads[_APPROVE] - self._heads[_REJECT])
        if votes:
            found.append(Missing("quorum", votes, outstanding))
        approvals = self._approvals_to_come(outstanding, votes)
        if approvals:
            found.append(Missing("approvals", approvals, outstanding))
        for rule in terms.groups:
            lacking = rule.approvals - self._approvals_of(rule)
            if lacking > 0:
                there = tuple(voter for voter in outstanding if voter in rule.voters)
                there += tuple(sorted(rule.approvers.difference(self.approvers, self._electorate.ids)))
                found.append(Missing(f"group {rule.group}", lacking, there))
        return tuple(found)

    def _approvals_to_come(self, outstanding: tuple[str, ...], votes: int) -> int:
        """How many of the heaviest outstanding voters would have to approve, if the others among the `votes` that the
        quorum lacks reject; one more than all if they cannot.
        """
        weights = sorted((self._electorate.scaled[voter] for voter in outstanding), reverse=True)
        for count in range(len(weights) + 1):
            against = weights[max(count, len(weights) - max(0, votes - count)) :]
            if self._approves(count, sum(weights[:count]), sum(against)):
                return count
        return len(weights) + 1

    def _approves(self, heads: int = 0, in_favour: int = 0, against: int = 0) -> bool:
        """Whether threshold, strict majority and head count are met, after adding `heads` approvals and the scaled
        weights `in_favour` and `against`.
        """
        terms = self.terms
        approve = self._weights[_APPROVE] + in_favour
        reject = self._weights[_REJECT] + against
        return (
            approve * terms.denominator >= terms.numerator * (approve + reject)
            and approve > reject
            and self._heads[_APPROVE] + heads >= terms.approvals_required
        )

    def _groups_agree(self, outstanding: VoteValue | None = None) -> bool:
        """Whether every group requirement is met, counting missing votes as `outstanding`."""
        return all(self._approvals_of(rule, outstanding) >= rule.approvals for rule in self.terms.groups)

    def _approvals_of(self, rule: GroupRule, outstanding: VoteValue | None = None) -> int:
        """The approvals in a group; former members do not count."""
        # An approver who is not enrolled is outstanding too: they may be enrolled before the window closes.
        there = (name for name in rule.voters if name in self._electorate.scaled or name.startswith(APPROVER))
        return sum((self.votes.get(name) or self.approvers.get(name, outstanding)) is _APPROVE for name in there)

    def copy(self) -> Poll:
        """Return an independent poll with the same votes."""
        twin = Poll.__new__(Poll)
        twin.terms = self.terms
        twin._electorate = self._electorate
        twin._abstaining = self._abstaining
        twin.votes, twin._heads, twin._weights = self.votes.copy(), self._heads.copy(), self._weights.copy()
        twin.approvers = self.approvers
        return twin

    def result(self, proposal_id: str, hash_chain_valid: bool = True, decision: Decision | None = None) -> TallyResult:
        """Return the count as a record, with the decision as of now, or the one given (for an expiry)."""
        terms = self.terms
        scale = self._electorate.scale
        return TallyResult(
            proposal_id=proposal_id,
            decision=decision or self.decision(),
            approve_count=self._heads[_APPROVE],
            reject_count=self._heads[_REJECT],
            abstain_count=self._heads[_ABSTAIN],
            total_voters=self._electorate.n,
            quorum_required=terms.quorum_required,
            quorum_met=self.quorum_met,
            approve_weight=self._weights[_APPROVE] / scale,
            reject_weight=self._weights[_REJECT] / scale,
            threshold_used=terms.numerator / terms.denominator,
            is_critical=terms.is_critical,
            hash_chain_valid=hash_chain_valid,
        )
