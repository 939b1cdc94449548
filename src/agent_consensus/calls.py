"""A tool call as an enforcement point receives it, and the errors that refuse one."""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from typing import Final, TypeVar

from msgspec import Struct, json

from agent_consensus.errors import (
    AlreadyResumedError,
    CallStatusUnknownError,
    InvalidToolCallError,
    PermitDeniedError,
    PermitError,
    PermitPendingError,
    PermitUnavailableError,
    ReviewExpiredError,
)
from agent_consensus.formats.escape import concat
from agent_consensus.formats.names import decode_name
from agent_consensus.formats.transcripts import Transcript

E = TypeVar("E", bound=PermitError)


NOT_APPROVED_IN_TIME: Final = "nobody approved this in time"

_PHRASES: dict[type[PermitError], str] = {
    PermitDeniedError: "{agent} may not call {tool}",
    ReviewExpiredError: "{agent} may not call {tool}",
    AlreadyResumedError: "the call of {tool} by {agent} was already resumed",
    PermitPendingError: "the call of {tool} by {agent} is waiting for human approval",
    PermitUnavailableError: "no decision is available on the call of {tool} by {agent}",
    CallStatusUnknownError: "the status of the pending call of {tool} by {agent} is unknown",
    InvalidToolCallError: "the call of {tool} by {agent} is invalid",
}


class ToolCall(Struct, frozen=True, kw_only=True):
    """A tool call for which a permit is requested.

    Attributes:
        agent: The name of the calling agent.
        tool: The qualified name of the tool, of any length. Only the enforcer shortens it, with `tool_name`.
        arguments: The arguments, from `agent_consensus.values.encode_arguments`.
        context: The canonical JSON of an object that describes the agent's run. Voters and approvers judge it, so it
            is part of the call's identity and must not change between retries.
        request: The canonical JSON of an object with what a gateway or an MCP client reports about the call.
            It is part of the call's identity too. Rules can read it, but it gives no value a trusted origin.
        conversation: The conversation to which the call belongs.
        idempotency_key: The caller's name for the call. Without a key or a conversation, every request is a new call.
        fixed_parts: The number of leading parts of `agent` that the agent could not choose. In `crew/writer`, 1 means
            that only `crew` is certain.
        identity: A digest that identifies the call in place of `arguments`, for tools that generate some of their
            arguments again on each attempt. A retry then gets the permit for the arguments of the first attempt,
            and the caller must run those arguments or none.
        step: An ID of the point in a run that makes the call. It is the same in each resume of that run, and differs
            when the model repeats the call. A step whose review has ended starts no other review.
        transcript: The conversation that led to the call, or None if it is unknown. Voters judge it, but it is not
            part of the call's identity, because a retry has a longer transcript.
        can_confirm: Whether the caller is an application, which can ask its user. Otherwise approvers decide.
        shown_context: If `context` has credentials, its form without them, which identifies the call in its place. An
            application can then resume the call with the masked context of its `PendingCall`.
    """

    agent: str
    tool: str
    arguments: bytes
    context: bytes = b"{}"
    request: bytes = b"{}"
    conversation: str = ""
    idempotency_key: str = ""
    fixed_parts: int = 1
    identity: str = ""
    step: str = ""
    transcript: Transcript | None = None
    can_confirm: bool = False
    shown_context: bytes = b""

    @property
    def is_resumable(self) -> bool:
        """Whether a later request can refer to this call."""
        return bool(self.conversation or self.idempotency_key)

    @property
    def key(self) -> str:
        """A digest that is the same for all retries of this call, within one enforcement point."""
        names = (self.agent, self.tool, self.conversation, self.idempotency_key, self.identity)
        encoded_names = [name.encode(errors="surrogatepass") for name in names]
        context = self.shown_context or self.context
        fields = encoded_names, self.fixed_parts, context, self.request, None if self.identity else self.arguments
        return sha256(json.encode(fields)).hexdigest()


def permit_error(
    kind: type[E],
    agent: str,
    tool: str,
    detail: object,
    *,
    reasons: Mapping[str, str] | None = None,
    proposal_id: str = "",
) -> E:
    """Create the error that explains why a tool call must not run."""
    phrase = _PHRASES[kind].format(agent=decode_name(f"{agent!s:.256}"), tool=f"{tool!s:.256}")
    message = concat(phrase, ": ", detail if isinstance(detail, str) else str(detail))
    return kind(str(message), reasons=reasons, proposal_id=proposal_id)
