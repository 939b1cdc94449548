"""Behavior that the MCP proxy and the MCP server integration share. This module does not need the MCP SDK.

Both sit on the server's side of the protocol, where they can neither pause nor end the agent's run. They report every
refusal in a response, and a call that needs a review returns "pending" before the client times out. The model must then
repeat the call to use the approval. `CallWaiter` does that waiting, and keeps a call pending between the attempts.

A tool that has started must not be repeated, so a call inside it, or its request for input, is never left pending.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any, Final, TypeVar

from agent_consensus.calls import ToolCall
from agent_consensus.client import PermitClient
from agent_consensus.collection.content import mcp_result, untrusted
from agent_consensus.errors import (
    AgentBlockedError,
    InvalidToolCallError,
    PermitDeniedError,
    PermitError,
    PermitPendingError,
    PermitUnavailableError,
)
from agent_consensus.formats.transcripts import TranscriptEntry
from agent_consensus.integrations._collector import Collector
from agent_consensus.integrations._common import Enforcement
from agent_consensus.protocol import outcome_of
from agent_consensus.results import AgentStatus, GateResult, Permit

logger = logging.getLogger(__name__)

K = TypeVar("K")
V = TypeVar("V")

DEFAULT_WAIT_SECONDS: Final = 25.0
"""How long a request waits for approvers. Most MCP clients time out after 60 seconds, and some after 30."""

POLL_SECONDS: Final = 1.0
"""The interval between two lookups of a pending call, and between two progress notifications."""

WITHDRAW_TIMEOUT_SECONDS: Final = 1.5
"""The longest wait for the withdrawal of a call that its client has abandoned."""

PROGRESS_STEP: Final = 1e-6
"""The progress that each notification adds. Progress must increase, and the tool may report its own afterwards."""

MAX_REMEMBERED: Final = 1024
"""The size limit of each table whose entries a client can create."""

REFUSED_CODE: Final = -31403
"""The JSON-RPC error code of a refused request. It is outside the range that JSON-RPC and MCP reserve."""

OUTCOME_KEY: Final = "agent-consensus/outcome"
"""The key in the `_meta` of a tool result that describes why the tool did not run."""

INPUT_ARGUMENT: Final = "mcp:input"
"""The argument under which voters see the client's responses to a tool's requests for input."""

UNGATED_METHODS: Final = frozenset({"ping", "notifications/cancelled", "tasks/cancel"})
"""The methods that a blocked agent can still use. They return no data, and can only stop work."""

METHOD_PREFIX: Final = "mcp:"
"""The prefix of the tool name under which voters see a message that is not a tool call."""

CONTENT_METHODS: Final = frozenset({"tools/call", "resources/read", "prompts/get"})
"""The methods whose results a client gives to the model."""

TASK_METHODS: Final = frozenset(
    {"tasks/get", "tasks/result", "tasks/list", "tasks/cancel", "notifications/tasks", "notifications/tasks/status"}
)
"""The methods with which a server reports on a call that it runs as a task, in versions 2025-11-25 and 2026-07-28."""

ENVELOPE_KEYS: Final = frozenset(
    f"io.modelcontextprotocol/{name}" for name in ("protocolVersion", "clientInfo", "clientCapabilities", "logLevel")
)
"""The entries of `_meta` that replace the handshake since protocol version 2026-07-28."""

_ATTEMPT_KEYS: Final = frozenset({
    "progressToken", "traceparent", "tracestate", "claudecode/toolUseId", "callId", "itemId", "x-codex-turn-metadata",
})  # fmt: skip
"""The entries of `_meta` that differ for each attempt. If voters judged them, no retry could use an approval."""

_HAS_STARTED: Final = "The tool that needed it had already started, and may have had effects. Do not repeat that tool."

_TIMEOUT_REASON: Final = re.compile(r"time[ds]?[ _-]?out|deadline", re.IGNORECASE)


def call_of(method: str, params: object) -> tuple[str, object]:
    """Return the tool name and the arguments under which a transcript records a request."""
    fields = params if isinstance(params, Mapping) else {}
    if method == "tools/call":
        return str(fields.get("name")), fields.get("arguments")
    return METHOD_PREFIX + method, {name: value for name, value in fields.items() if name != "_meta"}


def meta_of(params: Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return the `_meta` of a message's parameters or result."""
    meta = (params or {}).get("_meta")
    return meta if isinstance(meta, Mapping) else {}


