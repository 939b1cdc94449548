"""LangChain and LangGraph: `create_agent(model, tools, middleware=[GateMiddleware(gate, "agent-7")])`.

The run ends with GateClosedError. In a graph of your own, give both methods to its tools: `ToolNode(tools,
wrap_tool_call=guard.wrap_tool_call, awrap_tool_call=guard.awrap_tool_call)`.

Give the same middleware to sub-agents. A subgraph in the node `researcher` is `agent-7/researcher`. An agent that a
tool invokes is below the tool's caller, under its own name (`create_agent(name=...)`) or else that of the tool.

The model is told why a permit was refused. A call that waits for approvers interrupts a run that has a `thread_id`. Resume
it at any time, with `invoke(None, config)`: that allows nothing, and it is interrupted again until they have decided.
LangGraph then repeats the whole node. So a call waits in place where that would repeat another: beside it in a
`ToolNode` of your own, or above it. Put the guard last among the middleware: what follows it could change the call.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple, Unpack

from langchain.agents.middleware import AgentMiddleware
from langchain_core.messages import ToolMessage
from langchain_core.utils.function_calling import convert_to_openai_tool
from langgraph.types import interrupt

from replication.consensus.families import descendant
from replication.gate.gate import Gate
from replication.integrations._common import AskOptions, ToolFilter, as_declared
from replication.schema.permits import PermitDeniedError, PermitPendingError


class _RunningTool(NamedTuple):
    """A tool call under way, as a graph that the tool invokes needs to know it."""

    root: str
    """The name that its middleware was given."""
    agents: tuple[str, ...]
    """Whose tool calls led to this one, and last who makes it."""
    nodes: tuple[str, ...]
    graph: str | None
    tool: str
    may_pause: bool
    """Whether an interrupt would repeat no other call that needs a permit."""


_under_way: ContextVar[_RunningTool | None] = ContextVar("tool_call", default=None)


class GateMiddleware(AgentMiddleware):
    """Lets `agent` call tools only while the gate is open for it."""

    def __init__(self, gate: Gate, agent: str, **options: Unpack[AskOptions]) -> None:
        super().__init__()
        self._gate = gate
        self._asking = ToolFilter(**options)
        self._agent = agent

    def wrap_tool_call(self, request: Any, handler: Callable[[Any], Any]) -> Any:
        """Before a tool call of `invoke` and `stream`."""
        with self._admitted(request) as call:
            if monitors := self._asking.monitors_for(call.tool):
                try:
                    question = self._question(call, request)
                    try:
                        monitors.permit(**question)
                    except PermitPendingError as pending:
                        monitors.permit(**_after_interrupt(question, pending))
                except PermitDeniedError as error:
                    return _refusal(request, error)
            return handler(request)

    async def awrap_tool_call(self, request: Any, handler: Callable[[Any], Awaitable[Any]]) -> Any:
        """Before a tool call of `ainvoke` and `astream`."""
        with self._admitted(request) as call:
            if monitors := self._asking.monitors_for(call.tool):
                try:
                    question = self._question(call, request)
                    try:
                        await monitors.apermit(**question)
                    except PermitPendingError as pending:
                        await monitors.apermit(**_after_interrupt(question, pending))
                except PermitDeniedError as error:
                    return _refusal(request, error)
            return await handler(request)

    def _question(self, call: _RunningTool, request: Any) -> dict[str, Any]:
        agent = call.agents[-1]
        thread = request.runtime.config.get("configurable", {}).get("thread_id")
        schema = convert_to_openai_tool(request.tool)["function"].get("parameters", {}) if request.tool else {}
        arguments = as_declared(agent, call.tool, request.tool_call["args"], schema)
        named = {"call_id": f"{thread} {request.tool_call['id']}", "wait": self._asking.wait or not call.may_pause}
        how = {} if thread is None else named
        return {"agent": agent, "tool": call.tool, "arguments": arguments, "context": self._asking.context, **how}

    @contextmanager
    def _admitted(self, request: Any) -> Iterator[_RunningTool]:
        """Ask the gate, and say who makes the call. Raises GateClosedError."""
        call = self._locate(request, _under_way.get())
        for agent in reversed(call.agents):  # a sub-agent that was given an unrelated name still stops with its caller
            self._gate.require(agent)
        needs_permit = self._asking.monitors_for(call.tool) is not None
        token = _under_way.set(call._replace(may_pause=call.may_pause and not needs_permit))
        try:
            yield call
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
        may_pause = _is_alone(request) and (outer is None or outer.may_pause)
        return _RunningTool(self._agent, agents, nodes, graph, request.tool_call["name"], may_pause)


def _is_alone(request: Any) -> bool:
    """Whether a call has its task to itself: it was sent there, as by `create_agent`, or there is no other."""
    if "__pregel_push" in request.runtime.config.get("metadata", {}).get("langgraph_path", ()):
        return True
    state = request.state
    messages = state.get("messages") if isinstance(state, dict) else getattr(state, "messages", state)
    calls = [one.tool_calls for one in messages if hasattr(one, "tool_calls")] if isinstance(messages, list) else []
    return bool(calls) and len(calls[-1]) == 1


def _after_interrupt(question: dict[str, Any], pending: PermitPendingError) -> dict[str, Any]:
    """Pause the run. LangGraph runs the call again when it is resumed, and this returns if it was given a value."""
    interrupt({"proposal_id": pending.proposal_id, "message": str(pending)})
    return {**question, "wait": True}


def _refusal(request: Any, error: PermitDeniedError) -> Any:
    call = request.tool_call
    return ToolMessage(str(error), tool_call_id=call["id"], name=call["name"], status="error")
