"""The messages and the bounds of the sidecar's HTTP API, which clients in every language rely on.

A release may add optional fields, and never removes or changes one. The docstrings of the messages are published in the
sidecar's OpenAPI document.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct

from agent_consensus.errors import (
    AlreadyResumedError,
    InvalidToolCallError,
    PermitDeniedError,
    PermitError,
    PermitPendingError,
    PermitUnavailableError,
)
from agent_consensus.formats.tools import MAX_REQUEST_BYTES
from agent_consensus.formats.transcripts import EMPTY_HEAD, MAX_TRANSCRIPT_BYTES, TranscriptEntry
from agent_consensus.pending import MAX_USER_LENGTH, PendingCall

ADDRESS_VARIABLE: Final = "ACP_SIDECAR"
TOKEN_VARIABLE: Final = "ACP_SIDECAR_TOKEN"  # noqa: S105  # the name of a variable

AGENT_HEADER: Final = "X-Agent-Id"
"""The header in which a gateway names the agent, or in which an agent names one of its sub-agents."""

MAX_KEY_LENGTH: Final = 1024
"""The maximum number of characters in each ID that a client sends with a call.

These are the fields `conversation`, `idempotency_key`, `identity` and `step` of `PermitBody`. A *step* is the point at
which a run has paused for an approval.
"""

MAX_REPORTED_KINDS: Final = 64
"""How many kinds of unrecognized messages and tool declarations a response lists, or a client logs, at most."""

MAX_BODY_BYTES: Final = 8 * 1024 * 1024
"""The maximum size of the body of an HTTP request to the sidecar.

It is far above `MAX_REQUEST_BYTES`, the limit of the permit request that the voters receive, because the body also has
the conversation, and because long strings in the arguments reach the voters only as digests.
"""

assert MAX_TRANSCRIPT_BYTES + MAX_REQUEST_BYTES < MAX_BODY_BYTES, "a body must fit a call with its whole transcript"

MAX_LIST_BYTES: Final = 16 * 2**20
"""The size at which the sidecar cuts off a list of pending calls, so that it fits into `MAX_RESPONSE_BYTES`."""

MAX_RESPONSE_BYTES: Final = MAX_LIST_BYTES + 2**20
"""The largest response that a client reads. It fits a full list of calls with the headers."""

WAIT_STEP_SECONDS: Final = 10.0
"""How long a client waits for approvers in one request. Between requests, it logs any new proposal for the call."""

MAX_WAIT_SECONDS: Final = 50
"""The longest time for which one request can wait for approvers. Many HTTP clients give up after 60 seconds."""

REQUEST_SECONDS: Final = 55.0
"""The time within which the sidecar responds to a request for a permit."""

assert WAIT_STEP_SECONDS <= MAX_WAIT_SECONDS < REQUEST_SECONDS, "the sidecar must accept a client's wait, and finish it"

STATUS_SECONDS: Final = 10.0
"""The time within which the sidecar responds to a request for an agent's status."""

IDLE_SECONDS: Final = 120.0
"""The time for which an idle connection is reused. A firewall can drop an older one without telling either side."""

KEEP_ALIVE_SECONDS: Final = 3600
"""How long the sidecar keeps an idle, authenticated connection open.

A gateway should time out first, because a request fails if the sidecar closes the connection just as it is reused.
"""

assert IDLE_SECONDS < KEEP_ALIVE_SECONDS, "a client must not reuse a connection that the sidecar is closing"


class Outcome(StrEnum):
    """The reason why a tool must not run."""

    DENIED = "denied"
    PENDING = "pending"
    UNAVAILABLE = "unavailable"
    INVALID = "invalid"


ERROR_CLASSES: Final[dict[Outcome, type[PermitError]]] = {
    Outcome.DENIED: PermitDeniedError,
    Outcome.PENDING: PermitPendingError,
    Outcome.UNAVAILABLE: PermitUnavailableError,
    Outcome.INVALID: InvalidToolCallError,
}


def outcome_of(error: PermitError) -> Outcome:
    """Return which of the four outcomes other than a permit an error reports."""
    if isinstance(error, AlreadyResumedError):
        return Outcome.DENIED
    return next((outcome for outcome, kind in ERROR_CLASSES.items() if isinstance(error, kind)), Outcome.UNAVAILABLE)


# The sidecar converts `messages` and `tools` into a transcript, the record of the conversation that the voters read.
# In place of an item that it does not recognize, it writes a *gap*, an entry that says that content is missing.
_Unrecognized = Annotated[
    list[str], Meta(description="The kinds of items in `messages` and `tools` that became gaps. Log each kind once.")
]


