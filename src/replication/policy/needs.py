"""Finds the approvals that an open proposal still needs, by asking the voting rules.

A proposal passes at once only when the missing votes could no longer change the result. Fewer approvals may pass it at
its deadline. A voter's approval comes from its operator, or from the approvers that it follows (see `approvers`), so
there can be several ways to the result. `plan_approvals` returns the one that takes the fewest humans.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from replication._util.grouping import group_by_key
from replication.api.messages.cluster import ApproverInfo, ApproverPolicy, FollowedGroup, Membership
from replication.api.messages.voting import ProposalInfo
from replication.consensus.approval import APPROVER, Missing, TrustDomains, group_shortfall
from replication.consensus.model import VoteValue
from replication.consensus.rules import Poll
from replication.policy.approvers import groups_for, mandatory_groups
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.epochs import EpochChain


@dataclass(frozen=True, slots=True)
class Deciders:
    """Who decides a cluster's proposals. `policies` are the groups that each node says it follows."""

    epochs: EpochChain
    membership: Membership
    policies: Mapping[str, ApproverPolicy] = field(default_factory=dict)
    approvers: Sequence[ApproverInfo] = ()

    @property
    def faulty(self) -> set[str]:
        """The voters whose votes count as abstentions, because they have signed contradictory statements."""
        return {voter.id for voter in self.membership.voters if voter.faulty}

    def rules_of(self, proposal: ProposalInfo) -> ClusterRules:
        """Return the voting rules of a proposal, which are those under which it was made."""
        epoch = self.epochs.at_entry(proposal.entry)
        return (epoch.for_checkpoints if proposal.kind is ProposalKind.CHECKPOINT else epoch).rules

    def members(self, group: str) -> list[ApproverInfo]:
        """Return the enrolled approvers in a group."""
        return [approver for approver in self.approvers if group in approver.groups]


@dataclass(frozen=True, slots=True)
class ApprovalPlan:
    """Approvals that together pass a proposal.

    Attributes:
        conditions: For each, any `count` of its `voters` must approve. One approval can count toward several.
        followers: The voters that approve by themselves once the conditions are met.
    """

    conditions: tuple[Missing, ...]
    followers: tuple[str, ...] = ()

    @property
    def size(self) -> int:
        """The number of humans who can meet the conditions."""
        chosen: set[str] = set()
        for condition in sorted(self.conditions, key=lambda item: len(item.voters) - item.count):
            shared = {name: sum(name in other.voters for other in self.conditions) for name in condition.voters}
            chosen.update(sorted(shared, key=lambda name: (name not in chosen, -shared[name]))[: condition.count])
        return len(chosen)


def plan_approvals(
    proposal: ProposalInfo, deciders: Deciders, *, at_once: bool = True, by_hand: bool = False
) -> ApprovalPlan | None:
    """Return the approvals that pass an open proposal, or None if none can.

    Args:
        proposal: The proposal.
        deciders: Who decides it.
        at_once: Whether it must pass before its deadline.
        by_hand: Whether to rely on no voter that follows approvers.
    """
    if not at_once and proposal.ends_ms == proposal.expires_ms:
        return None
    poll, devices = _poll(proposal, deciders), _devices(proposal, deciders)
    waiting = [voter for voter in deciders.epochs.latest.ids if voter not in poll.votes]
    unable = deciders.faulty
    awaited: dict[str, tuple[Missing, ...]] = {}
    for voter in waiting:
        if (policy := deciders.policies.get(voter)) and voter not in unable:
            if groups := tuple(group_needs(proposal, group, deciders) for group in groups_for(policy, proposal)):
                awaited[voter] = groups
            if mandatory_groups(policy, proposal):  # Its operator cannot approve.
                unable.add(voter)
    followers = group_by_key((groups, voter) for voter, groups in awaited.items() if _are_possible(groups))

    def is_doubtful(groups: tuple[Missing, ...]) -> bool:
        """Return whether so few nodes report a policy that faulty ones can have invented it, to divert the humans."""
        claimed = groups_for(deciders.policies[followers[groups][0]], proposal)
        agreeing = sum(groups_for(policy, proposal) == claimed for policy in deciders.policies.values())
        return agreeing <= deciders.epochs.latest.max_faulty

    def plan_with(groups: Iterable[Missing], voters: Sequence[str]) -> ApprovalPlan | None:
        trial = poll.copy()
        for voter in voters:
            trial.cast(voter, VoteValue.APPROVE)
        able = [voter for voter in waiting if voter not in trial.votes and voter not in unable]
        required = (
            replace(group, voters=tuple(name for name in group.voters if name not in unable))
            for group in trial.missing_from_groups(devices)
        )
        conditions = [*groups, *required, trial.approvals_to_pass(able, at_once=at_once)]
        return ApprovalPlan(_essential(conditions), tuple(sorted(voters))) if _are_possible(conditions) else None

    # Each further plan also relies on the next voters that wait for the fewest approvers.
    routes = [] if by_hand else sorted(followers, key=lambda groups: (is_doubtful(groups), ApprovalPlan(groups).size))
    plans = [
        plan_with(
            (group for groups in routes[:count] for group in groups),
            [voter for groups in routes[:count] for voter in followers[groups]],
        )
        for count in range(len(routes) + 1)
    ]
    trusted = sum(not is_doubtful(groups) for groups in routes) + 1
    usable = list(filter(None, plans[:trusted])) or list(filter(None, plans))
    return min(reversed(usable), key=lambda plan: (plan.size, len(plan.conditions)), default=None)


