"""Additional conditions for approval: required groups, required reasons, and exclusion of the proposer.

They only ever add to what `rules` demands. For an action (or for all) they can ask for the supermajority or a higher
share, for approvals of a group of voters, for a reason with each vote, and that the proposer does not count; and they
can keep each proposer to one open proposal a target. A requirement that nobody can fulfil (all of a group have left) is
not fulfilled: then nothing is approved, and `Poll.missing` says why.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Final

from replication.consensus.errors import InvalidConfigError, shown
from replication.consensus.model import ACTION_FORM, is_action

GOVERNANCE: Final = "governance"
"""The action of a proposal to change who votes, or by which rules."""

APPROVER: Final = "@"
"""Marks an approver where members are named too, as in a group: ``@anna``. No member of a cluster has it in its name."""

PERMIT: Final = "permit"
"""The action of a proposal to allow one tool call of an agent, for which the members' rules want approvers."""

MAX_GROUPS: Final = 32
MAX_ACTIONS: Final = 256
"""Bounds on the size of the rules; every poll evaluates its groups."""


@dataclass(frozen=True, slots=True)
class GroupRule:
    """At least `approvals` of the voters in a group have to approve."""

    group: str
    voters: frozenset[str]
    approvals: int

    @property
    def approvers(self) -> frozenset[str]:
        """Those of the group who are approvers, with their mark."""
        return frozenset(name for name in self.voters if name.startswith(APPROVER))


@dataclass(frozen=True, slots=True)
class Missing:
    """One condition of approval that the votes so far do not fulfil.

    `condition` is "quorum", "approvals" or "group NAME". `count` more votes (for "quorum") or approvals are
    needed, at least, from among `voters`, who have not voted yet; fewer voters than that can not do it any more.
    """

    condition: str
    count: int
    voters: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ActionRules:
    """Overrides for one action; None keeps the general rule.

    `threshold`: share of the non-abstaining weight that must approve, not below the one that the action
    would have otherwise. `requires`: approvals by group, beside those that every action needs. `window_ms`
    and `expiry_ms`: of proposals that do not say, in milliseconds, 0 for no end.
    """

    threshold: Fraction | None = None
    requires: Mapping[str, int] = field(default_factory=dict)
    reason_required: bool | None = None
    window_ms: int | None = None
    expiry_ms: int | None = None


_NOTHING_SPECIAL: Final = ActionRules()


@dataclass(frozen=True, slots=True)
class ApprovalRules:
    """The rules of a session or cluster. The default asks for nothing more.

    * `reason_required`: a vote that approves or rejects gives a reason.
    * `proposer_counts`: whether the proposer's own vote counts; if not, the proposer abstains, whatever it
      says for its proposal or against it.
    * `lock_targets`: a proposer has one open proposal a target. It locks nobody else out: what one says
      about a target must not keep the others from it.
    * `critical_actions`: are critical, beside terminate, escalate and what is for every target.
    * `groups`: voters by the name of a group; `requires`: approvals of a group that every action needs.
    * `actions`: what is different for one action.

    Raises InvalidConfigError for a name of an action or group that is not as `is_action` wants it, and for a
    group that is not there or cannot give so many approvals.
    """

    reason_required: bool = False
    proposer_counts: bool = True
    lock_targets: bool = False
    critical_actions: frozenset[str] = frozenset()
    groups: Mapping[str, frozenset[str]] = field(default_factory=dict)
    requires: Mapping[str, int] = field(default_factory=dict)
    actions: Mapping[str, ActionRules] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if len(self.groups) > MAX_GROUPS or len(self.actions) > MAX_ACTIONS:
            raise InvalidConfigError(f"there can be {MAX_GROUPS} groups and rules for {MAX_ACTIONS} actions")
        for where in ("critical_actions", "actions", "groups"):
            for name in getattr(self, where):
                if not is_action(name):
                    raise InvalidConfigError(f"{where} has the name {shown(name)}, and a name has {ACTION_FORM}")
        for name, voters in self.groups.items():
            if not voters:
                raise InvalidConfigError(f"group {shown(name)} must have voters")
        self._require_groups("requires", self.requires)
        for action, rules in self.actions.items():
            self._require_groups(f"actions.{action}.requires", rules.requires)

    def _require_groups(self, where: str, requires: Mapping[str, int]) -> None:
        for group, approvals in requires.items():
            if group not in self.groups:
                raise InvalidConfigError(f"{where} names the group {shown(group)}, and groups does not")
            size = len(self.groups[group])
            if type(approvals) is not int or not 1 <= approvals <= size:
                raise InvalidConfigError(
                    f"{where}.{group} must be a whole number from 1 to {size}, the voters of the group, got "
                    f"{shown(approvals)}"
                )

    def of(self, action: str) -> ActionRules:
        """The overrides for an action; empty ones if it has none."""
        return self.actions.get(action, _NOTHING_SPECIAL)

    def needs_reason(self, action: str) -> bool:
        """Whether a vote on an action that approves or rejects has to give a reason."""
        own = self.of(action).reason_required
        return self.reason_required if own is None else own

    def group_rules(self, action: str) -> tuple[GroupRule, ...]:
        """Whose approvals an action needs, by the name of the group; the higher number if two rules ask."""
        needed = dict(self.requires)
        for group, approvals in self.of(action).requires.items():
            needed[group] = max(approvals, needed.get(group, 0))
        return tuple(GroupRule(group, self.groups[group], needed[group]) for group in sorted(needed))


NOTHING_MORE: Final = ApprovalRules()
"""No rules beside the arithmetic."""