class CallBody(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A tool call. Exactly one of `arguments` and `encoded_arguments` is required."""

    tool: Annotated[str, Meta(min_length=1, description="The qualified name of the tool.")]
    arguments: Annotated[dict[str, Any] | None, Meta(description="The values that the tool will receive.")] = None
    encoded_arguments: Annotated[
        str | None, Meta(description="The arguments as the text of a permit request, for values that JSON lacks.")
    ] = None
    agent: Annotated[str, Meta(description="The full name of the caller or a sub-agent. Default: the caller.")] = ""
    context: Annotated[
        dict[str, Any], Meta(description="Information for policies. It is part of the call's identity.")
    ] = {}
    encoded_context: Annotated[str | None, Meta(description="The context as the text of a permit request.")] = None
    request: Annotated[
        dict[str, Any],
        Meta(description="What a third party reports about the call. Unlike `context`, it gives no trusted origin."),
    ] = {}
    conversation: Annotated[str, Meta(description="An ID of the conversation, by which a retry finds the call.")] = ""
    idempotency_key: Annotated[str, Meta(description="An ID of the call, by which a retry finds the call.")] = ""
    identity: Annotated[
        str, Meta(description="A digest that identifies the call instead of the arguments. See status 422.")
    ] = ""


# The *head* of a transcript is a hash that covers all its entries, so it can stand for them in a later request.
class TranscriptIncrement(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A transcript, as the entries that follow an earlier transcript of the same caller."""

    base: Annotated[
        str,
        Meta(
            pattern=r"^[0-9a-f]{64}$",
            description="The head of the earlier transcript, which is the `transcript` of its permit request. If the "
            "sidecar lacks it, the status is 400 and the code is TRANSCRIPT_UNKNOWN. Default: the empty transcript.",
        ),
    ] = EMPTY_HEAD
    entries: Annotated[list[TranscriptEntry], Meta(description="The new entries, oldest first.")]


class PermitBody(CallBody, frozen=True, kw_only=True):
    """A request for a permit. Exactly one of `arguments` and `encoded_arguments` is required."""

    wait_seconds: Annotated[float, Meta(ge=0, le=MAX_WAIT_SECONDS, description="The time to wait for approvers.")] = 0
    step: Annotated[
        str,
        Meta(
            description="An ID that all resumes of one paused run share. Once a request with this ID has used an "
            "approval, the others get the code CALL_ALREADY_RESUMED instead of a new review."
        ),
    ] = ""
    messages: Annotated[
        list[Any] | dict[str, Any] | None,
        Meta(
            description="The conversation so far in the format of OpenAI, Anthropic or Gemini, as a list of messages "
            "or as the request to the model. Every voter can read it."
        ),
    ] = None
    tools: Annotated[
        list[dict[str, Any]] | None,
        Meta(description='The tool declarations, with `messages`. Add `"mcp": true` to an MCP tool.'),
    ] = None
    transcript: Annotated[
        TranscriptIncrement | None, Meta(description="The conversation in increments, instead of `messages`.")
    ] = None
    can_confirm: Annotated[
        bool, Meta(description="Whether the caller can ask its user to confirm the call. Otherwise approvers decide.")
    ] = False


class CallQuery(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A selection of the caller's pending calls."""

    agent: Annotated[str, Meta(description="An agent, which includes its sub-agents. Default: the caller.")] = ""
    conversation: Annotated[str | None, Meta(description="The ID of a conversation. Default: all.")] = None
    wait_seconds: Annotated[float, Meta(ge=0, le=MAX_WAIT_SECONDS, description="The time to wait for a decision.")] = 0


class CallReference(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One of the caller's pending calls."""

    id: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}$", description="The `id` of the pending call.")]
    agent: Annotated[str, Meta(description="The agent of the call. Default: the caller.")] = ""


class Confirmation(CallReference, frozen=True, kw_only=True):
    """The consent of the application's user to one pending call."""

    by: Annotated[str, Meta(max_length=MAX_USER_LENGTH, description="The name of the user, which the voters log.")]


class CallList(Struct, frozen=True):
    """The selected calls. None of them may run without a permit, whatever its status."""

    calls: list[PendingCall]


class Allowed(Struct, frozen=True, omit_defaults=True):
    """The tool may run once, now, with the arguments of the request."""

    outcome: Literal["allowed"]
    permit: Annotated[str, Meta(description="The signed permit. Keep the text unchanged.")]
    warning: Annotated[str, Meta(description="Present if only shadow mode allowed the call. Log it.")] = ""
    unrecognized: _Unrecognized = []


class Replaced(Struct, frozen=True):
    """The arguments of the request must not run. The permit is for those of an earlier request with this `identity`."""

    outcome: Literal["replaced"]
    permit: Annotated[str, Meta(description="The signed permit, in which secrets are masked.")]
    encoded_arguments: Annotated[str, Meta(description="The arguments with which the tool may run once, now.")]


class Refusal(Struct, frozen=True, omit_defaults=True):
    """The tool must not run."""

    outcome: Outcome
    code: Annotated[str, Meta(description="The stable error code.")]
    message: Annotated[str, Meta(description="An explanation for the model. It contains no argument values.")]
    reasons: Annotated[dict[str, str], Meta(description="The reason of each voter or approver.")]
    proposal_id: Annotated[str, Meta(description="The proposal on which approvers vote. It may be empty.")]
    idempotency_key: Annotated[str, Meta(description="The key to send when retrying a pending call, if any.")]
    call: Annotated[PendingCall | None, Meta(description="The call, if it is pending.")] = None
    checks: Annotated[tuple[str, ...], Meta(description="The names of the checks that objected.")] = ()
    unrecognized: _Unrecognized = []
