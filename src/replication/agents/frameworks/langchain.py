"""LangChain and LangGraph: `create_agent(model, tools, middleware=[GateMiddleware(gate, "agent-7")])`.

The run ends with GateClosedError. In a graph of your own, give both methods to its tools: `ToolNode(tools,
wrap_tool_call=guard.wrap_tool_call, awrap_tool_call=guard.awrap_tool_call)`.

Give the same middleware to sub-agents. A subgraph in the node `researcher` is `agent-7/researcher`. An agent that a
tool invokes is below the tool's caller, under its own name (`create_agent(name=...)`) or else that of the tool.

The model is told why a permit was refused. A call that waits for people interrupts a run that has a `thread_id`. Resume
it at any time, with `Command(resume=True)`: that allows nothing, and the call then waits for their decision.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple, Unpack

from langchain.agents.middleware import AgentMiddleware
from langchain_core.messages import ToolMessage
from langgraph.types import interrupt

from replication.agents.frameworks.asking import Asking, AskOptions
from replication.agents.gate import Gate
from replication.consensus.families import descendant
from replication.permits import PermitPendingError, PermitRefusedError


class _RunningTool(NamedTuple):
    """A tool call under way, as a graph that the tool invokes needs to know it."""

    root: str
    """The name that its middleware was given."""
    agents: tuple[str, ...]
    """Whose tool calls led to this one, and last who makes it."""
    nodes: tuple[str, ...]
    graph: str | None
    tool: str


_under_way: ContextVar[_RunningTool | None] = ContextVar("tool_call", default=None)


class GateMiddleware(AgentMiddleware):
    """Lets `agent` call tools only while the gate is open for it."""

    def __init__(self, gate: Gate, agent: str, **options: Unpack[AskOptions]) -> None:
        super().__init__()
        self._gate = gate
        self._asking = Asking(**options)
        self._agent = agent

    def wrap_tool_call(self, request: Any, handler: Callable[[Any], Any]) -> Any:
        """Before a tool call of `invoke` and `stream`."""
        with self._admitted(request) as agent:
            if monitors := self._asking.monitors_for(request.tool_call["name"]):
                question = self._question(agent, request)
                try:
                    try:
                        permit = monitors.permit(**question)
                    except PermitPendingError as pending:
                        permit = monitors.permit(**_after_interrupt(question, pending))
                except PermitRefusedError as error:
                    return _refusal(request, error)
                request = request.override(tool_call={**request.tool_call, "args": permit.arguments})
            return handler(request)

    async def awrap_tool_call(self, request: Any, handler: Callable[[Any], Awaitable[Any]]) -> Any:
        """Before a tool call of `ainvoke` and `astream`."""
        with self._admitted(request) as agent:
            if monitors := self._asking.monitors_for(request.tool_call["name"]):
                question = self._question(agent, request)
                try:
                    try:
                        permit = await monitors.apermit(**question)
                    except PermitPendingError as pending:
                        permit = await monitors.apermit(**_after_interrupt(question, pending))
                except PermitRefusedError as error:
                    return _refusal(request, error)
                request = request.override(tool_call={**request.tool_call, "args": permit.arguments})
            return await handler(request)

    def _question(self, agent: str, request: Any) -> dict[str, Any]:
        call, thread = request.tool_call, request.runtime.config.get("configurable", {}).get("thread_id")
        how = {"call_id": f"{thread} {call['id']}", "wait": self._asking.wait} if thread is not None else {}
        return {"agent": agent, "tool": call["name"], "arguments": call["args"], "context": self._asking.context, **how}

    @contextmanager
    def _admitted(self, request: Any) -> Iterator[str]:
        """Ask the gate, and give the name of the agent that makes the call. Raises GateClosedError."""
        call = self._locate(request, _under_way.get())
        for agent in reversed(call.agents):  # a sub-agent that was given an unrelated name still stops with its caller
            self._gate.require(agent)
        token = _under_way.set(call)
        try:
            yield call.agents[-1]
        finally:
            _under_way.reset(token)

    def _locate(self, request: Any, outer: _RunningTool | None) -> _RunningTool:
        metadata = request.runtime.config.get("metadata", {})
        graph = metadata.get("lc_agent_name")
        # "researcher:TASK|tools:TASK", from the outermost graph inwards. Parts without a colon count repeated calls.
        nodes = tuple(node for node in metadata.get("langgraph_checkpoint_ns", "").split("|") if ":" in node)
        # A graph that is invoked with a thread of its own begins a new namespace.
        inherited = len(outer.nodes) if outer and nodes[: len(outer.nodes)] == outer.nodes else 0
        subgraphs = [node.partition(":")[0] for node in nodes[inherited:-1]]
        parent = self._agent
        if outer and outer.root == self._agent:
            is_named = graph and graph != outer.graph and not subgraphs  # an unnamed graph inherits its caller's name
            parent = descendant(outer.agents[-1], graph if is_named else outer.tool)
        agents = (*(outer.agents if outer else ()), descendant(parent, *subgraphs))
        return _RunningTool(self._agent, agents, nodes, graph, request.tool_call["name"])


def _after_interrupt(question: dict[str, Any], pending: PermitPendingError) -> dict[str, Any]:
    """Pause the run. LangGraph runs the call again when it is resumed, and only then does this return."""
    interrupt({"proposal_id": pending.proposal_id, "message": str(pending)})
    return {**question, "wait": True}


def _refusal(request: Any, error: PermitRefusedError) -> Any:
    call = request.tool_call
    return ToolMessage(str(error), tool_call_id=call["id"], name=call["name"], status="error")
