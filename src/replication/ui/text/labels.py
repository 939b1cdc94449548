"""The labels of outcomes and votes, which all pages and the CLI's human output share.

A tool call is allowed or denied, and any other proposal is approved or rejected. The audit log stores both alike.
"""

from __future__ import annotations

from typing import Final, Literal

Tone = Literal["good", "bad", "open", "odd"]
"""The kind of an outcome, which selects its color. The values are also CSS classes."""

_LABELS: Final[dict[str, tuple[str, Tone]]] = {
    **dict.fromkeys(("allowed", "allow", "allowed_in_review"), ("Allowed", "good")),
    "executed": ("Executed", "good"),
    **dict.fromkeys(("approved", "approve"), ("Approved", "good")),
    **dict.fromkeys(("denied", "deny", "denied_in_review"), ("Denied", "bad")),
    **dict.fromkeys(("rejected", "reject"), ("Rejected", "bad")),
    **dict.fromkeys(("pending", "open", "review"), ("Pending", "open")),
    "confirmable": ("Asked the user", "open"),
    "abstain": ("Abstained", "odd"),
    "expired": ("Expired", "odd"),
    "withdrawn": ("Withdrawn", "odd"),
    "canceled": ("Canceled", "odd"),
    "archived": ("Archived", "odd"),
    "agent_stopped": ("Agent stopped", "odd"),
    "no_quorum": ("No quorum", "odd"),
    "not_executed": ("Approved, not executed", "odd"),
    "error": ("Error", "odd"),
    "unknown": ("Unknown", "odd"),
}
_CALL_WORDS: Final = {"approve": "allow", "approved": "allowed", "reject": "deny", "rejected": "denied"}
_SHADOW_LABELS: Final = {
    "allowed": "Would allow",
    "denied": "Would deny",
    "review": "Would review",
    "confirmable": "Would ask the user",
}

TONES: Final[dict[str, Tone]] = dict(_LABELS.values())
"""The tone of each label."""


def word_for(action: str, value: str) -> str:
    """Return the word for a stored vote or decision on a proposal with this action, such as "allow" for a tool call."""
    # Importing the constant for this action would slow down `acp --help`.
    return _CALL_WORDS.get(value, str(value)) if action == "permit" else str(value)


def label(value: str, *, is_shadow: bool = False) -> str:
    """Return the label of a call's outcome, a proposal's state or a vote. Any other phrase is only capitalized."""
    text = _LABELS[value][0] if value in _LABELS else value[:1].upper() + value[1:]
    return _SHADOW_LABELS.get(value, f"{text} (shadow mode)") if is_shadow else text


def tone(value: str) -> Tone:
    """Return the tone of a call's outcome, a proposal's state or a vote."""
    return TONES.get(label(value), "odd")
