"""The validated settings of a voting session."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Any, Self

from replication._util.codec import from_builtins
from replication.consensus.approval import DEFAULT_APPROVAL_RULES, ApprovalRules
from replication.consensus.holds import RELEASE
from replication.consensus.rules import VotingRules, require_share
from replication.errors import InvalidConfigError, short_repr


@dataclass(frozen=True, slots=True)
class ConsensusConfig:
    """The quorum, thresholds and limits of a voting session.

    The quorum and thresholds are converted from floats to exact fractions, so `2 / 3` means exactly two thirds. A vote
    count that equals a threshold meets that threshold.

    Attributes:
        quorum_fraction: The share of all voters that must approve or reject, in (0, 1]. At least 2f + 1 voters are
            always required.
        majority_threshold: The share of the non-abstaining weight that must approve an ordinary action, in (0, 1].
        supermajority_threshold: The share of the non-abstaining weight that must approve a critical action, in (0, 1].
        default_expiry_seconds: The lifetime of a proposal that does not set its own, in seconds. 0 means no expiry.
        allow_vote_change: Whether a voter may vote again while the proposal is open. The last vote counts.
        max_active_proposals: The maximum number of open proposals, at least 1.
        approval: Additional requirements, such as approvals from a group. An in-process session ignores the voting
            windows and expiry times in `approval`.

    Raises:
        InvalidConfigError: A field is invalid. The message names the field, its value and the valid range.
    """

    quorum_fraction: float | Fraction = 0.5
    majority_threshold: float | Fraction = 0.5
    supermajority_threshold: float | Fraction = 2 / 3
    default_expiry_seconds: float = 0
    allow_vote_change: bool = False
    max_active_proposals: int = 10
    approval: ApprovalRules = DEFAULT_APPROVAL_RULES

    def __post_init__(self) -> None:
        require_seconds("default_expiry_seconds", self.default_expiry_seconds)
        if not isinstance(self.allow_vote_change, bool):
            raise InvalidConfigError(
                f"allow_vote_change must be True or False, got {short_repr(self.allow_vote_change)}"
            )
        if type(self.max_active_proposals) is not int or self.max_active_proposals < 1:
            raise InvalidConfigError(
                f"max_active_proposals must be an integer of at least 1, got {short_repr(self.max_active_proposals)}"
            )
        if not isinstance(self.approval, ApprovalRules):
            raise InvalidConfigError(f"approval must be ApprovalRules, got {short_repr(self.approval)}")
        self.rules()

    @classmethod
    def for_cluster(cls, approval: Mapping[str, Any] | None = None, **settings: Any) -> Self:
        """Return the configuration with which a session counts votes as a cluster does, where a release is critical.

        Args:
            approval: The `approval` table of the cluster's voting rules, as parsed from TOML or JSON.
            **settings: The other attributes, for voting rules that differ from the defaults.

        Raises:
            InvalidConfigError: A setting is invalid, or `approval` has an unknown key.
        """
        try:
            rules = from_builtins({} if approval is None else approval, ApprovalRules)
        except ValueError as error:
            raise InvalidConfigError(f"approval is invalid: {error}") from error
        return cls(approval=replace(rules, critical_actions=rules.critical_actions | {RELEASE}), **settings)

    def rules(self) -> VotingRules:
        """Return this configuration as `VotingRules`, with the quorum and thresholds as exact fractions."""
        return VotingRules(
            quorum_fraction=require_share("quorum_fraction", self.quorum_fraction),
            majority_threshold=require_share("majority_threshold", self.majority_threshold),
            supermajority_threshold=require_share("supermajority_threshold", self.supermajority_threshold),
            approval=self.approval,
        )


def require_seconds(name: str, value: object) -> None:
    """Raise `InvalidConfigError` unless `value` is a finite number of seconds, at least 0."""
    if isinstance(value, int | float) and not isinstance(value, bool) and 0 <= value <= sys.float_info.max:
        return  # unlike math.isfinite(), a comparison accepts integers of any size; NaN fails it
    raise InvalidConfigError(
        f"{name} must be a finite number of seconds, at least 0 (0 = never), got {short_repr(value)}"
    )
