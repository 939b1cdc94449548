"""The rules of a cluster: set by its genesis file, and changed by approved proposals."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from fractions import Fraction
from typing import Final

from replication._util.names import is_id
from replication.consensus.approval import APPROVER, GOVERNANCE, NOTHING_MORE, PERMIT, ApprovalRules
from replication.consensus.model import ProposalAction
from replication.consensus.rules import VotingRules, commit_quorum, max_byzantine_faults

KNOWN_ACTIONS: Final = frozenset({*(action.value for action in ProposalAction), GOVERNANCE, PERMIT})
"""The actions that every cluster accepts."""

ALWAYS_CRITICAL: Final = frozenset({ProposalAction.RELEASE.value, GOVERNANCE, PERMIT})
"""Critical in every cluster, beside terminate and escalate. What took a quorum to close is not opened by less; and who
may change voters and rules could have everything else.
"""

MAX_ACTIVE_PROPOSALS: Final = 100_000
MAX_RECORD_MIB: Final = 2**20
MAX_EVIDENCE_DAYS: Final = 36_500

LONGEST_LIFE_MS: Final = 7 * 24 * 3600 * 1000
"""An undecided proposal expires after one week of block time at the latest. Otherwise proposals that nobody votes on
would use up their proposer's quota for ever.
"""

LONGEST_PERMIT_MS: Final = 600_000
"""Upper bound of the rule `permit_life_ms`."""

SHORTEST_CHANGE_MS: Final = 60_000
"""Smallest default window or expiry for membership changes. A shorter one could leave no time to vote it away."""


@dataclass(frozen=True, slots=True)
class Rules:
    """The voting rules of a cluster, exact, with the legal ranges of the voting library's configuration.

    `max_active_proposals` is shared out among the voters: one can fill its own share and no other. So is
    `audit_log_mib_per_day`: by so much may proposals, with the votes on them, make the record of each node longer. The
    defaults are for voters who are approvers: they have an hour. Where all vote by rules, a proposal seldom stays open for
    a second. Nodes erase evidence `evidence_days` after it was proposed (by default six months), or later when it is no
    longer needed.

    `clock_bound_ms` is how far the time of a block or a list may be from a host's clock. Voters sign FRESH every
    `fresh_interval_ms`. Gates close when their list is older than `max_status_list_age_ms`: for so long agents outlast an
    outage of the cluster, and for so long a mirror can hide a decision.

    `protocol_version` is the version that all voters speak, whichever releases they run (`limits.PROTOCOL_VERSION`).

    Raises ValueError: a field is out of range; the message names it.
    """

    quorum_fraction: Fraction = Fraction(1, 2)
    majority_threshold: Fraction = Fraction(1, 2)
    supermajority_threshold: Fraction = Fraction(2, 3)
    default_window_ms: int = 3_600_000
    default_expiry_ms: int = 0
    allow_vote_change: bool = False
    max_active_proposals: int = 100
    audit_log_mib_per_day: int = 4096
    approval: ApprovalRules = NOTHING_MORE
    clock_bound_ms: int = 5_000
    fresh_interval_ms: int = 10_000
    max_status_list_age_ms: int = 60_000
    permit_life_ms: int = 30_000
    """How long a permit holds after it was asked for. Voters have two thirds of it to answer."""
    approved_permit_life_ms: int = 3_600_000
    """How long a permit that approvers have approved holds after the decision."""
    evidence_days: int = 184
    protocol_version: int = 1

    def __post_init__(self) -> None:
        for field in ("quorum_fraction", "majority_threshold", "supermajority_threshold"):
            share = getattr(self, field)
            if not isinstance(share, Fraction) or not 0 < share <= 1:
                raise ValueError(f"{field} must be a fraction above 0 and up to 1, not {share!s:.80}")
        self._require_times()
        self._require_list_age()
        _require_range("permit_life_ms", self.permit_life_ms, 1000, LONGEST_PERMIT_MS)
        _require_range("approved_permit_life_ms", self.approved_permit_life_ms, 1000, LONGEST_LIFE_MS)
        if not isinstance(self.allow_vote_change, bool):
            raise ValueError(f"allow_vote_change must be true or false, not {self.allow_vote_change!r:.80}")
        _require_range("max_active_proposals", self.max_active_proposals, 1, MAX_ACTIVE_PROPOSALS)
        _require_range("audit_log_mib_per_day", self.audit_log_mib_per_day, 1, MAX_RECORD_MIB)
        _require_range("evidence_days", self.evidence_days, 1, MAX_EVIDENCE_DAYS)
        # Not bounded by what this release knows: old and new nodes have to judge a proposal of the next version alike.
        _require_range("protocol_version", self.protocol_version, 1, 65_535)
        _ = self.voting  # validates the per-action thresholds

    def _require_list_age(self) -> None:
        _require_range("clock_bound_ms", self.clock_bound_ms, 100, 600_000)
        _require_range("fresh_interval_ms", self.fresh_interval_ms, 100, 3_600_000)
        _require_range("max_status_list_age_ms", self.max_status_list_age_ms, 1, LONGEST_LIFE_MS)
        least_ms = 4 * max(self.clock_bound_ms, self.fresh_interval_ms)
        if self.max_status_list_age_ms < least_ms:
            raise ValueError(
                f"max_status_list_age_ms must be at least {least_ms}, four times fresh_interval_ms and clock_bound_ms: with "
                f"{self.max_status_list_age_ms}, gates could close while the cluster is healthy"
            )

    def _require_times(self) -> None:
        times = {"default_window_ms": self.default_window_ms, "default_expiry_ms": self.default_expiry_ms}
        for action, own in self.approval.actions.items():
            where = f"approval.actions.{action}"
            times |= {f"{where}.window_ms": own.window_ms or 0, f"{where}.expiry_ms": own.expiry_ms or 0}
        for field, value in times.items():
            _require_range(field, value, 0, LONGEST_LIFE_MS)
        for what, value in (("window", self.window_ms(GOVERNANCE)), ("expiry", self.expiry_ms(GOVERNANCE))):
            if 0 < value < SHORTEST_CHANGE_MS:
                raise ValueError(
                    f"changes of voters and rules would have {value} ms for the votes, and nobody could take that "
                    f"back. Set approval.actions.{GOVERNANCE}.{what}_ms to at least {SHORTEST_CHANGE_MS}, or to 0"
                )

    @property
    def voting(self) -> VotingRules:
        """These rules in the form that `consensus.rules` counts with."""
        shares = self.quorum_fraction, self.majority_threshold, self.supermajority_threshold
        return VotingRules(*shares, self.approval, ALWAYS_CRITICAL)

    @property
    def actions(self) -> frozenset[str]:
        """The accepted actions: `KNOWN_ACTIONS` and those that the rules name. Others are refused, since a misspelt
        action would fall under the weakest rules.
        """
        return KNOWN_ACTIONS.union(self.approval.critical_actions, self.approval.actions)

    def share(self, voter_count: int) -> int:
        """Each voter's quota of open proposals."""
        return max(1, self.max_active_proposals // voter_count)

    def window_ms(self, action: str) -> int:
        """The default voting window of an action; 0 for unlimited."""
        own = self.approval.of(action).window_ms
        return self.default_window_ms if own is None else own

    def expiry_ms(self, action: str) -> int:
        """The default lifetime of a proposal for an action; 0 for `LONGEST_LIFE_MS`."""
        own = self.approval.of(action).expiry_ms
        return self.default_expiry_ms if own is None else own

    def require_satisfiable(self, voters: Collection[str], newcomers: int = 0) -> None:
        """Raise ValueError for rules that could lock the cluster out: every action must pass if all `voters` approve,
        and a quorum must remain with f voters lost, also after the `newcomers` have joined.
        """
        n = len(voters)
        voting = self.voting
        for count in range(n, n + newcomers + 1):
            quorum = voting.quorum_required(count)
            lost = max_byzantine_faults(count)
            if quorum > count - lost:
                raise ValueError(
                    f"quorum_fraction asks {quorum} of {count} voters to take a side: with {lost} of them lost, "
                    "nothing could be decided, not even who comes instead"
                )
        if not self.approval.proposer_counts and n <= max(voting.quorum_required(n), commit_quorum(n)):
            raise ValueError(f"approval.proposer_counts is false, and without the proposer {n} voters are no quorum")
        self._require_groups(frozenset(voters))

    def _require_groups(self, voters: frozenset[str]) -> None:
        """Any voter can have proposed rules judged, so this looks at each name and each requirement only once."""
        approval = self.approval
        present = {group: voters & names for group, names in approval.groups.items()}
        approvers = {
            group: sum(name.startswith(APPROVER) and is_id(name.removeprefix(APPROVER)) for name in names)
            for group, names in approval.groups.items()
        }

        def indispensable(action: str, requires: Mapping[str, int]) -> set[str]:
            found: set[str] = set()
            for group, approvals in requires.items():
                there = len(present[group]) + approvers[group] * (action != GOVERNANCE)
                if action == GOVERNANCE and approvers[group] and approvals > there:
                    raise ValueError(
                        f"{GOVERNANCE} would need approvers of the group {group}. It is how approvers are enrolled, so lost "
                        "phones would lock the cluster for good. Require them by action, such as "
                        f"approval.actions.terminate.requires.{group}"
                    )
                if approvals > there:
                    raise ValueError(
                        f"{action} needs {approvals} of the group {group} to approve, and {there} of the "
                        f"group are voters, or approvers (written {APPROVER}name): change the rules first"
                    )
                if approvals == there:
                    found |= present[group]
            return found

        actions = sorted(KNOWN_ACTIONS.union(approval.actions) - {GOVERNANCE})  # all others have the groups of these
        always = indispensable(actions[0], approval.requires)
        for requires in approval.requires, approval.of(GOVERNANCE).requires:
            indispensable(GOVERNANCE, requires)
        for action in actions:
            if always | indispensable(action, approval.of(action).requires) >= voters and not approval.proposer_counts:
                raise ValueError(
                    f"{action} needs every voter to approve, and approval.proposer_counts is false: whoever proposes "
                    "it would be missing"
                )


def _require_range(field: str, value: object, lowest: int, highest: int) -> None:
    if type(value) is not int or not lowest <= value <= highest:
        raise ValueError(f"{field} must be a whole number from {lowest} to {highest}, not {value!r:.80}")
