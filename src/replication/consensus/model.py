"""The enumerations and data types of a voting session.

Times are seconds since the Unix epoch, from a clock that the caller chooses. `Vote` and `TallyResult` are immutable. A
`Proposal` is updated by its session. An `AuditEntry` is mutable, but verification of the audit log detects any edit.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from enum import EnumType, StrEnum
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final, Self

from agent_consensus.formats.canonical import canonical_json
from agent_consensus.formats.names import EVERY_TARGET

ACTION_FORM: Final = "1 to 64 characters of a-z 0-9 _ . -, the first a letter or digit"
"""The description of a valid action name, for error messages."""

_ACTION: Final = re.compile(r"[a-z0-9][a-z0-9_.-]{0,63}")


def is_action(text: object) -> bool:
    """Return whether `text` is a valid action name.

    Voting rules match actions by name, so each name has one spelling. If "Terminate" or "terminate " were valid
    actions, they would evade the rules for terminate.
    """
    return isinstance(text, str) and _ACTION.fullmatch(text) is not None


class _AbstainByDefault(EnumType):
    """A metaclass that makes `VoteValue()` return ABSTAIN, since an enumeration otherwise requires a value."""

    def __call__(cls, value: Any = "abstain", *names: Any, **options: Any) -> Any:
        return super().__call__(value, *names, **options)


class VoteValue(StrEnum, metaclass=_AbstainByDefault):
    """A voter's choice on a proposal. Calling `VoteValue()` without an argument returns ABSTAIN.

    Attributes:
        APPROVE: A vote for the proposal.
        REJECT: A vote against the proposal.
        ABSTAIN: A vote that counts toward neither the quorum nor the threshold.
    """

    APPROVE = "approve"
    REJECT = "reject"
    ABSTAIN = "abstain"

    if TYPE_CHECKING:  # type checkers read the default from here, not from the metaclass

        def __new__(cls, value: object = "abstain") -> Self: ...  # noqa: D102


VOTE_VALUES: Final = {str(value): value for value in VoteValue}
"""The vote values by their text. A lookup is much faster than calling the enumeration."""


class Decision(StrEnum):
    """The outcome of a proposal.

    Attributes:
        APPROVED: The proposal was approved. No other outcome authorizes an action.
        REJECTED: The quorum was met, but the proposal was not approved.
        NO_QUORUM: Too few voters approved or rejected, or the proposal expired. This is not a rejection.
        PENDING: The proposal has not been tallied yet.
    """

    APPROVED = "approved"
    REJECTED = "rejected"
    NO_QUORUM = "no_quorum"
    PENDING = "pending"


class ProposalStatus(StrEnum):
    """The stage of a proposal in its life cycle.

    Attributes:
        OPEN: The proposal accepts votes.
        DECIDED: The proposal has been tallied.
        EXECUTED: The proposal was approved and has been marked as executed.
        EXPIRED: The proposal expired before it was tallied.
    """

    OPEN = "open"
    DECIDED = "decided"
    EXECUTED = "executed"
    EXPIRED = "expired"


class ProposalAction(StrEnum):
    """The predefined actions of a proposal.

    A session also accepts custom action names, which are not critical by default.

    Attributes:
        QUARANTINE: Suspend an agent until it is released.
        TERMINATE: Shut an agent down. This action is critical.
        ESCALATE: Refer an incident for further review. This action is critical.
        RELEASE: End the holds on an agent.
        RESTRICT: Limit what an agent may do.
    """

    QUARANTINE = "quarantine"
    TERMINATE = "terminate"
    ESCALATE = "escalate"
    RELEASE = "release"
    RESTRICT = "restrict"

    def is_critical(self: str, target: str | None = None) -> bool:
        """Return whether the action needs a supermajority.

        For a custom action, call the method on the class: `ProposalAction.is_critical("throttle", target)`.

        Args:
            target: The target of the action, if any.

        Returns:
            True for terminate, for escalate, and for any action on the target "*".
        """
        return self in _CRITICAL_ACTIONS or target == EVERY_TARGET


_CRITICAL_ACTIONS = frozenset({"terminate", "escalate"})


@dataclass(frozen=True, slots=True)
class Vote:
    """One voter's vote on a proposal.

    Attributes:
        voter_id: The ID of the voter.
        value: The voter's choice.
        timestamp: The time of the vote, in seconds since the Unix epoch.
        reason: The voter's explanation, if any.
        hash: The hex SHA-256 of the canonical JSON of the other fields. It is computed if omitted.
    """

    voter_id: str
    value: VoteValue
    timestamp: float
    reason: str | None = None
    hash: str = ""

    def __post_init__(self) -> None:
        if not self.hash:
            object.__setattr__(self, "hash", self.compute_hash())

    def compute_hash(self) -> str:
        """Return the SHA-256 (hex) over the canonical JSON of voter_id, value, timestamp and reason."""
        fields = {
            "voter_id": self.voter_id,
            "value": str(self.value),
            "timestamp": self.timestamp,
            "reason": self.reason,
        }
        return sha256(canonical_json(fields)).hexdigest()


@dataclass(frozen=True, slots=True)
class TallyResult:
    """The vote count and the decision on a proposal.

    Weights and the threshold are floats for display; the decision is made on exact values.

    Attributes:
        proposal_id: The ID of the proposal.
        decision: The outcome of the vote.
        approve_count: The number of voters that approved.
        reject_count: The number of voters that rejected.
        abstain_count: The number of voters that abstained.
        total_voters: The number of voters in the session.
        quorum_required: The number of voters that had to approve or reject.
        quorum_met: Whether approvals plus rejections reached `quorum_required`.
        approve_weight: The total weight of the approving voters.
        reject_weight: The total weight of the rejecting voters.
        threshold_used: The share of the non-abstaining weight that had to approve, in (0, 1].
        is_critical: Whether the proposal needed the supermajority.
        hash_chain_valid: Whether the audit entries since the previous tally were intact.
    """

    proposal_id: str
    decision: Decision
    approve_count: int
    reject_count: int
    abstain_count: int
    total_voters: int
    quorum_required: int
    quorum_met: bool
    approve_weight: float
    reject_weight: float
    threshold_used: float
    is_critical: bool = False
    hash_chain_valid: bool = True

    @property
    def approved(self) -> bool:
        """Whether the proposal was approved; the only outcome that authorizes anything."""
        return self.decision is Decision.APPROVED

    @property
    def participation_rate(self) -> float:
        """The share of all voters, 0 to 1, who approved or rejected. Abstaining is not participating."""
        return (self.approve_count + self.reject_count) / self.total_voters if self.total_voters else 0.0


@dataclass(slots=True)
class Proposal:
    """A proposed action, with its votes and its outcome.

    All times are in seconds since the Unix epoch.

    Attributes:
        id: The ID of the proposal, such as `prop-0001`.
        proposer_id: The ID of the voter that made the proposal.
        action: The name of the proposed action.
        target: The target of the action, or None.
        evidence: The JSON object attached to the proposal, or None.
        status: The proposal's stage in its life cycle.
        created_at: The time at which the proposal was opened.
        decided_at: The time of the tally or expiry, or None while the proposal is open.
        expires_at: The time after which the proposal expires, or None for never.
        votes: Each voter's latest vote, in the order of the voters' first votes.
        result: The tally, or None while the proposal is open.
    """

    id: str
    proposer_id: str
    action: str
    target: str | None = None
    evidence: dict[str, Any] | None = None
    status: ProposalStatus = ProposalStatus.OPEN
    created_at: float = 0.0
    decided_at: float | None = None
    expires_at: float | None = None
    votes: dict[str, Vote] = field(default_factory=dict)
    result: TallyResult | None = None

    @property
    def is_critical(self) -> bool:
        """Whether the proposal's action or target always requires a supermajority, regardless of configuration.

        The session's `critical_actions` are not considered.
        """
        return ProposalAction.is_critical(self.action, self.target)


@dataclass(slots=True)
class AuditEntry:
    """One event in the hash-chained audit log of a voting session.

    Attributes:
        sequence: The position in the audit log, starting at 0.
        event_type: The kind of event: "propose", "vote", "tally", "expired" or "execute".
        proposal_id: The ID of the affected proposal, or None.
        actor_id: The ID of the voter that caused the event, or None.
        data: The details of the event, as a JSON object.
        timestamp: The time of the event, in seconds since the Unix epoch.
        prev_hash: The hash of the previous entry, or "" for the first entry.
        hash: The hex SHA-256 of the canonical JSON of all other fields.
    """

    sequence: int
    event_type: str
    proposal_id: str | None
    actor_id: str | None
    data: dict[str, Any]
    timestamp: float
    prev_hash: str = ""
    hash: str = ""

    def compute_hash(self, prev_hash: str = "") -> str:
        """Compute the hash that this entry must have.

        Args:
            prev_hash: The verified hash of the previous entry, or "" for the first entry. The entry's own `prev_hash`
                field is ignored.

        Returns:
            The SHA-256 in hex.

        Raises:
            CanonicalJSONError: A field has no canonical JSON form.
        """
        fields = {name: getattr(self, name) for name in AuditEntry.__slots__ if name != "hash"}
        return sha256(canonical_json({**fields, "prev_hash": prev_hash})).hexdigest()
