"""The policy by which a voter follows the votes of a group of approvers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from replication._util.limits import truncate_text
from replication._util.plural import pluralize
from replication.consensus.approval import APPROVER, GOVERNANCE, PERMIT
from replication.consensus.holds import RELEASE
from replication.consensus.model import VoteValue
from replication.policy.settings import PolicySettings
from replication.schema.epochs import Epoch
from replication.schema.records import CountedApproval
from replication.schema.status_list import Approver, count_trust_domains

SAFE_TO_REJECT: Final = frozenset({PERMIT, RELEASE})
"""The actions whose rejection gives an agent nothing, so that rejections from a single trust domain suffice."""


@dataclass(frozen=True, slots=True)
class ApproverPolicy:
    """A policy that votes once enough approvers of a group have voted the same way.

    The approvers' device keys must span at least f + 1 trust domains, unless they reject an action in `SAFE_TO_REJECT`.
    The policy never approves while `min_rejections` approvers have rejected, whatever their trust domains.

    The policy votes on governance proposals only if `vote_on_governance` is set, because control over governance
    implies control over everything else.
    """

    group: str
    min_approvals: int
    min_rejections: int
    vote_on_governance: bool = False

    @classmethod
    def of(cls, settings: PolicySettings) -> ApproverPolicy | None:
        """Return the policy that a `[policy]` table describes, or None if the table names no group."""
        if settings.group and settings.min_approvals and settings.min_rejections:
            return cls(settings.group, settings.min_approvals, settings.min_rejections, settings.vote_on_governance)
        return None

    def problem_in(self, epoch: Epoch) -> str:
        """Return a sentence if the voting rules lack the group or list too few approvers in it, or an empty string."""
        groups = epoch.rules.approval.groups
        if self.group not in groups:
            return f"The voting rules have no group {self.group} (groups: {', '.join(sorted(groups)) or 'none'})."
        size = sum(member.startswith(APPROVER) for member in groups[self.group])
        for needed, purpose in (
            (self.min_approvals, "to approve"),
            (self.min_rejections, "to reject"),
            (epoch.max_faulty + 1, "to cover f + 1 trust domains"),
        ):
            if size < needed:
                count = pluralize(needed, "approver")
                return f"The policy needs {count} {purpose}, but the group {self.group} has {size}."
        return ""

    def vote(
        self, action: str, approvals: Mapping[str, CountedApproval], approvers: Mapping[str, Approver], epoch: Epoch
    ) -> tuple[VoteValue, str] | None:
        """Return the vote on an open proposal with its reason, or None while too few approvers have voted."""
        if action == GOVERNANCE and not self.vote_on_governance:
            return None
        group = epoch.rules.approval.groups.get(self.group, ())
        members = {name: approval for name, approval in approvals.items() if APPROVER + name in group}
        is_vetoed = sum(approval.value == VoteValue.REJECT for approval in members.values()) >= self.min_rejections
        value = VoteValue.REJECT if is_vetoed else VoteValue.APPROVE
        names = sorted(name for name, approval in members.items() if approval.value == value)
        devices = filter(None, (approvers[name].device(members[name].key) for name in names))
        spans_domains = count_trust_domains(device.trust_domains for device in devices) > epoch.max_faulty
        if is_vetoed:
            is_decided = spans_domains or action in SAFE_TO_REJECT
        else:
            is_decided = spans_domains and len(names) >= self.min_approvals
        return (value, truncate_text(f"follows {self.group}: {', '.join(names)}")) if is_decided else None
