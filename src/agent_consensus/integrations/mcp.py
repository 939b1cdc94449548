"""Permits and holds for servers that are written with the MCP Python SDK.

To protect a server without changing its code, use `acp mcp proxy` instead.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import sha256
from typing import Any, Final

import anyio
from mcp import MCPError
from mcp.server.auth.middleware.auth_context import get_access_token
from mcp.server.context import CallNext, HandlerResult, ServerRequestContext
from mcp.server.mcpserver import Context, MCPServer
from mcp.server.mcpserver.exceptions import ToolError
from mcp.server.mcpserver.tools import Tool
from mcp_types import CallToolResult, TextContent

from agent_consensus.calls import ToolCall, permit_error
from agent_consensus.client import Gate, PermitClient
from agent_consensus.collection.content import declaration
from agent_consensus.errors import (
    CallerError,
    PermitDeniedError,
    PermitError,
    PermitPendingError,
    PermitUnavailableError,
)
from agent_consensus.formats.transcripts import Transcript, TranscriptEntry
from agent_consensus.integrations import _mcp
from agent_consensus.integrations._collector import convert_or_gap
from agent_consensus.integrations._common import ContextSource, Enforcement, RunningTool, unrelated_callers
from agent_consensus.integrations._internals import require_internals
from agent_consensus.integrations._mcp import WITHDRAW_TIMEOUT_SECONDS
from agent_consensus.integrations._nesting import assigned, may_pause, running
from agent_consensus.results import Permit

__all__ = ["protect_server"]

require_internals("mcp", "mcp.server.mcpserver.tools:ToolManager.call_tool")

_STATE_ARGUMENT: Final = "mcp:state"
"""The argument under which voters see the state that a tool kept from an earlier round of the same call."""

_NO_CONVERSATION: Final = (
    "The call needs human approval, and was not allowed while the request was open. It has not run, and was withdrawn "
    "because the server cannot recognize a retry. The server's operator can enable authentication, or pass "
    "conversation= to protect_server."
)

_DEPTH: Final[ContextVar[int]] = ContextVar("mcp_tool_depth", default=0)
"""The number of tools that the current task is running. It is above zero when one tool calls another."""

RequestContext = ServerRequestContext[Any, Any]


def protect_server(
    server: MCPServer,
    permits: PermitClient | Gate,
    agent: str | Callable[[RequestContext], str],
    *,
    exempt: Collection[str] = (),
    context: ContextSource | None = None,
    wait: bool | float | None = None,
    conversation: Callable[[RequestContext], str] | None = None,
    transcript: bool = True,
) -> None:
    """Make a server check the gate on every request, and request a permit before each tool runs.

    The voters see the values that the tool's function is about to receive, after validation and after resolvers have
    run. Tools that are added later are protected too. Call this function before the server starts. The server must run
    on asyncio.

    Args:
        server: The server to protect.
        permits: The client that requests permits, or a gate to enforce only holds.
        agent: The name of the calling agent, or a function that returns the name for a request. Derive the name from
            what the transport authenticated, and never from data that the client chooses.
        exempt: Glob patterns for the tools that need no permit. The server fails to start if a pattern matches no tool.
        context: Facts that the policy trusts, as a mapping of JSON values, or a function that returns them for a
            request. The same rule as for `agent` applies.
        wait: How long a request waits for approvers before it returns "pending": a number of seconds, False for not at
            all, or True for no limit. The default is 25 seconds, which is below the timeouts of common clients.
            A call that another tool makes is withdrawn after that time, because a retry would repeat that tool.
        conversation: A function that returns the conversation of a request. Only a retry in the same conversation can
            use an approval. The default is the connection, the HTTP session or the access token. The same rule as for
            `agent` applies.
        transcript: Whether voters receive the earlier calls and results of the conversation. A server never sees the
            user's messages, so the transcript begins with a gap.

    Raises:
        CallerError: An argument is invalid or would have no effect, or the server is already protected.

    Example:
        ```python
        from mcp.server.mcpserver import MCPServer

        from agent_consensus import PermitClient
        from agent_consensus.integrations.mcp import protect_server

        server = MCPServer("bank")
        protect_server(server, PermitClient(), "agent-7")
        server.run()
        ```
    """
    if any(isinstance(middleware, _ServerProtection) for middleware in server.middleware):
        raise CallerError(f"The server {server.name!r} is already protected. Call protect_server only once.")
    if conversation is not None and isinstance(permits, Gate):
        raise CallerError("conversation applies only to permits. Pass a PermitClient instead of a Gate.")
    enforcement_for = partial(Enforcement, permits, exempt=exempt, context=context, wait=wait, transcript=transcript)
    _ServerProtection(server, enforcement_for, agent, conversation).install()


@dataclass(frozen=True)
class _Lifespan:
    """The state of a server's lifespan, with an ID. Except with streamable HTTP, a lifespan is one connection."""

    state: Any
    id: str = field(default_factory=lambda: secrets.token_hex(16))


