"""OpenAI Agents: `Runner.run(agent, task, hooks=GateHooks(gate, "agent-7"))`, and the same with `run_sync`.

The run ends with GateClosedError, or before a tool call with the UserError that the SDK makes of it. Tools that the
provider hosts run while the model answers, without a hook of their own: so the gate is asked before each answer too.

The first agent of a run is `agent-7`. One that it hands off to, or uses as a tool (`as_tool(..., hooks=hooks)`), is
`agent-7/NAME`, and so on. An agent that can be reached in several ways has one name, that of the shortest.

Where tools need permits, run `hooks.guard(agent)`. Its model is told why one was refused, and a call that waits for
approvers interrupts the run (`needs_approval`). Approve it at any time: that allows nothing, and the call then waits for
their decision. Other tools that match, such as those of MCP servers, wait in place, and a refusal ends the run.
"""

from __future__ import annotations

import json
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from copy import copy
from functools import partial
from inspect import isawaitable
from typing import Any, Final, Unpack

from agents import Agent, FunctionTool, RunHooks

from replication.consensus.families import descendant
from replication.gate.gate import Gate
from replication.integrations._common import AskOptions, ToolFilter, as_declared
from replication.permits.client import PermitClient
from replication.schema.permits import Permit, PermitDeniedError, PermitPendingError, refusal

HANDOVER_SECONDS: Final = 5.0
"""How long the answer that `needs_approval` has got is good for the call that follows it."""


class GateHooks(RunHooks[Any]):
    """Lets a run go on only while the gate is open for `agent`, and for the sub-agent whose turn it is.

    `first` is the agent with which the run began. It is needed only to resume a saved run with new hooks: the SDK does
    not repeat past handoffs, so the agent that resumes would be taken for the first.
    """

    def __init__(
        self, gate: Gate, agent: str, *, first: Agent[Any] | None = None, **options: Unpack[AskOptions]
    ) -> None:
        self._gate = gate
        self._asking = ToolFilter(**options)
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
        monitors = self._asking.monitors_for(tool.name)
        if monitors and not isinstance(getattr(tool, "on_invoke_tool", None), _PermittedTool):
            await self._permit(monitors, agent, tool, getattr(context, "tool_arguments", "null"), "", True)

    def guard(self, agent: Agent[Any]) -> Agent[Any]:
        """A copy of an agent whose function tools ask for their permits."""
        tools = list(agent.tools)
        for place, tool in enumerate(tools):
            if isinstance(tool, FunctionTool) and (monitors := self._asking.monitors_for(tool.name)):
                permitted = _PermittedTool(tool, partial(self._permit, monitors, agent, tool))
                tools[place] = twin = copy(tool)
                twin.on_invoke_tool = permitted
                twin.needs_approval = permitted.needs_approval
        return agent.clone(tools=tools)

    async def _permit(
        self, monitors: PermitClient, agent: Agent[Any], tool: Any, text: str, call_id: str, wait: bool
    ) -> Permit:
        name = self.name_of(agent)
        asking = self._asking
        try:
            sent = json.loads(text or "{}")
        except (ValueError, RecursionError) as error:
            raise refusal(name, tool.name, "its arguments are no JSON") from error
        arguments = as_declared(name, tool.name, sent, getattr(tool, "params_json_schema", {}))
        return await monitors.apermit(
            name, tool.name, arguments, wait=wait or asking.wait, call_id=call_id, context=asking.context
        )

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


class _PermittedTool:
    """Invokes a tool with a permit. `ask` gets the arguments as JSON, the id of the call, and whether to wait."""

    def __init__(self, tool: FunctionTool, ask: Callable[[str, str, bool], Awaitable[Permit]]) -> None:
        self._tool = tool
        self._ask = ask
        self._answers: dict[tuple[str, str], tuple[float, str | None]] = {}
        """By id and arguments, since runs that share this tool may use the same ids: until when, and the refusal."""

    async def needs_approval(self, context: Any, arguments: dict[str, Any], call_id: str) -> bool:
        own = self._tool.needs_approval
        own = own(context, arguments, call_id) if callable(own) else own
        if await own if isawaitable(own) else own:  # the application wants to be asked too, and comes first
            return True
        text = json.dumps(arguments)
        try:
            refused = await self._refusal(text, call_id, False)
        except PermitPendingError:
            return True
        self._answers = {key: kept for key, kept in self._answers.items() if kept[0] > time.monotonic()}
        self._answers[call_id, text] = time.monotonic() + HANDOVER_SECONDS, refused
        return False

    async def __call__(self, context: Any, text: str) -> Any:
        with suppress(ValueError, RecursionError):  # what is no JSON is refused below
            text = json.dumps(json.loads(text or "{}"))  # a name that stands twice could be read in two ways
        until, refused = self._answers.pop((context.tool_call_id, text), (0.0, None))
        if until < time.monotonic():
            refused = await self._refusal(text, context.tool_call_id, True)
        return refused or await self._tool.on_invoke_tool(context, text)

    async def _refusal(self, text: str, call_id: str, wait: bool) -> str | None:
        try:
            await self._ask(text, call_id, wait)
        except PermitPendingError:
            raise
        except PermitDeniedError as error:
            return str(error)
        return None
