"""The client of the sidecar's native API, and the messages that the client and the sidecar exchange.

The docstrings of the messages are published in the sidecar's OpenAPI document.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections import OrderedDict
from enum import StrEnum
from http import HTTPStatus
from typing import Annotated, Any, Final, Literal, TypeVar
from urllib.parse import urlencode

import msgspec
from msgspec import Meta, Raw, Struct, structs

from agent_consensus.calls import CallStatusUnknownError, ToolCall, UnknownTranscriptError
from agent_consensus.formats.transcripts import EMPTY_HEAD, Transcript, TranscriptEntry, limited
from replication._util.addresses import UNIX, is_address, unix_socket_path
from replication._util.codec import decode
from replication._util.http_client import REQUEST_HEADERS, fetch, tls_context
from replication._util.limits import MAX_RESPONSE_BYTES
from replication.errors import (
    CallerError,
    InvalidToolCallError,
    PermitDeniedError,
    PermitError,
    PermitPendingError,
    PermitUnavailableError,
    ReplicationError,
)
from replication.gate.gate import AgentStatus, GateResult
from replication.schema.permits import Permit

T = TypeVar("T")

MAX_WAIT_SECONDS: Final = 50
"""The longest time for which one request can wait for approvers. Many HTTP clients give up after 60 seconds."""

REQUEST_SECONDS: Final = 55.0
"""The time within which the sidecar responds to a request for a permit."""

STATUS_SECONDS: Final = 10.0
"""The time within which the sidecar responds to a request for an agent's status."""

MAX_SENT_HEADS: Final = 4096
"""The number of transcripts that the client remembers having sent to the sidecar."""

_TRANSIT_SECONDS: Final = 2.0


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
    conversation: Annotated[str, Meta(description="An ID of the conversation, by which a retry finds the call.")] = ""
    idempotency_key: Annotated[str, Meta(description="An ID of the call, by which a retry finds the call.")] = ""
    identity: Annotated[
        str, Meta(description="A digest that identifies the call instead of the arguments. See status 422.")
    ] = ""
    audience: Annotated[str | None, Meta(description="The enforcement point that will redeem the permit.")] = None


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
    messages: Annotated[
        list[dict[str, Any]] | None,
        Meta(description="The conversation so far, in the OpenAI chat format. Every voter can read it."),
    ] = None
    tools: Annotated[
        list[dict[str, Any]] | None, Meta(description="The tool declarations in the OpenAI format, with `messages`.")
    ] = None
    transcript: Annotated[
        TranscriptIncrement | None, Meta(description="The conversation in increments, instead of `messages`.")
    ] = None


class RedeemBody(CallBody, frozen=True, kw_only=True):
    """A tool call with its permit. Exactly one of `arguments` and `encoded_arguments` is required."""

    permit: Annotated[str, Meta(description="A permit whose audience is this sidecar.")]


class Allowed(Struct, frozen=True, omit_defaults=True):
    """The tool may run once, now, with the arguments of the request."""

    outcome: Literal["allowed"]
    permit: Annotated[str, Meta(description="The signed permit. Keep the text unchanged.")]
    warning: Annotated[str, Meta(description="Present if only shadow mode allowed the call. Log it.")] = ""


class Replaced(Struct, frozen=True):
    """The arguments of the request must not run. The permit is for those of an earlier request with this `identity`."""

    outcome: Literal["replaced"]
    permit: Annotated[str, Meta(description="The signed permit. The tool may run once, now, with its arguments.")]


class Refusal(Struct, frozen=True):
    """The tool must not run."""

    outcome: Outcome
    code: Annotated[str, Meta(description="The stable error code.")]
    message: Annotated[str, Meta(description="An explanation for the model. It contains no argument values.")]
    reasons: Annotated[dict[str, str], Meta(description="The reason of each voter or approver.")]
    proposal_id: Annotated[str, Meta(description="The proposal on which approvers vote. It is empty while queued.")]
    idempotency_key: Annotated[str, Meta(description="The key to send when retrying a pending call, if any.")]


