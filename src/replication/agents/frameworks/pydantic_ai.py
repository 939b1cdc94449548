"""Pydantic AI: `Agent(model, capabilities=[GateCapability(gate, "agent-7")])`.

The run ends with GateClosedError. Tools that the provider hosts run while the model answers, without a hook of their
own: so the gate is asked before each answer too.
"""

from __future__ import annotations

from typing import Any

from pydantic_ai.capabilities import AbstractCapability

from replication.agents.gate import Gate


class GateCapability(AbstractCapability[Any]):
    """Lets a run go on only while the gate is open for `agent`."""

    def __init__(self, gate: Gate, agent: str) -> None:
        self._gate = gate
        self._agent = agent

    async def before_model_request(self, ctx: Any, request_context: Any) -> Any:
        """Before the model is asked."""
        self._gate.require(self._agent)
        return request_context

    async def before_tool_execute(self, ctx: Any, *, call: Any, tool_def: Any, args: Any) -> Any:
        """Before a tool call."""
        self._gate.require(self._agent)
        return args
