"""MCP SDK servers: `MCPServer("files", extensions=[GateExtension(gate, caller)])`.

A server can serve many agents, so `caller` returns the name of the calling agent. Derive the name from what the
transport authenticated, such as a token or a TLS certificate, and never from data that the agent sends. For a server
that only one agent uses, pass `lambda context: "agent-7"`. A denied agent gets an error with the reason, and the tool
does not run.

For a tool that needs a permit, the server requests the permit and waits for approvers as long as its client waits.
Alternatively, the server redeems a permit that the client put in `_meta` under `PERMIT_KEY`. That permit must include
the default arguments and the server's own `context`.

Put this extension last, because later extensions could change the call.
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

from replication.errors import CallerError, PermitDeniedError
from replication.gate.gate import Gate
from replication.integrations._common import PermitOptions, ToolFilter, normalize_arguments
from replication.permits.client import PermitClient
from replication.schema.permits import permit_denied, read_object

__all__ = ["PERMIT_KEY", "GateExtension"]

PERMIT_KEY: Final = "agent-consensus/permit"
"""The key in a request's `_meta` under which an MCP client can send a permit."""

Context = ServerRequestContext[Any, Any]


class GateExtension(Extension):
    """An MCP server extension that serves tool calls only for agents that the gate allows.

    `require_permit` also needs `server=lambda: server`, because the SDK does not give extensions the tools' schemas.
    """

    identifier = "agent-consensus/gate"

    def __init__(
        self,
        gate: Gate,
        caller: Callable[[Context], str],
        *,
        server: Callable[[], MCPServer] | None = None,
        **options: Unpack[PermitOptions],
    ) -> None:
        """Create the extension for an MCP server."""
        if options.get("require_permit") and server is None:
            raise CallerError(
                "require_permit= also needs server=lambda: server, which returns the MCPServer that uses this "
                "extension."
            )
        self._server = server
        self._gate = gate
        self._filter = ToolFilter(**options)
        self._caller = caller

    async def intercept_tool_call(
        self, params: CallToolRequestParams, ctx: Context, call_next: Callable[[Context], Awaitable[Any]]
    ) -> Any:
        """Check the gate and any required permit before a tool call."""
        status = self._gate.check(self._caller(ctx))
        if not status.allowed:
            return _error_result(f"{status.agent} may not run: {status.reason}")
        if permits := self._filter.client_for(params.name):
            try:
                await self._admit(permits, status.agent, params)
            except PermitDeniedError as error:
                return _error_result(str(error))
        return await call_next(ctx)

    async def _admit(self, permits: PermitClient, agent: str, params: CallToolRequestParams) -> None:
        tool = params.name
        context = self._filter.context
        tools = await self._server().list_tools() if self._server else []
        schema = next((listed_tool.input_schema for listed_tool in tools if listed_tool.name == tool), None)
        if schema is None:
            raise permit_denied(agent, tool, "the server lists no such tool")
        fields = schema.get("properties", {})
        sent = params.arguments or {}
        # The handler gets the same values.
        params.arguments = {name: _unpacked(sent[name], fields.get(name, {})) for name in sent}
        call = agent, tool, normalize_arguments(agent, tool, params.arguments, schema)
        if (presented := (params.meta or {}).get(PERMIT_KEY)) is None:
            await permits.apermit(*call, context=context)
            return
        permit = await asyncio.to_thread(permits.redeem, str(presented), *call)
        if not context.items() <= read_object(bytes(permit.request.context)).items():
            raise permit_denied(agent, tool, "the permit was given in another context")


def _unpacked(value: Any, schema: dict[str, Any]) -> Any:
    """Decode a string argument as the MCP server does: as a JSON list, object or null, unless the field is a string."""
    if isinstance(value, str) and schema.get("type") != "string":
        with suppress(ValueError, RecursionError):
            if not isinstance(unpacked := json.loads(value), str | int | float):
                return unpacked
    return value


def _error_result(text: str) -> CallToolResult:
    return CallToolResult(content=[TextContent(type="text", text=text)], is_error=True)