@dataclass
class _Sender:
    """The sender of the request that the current task handles."""

    enforcement: Enforcement
    request: RequestContext | None = None
    connection: str = ""
    conversation: str = ""
    call_id: str = ""
    """The request's ID in the transcript, once the request is recorded."""

    @property
    def history_key(self) -> str:
        """The key of the earlier calls, or an empty string. Two agents never share them."""
        return self.conversation and f"{self.enforcement.agent} {self.conversation}"


class _RefusedError(ToolError):
    """Carries a refusal out of the tool's function. The SDK returns the text of a `ToolError` to the client."""

    def __init__(self, error: PermitError) -> None:
        super().__init__(_mcp.refusal_text(error))
        self.error = error


class _ServerProtection:
    """The server middleware that checks the gate, together with the wrappers that request permits."""

    def __init__(
        self,
        server: MCPServer,
        enforcement_for: Callable[[str], Enforcement],
        agent: str | Callable[[RequestContext], str],
        conversation: Callable[[RequestContext], str] | None,
    ) -> None:
        self._server = server
        self._enforcement_for = enforcement_for
        self._agent = agent
        self._conversation = conversation
        self._default = enforcement_for("unknown" if callable(agent) else agent)
        self._wait_seconds = _mcp.DEFAULT_WAIT_SECONDS if self._default.wait is None else self._default.wait_seconds()
        client = self._default.client
        self._waiter = None if client is None else _mcp.CallWaiter(client, self._wait_seconds)
        self._results = _mcp.ResultRecorder(self._default.collector)
        self._caller: ContextVar[_Sender | None] = ContextVar("mcp_caller", default=None)
        self._waiting: dict[tuple[str, str], tuple[ToolCall, asyncio.Event]] = {}
        self._are_exemptions_checked = False

    def install(self) -> None:
        """Attach to the server. The SDK has no public hook between validation and a tool's function."""
        lowlevel = self._server._lowlevel_server
        manager = self._server._tool_manager
        lowlevel.lifespan = partial(self._lifespan, lowlevel.lifespan)
        manager.call_tool = self._call_tool  # type: ignore[method-assign]
        self._server.middleware.insert(0, self)

    @asynccontextmanager
    async def _lifespan(self, inner: Callable[[Any], Any], lowlevel: Any) -> AsyncIterator[_Lifespan]:
        async with inner(lowlevel) as state:
            self._check_exemptions()
            lifespan = _Lifespan(state)
            try:
                yield lifespan
            finally:
                if self._waiter is not None:
                    with anyio.move_on_after(WITHDRAW_TIMEOUT_SECONDS, shield=True):
                        await self._waiter.withdraw_conversation(lifespan.id)

    def _check_exemptions(self) -> None:
        if not self._are_exemptions_checked:
            self._default.check_exemptions(tool.name for tool in self._server._tool_manager.list_tools())
            self._are_exemptions_checked = True

    async def __call__(self, ctx: RequestContext, call_next: CallNext) -> HandlerResult:
        """Check the gate, and record the caller for the tools that the request runs."""
        connection = _connection_id(ctx)
        if isinstance(ctx.lifespan_context, _Lifespan):
            ctx = replace(ctx, lifespan_context=ctx.lifespan_context.state)
        if ctx.method == "notifications/cancelled":
            await self._cancel(connection, ctx.params or {})
        if ctx.method in _mcp.UNGATED_METHODS or ctx.method == "notifications/initialized":
            return await call_next(ctx)
        enforcement = self._enforcement_for(self._agent(ctx)) if callable(self._agent) else self._default
        try:
            await _mcp.require(enforcement)
        except PermitError as error:
            if ctx.method == "tools/call":
                return _refusal(error)
            if ctx.request_id is None:
                return None
            raise MCPError(_mcp.REFUSED_CODE, _mcp.refusal_text(error), _mcp.outcome(error)) from None
        conversation = f"custom:{name}" if self._conversation and (name := self._conversation(ctx)) else connection
        caller = _Sender(enforcement, ctx, connection, conversation)
        with assigned(self._caller, caller), assigned(_DEPTH, 0):
            result = await call_next(ctx)
            self._record(caller, ctx, result)
            return result

    def _record(self, caller: _Sender, ctx: RequestContext, result: Any) -> None:
        """Add the content that the client receives to the conversation's transcript."""
        if ctx.method in _mcp.CONTENT_METHODS:
            self._record_call(caller)
            tool, _ = _mcp.call_of(ctx.method, ctx.params)
            self._results.add_response(caller.history_key, _as_json(result), tool, caller.call_id)
        elif ctx.method in _mcp.TASK_METHODS:
            self._results.add_report(caller.history_key, _as_json(result), ctx.method, ctx.params)

    def _record_call(self, caller: _Sender) -> None:
        """Add a request to the transcript once: before its first tool runs, or else before its result."""
        if caller.request is not None and not caller.call_id:
            tool, arguments = _mcp.call_of(caller.request.method, caller.request.params)
            caller.call_id = self._default.collector.add_call(caller.history_key, tool, arguments)

    def _transcript(self) -> Transcript | None:
        caller = self._caller.get()
        tools = self._server._tool_manager.list_tools()
        declarations = (entry for tool in tools for entry in convert_or_gap(_declare, tool))
        return self._default.collector.exchanges(caller.history_key if caller else "", declarations)

    async def _cancel(self, connection: str, params: Mapping[str, Any]) -> None:
        """Withdraw the call of a request that the client canceled deliberately. The SDK cancels the handler."""
        waiting = self._waiting.pop((connection, str(params.get("requestId"))), None)
        if waiting is not None and self._waiter is not None and _mcp.is_deliberate(params.get("reason")):
            call, has_stopped = waiting
            await has_stopped.wait()
            await self._waiter.withdraw(call)

    async def _call_tool(
        self, name: str, arguments: dict[str, Any], context: Context[Any, Any], convert_result: bool = False
    ) -> Any:
        """Run a copy of a tool whose function first requests the permit."""
        self._check_exemptions()
        tool = self._server._tool_manager.get_tool(name)
        if tool is None:
            raise ToolError(f"Unknown tool: {name}")
        function = partial(self._run, tool, arguments, context)
        protected = tool.model_copy(update={"fn": function, "is_async": True})
        try:
            return await protected.run(arguments, context, convert_result=convert_result)
        except ToolError as error:
            # A nested call raises, so that the outer tool cannot mistake a refusal for a result.
            if isinstance(error.__cause__, _RefusedError) and self._is_requested(context):
                return _refusal(error.__cause__.error)
            raise

    def _is_requested(self, context: Context[Any, Any]) -> bool:
        """Return whether the client requested this call, as opposed to code in the server."""
        return context._input_params is not None and _DEPTH.get() == 0

    async def _run(self, tool: Tool, raw: dict[str, Any], context: Context[Any, Any], /, **kwargs: Any) -> Any:
        injected = {name: value for name, value in kwargs.items() if name == tool.context_kwarg}
        values = {name: value for name, value in kwargs.items() if name not in injected}
        caller = self._caller.get() or _Sender(self._default)
        enforcement = caller.enforcement
        facts = enforcement.context_for(caller.request)
        call = RunningTool(enforcement, enforcement.agent, tool.name, caller.conversation, self._transcript(), facts)
        try:
            values = await self._admit(caller, tool, values, raw, context, call)
        except PermitError as error:
            raise _RefusedError(_mcp.final_refusal(error) if _has_started(tool, context) else error) from None
        self._record_call(caller)
        with assigned(_DEPTH, _DEPTH.get() + 1), running(call):
            return await tool.fn_metadata.call_fn(tool.fn, tool.is_async, values, injected)

    async def _admit(
        self,
        caller: _Sender,
        tool: Tool,
        values: dict[str, Any],
        raw: dict[str, Any],
        context: Context[Any, Any],
        call: RunningTool,
    ) -> dict[str, Any]:
        """Return the values with which the tool may run."""
        if caller.request is None and callable(self._agent):
            raise PermitDeniedError(f"The tool {tool.name!r} was called outside a request, so its agent is unknown.")
        status = await _mcp.require(caller.enforcement)
        if not caller.enforcement.needs_permit(tool.name, status) or self._waiter is None:
            return values
        # Resolved values and input are part of the call's identity, so that an approval covers only those values.
        supplied = {name: values[name] for name in tool.resolved_params}
        if context.input_responses and not tool.resolved_params:
            responses = context.input_responses.items()
            supplied[_mcp.INPUT_ARGUMENT] = [{key: _as_json(response) for key, response in responses}]
        if context.request_state is not None and not tool.resolved_params:
            supplied[_STATE_ARGUMENT] = context.request_state
        can_retry = bool(caller.conversation) and not _has_started(tool, context)
        prepared = caller.enforcement.prepare(
            tool.name,
            values | supplied,
            raw=[raw, supplied],
            request=_mcp.request_of(caller.request.params if caller.request else None),
            conversation=caller.conversation,
            idempotency_key="" if can_retry else secrets.token_hex(16),
            transcript=call.transcript,
            context=call.context,
        )
        if status.restrictions:
            await caller.enforcement.aask_callers(prepared.call, self._wait_seconds)
        permit = await self._wait(self._waiter, caller, prepared.call)
        if any(unrelated_callers(prepared.call.agent)):  # The permit says nothing about their holds.
            status = await _mcp.require(caller.enforcement)
            if status.restriction_on(tool.name) == "deny":
                raise permit_error(PermitDeniedError, status.agent, tool.name, status.reason)
        approved = prepared.approved_values(permit)
        return {name: approved[name] for name in values}

    async def _wait(self, waiter: _mcp.CallWaiter, caller: _Sender, call: ToolCall) -> Permit:
        request = caller.request
        key = caller.connection, str(request.request_id if request else None)
        has_stopped = asyncio.Event()
        if caller.connection:
            _mcp.remember(self._waiting, key, (call, has_stopped))
        try:
            permit = await waiter.admit(call, partial(_report_progress, request))
        except PermitError as error:
            self._waiting.pop(key, None)
            if isinstance(error, PermitPendingError) and not caller.conversation:
                raise PermitUnavailableError(_NO_CONVERSATION, proposal_id=error.proposal_id) from None
            raise
        finally:
            has_stopped.set()
            if call.idempotency_key:  # No retry can find this call.
                with anyio.move_on_after(WITHDRAW_TIMEOUT_SECONDS, shield=True):
                    await waiter.withdraw(call)
        self._waiting.pop(key, None)
        return permit


