"""TODO: describe this module (split from ledger/validate.py)."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

from replication.ledger.state import Recorded


class Reason(StrEnum):
    """Why a command, or one item of it, had no effect. Only DUPLICATE counts as success: the first one took effect."""

    DUPLICATE = "DUPLICATE"
    EPOCH_OVER = "EPOCH_OVER"
    UNKNOWN_ACTION = "UNKNOWN_ACTION"
    PROPOSAL_TOO_OLD = "PROPOSAL_TOO_OLD"
    PROPOSAL_TOO_NEW = "PROPOSAL_TOO_NEW"
    TOO_MANY_PROPOSALS = "TOO_MANY_PROPOSALS"
    RECORD_GROWS_TOO_FAST = "RECORD_GROWS_TOO_FAST"
    REQUEST_ID_REUSED = "REQUEST_ID_REUSED"
    TARGET_LOCKED = "TARGET_LOCKED"
    TOO_MANY_RESTRICTIONS = "TOO_MANY_RESTRICTIONS"
    SEEN_TOO_HIGH = "SEEN_TOO_HIGH"
    EARLY_VOTE_MISSED = "EARLY_VOTE_MISSED"
    REASON_REQUIRED = "REASON_REQUIRED"
    UNKNOWN_PROPOSAL = "UNKNOWN_PROPOSAL"
    PROPOSAL_NOT_OPEN = "PROPOSAL_NOT_OPEN"
    PROPOSAL_EXPIRED = "PROPOSAL_EXPIRED"
    ALREADY_VOTED = "ALREADY_VOTED"
    REVISION_OUT_OF_ORDER = "REVISION_OUT_OF_ORDER"
    NOT_PROPOSER = "NOT_PROPOSER"
    NOT_APPROVED = "NOT_APPROVED"
    ALREADY_EXECUTED = "ALREADY_EXECUTED"
    TOO_MANY_RECEIPTS = "TOO_MANY_RECEIPTS"
    VIEW_RECORDED = "VIEW_RECORDED"
    GOVERNANCE_REFUSED = "GOVERNANCE_REFUSED"
    REJOIN_REFUSED = "REJOIN_REFUSED"
    UNKNOWN_DEVICE = "UNKNOWN_DEVICE"
    DEVICE_REFUSED = "DEVICE_REFUSED"
    VERDICTS_OUT_OF_ORDER = "VERDICTS_OUT_OF_ORDER"
    UNFORESEEN = "UNFORESEEN"


class Outcome(Struct, frozen=True):
    """What became of a command, or of one item of it.

    `reason` is empty for what took effect, else a `Reason`; `message` says the same for an approver. `proposal_id` is
    empty, and `entry` -1, where there is none.
    """

    accepted: bool
    reason: str = ""
    message: str = ""
    proposal_id: str = ""
    entry: int = -1


class CheckResult(Struct, frozen=True):
    """What the rules say about one item in a given state.

    `outcome` is None if it would take effect. `final` means that it need not be judged again, and may be dropped.
    `contradicts` is the recorded vote with which this one proves its voter faulty, unless that is proven already.
    """

    outcome: Outcome | None = None
    final: bool = False
    contradicts: Recorded | None = None

    @property
    def has_effect(self) -> bool:
        """Whether ordering it now would leave an entry."""
        return self.outcome is None or self.contradicts is not None

    @property
    def is_void(self) -> bool:
        """Whether ordering it can never do anything."""
        return self.final and self.contradicts is None


TAKES_EFFECT: Final = CheckResult()


def refused(reason: Reason, message: str, proposal_id: str = "", entry: int = -1) -> Outcome:
    """The outcome of an item that has no effect. `message` tells an approver what happened, why, and what to do."""
    return Outcome(False, reason.value, message, proposal_id, entry)


def _final(reason: Reason, message: str, proposal_id: str = "", entry: int = -1) -> CheckResult:
    """A refusal that waiting does not change."""
    return CheckResult(refused(reason, message, proposal_id, entry), final=True)


def _repeated(what: str, proposal_id: str, entry: int) -> CheckResult:
    message = f"{what} is on record already"
    return CheckResult(Outcome(True, Reason.DUPLICATE.value, message, proposal_id, entry), final=True)


def _later(reason: Reason, message: str, proposal_id: str = "") -> CheckResult:
    """A refusal that a later block may lift."""
    return CheckResult(refused(reason, message, proposal_id))


def _unknown(digest: str) -> CheckResult:
    # §8: not final, since a vote can overtake its proposal.
    return _later(Reason.UNKNOWN_PROPOSAL, f"no proposal {digest} is on record; it may still come")


DETERMINISTIC_ERRORS: Final = (ValueError, TypeError, ArithmeticError, LookupError, AttributeError)
"""Exceptions that a bug in the rules would raise on every node alike, and that become refusals (§17.1). Those that
depend on the machine, such as MemoryError, must not: nodes would disagree about the block.
"""


def unforeseen(error: Exception) -> str:
    """The message for a command over which the rules have raised an exception."""
    return f"the rules have no answer to this, which is a fault of theirs, please report it: {error!r:.200}"
