"""LangChain and LangGraph: `create_agent(model, tools, middleware=[GateMiddleware(gate, "agent-7")])`.

The run ends with GateClosedError. In a graph of your own, give both methods to its tools: `ToolNode(tools,
wrap_tool_call=guard.wrap_tool_call, awrap_tool_call=guard.awrap_tool_call)`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from langchain.agents.middleware import AgentMiddleware

from replication.agents.gate import Gate


class GateMiddleware(AgentMiddleware):
    """Lets `agent` call tools only while the gate is open for it."""

    def __init__(self, gate: Gate, agent: str) -> None:
        super().__init__()
        self._gate = gate
        self._agent = agent

    def wrap_tool_call(self, request: Any, handler: Callable[[Any], Any]) -> Any:
        """Before a tool call of `invoke` and `stream`."""
        self._gate.require(self._agent)
        return handler(request)

    async def awrap_tool_call(self, request: Any, handler: Callable[[Any], Awaitable[Any]]) -> Any:
        """Before a tool call of `ainvoke` and `astream`."""
        self._gate.require(self._agent)
        return await handler(request)