class SidecarEnforcer:
    """A proxy for the `PermitEnforcer` in this host's sidecar, with the same methods. The sidecar is trusted.

    Args:
        address: The sidecar's address, as `HOST:PORT` or `unix:PATH`.
        token: A token from `acp sidecar token`, or None if the listener fixes the agent's name.

    Raises:
        CallerError: The address or the token is malformed.
    """

    def __init__(self, address: str, token: str | None = None) -> None:
        # Imported here because it takes about 0.1 s, and clients that use gRPC do not need it.
        import httpx2

        socket_path = unix_socket_path(address) if address.startswith(UNIX) else None
        if not socket_path and not is_address(address):
            raise CallerError(f"{address!r:.200} is not a valid sidecar address. Use HOST:PORT or unix:PATH.")
        if token is not None and not re.fullmatch(r"\w+", token, re.ASCII):
            raise CallerError("The sidecar token is malformed. Use the output of acp sidecar token AGENT.")
        self._address = address
        self._sent_heads = OrderedDict[str, None]()
        self._url = f"http://{'localhost' if socket_path else address}"
        self._headers = {**REQUEST_HEADERS, "Content-Type": "application/json"}
        if token is not None:
            self._headers["Authorization"] = f"Bearer {token}"
        # Use a new connection for each call, so that a call never fails because the sidecar closed an idle one.
        limits = httpx2.Limits(max_connections=None, max_keepalive_connections=0)
        self._transport = httpx2.AsyncHTTPTransport(tls_context(uses_tls=False), uds=socket_path, limits=limits)

    async def check(self, agent: str) -> GateResult:
        """Return the status of an agent. If the sidecar does not provide it, the result blocks the agent."""
        try:
            query = urlencode({"agent": agent}, errors="backslashreplace")
            return self._decode(await self._exchange(f"/v1/status?{query}", None, STATUS_SECONDS), GateResult)
        except PermitError as error:
            return GateResult(agent, AgentStatus.UNVERIFIABLE, f"the agent's status cannot be verified: {error}")

    async def admit(self, call: ToolCall, wait_seconds: float = 0) -> Permit:
        """Request a permit, and wait up to `wait_seconds` for approvers.

        Raises:
            PermitError: The tool must not run.
        """
        deadline = time.monotonic() + wait_seconds
        body = PermitBody(**_fields_of(call))
        while True:
            seconds = min(max(deadline - time.monotonic(), 0), MAX_WAIT_SECONDS)
            reply = await self._request_permit(structs.replace(body, wait_seconds=seconds), call.transcript)
            if reply[0] != HTTPStatus.CONFLICT or time.monotonic() >= deadline:
                return self._permit_in(reply)
            body = structs.replace(body, idempotency_key=self._parse(reply[1], Refusal).idempotency_key)

    async def withdraw(self, call: ToolCall) -> None:
        """Withdraw a call if it is pending.

        Raises:
            PermitError: The sidecar did not confirm the withdrawal.
        """
        self._decode(await self._exchange("/v1/withdraw", CallBody(**_fields_of(call)), REQUEST_SECONDS), Raw)

    async def redeem(self, call: ToolCall, permit: str) -> Permit:
        """Verify and use up a permit whose audience is the sidecar.

        Raises:
            PermitError: The tool must not run.
        """
        body = RedeemBody(permit=permit, **_fields_of(call))
        return self._permit_in(await self._exchange("/v1/redeem", body, REQUEST_SECONDS))

    async def close(self) -> None:
        """Close the connections to the sidecar."""
        await self._transport.aclose()

    async def _request_permit(self, body: PermitBody, transcript: Transcript | None) -> tuple[int, bytes]:
        """Send a request with the entries that the sidecar lacks, or with all entries if it has lost the others."""
        if transcript is None:
            return await self._exchange("/v1/permit", body, REQUEST_SECONDS)
        transcript = limited(transcript)
        for base in (transcript.longest_prefix(self._sent_heads.__contains__), Transcript()):
            increment = TranscriptIncrement(base=base.head, entries=transcript.since(len(base)))
            status, raw = await self._exchange(
                "/v1/permit", structs.replace(body, transcript=increment), REQUEST_SECONDS
            )
            if status != HTTPStatus.BAD_REQUEST or self._parse(raw, Refusal).code != UnknownTranscriptError.reason:
                break
        self._sent_heads[transcript.head] = None
        self._sent_heads.move_to_end(transcript.head)
        if len(self._sent_heads) > MAX_SENT_HEADS:
            self._sent_heads.popitem(last=False)
        return status, raw

    async def _exchange(self, target: str, body: CallBody | None, seconds: float) -> tuple[int, bytes]:
        """Send one request, and return the status and body of the response."""
        import httpx2

        try:
            content = None if body is None else msgspec.json.encode(body)
        except (TypeError, UnicodeError):
            raise InvalidToolCallError("the call's names and keys must be valid Unicode text") from None
        method = "GET" if body is None else "POST"
        try:
            request = httpx2.Request(method, self._url + target, headers=self._headers, content=content)
            async with asyncio.timeout(seconds + _TRANSIT_SECONDS):
                response, raw = await fetch(self._transport, request, MAX_RESPONSE_BYTES)
        except (OSError, httpx2.TransportError, httpx2.InvalidURL) as error:
            raise self._failure(str(error) or type(error).__name__) from error
        return response.status_code, raw

    def _permit_in(self, reply: tuple[int, bytes]) -> Permit:
        status, raw = reply
        is_replaced = status == HTTPStatus.UNPROCESSABLE_ENTITY
        text = self._parse(raw, Replaced).permit if is_replaced else self._decode(reply, Allowed).permit
        try:
            return decode(text.encode(), Permit)
        except ReplicationError as error:
            raise self._failure("the response has no valid permit") from error

    def _decode(self, reply: tuple[int, bytes], kind: type[T]) -> T:
        """Return the body of a successful response, or raise the error that the response reports."""
        status, raw = reply
        if status == HTTPStatus.OK:
            return self._parse(raw, kind)
        refusal = self._parse(raw, Refusal)
        is_unknown = refusal.code == CallStatusUnknownError.reason
        error_class = CallStatusUnknownError if is_unknown else ERROR_CLASSES[refusal.outcome]
        error = error_class(refusal.message, reasons=refusal.reasons, proposal_id=refusal.proposal_id)
        if isinstance(error, PermitPendingError):
            error.idempotency_key = refusal.idempotency_key
        raise error

    def _parse(self, raw: bytes, kind: type[T]) -> T:
        try:
            return msgspec.json.decode(raw, type=kind)
        except (msgspec.DecodeError, RecursionError) as error:
            raise self._failure("the response is not from a sidecar") from error

    def _failure(self, problem: str) -> PermitUnavailableError:
        return PermitUnavailableError(
            f"the request to the sidecar at {self._address} failed ({problem}). Check that acp sidecar is running."
        )


def _fields_of(call: ToolCall) -> dict[str, Any]:
    """Return a call as the fields of a `CallBody`. The sidecar, not the caller, sets `fixed_parts`."""
    if not call.agent:  # The sidecar would substitute the caller's name.
        raise InvalidToolCallError("the agent name must not be empty")
    return {
        "agent": call.agent,
        "tool": call.tool,
        "encoded_arguments": call.arguments.decode(),
        "encoded_context": None if call.context == b"{}" else call.context.decode(),
        "conversation": call.conversation,
        "idempotency_key": call.idempotency_key,
        "identity": call.identity,
        "audience": call.audience,
    }
