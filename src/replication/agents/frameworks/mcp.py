"""Servers with the MCP SDK: `MCPServer("files", extensions=[GateExtension(gate, caller)])`.

The server serves many agents, so `caller` says who is calling: from what the transport has proven, such as the token or
certificate of a connection, and never from what the agent says of itself. For a server that one agent has started for
itself, that is `lambda context: "agent-7"`. The agent gets an error with the reason, and the tool does not run.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from mcp.server.context import ServerRequestContext
from mcp.server.extension import Extension
from mcp_types import CallToolRequestParams, CallToolResult, TextContent

from replication.agents.gate import Gate

Context = ServerRequestContext[Any, Any]


class GateExtension(Extension):
    """Answers tool calls only of agents for which the gate is open."""

    identifier = "agent-consensus/gate"

    def __init__(self, gate: Gate, caller: Callable[[Context], str]) -> None:
        self._gate = gate
        self._caller = caller

    async def intercept_tool_call(
        self, params: CallToolRequestParams, ctx: Context, call_next: Callable[[Context], Awaitable[Any]]
    ) -> Any:
        """Before a tool call."""
        answer = self._gate.check(self._caller(ctx))
        if answer.is_open:
            return await call_next(ctx)
        refusal = TextContent(type="text", text=f"{answer.target} may not run: {answer.why}")
        return CallToolResult(content=[refusal], is_error=True)
