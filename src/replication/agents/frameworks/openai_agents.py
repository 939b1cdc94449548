"""OpenAI Agents: `Runner.run(agent, task, hooks=GateHooks(gate, "agent-7"))`, and the same with `run_sync`.

The run ends with GateClosedError, or before a tool call with the UserError that the SDK makes of it. Tools that the
provider hosts run while the model answers, without a hook of their own: so the gate is asked before each answer too.
"""

from __future__ import annotations

from typing import Any

from agents import RunHooks

from replication.agents.gate import Gate


class GateHooks(RunHooks[Any]):
    """Lets a run go on only while the gate is open for `agent`."""

    def __init__(self, gate: Gate, agent: str) -> None:
        self._gate = gate
        self._agent = agent

    async def on_llm_start(self, *_: Any) -> None:
        """Before the model is asked."""
        self._gate.require(self._agent)

    async def on_tool_start(self, *_: Any) -> None:
        """Before a tool call."""
        self._gate.require(self._agent)
