"""Additional conditions for approval: required groups, required reasons, and exclusion of the proposer.

These conditions only add to the requirements in `rules`. For one action or for all, they can require a higher
threshold, approvals from a group, or a reason with each vote. They can also exclude the proposer's vote, and limit each
proposer to one open proposal per target. If a requirement cannot be met, for example because a whole group has left,
nothing is approved and `Poll.missing` reports the reason.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Final

from replication.consensus.model import ACTION_FORM, is_action
from replication.errors import InvalidConfigError, short_repr

GOVERNANCE: Final = "governance"
"""The action of a proposal that changes the voters, executors, approvers or voting rules."""

APPROVER: Final = "@"
"""The prefix that distinguishes approvers from voters in a group, as in ``@anna``. No voter's name contains it."""

PERMIT: Final = "permit"
"""The action of a proposal to allow one tool call that the voters' policies deferred to approvers."""

MAX_GROUPS: Final = 32
MAX_ACTIONS: Final = 256
"""The maximum number of actions with overrides. Together with `MAX_GROUPS`, it bounds the cost of a poll."""

TrustDomains = tuple[str, ...]
"""The origins of the consoles that can use a key. A key file or a voter has none, and is a trust domain by itself."""


def count_trust_domains(devices: Iterable[TrustDomains]) -> int:
    """Return how many trust domains an attacker must compromise, at least, to control all given devices.

    The function greedily counts devices that share no trust domain. It may undercount if devices have several trust
    domains, but never overcounts. (The exact number is a minimum hitting set, which is NP-hard.) All ports of one host
    are one trust domain.

    Args:
        devices: The trust domains of each device. The devices belong to different approvers.
    """
    counted: set[str] = set()
    count = 0
    hosts = (sorted({re.sub(r"^\w+://|:\d*$", "", origin) for origin in trust_domains}) for trust_domains in devices)
    for trust_domains in sorted(hosts, key=lambda trust_domains: (len(trust_domains), trust_domains)):
        if counted.isdisjoint(trust_domains):
            counted.update(trust_domains)
            count += 1
    return count


@dataclass(frozen=True, slots=True)
class GroupRule:
    """A requirement that at least `approvals` members of a group approve."""

    group: str
    voters: frozenset[str]
    approvals: int

    @property
    def approvers(self) -> frozenset[str]:
        """The members of the group who are approvers, with their `@` prefix."""
        return frozenset(name for name in self.voters if name.startswith(APPROVER))

    def required_domains(self, max_faulty: int) -> int:
        """Return the number of trust domains that the approvals must span: one each, up to f + 1."""
        return min(self.approvals, max_faulty + 1)


@dataclass(frozen=True, slots=True)
class Missing:
    """One condition for approval that the votes so far do not meet.

    `condition` is "quorum", "approvals" or "group NAME". At least `count` more votes (for "quorum") or approvals are
    needed from `voters`, who have not voted yet. If `voters` has fewer than `count` names, the condition can no longer
    be met. `trust_domains` is the number that a group's approvals must span, if consoles can keep them from it.
    """

    condition: str
    count: int
    voters: tuple[str, ...]
    trust_domains: int = 0

    @property
    def is_possible(self) -> bool:
        """Whether enough voters remain to meet the condition."""
        return len(self.voters) >= self.count

    def implies(self, other: Missing) -> bool:
        """Return whether any approvals that meet this condition also meet another one."""
        is_larger = self.count >= other.count and set(self.voters) <= set(other.voters)
        # The approvals that two groups already have can come from different trust domains.
        has_domains = self.condition == other.condition and self.trust_domains >= other.trust_domains
        return is_larger and (has_domains or not other.trust_domains)


def group_shortfall(
    group: str,
    needed: int,
    required_domains: int,
    approving: Sequence[TrustDomains],
    remaining: Mapping[str, Sequence[TrustDomains]],
) -> Missing:
    """Return what a group lacks to have `needed` approvals from `required_domains` trust domains.

    Args:
        group: The name of the group.
        needed: The number of members that must approve.
        required_domains: The number of trust domains that their keys must span.
        approving: The key of each member that has approved.
        remaining: The keys of each member that has not voted, by name.
    """
    covered = count_trust_domains(approving)
    count = max(needed - len(approving), required_domains - covered, 0)
    uses_console = any(any(keys) for keys in (approving, *remaining.values()))
    if count == required_domains - covered:  # Every remaining approval must add a trust domain.
        remaining = {
            name: keys
            for name, keys in remaining.items()
            if any(count_trust_domains([*approving, key]) > covered for key in keys)
        }
    at_best = count_trust_domains([*approving, *(key for keys in remaining.values() for key in keys)])
    is_out_of_reach = len(remaining) >= count and at_best < required_domains
    domains = required_domains if uses_console and covered < required_domains and required_domains > 1 else 0
    return Missing(f"group {group}", count, () if is_out_of_reach else tuple(remaining), domains)


