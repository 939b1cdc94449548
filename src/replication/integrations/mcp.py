"""Servers with the MCP SDK: `MCPServer("files", extensions=[GateExtension(gate, caller)])`.

The server serves many agents, so `caller` says who is calling: from what the transport has proven, such as the token or
certificate of a connection, and never from what the agent says of itself. For a server that one agent has started for
itself, that is `lambda context: "agent-7"`. The agent gets an error with the reason, and the tool does not run.

For tools that need a permit the server asks by itself, and waits for approvers as long as its client does. Or it takes the
permit that the client has put into `_meta`, under `PERMIT_KEY`: that has to name the arguments with their defaults, and
to say of the run what the server's own `context` says. Put the extension last: what follows it could change the call.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, Unpack

from mcp.server.context import ServerRequestContext
from mcp.server.extension import Extension
from mcp.server.mcpserver import MCPServer
from mcp_types import CallToolRequestParams, CallToolResult, TextContent

from replication.errors import CallerError
from replication.gate.gate import Gate
from replication.integrations._common import AskOptions, ToolFilter, as_declared
from replication.permits.client import PermitClient
from replication.schema.permits import PermitDeniedError, read_object, refusal

PERMIT_KEY: Final = "agent-consensus/permit"

Context = ServerRequestContext[Any, Any]


class GateExtension(Extension):
    """Answers tool calls only of agents for which the gate is open.

    With `ask` it needs `server=lambda: server`, to read what the tools declare: the SDK does not tell an extension.
    """

    identifier = "agent-consensus/gate"

    def __init__(
        self,
        gate: Gate,
        caller: Callable[[Context], str],
        *,
        server: Callable[[], MCPServer] | None = None,
        **options: Unpack[AskOptions],
    ) -> None:
        if options.get("ask") and server is None:
            raise CallerError("With ask=, also give server=lambda: server, the MCPServer that gets this extension.")
        self._server = server
        self._gate = gate
        self._asking = ToolFilter(**options)
        self._caller = caller

    async def intercept_tool_call(
        self, params: CallToolRequestParams, ctx: Context, call_next: Callable[[Context], Awaitable[Any]]
    ) -> Any:
        """Before a tool call."""
        answer = self._gate.check(self._caller(ctx))
        if not answer.is_open:
            return _refusal(f"{answer.target} may not run: {answer.why}")
        if monitors := self._asking.monitors_for(params.name):
            try:
                await self._admit(monitors, answer.target, params)
            except PermitDeniedError as error:
                return _refusal(str(error))
        return await call_next(ctx)

    async def _admit(self, monitors: PermitClient, agent: str, params: CallToolRequestParams) -> None:
        tool = params.name
        context = self._asking.context
        tools = await self._server().list_tools() if self._server else []
        schema = next((one.input_schema for one in tools if one.name == tool), None)
        if schema is None:
            raise refusal(agent, tool, "the server lists no such tool")
        fields = schema.get("properties", {})
        sent = params.arguments or {}
        params.arguments = {name: _unpacked(sent[name], fields.get(name, {})) for name in sent}  # the handler's too
        call = agent, tool, as_declared(agent, tool, params.arguments, schema)
        if (shown := (params.meta or {}).get(PERMIT_KEY)) is None:
            await monitors.apermit(*call, context=context)
            return
        permit = await asyncio.to_thread(monitors.take, str(shown), *call)
        if not context.items() <= read_object(bytes(permit.request.context)).items():
            raise refusal(agent, tool, "the permit was given in another context")


def _unpacked(value: Any, schema: dict[str, Any]) -> Any:
    """The server reads text as JSON where that gives a list, an object or null, unless the field is only for text."""
    if isinstance(value, str) and schema.get("type") != "string":
        with suppress(ValueError, RecursionError):
            if not isinstance(unpacked := json.loads(value), str | int | float):
                return unpacked
    return value


def _refusal(text: str) -> CallToolResult:
    return CallToolResult(content=[TextContent(type="text", text=text)], is_error=True)
