"""The policy by which a voter follows the votes of a group of approvers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from replication._util.limits import truncate_text
from replication.consensus.approval import APPROVER, GOVERNANCE
from replication.consensus.model import VoteValue
from replication.schema.epochs import Epoch
from replication.schema.records import CountedApproval
from replication.schema.status_list import Approver, count_trust_domains


@dataclass(frozen=True, slots=True)
class ApproverPolicy:
    """A policy that votes once enough approvers of a group have voted the same way.

    The approvers' device keys must span at least f + 1 trust domains. The policy votes on governance proposals only if
    `vote_on_governance` is set, because control over governance implies control over everything else.
    """

    group: str
    min_approvals: int
    min_rejections: int
    vote_on_governance: bool = False

    def vote(
        self, action: str, approvals: Mapping[str, CountedApproval], approvers: Mapping[str, Approver], epoch: Epoch
    ) -> tuple[VoteValue, str] | None:
        """Return the vote on an open proposal with its reason, or None while too few approvers have voted."""
        if action == GOVERNANCE and not self.vote_on_governance:
            return None
        group = epoch.rules.approval.groups.get(self.group, ())
        for value, needed in (
            (VoteValue.REJECT, self.min_rejections),
            (VoteValue.APPROVE, self.min_approvals),
        ):  # Rejection is checked first, so it wins if both thresholds are met.
            names = sorted(
                name for name, approval in approvals.items() if approval.value == value and APPROVER + name in group
            )
            devices = filter(None, (approvers[name].device(approvals[name].key) for name in names))
            if (
                len(names) >= needed
                and count_trust_domains(device.trust_domains for device in devices) > epoch.max_faulty
            ):
                return value, truncate_text(f"follows {self.group}: {', '.join(names)}")
        return None