def group_needs(proposal: ProposalInfo, followed: FollowedGroup, deciders: Deciders) -> Missing:
    """Return the approvals that a group must still give before a voter follows it. After a veto, nobody can."""
    if vetoes(proposal, followed, deciders):
        return Missing(f"group {followed.group}", followed.approve, ())
    group = [item for item in deciders.members(followed.group) if APPROVER + item.name != proposal.excluded_approver]
    keys = {(item.approver, item.key) for item in proposal.approvals if item.value is VoteValue.APPROVE}
    voted = {item.approver for item in proposal.approvals}
    return group_shortfall(
        followed.group,
        followed.approve,
        followed.required_domains(deciders.epochs.latest.max_faulty),
        [device.trust_domains for item in group for device in item.devices if (item.name, device.key) in keys],
        {
            APPROVER + item.name: [device.trust_domains for device in item.devices]
            for item in group
            if item.name not in voted
        },
    )


def vetoes(proposal: ProposalInfo, followed: FollowedGroup, deciders: Deciders) -> list[str]:
    """Return the members who have rejected a proposal, if they are enough for a veto."""
    rejecting = {approval.approver for approval in proposal.approvals if approval.value is VoteValue.REJECT}
    names = [APPROVER + approver.name for approver in deciders.members(followed.group) if approver.name in rejecting]
    return names if len(names) >= followed.reject else []


def _poll(proposal: ProposalInfo, deciders: Deciders) -> Poll:
    """Count the votes on an open proposal as the nodes do."""
    epoch, faulty = deciders.epochs.latest, deciders.faulty
    if proposal.kind is ProposalKind.CHECKPOINT:
        epoch = epoch.for_checkpoints
    rules = deciders.rules_of(proposal)
    poll = epoch.poll(proposal.action, proposal.target, proposal.proposer_id, rules, proposal.requested_by)
    for vote in proposal.votes:
        if vote.voter_id in epoch:  # The voter may have left since the proposal was read.
            poll.cast(vote.voter_id, VoteValue.ABSTAIN if vote.voter_id in faulty else vote.value)
    poll.approvers = {APPROVER + item.approver: item.value for item in proposal.approvals}
    poll.trust_domains = {APPROVER + item.approver: item.trust_domains for item in proposal.approvals}
    return poll


def _devices(proposal: ProposalInfo, deciders: Deciders) -> dict[str, list[TrustDomains]]:
    rules = deciders.rules_of(proposal)
    return {
        APPROVER + approver.name: [rules.counted_domains(device.trust_domains) for device in approver.devices]
        for approver in deciders.approvers
    }


def _are_possible(conditions: Iterable[Missing]) -> bool:
    return all(condition.is_possible for condition in conditions)


def _essential(conditions: Iterable[Missing]) -> tuple[Missing, ...]:
    """Leave out the conditions that are met, or that another one implies."""
    kept: list[Missing] = []
    for condition in conditions:
        if condition.count and not any(other.implies(condition) for other in kept):
            kept = [*(other for other in kept if not condition.implies(other)), condition]
    return tuple(kept)