def request_of(params: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the `ToolCall.request` that shows a message's `_meta` to the voters.

    The client chooses the keys of `_meta`, so they go under "meta", where they cannot pose as keys that checks rely on.
    """
    meta = meta_of(params)
    judged = {key: meta[key] for key in meta.keys() - _ATTEMPT_KEYS - ENVELOPE_KEYS}
    return {"meta": judged} if judged else {}


def is_deliberate(reason: object) -> bool:
    """Return whether the reason in a `notifications/cancelled` shows that the client no longer wants the call.

    Clients send the same notification when a request times out, and the model then usually retries. Without a reason,
    the two cases cannot be distinguished. The call then stays pending, which is safe: only a retry can run it.
    """
    return isinstance(reason, str) and bool(reason) and not _TIMEOUT_REASON.search(reason[:1000])


async def require(enforcement: Enforcement, agent: str | None = None) -> GateResult:
    """Check the gate. A server cannot end its client's run, so a hold is reported like a denial.

    Raises:
        PermitDeniedError: A hold blocks the agent.
        PermitUnavailableError: The agent's status cannot be verified.
    """
    try:
        return await enforcement.arequire(agent)
    except AgentBlockedError as error:
        is_outage = error.result.status == AgentStatus.UNVERIFIABLE
        raise (PermitUnavailableError if is_outage else PermitDeniedError)(str(error)) from None


def outcome(error: PermitError) -> dict[str, Any]:
    """Return a machine-readable description of a refusal."""
    return {"outcome": outcome_of(error).value, "proposal_id": error.proposal_id, "reasons": error.reasons}


def pending_text(error: PermitPendingError) -> str:
    """Return the status of a pending call."""
    return f"The call is pending as {error.proposal_id} and needs human approval."


def refusal_text(error: PermitError) -> str:
    """Return the text that tells the model why a call did not run."""
    if isinstance(error, PermitPendingError):
        return f"{pending_text(error)} It has not run. Call again later with exactly the same arguments."
    return str(error)


def final_refusal(error: PermitError) -> PermitError:
    """Return the refusal for a step of a tool that has started. The tool may pass the text on to the model."""
    if type(error) not in (PermitDeniedError, InvalidToolCallError):  # The other errors can advise a retry.
        logger.warning("A step of a running tool has failed: %s", error)
        problem = f"a step was not allowed in time ({error.reason})"
        error = PermitDeniedError(problem, reasons=error.reasons, proposal_id=error.proposal_id)
    return type(error)(
        f"{str(error).rstrip('.')}. {_HAS_STARTED}", reasons=error.reasons, proposal_id=error.proposal_id
    )


def remember(table: dict[K, V], key: K, value: V) -> None:
    """Add an entry to a table, and drop the oldest entry if the table is full."""
    table.pop(key, None)
    table[key] = value
    if len(table) > MAX_REMEMBERED:
        del table[next(iter(table))]


class ResultRecorder:
    """Adds results to transcripts. A task's result counts as that of the call that created the task, and only once.

    Everything else about a task is untrusted text: its status, its requests for input, its error, and its result if
    the call is unknown.
    """

    def __init__(self, collector: Collector) -> None:
        self._collector = collector
        self._calls: dict[tuple[str, str], tuple[str, str]] = {}
        """The tool and the call ID of each task, by its conversation and its ID."""

    def add_response(self, conversation: str, content: Mapping[str, Any], tool: str, call_id: str) -> None:
        """Add the response to a call, which is a result, a JSON-RPC error or a new task."""
        task = content if content.get("resultType") == "task" else not content.get("content") and content.get("task")
        if isinstance(task, dict):
            remember(self._calls, (conversation, repr(task.get("taskId"))), (tool, call_id))
            self.add_report(conversation, content)
        else:
            self._collector.add_entries(conversation, lambda: mcp_result(content, tool, call_id))

    def add_report(self, conversation: str, content: Mapping[str, Any], method: str = "", params: Any = None) -> None:
        """Add the content of one of the `TASK_METHODS`, unless the transcript has it already."""
        if method == "tasks/result" and (params or {}).keys() - {"_meta"} == {"taskId"}:
            # Only the request names the task. A server could take a further key, such as "taskid", for its name.
            content = {"taskId": params["taskId"], "status": "completed", "result": content}
        self._collector.exchanges(conversation, self._entries(conversation, content))

    def _entries(self, conversation: str, task: Mapping[str, Any]) -> Iterator[TranscriptEntry]:
        times = ("lastUpdatedAt", "ttl", "ttlMs", "pollInterval", "pollIntervalMs")  # These can differ at each poll.
        omitted = {name for name in times if re.fullmatch(r"None|[0-9TZ:.+-]{1,40}", str(task.get(name)))}
        if task.get("status") == "completed" and isinstance(task.get("result"), dict):
            yield from mcp_result(task["result"], *self._calls.get((conversation, repr(task.get("taskId"))), ("", "")))
            omitted.add("result")
        yield untrusted({name: value for name, value in task.items() if name not in omitted})


class CallWaiter:
    """Waits for permits on behalf of MCP clients, which time out sooner than approvers decide.

    `PermitClient` withdraws a call when its task is canceled, but an MCP request is also canceled by a timeout. This
    class therefore polls, and lets each lookup finish. The caller withdraws a call explicitly.
    """

    def __init__(self, permits: PermitClient, wait_seconds: float) -> None:
        self._permits = permits
        self._wait_seconds = wait_seconds
        self._waiting: Counter[str] = Counter()
        self._pending: dict[str, ToolCall] = {}
        self._unclaimed: dict[str, asyncio.Task[Permit | PermitError]] = {}

    def stop_waiting(self) -> None:
        """Make every current and future `admit` return after its next lookup."""
        self._wait_seconds = 0

    async def admit(self, call: ToolCall, report: Callable[[float, str], Awaitable[None]]) -> Permit:
        """Return the redeemed permit for a call. While the call is pending, pass progress and a message to `report`.

        Raises:
            PermitError: The call must not run.
        """
        key = call.key
        self._waiting[key] += 1
        try:
            return await self._poll(call, report)
        finally:
            self._waiting -= Counter([key])

    async def withdraw(self, call: ToolCall) -> None:
        """Withdraw a pending call, unless another request is waiting for it."""
        key = call.key
        if (unclaimed := self._unclaimed.pop(key, None)) is not None:
            await asyncio.shield(unclaimed)  # This lookup may be about to create the proposal.
        if key in self._waiting or self._pending.pop(key, None) is None:
            return
        try:
            await self._permits.awithdraw_call(call)
        except PermitError as error:
            logger.warning("Cannot withdraw a pending call, which will expire instead: %s", error)

    async def withdraw_conversation(self, conversation: str) -> None:
        """Withdraw the pending calls of a conversation that has ended."""
        calls = [call for call in self._pending.values() if call.conversation == conversation]
        await asyncio.gather(*map(self.withdraw, calls))

    async def finish_lookups(self) -> None:
        """Wait for the lookups of abandoned requests. If the event loop canceled one, its call would be withdrawn."""
        await asyncio.gather(*map(asyncio.shield, self._unclaimed.values()))

    async def _poll(self, call: ToolCall, report: Callable[[float, str], Awaitable[None]]) -> Permit:
        started = time.monotonic()
        progress = 0.0
        result = await self._look_up(call)
        while isinstance(result, PermitPendingError):
            remaining = started + self._wait_seconds - time.monotonic()
            if remaining <= 0:
                break
            progress += PROGRESS_STEP
            await report(progress, pending_text(result))
            await asyncio.sleep(min(POLL_SECONDS, remaining))
            result = await self._look_up(call)
        if isinstance(result, PermitError):
            raise result
        return result

    async def _look_up(self, call: ToolCall) -> Permit | PermitError:
        """Request the permit, or take over the unfinished lookup of an abandoned request for the same call.

        A permit that nobody waited for is dropped, because the agent may have been stopped since.
        """
        lookup = self._unclaimed.pop(call.key, None)
        if lookup is None or lookup.done():
            lookup = asyncio.create_task(self._request(call))
        try:
            return await asyncio.shield(lookup)
        except asyncio.CancelledError:
            remember(self._unclaimed, call.key, lookup)
            raise

    async def _request(self, call: ToolCall) -> Permit | PermitError:
        key = call.key
        remember(self._pending, key, call)
        try:
            permit = await self._permits.aadmit(call, 0)
        except (PermitPendingError, PermitUnavailableError) as error:
            return error
        except PermitError as error:
            self._pending.pop(key, None)
            return error
        self._pending.pop(key, None)
        return permit
