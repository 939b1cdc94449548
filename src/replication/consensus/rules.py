"""The arithmetic of a vote: voter weights, quorums, and the conditions for approval.

All arithmetic is exact, so that no two nodes can round differently. Weights are scaled to integers once, thresholds are
fractions, and shares are compared by cross-multiplication. Of n voters, f = floor((n - 1) / 3) may be faulty (Lamport,
Shostak and Pease, "The Byzantine Generals Problem", 1982). 2f + 1 is the smallest number of participants among whom the
correct voters always outnumber the faulty ones.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import lru_cache
from typing import NamedTuple

from agent_consensus.formats.canonical import is_text
from agent_consensus.formats.names import EVERY_TARGET
from replication.consensus.approval import (
    APPROVER,
    DEFAULT_APPROVAL_RULES,
    ApprovalRules,
    GroupRule,
    Missing,
    TrustDomains,
    count_trust_domains,
    group_shortfall,
)
from replication.consensus.model import Decision, ProposalAction, TallyResult, VoteValue
from replication.errors import InvalidConfigError, InvalidRequestError, UnknownVoterError, short_repr

_APPROVE, _REJECT, _ABSTAIN = VoteValue


def max_byzantine_faults(voter_count: int) -> int:
    """Return f = floor((n - 1) / 3), the number of faulty voters that n voters tolerate."""
    return (voter_count - 1) // 3


def bft_quorum(voter_count: int) -> int:
    """Return 2f + 1, the minimum number of voters that must approve or reject under any configuration."""
    return 2 * max_byzantine_faults(voter_count) + 1


def verdict_quorum(voter_count: int) -> int:
    """Return the size of a verdict quorum, which a permit and a critical action need: floor((n + f) / 2) + 1.

    This is the smallest size at which any two sets of voters have a correct voter in common. It equals 2f + 1 only if
    n = 3f + 1. For example, two sets of 3 among 6 voters need not overlap.
    """
    return (voter_count + max_byzantine_faults(voter_count)) // 2 + 1


def approvals_required(is_critical: bool, voter_count: int) -> int:
    """Return the minimum number of approving voters: f + 1, or a verdict quorum for a critical action.

    This minimum applies regardless of the voters' weights.
    """
    return verdict_quorum(voter_count) if is_critical else max_byzantine_faults(voter_count) + 1


def exact_fraction(value: object) -> Fraction:
    """Convert a number to a `Fraction`, without floating-point rounding error.

    For example, `2 / 3` becomes exactly two thirds, and 0.1 becomes exactly one tenth. Of all the fractions that round
    to the given float, the function returns the one with the smallest denominator.

    Raises `InvalidRequestError` (a `ValueError`) for booleans, NaN, infinities and other types.
    """
    if isinstance(value, int | Fraction) and not isinstance(value, bool):
        return Fraction(value)
    if not isinstance(value, float) or not math.isfinite(value):
        raise InvalidRequestError(f"must be a finite number, got {short_repr(value)}")
    # The closest fraction only gets closer as the bound on the denominator grows, so a binary search finds the smallest
    # bound at which it rounds to the value.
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
        raise InvalidConfigError(f"{name} must be greater than 0 and at most 1, got {short_repr(value)}")
    return share


@dataclass(frozen=True, eq=False)
class VotingRules:
    """The quorum, thresholds and additional requirements that decide a vote.

    Each share is in (0, 1]. `always_critical` lists actions that are critical regardless of `approval`, in addition to
    terminate and escalate.

    Raises:
        InvalidConfigError: A share is out of range, or an action's threshold is below its usual threshold.
    """

    quorum_fraction: Fraction
    majority_threshold: Fraction
    supermajority_threshold: Fraction
    approval: ApprovalRules = DEFAULT_APPROVAL_RULES
    always_critical: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        for name in ("quorum_fraction", "majority_threshold", "supermajority_threshold"):
            require_share(name, getattr(self, name))
        for action, overrides in self.approval.actions.items():
            least = self.threshold(self.is_critical(action))
            if overrides.threshold is not None and not least <= overrides.threshold <= 1:
                raise InvalidConfigError(
                    f"actions.{action}.threshold must be from {least} (the action's usual threshold) to 1, "
                    f"got {short_repr(overrides.threshold)}"
                )

    def quorum_required(self, voter_count: int) -> int:
        """Return how many voters must approve or reject: max(ceil(n * quorum_fraction), 2f + 1)."""
        return max(math.ceil(voter_count * self.quorum_fraction), bft_quorum(voter_count))

    def is_critical(self, action: str, target: str | None = None) -> bool:
        """Return whether an action on a target needs both a supermajority and the approval of a verdict quorum."""
        is_named = action in self.always_critical or action in self.approval.critical_actions
        return is_named or ProposalAction.is_critical(action, target)

    def threshold(self, is_critical: bool) -> Fraction:
        """Return the minimum fraction of the voting weight that must approve, not counting abstentions.

        Meeting the threshold exactly is enough.
        """
        return self.supermajority_threshold if is_critical else self.majority_threshold


class Electorate:
    """The immutable set of voters in a voting session, with their weights.

    Weights must be positive, and omitted voters have weight 1. A float weight is converted to an exact fraction, so 0.1
    means exactly one tenth.

    Raises:
        InvalidConfigError: There are no voters, an ID is duplicated or not non-empty text, a weight is not positive, or
            the total weight overflows a float.
    """

    __slots__ = ("ids", "n", "scale", "scaled", "scaled_total")

    def __init__(self, voter_ids: Iterable[str], weights: Mapping[str, float | Fraction] | None = None) -> None:
        if isinstance(voter_ids, str) or not isinstance(voter_ids, Iterable):
            raise InvalidConfigError(f"voter_ids must be a collection of voter ids, got {short_repr(voter_ids)}")
        if not isinstance(weights, Mapping | None):
            raise InvalidConfigError(f"weights must map voter ids to numbers, got {short_repr(weights)}")
        exact: dict[str, Fraction] = {}
        for voter_id in voter_ids:
            if not is_text(voter_id) or not voter_id:
                raise InvalidConfigError(f"voter_ids must be non-empty text, got {short_repr(voter_id)}")
            if voter_id in exact:
                raise InvalidConfigError(
                    f"Duplicate voter {short_repr(voter_id)} in voter_ids: every voter counts once"
                )
            exact[voter_id] = Fraction(1)
        if not exact:
            raise InvalidConfigError("At least one voter is needed, got none")
        for voter_id, weight in (weights or {}).items():
            if voter_id not in exact:
                raise InvalidConfigError(f"Unknown voter {short_repr(voter_id)} in weights: not in voter_ids")
            exact[voter_id] = _weight(voter_id, weight)
        try:
            float(sum(exact.values()))
        except OverflowError:
            raise InvalidConfigError("weights must be finite, and their sum must fit in a float") from None
        self.ids = tuple(exact)
        self.n = len(exact)
        # Integers are many times faster than fractions: every weight is an integer multiple of 1 / scale.
        self.scale = math.lcm(*(weight.denominator for weight in exact.values()))
        self.scaled = {voter_id: int(weight * self.scale) for voter_id, weight in exact.items()}
        self.scaled_total = sum(self.scaled.values())

    def require(self, voter_id: object) -> None:
        """Raise `UnknownVoterError` unless `voter_id` is a voter."""
        if not isinstance(voter_id, str) or voter_id not in self.scaled:
            raise UnknownVoterError(voter_id)


def _weight(voter_id: str, weight: object) -> Fraction:
    try:
        exact = exact_fraction(weight)
    except InvalidRequestError:
        exact = Fraction(0)
    if exact <= 0:
        raise InvalidConfigError(
            f"weights[{short_repr(voter_id)}] must be a positive, finite number (legal range: > 0), got "
            f"{short_repr(weight)}"
        )
    return exact


class Terms(NamedTuple):
    """The conditions for approval, shared by all proposals of one action."""

    is_critical: bool
    """Whether the supermajority threshold applies and a verdict quorum of voters must approve."""
    quorum_required: int
    """The number of voters that must approve or reject."""
    approvals_required: int
    """The number of voters that must approve, regardless of their weights."""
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
    """The running vote count of one proposal, under all rules that apply to its action and target.

    A poll does not handle time, authentication or closing. It counts the votes that it is given, and reports the
    current decision and whether outstanding votes could change it. Every operation is O(1), except `copy`, which is
    O(votes).
    """

    __slots__ = ("_abstaining", "_electorate", "_heads", "_weights", "approvers", "terms", "trust_domains", "votes")

    def __init__(
        self, electorate: Electorate, rules: VotingRules, action: str, target: str | None = None, proposer: str = ""
    ) -> None:
        self.terms = _terms(electorate, rules, action, target == EVERY_TARGET)
        self.votes: dict[str, VoteValue] = {}
        """The latest vote by voter, in the order of first votes. Change it only through `cast`."""
        self.approvers: Mapping[str, VoteValue] = {}
        """The approvers' votes by `@name`, which count only toward groups.

        Copies of the poll share this mapping, so replace it instead of modifying it.
        """
        self.trust_domains: Mapping[str, TrustDomains] = {}
        """The trust domains of the device with which each of `approvers` has voted. Copies share it too."""
        self._electorate = electorate
        self._heads = {_APPROVE: 0, _REJECT: 0, _ABSTAIN: 0}
        self._weights = self._heads.copy()  # in units of 1 / electorate.scale
        self._abstaining = ""
        if not rules.approval.proposer_counts and proposer in electorate.scaled:
            self._abstaining = proposer
            self.cast(proposer, _ABSTAIN)

    def exclude(self, approver: str) -> None:
        """Count no approval by the approver with this `@name` toward a group."""
        groups = tuple(replace(rule, voters=rule.voters - {approver}) for rule in self.terms.groups)
        self.terms = self.terms._replace(groups=groups)

    def cast(self, voter_id: str, value: VoteValue) -> None:
        """Count a vote, replacing any earlier vote by the same voter.

        Raises `UnknownVoterError` if the voter is not in the electorate, `InvalidRequestError` if `value` is not a
        `VoteValue`; the poll is then unchanged.
        """
        weight = self._electorate.scaled.get(voter_id)
        if weight is None:
            raise UnknownVoterError(voter_id)
        if type(value) is not VoteValue:  # a plain string would compare equal, but must not be stored
            raise InvalidRequestError(f"a vote's value must be a VoteValue, got {short_repr(value)}")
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
        """The numbers of approving, rejecting and abstaining voters."""
        return VoteCounts(*self._heads.values())

    def weight(self, value: VoteValue) -> Fraction | int:
        """Return the exact total weight of the votes with this value."""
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
        """Return whether no outstanding vote could change the decision.

        Votes already cast are treated as final. Once the quorum is met, approval is monotone: another approval can only
        help and another rejection only hurt, so the two extremes bound every other outcome. Before that, the only
        certain outcome is NO_QUORUM, when even all outstanding votes cannot reach the quorum.
        """
        if not self.quorum_met:
            return self._electorate.n - self._heads[_ABSTAIN] < self.terms.quorum_required
        outstanding = self._electorate.n - len(self.votes)
        missing = self._electorate.scaled_total - sum(self._weights.values())
        at_worst = self._approves(against=missing) and self._groups_agree()
        return at_worst or not (self._approves(outstanding, missing) and self._groups_agree(outstanding=_APPROVE))

    def missing(self, devices: Mapping[str, Sequence[TrustDomains]] | None = None) -> tuple[Missing, ...]:
        """Return the unmet conditions for approval, each with the voters that could still meet it.

        `devices` are those of the enrolled approvers, by `@name`. Any other member counts as its own trust domain.
        """
        outstanding = tuple(voter for voter in self._electorate.ids if voter not in self.votes)
        terms = self.terms
        unmet = []
        votes = max(0, terms.quorum_required - self._heads[_APPROVE] - self._heads[_REJECT])
        if votes:
            unmet.append(Missing("quorum", votes, outstanding))
        approvals = self._approvals_to_come(outstanding, votes)
        if approvals:
            unmet.append(Missing("approvals", approvals, outstanding))
        return (*unmet, *self.missing_from_groups(devices or {}))

    def missing_from_groups(self, devices: Mapping[str, Sequence[TrustDomains]]) -> list[Missing]:
        """Return the part of `missing` that concerns the required groups."""
        unmet = []
        for rule in self.terms.groups:
            names = [voter for voter in self._electorate.ids if voter in rule.voters and voter not in self.votes]
            names += sorted(rule.approvers.difference(self.approvers, self._electorate.ids))
            remaining = {name: devices.get(name, [()]) for name in names}
            domains = rule.required_domains(max_byzantine_faults(self._electorate.n))
            unmet.append(group_shortfall(rule.group, rule.approvals, domains, self._approvals_of(rule), remaining))
        return [group for group in unmet if group.count]

    def approvals_to_pass(self, candidates: Sequence[str], *, at_once: bool) -> Missing:
        """Return the fewest approvals that meet the quorum and the threshold, and the voters of whom any so many do.

        Args:
            candidates: The voters that have not voted, and can approve.
            at_once: Whether the poll must also be `settled`. Otherwise it passes only if no further vote is cast.
        """
        weights = self._electorate.scaled
        outstanding = self._electorate.scaled_total - sum(self._weights.values())
        ranked = sorted(candidates, key=lambda voter: -weights[voter])

        def suffice(voters: Sequence[str]) -> bool:
            weight = sum(weights[voter] for voter in voters)
            has_quorum = self._heads[_APPROVE] + self._heads[_REJECT] + len(voters) >= self.terms.quorum_required
            return has_quorum and self._approves(len(voters), weight, outstanding - weight if at_once else 0)

        count = next((count for count in range(len(ranked) + 1) if suffice(ranked[:count])), len(ranked) + 1)
        # If the lightest voters of a set suffice, any others in it do too.
        end = max((end for end in range(count, len(ranked) + 1) if suffice(ranked[end - count : end])), default=0)
        return Missing("approvals", count, tuple(voter for voter in candidates if voter in ranked[:end]))

    def _approvals_to_come(self, outstanding: tuple[str, ...], votes: int) -> int:
        """Return the smallest number of additional approvals with which the proposal could pass.

        The approvals are assumed to come from the outstanding voters with the highest weights.

        The rest of the `votes` that the quorum lacks are assumed to reject. If approval is impossible, the result is
        one more than the number of outstanding voters.
        """
        weights = sorted((self._electorate.scaled[voter] for voter in outstanding), reverse=True)
        for count in range(len(weights) + 1):
            against = weights[max(count, len(weights) - max(0, votes - count)) :]
            if self._approves(count, sum(weights[:count]), sum(against)):
                return count
        return len(weights) + 1

    def _approves(self, heads: int = 0, in_favor: int = 0, against: int = 0) -> bool:
        """Return whether there are enough approvals for the proposal to pass.

        The approvals must meet the weight threshold, outweigh the rejections, and reach the required number of voters.

        The check first adds `heads` approvals and the scaled weights `in_favor` and `against`.
        """
        terms = self.terms
        approve = self._weights[_APPROVE] + in_favor
        reject = self._weights[_REJECT] + against
        return (
            approve * terms.denominator >= terms.numerator * (approve + reject)
            and approve > reject
            and self._heads[_APPROVE] + heads >= terms.approvals_required
        )

    def _groups_agree(self, outstanding: VoteValue | None = None) -> bool:
        """Return whether every required group has enough approvals, from enough trust domains.

        Members that have not voted yet are assumed to cast the vote `outstanding`, each from its own trust domain.
        """
        for rule in self.terms.groups:
            approving = self._approvals_of(rule, outstanding)
            domains = rule.required_domains(max_byzantine_faults(self._electorate.n))
            if len(approving) < rule.approvals or count_trust_domains(approving) < domains:
                return False
        return True

    def _approvals_of(self, rule: GroupRule, outstanding: VoteValue | None = None) -> list[TrustDomains]:
        """Return the trust domains of each approval in a group, ignoring former voters."""
        # An approver who is not enrolled is outstanding too: they may be enrolled before the window closes.
        eligible = (name for name in rule.voters if name in self._electorate.scaled or name.startswith(APPROVER))
        return [
            self.trust_domains.get(name, ())
            for name in eligible
            if (self.votes.get(name) or self.approvers.get(name, outstanding)) is _APPROVE
        ]

    def copy(self) -> Poll:
        """Return an independent poll with the same votes."""
        clone = Poll.__new__(Poll)
        clone.terms = self.terms
        clone._electorate = self._electorate
        clone._abstaining = self._abstaining
        clone.votes = self.votes.copy()
        clone._heads = self._heads.copy()
        clone._weights = self._weights.copy()
        clone.approvers = self.approvers
        clone.trust_domains = self.trust_domains
        return clone

    def result(self, proposal_id: str, hash_chain_valid: bool = True, decision: Decision | None = None) -> TallyResult:
        """Return the count as a `TallyResult`, with the current decision unless `decision` overrides it."""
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
