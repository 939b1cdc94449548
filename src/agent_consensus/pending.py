"""A tool call that went to review, as its application sees it."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Final, Literal

from msgspec import Struct

CallStatus = Literal["pending", "approved", "denied", "expired"]

MAX_USER_LENGTH: Final = 128
"""The maximum length of the name of a user who confirms a call."""


class CallFinding(Struct, frozen=True):
    """One objection to a pending call. An attacker may have written its `value`."""

    check: str
    reason: str
    argument: str
    value: str
    source: str


class PendingCall(Struct, frozen=True, kw_only=True):
    """A tool call that went to review, and that its application has not yet resumed to its end or withdrawn.

    This record authorizes nothing, whatever its status. Only a repeated request for the permit lets the tool run.
    """

    id: str
    """The digest of the call's permit request."""
    status: CallStatus
    """The last known result: `pending`, `approved` (also if confirmed), `denied`, or `expired` without a decision."""
    agent: str
    """The agent that made the call."""
    tool: str
    """The name of the tool."""
    arguments: dict[str, Any]
    """The arguments as approvers see them. Secrets are masked, and values that JSON lacks are in their tagged form."""
    context: dict[str, Any]
    """The context of the call, with its secrets masked."""
    conversation: str
    """The conversation of the call, such as LangGraph's `thread_id`, or an empty string."""
    idempotency_key: str
    """The key of the call, or an empty string. It is generated if the call had neither a conversation nor a key."""
    step: str
    """The integration's ID for the point at which the run paused."""
    findings: tuple[CallFinding, ...]
    """The findings that at least f + 1 voters signed. Each has a `check`, `reason`, `argument`, `value` and `source`.

    They can quote untrusted text, so do not pass them to a model.
    """
    deadline: datetime
    """The time at which the review expires, in UTC."""
    proposal_id: str
    """The ID for `acp approve`, or an empty string until the voters have received the call."""
    url: str
    """The call's page in the console, or empty. It needs a proposal ID, and `acp dev` or `acp sidecar --console`."""
    needs_confirmation: bool = False
    """Whether the call waits for your user instead of approvers. Pass the user's answer to `confirm` or `withdraw`."""
    text: str = ""
    """Lines of plain text for your user. For a confirmation, they show the whole call and where its values came from.

    An attacker may have written the values, so never render the text as HTML or Markdown, or pass it to a model.
    """