def _has_started(tool: Tool, context: Context[Any, Any]) -> bool:
    """Return whether a retry would repeat work: that of a calling tool, or that of this tool's earlier rounds."""
    return not may_pause() or (context.request_state is not None and not tool.resolved_params)


def _connection_id(ctx: RequestContext) -> str:
    """Return an ID that no other client can obtain, or an empty string for an anonymous, stateless HTTP request.

    The session ID comes from the SDK's connection and not from the header, which a stateless server does not check.
    """
    if ctx.request is None:
        return ctx.lifespan_context.id if isinstance(ctx.lifespan_context, _Lifespan) else ""
    if session_id := ctx.session._connection.session_id:
        return "session:" + sha256(session_id.encode()).hexdigest()
    if access_token := get_access_token():
        return "token:" + sha256(access_token.token.encode()).hexdigest()
    return ""


async def _report_progress(request: RequestContext | None, progress: float, text: str) -> None:
    if request is not None:
        with suppress(MCPError):
            await request.session.report_progress(progress, None, text)


def _declare(tool: Tool) -> list[TranscriptEntry]:
    return [declaration(tool.name, tool.description, tool.parameters, tool.annotations, is_mcp=True)]


def _as_json(response: Any) -> Any:
    if response is None or isinstance(response, dict):
        return response or {}
    return response.model_dump(mode="json", by_alias=True, exclude_none=True)


def _refusal(error: PermitError) -> CallToolResult:
    content = TextContent(type="text", text=_mcp.refusal_text(error))
    return CallToolResult(content=[content], is_error=True, _meta={_mcp.OUTCOME_KEY: _mcp.outcome(error)})
