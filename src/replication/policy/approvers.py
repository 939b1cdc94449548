"""TODO: describe this module (split from ledger/devices.py)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from replication._util.limits import shortened
from replication.consensus.approval import APPROVER, GOVERNANCE
from replication.consensus.model import VoteValue
from replication.schema.epochs import Epoch
from replication.schema.records import CountedApproval
from replication.schema.status_list import Approver, count_places


@dataclass(frozen=True, slots=True)
class ApproverPolicy:
    """A voter votes as so many approvers of a group have said on record, by keys of f + 1 places.

    It follows them on changes of voters, approvers and rules only if `changes` is set: who decides those decides all.
    """

    group: str
    approve: int
    reject: int
    changes: bool = False

    def vote(
        self, action: str, approvals: Mapping[str, CountedApproval], approvers: Mapping[str, Approver], epoch: Epoch
    ) -> tuple[VoteValue, str] | None:
        """The vote on an open proposal, and its reason; None while too few have spoken."""
        if action == GOVERNANCE and not self.changes:
            return None
        group = epoch.rules.approval.groups.get(self.group, ())
        for value, needed in (VoteValue.REJECT, self.reject), (VoteValue.APPROVE, self.approve):  # if both, reject
            names = sorted(name for name, word in approvals.items() if word.value == value and APPROVER + name in group)
            devices = filter(None, (approvers[name].device(approvals[name].key) for name in names))
            if len(names) >= needed and count_places(one.places for one in devices) > epoch.max_faulty:
                return value, shortened(f"follows {self.group}: {', '.join(names)}")
        return None
