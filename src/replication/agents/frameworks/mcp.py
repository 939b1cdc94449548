"""Servers with the MCP SDK: `MCPServer("files", extensions=[GateExtension(gate, caller)])`.

The server serves many agents, so `caller` says who is calling: from what the transport has proven, such as the token or
certificate of a connection, and never from what the agent says of itself. For a server that one agent has started for
itself, that is `lambda context: "agent-7"`. The agent gets an error with the reason, and the tool does not run.

For tools that need a permit the server asks by itself, and waits for people as long as its client does. Or it takes the
permit that the client has put into `_meta`, under `PERMIT_KEY`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, Unpack

from mcp.server.context import ServerRequestContext
from mcp.server.extension import Extension
from mcp_types import CallToolRequestParams, CallToolResult, TextContent

from replication.agents.frameworks.asking import Asking, AskOptions
from replication.agents.gate import Gate
from replication.permits import PermitRefusedError

PERMIT_KEY: Final = "agent-consensus/permit"

Context = ServerRequestContext[Any, Any]


class GateExtension(Extension):
    """Answers tool calls only of agents for which the gate is open."""

    identifier = "agent-consensus/gate"

    def __init__(self, gate: Gate, caller: Callable[[Context], str], **options: Unpack[AskOptions]) -> None:
        self._gate = gate
        self._asking = Asking(**options)
        self._caller = caller

    async def intercept_tool_call(
        self, params: CallToolRequestParams, ctx: Context, call_next: Callable[[Context], Awaitable[Any]]
    ) -> Any:
        """Before a tool call."""
        answer = self._gate.check(self._caller(ctx))
        if not answer.is_open:
            return _refusal(f"{answer.target} may not run: {answer.why}")
        if monitors := self._asking.monitors_for(params.name):
            call, shown = (answer.target, params.name, params.arguments or {}), (params.meta or {}).get(PERMIT_KEY)
            try:
                if shown is None:
                    permit = await monitors.apermit(*call, context=self._asking.context)
                else:
                    permit = await asyncio.to_thread(monitors.take, str(shown), *call)
            except PermitRefusedError as error:
                return _refusal(str(error))
            params.arguments = permit.arguments  # the handler gets this very object
        return await call_next(ctx)


def _refusal(text: str) -> CallToolResult:
    return CallToolResult(content=[TextContent(type="text", text=text)], is_error=True)
