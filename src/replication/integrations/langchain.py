"""LangChain and LangGraph: `create_agent(model, tools, middleware=[GateMiddleware(gate, "agent-7")])`.

If the gate denies the agent, the run ends with `AgentBlockedError`. In a custom graph, pass both methods to the tool
node: `ToolNode(tools, wrap_tool_call=middleware.wrap_tool_call, awrap_tool_call=middleware.awrap_tool_call)`.

Pass the same middleware to sub-agents. A subgraph in the node `researcher` is named `agent-7/researcher`. An agent that
a tool invokes is a descendant of the tool's caller, with its own name (`create_agent(name=...)`) or else the tool's
name.

If a permit is denied, the model receives the reason. A call that needs human approval interrupts a run that has a
`thread_id`. You can resume the run at any time with `invoke(None, config)`. Resuming grants nothing: the run is
interrupted again until the approvers have decided. LangGraph repeats the whole node on resume, so a call blocks instead
if an interrupt would repeat a sibling call in a custom `ToolNode` or an enclosing call.

Put this middleware last, because later middleware could change the call.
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
from replication.errors import PermitDeniedError, PermitPendingError
from replication.gate.gate import Gate
from replication.integrations._common import PermitOptions, ToolFilter, normalize_arguments

__all__ = ["GateMiddleware"]


class _RunningTool(NamedTuple):
    """A tool call in progress, with the context that a graph invoked by the tool needs."""

    root: str
    """The agent name that was passed to the call's middleware."""
    agents: tuple[str, ...]
    """The agents whose tool calls led to this call, ending with the calling agent."""
    nodes: tuple[str, ...]
    graph: str | None
    tool: str
    may_pause: bool
    """Whether an interrupt would repeat no other call that needs a permit."""


_current_call: ContextVar[_RunningTool | None] = ContextVar("tool_call", default=None)


class GateMiddleware(AgentMiddleware):
    """LangChain middleware that lets `agent` call tools only while the gate allows it."""

    def __init__(self, gate: Gate, agent: str, **options: Unpack[PermitOptions]) -> None:
        """Create the middleware for an agent."""
        super().__init__()
        self._gate = gate
        self._filter = ToolFilter(**options)
        self._agent = agent

    def wrap_tool_call(self, request: Any, handler: Callable[[Any], Any]) -> Any:
        """Check the gate and any required permit before a tool call in `invoke` or `stream`."""
        with self._admitted(request) as call:
            if permits := self._filter.client_for(call.tool):
                try:
                    permit_args = self._permit_arguments(call, request)
                    try:
                        permits.permit(**permit_args)
                    except PermitPendingError as pending:
                        permits.permit(**_after_interrupt(permit_args, pending))
                except PermitDeniedError as error:
                    return _denial_message(request, error)
            return handler(request)

    async def awrap_tool_call(self, request: Any, handler: Callable[[Any], Awaitable[Any]]) -> Any:
        """Check the gate and any required permit before a tool call in `ainvoke` or `astream`."""
        with self._admitted(request) as call:
            if permits := self._filter.client_for(call.tool):
                try:
                    permit_args = self._permit_arguments(call, request)
                    try:
                        await permits.apermit(**permit_args)
                    except PermitPendingError as pending:
                        await permits.apermit(**_after_interrupt(permit_args, pending))
                except PermitDeniedError as error:
                    return _denial_message(request, error)
            return await handler(request)

    def _permit_arguments(self, call: _RunningTool, request: Any) -> dict[str, Any]:
        agent = call.agents[-1]
        thread = request.runtime.config.get("configurable", {}).get("thread_id")
        schema = convert_to_openai_tool(request.tool)["function"].get("parameters", {}) if request.tool else {}
        arguments = normalize_arguments(agent, call.tool, request.tool_call["args"], schema)
        named = {"call_id": f"{thread} {request.tool_call['id']}", "wait": self._filter.wait or not call.may_pause}
        resume_args = {} if thread is None else named
        return {
            "agent": agent,
            "tool": call.tool,
            "arguments": arguments,
            "context": self._filter.context,
            **resume_args,
        }

    @contextmanager
    def _admitted(self, request: Any) -> Iterator[_RunningTool]:
        """Check the gate for the calling agent and its parents, or raise `AgentBlockedError`, and track the call."""
        call = self._locate(request, _current_call.get())
        for agent in reversed(call.agents):  # a sub-agent that was given an unrelated name still stops with its caller
            self._gate.require(agent)
        needs_permit = self._filter.client_for(call.tool) is not None
        token = _current_call.set(call._replace(may_pause=call.may_pause and not needs_permit))
        try:
            yield call
        finally:
            _current_call.reset(token)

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
    """Return whether a tool call is the only call in its LangGraph task."""
    if "__pregel_push" in request.runtime.config.get("metadata", {}).get("langgraph_path", ()):
        return True
    state = request.state
    messages = state.get("messages") if isinstance(state, dict) else getattr(state, "messages", state)
    calls = (
        [message.tool_calls for message in messages if hasattr(message, "tool_calls")]
        if isinstance(messages, list)
        else []
    )
    return bool(calls) and len(calls[-1]) == 1


def _after_interrupt(permit_args: dict[str, Any], pending: PermitPendingError) -> dict[str, Any]:
    """Interrupt the run, and return the arguments for a blocking permit request if it is resumed with a value."""
    interrupt({"proposal_id": pending.proposal_id, "message": str(pending)})
    return {**permit_args, "wait": True}


def _denial_message(request: Any, error: PermitDeniedError) -> Any:
    call = request.tool_call
    return ToolMessage(str(error), tool_call_id=call["id"], name=call["name"], status="error")