@dataclass(frozen=True, slots=True)
class ActionRules:
    """The voting rule overrides for one action. A field that is None keeps the general rule."""

    threshold: Fraction | None = None
    """The share of the non-abstaining weight that must approve the action. It cannot be below the default threshold."""
    requires: Mapping[str, int] = field(default_factory=dict)
    """The number of approvals that the action needs from each group, in addition to the general requirements."""
    reason_required: bool | None = None
    """Whether an approving or rejecting vote on the action must include a reason."""
    window_ms: int | None = None
    """The default voting window for the action in a cluster, in milliseconds. 0 means unlimited."""
    expiry_ms: int | None = None
    """The default lifetime of a proposal for the action in a cluster, in milliseconds. 0 means the maximum, one week.
    """


_NO_OVERRIDES: Final = ActionRules()


@dataclass(frozen=True, slots=True)
class ApprovalRules:
    """Additional approval requirements of a session or cluster. The defaults add none.

    Raises:
        InvalidConfigError: An action or group name is invalid, or a required group is undefined or too small.
    """

    reason_required: bool = False
    """Whether every approving or rejecting vote must include a reason."""
    proposer_counts: bool = True
    """Whether the proposer's own vote counts. If false, the proposer always abstains, except on governance.

    Neither does the approval of an approver count on a proposal that was requested under that approver's name.
    """
    lock_targets: bool = False
    """Whether each proposer is limited to one open proposal per target.

    The limit does not affect other proposers, so one voter cannot block proposals about a target. A cluster exempts
    the reports of incidents, other than releases.
    """
    critical_actions: frozenset[str] = frozenset()
    """Further actions that need the supermajority and approvals from a verdict quorum.

    Terminate, escalate and any action on the target `*` are always critical. In a cluster, so are release, governance
    and permit.
    """
    groups: Mapping[str, frozenset[str]] = field(default_factory=dict)
    """The members of each named group, at most 32 groups. Write an approver as `@name`."""
    requires: Mapping[str, int] = field(default_factory=dict)
    """The number of approvals that every action needs from each group, from min(number, f + 1) trust domains."""
    actions: Mapping[str, ActionRules] = field(default_factory=dict)
    """The overrides for individual actions, at most 256. Naming a custom action here lets a cluster accept it."""

    def __post_init__(self) -> None:
        if len(self.groups) > MAX_GROUPS or len(self.actions) > MAX_ACTIONS:
            raise InvalidConfigError(f"at most {MAX_GROUPS} groups and overrides for {MAX_ACTIONS} actions are allowed")
        for where in ("critical_actions", "actions", "groups"):
            for name in getattr(self, where):
                if not is_action(name):
                    raise InvalidConfigError(
                        f"{where} contains the invalid name {short_repr(name)}; a name must have {ACTION_FORM}"
                    )
        for name, voters in self.groups.items():
            if not voters:
                raise InvalidConfigError(f"group {short_repr(name)} must have voters")
        self._require_groups("requires", self.requires)
        for action, rules in self.actions.items():
            self._require_groups(f"actions.{action}.requires", rules.requires)

    def _require_groups(self, where: str, requires: Mapping[str, int]) -> None:
        for group, approvals in requires.items():
            if group not in self.groups:
                raise InvalidConfigError(f"{where} names the group {short_repr(group)}, which is not defined in groups")
            size = len(self.groups[group])
            if type(approvals) is not int or not 1 <= approvals <= size:
                raise InvalidConfigError(
                    f"{where}.{group} must be a whole number from 1 to {size} (the size of the group), got "
                    f"{short_repr(approvals)}"
                )

    def of(self, action: str) -> ActionRules:
        """Return the overrides for an action, which are empty if the action has none."""
        return self.actions.get(action, _NO_OVERRIDES)

    def needs_reason(self, action: str) -> bool:
        """Return whether an approving or rejecting vote on the action must include a reason."""
        override = self.of(action).reason_required
        return self.reason_required if override is None else override

    def group_rules(self, action: str) -> tuple[GroupRule, ...]:
        """Return the group requirements of an action, sorted by group. The higher number applies if two overlap."""
        needed = dict(self.requires)
        for group, approvals in self.of(action).requires.items():
            needed[group] = max(approvals, needed.get(group, 0))
        return tuple(GroupRule(group, self.groups[group], needed[group]) for group in sorted(needed))


DEFAULT_APPROVAL_RULES: Final = ApprovalRules()
"""The approval rules that add no requirement to the quorum and thresholds."""
