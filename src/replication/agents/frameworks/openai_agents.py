"""OpenAI Agents: `Runner.run(agent, task, hooks=GateHooks(gate, "agent-7"))`, and the same with `run_sync`.

The run ends with GateClosedError, or before a tool call with the UserError that the SDK makes of it. Tools that the
provider hosts run while the model answers, without a hook of their own: so the gate is asked before each answer too.

The first agent of a run is `agent-7`. One that it hands off to, or uses as a tool (`as_tool(..., hooks=hooks)`), is
`agent-7/NAME`, and so on. An agent that can be reached in several ways has one name, that of the shortest.
"""

from __future__ import annotations

from typing import Any

from agents import Agent, RunHooks

from replication.agents.gate import Gate
from replication.consensus.families import descendant


class GateHooks(RunHooks[Any]):
    """Lets a run go on only while the gate is open for `agent`, and for the sub-agent whose turn it is.

    `first` is the agent with which the run began. It is needed only to resume a saved run with new hooks: the SDK does
    not repeat past handoffs, so the agent that resumes would be taken for the first.
    """

    def __init__(self, gate: Gate, agent: str, *, first: Agent[Any] | None = None) -> None:
        self._gate = gate
        self._agent = agent
        self._names: dict[str, str] = {}
        """Names at the gate, by the names that the SDK knows."""
        if first is not None:
            self.name_of(first)

    async def on_handoff(self, context: Any, from_agent: Any, to_agent: Any) -> None:
        """Before another agent takes over."""
        self._gate.require(self.name_of(from_agent))
        self.name_of(to_agent, from_agent)

    async def on_llm_start(self, context: Any, agent: Any, *_: Any) -> None:
        """Before the model is asked."""
        # An agent that is used as a tool runs in the context of that call, which names the caller.
        self._gate.require(self.name_of(agent, getattr(context, "agent", None)))

    async def on_tool_start(self, context: Any, agent: Any, tool: Any) -> None:
        """Before a tool call."""
        self._gate.require(self.name_of(agent))

    def name_of(self, agent: Agent[Any], parent: Agent[Any] | None = None) -> str:
        """The name of an agent at the gate. One that is new is put below `parent`, with all that it may hand off to."""
        if agent.name not in self._names:
            self._names[agent.name] = descendant(self.name_of(parent), agent.name) if parent else self._agent
        # Breadth first over what is declared, not along the way that the model took: otherwise it could reach a
        # stopped agent under a new name by a detour.
        reached = [agent]
        for source in reached:
            for target in source.handoffs:
                label = target.name if isinstance(target, Agent) else target.agent_name
                if label not in self._names:
                    self._names[label] = descendant(self._names[source.name], label)
                    if isinstance(target, Agent):
                        reached.append(target)
        return self._names[agent.name]
