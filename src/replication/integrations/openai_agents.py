"""OpenAI Agents: `Runner.run(agent, task, hooks=GateHooks(gate, "agent-7"))`, or the same with `run_sync`.

If the gate denies the agent, the run ends with `AgentBlockedError`, which the SDK wraps in a `UserError` before a tool
call. Provider-hosted tools run during a model request and have no hook, so the gate is also checked before each model
request.

The first agent of a run is named `agent-7`. An agent that it hands off to, or uses as a tool (`as_tool(...,
hooks=hooks)`), is named `agent-7/NAME`, and so on. An agent that is reachable by several paths is named after the
shortest path.

If tools need permits, run `hooks.wrap_agent(agent)`. The model receives the reason for a denial, and a call that needs
human approval interrupts the run (`needs_approval`). You can approve the interruption at any time. That grants nothing:
the call then waits for the approvers' decision. Other matching tools, such as MCP tools, block while they wait, and a
denial ends the run.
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
from replication.errors import PermitDeniedError, PermitPendingError
from replication.gate.gate import Gate
from replication.integrations._common import PermitOptions, ToolFilter, normalize_arguments
from replication.permits.client import PermitClient
from replication.schema.permits import Permit, permit_denied

__all__ = ["GateHooks"]

HANDOVER_SECONDS: Final = 5.0
"""How long a permit result from `needs_approval` stays valid for the tool call that follows."""


class GateHooks(RunHooks[Any]):
    """OpenAI Agents SDK hooks that stop a run when the gate blocks `agent` or the current sub-agent.

    `first` is the agent with which the run began. Pass `first` only when you resume a saved run with new hooks. The SDK
    does not replay past handoffs, so the hooks would otherwise mistake the resuming agent for the first agent.
    """

    def __init__(
        self, gate: Gate, agent: str, *, first: Agent[Any] | None = None, **options: Unpack[PermitOptions]
    ) -> None:
        """Create the hooks for an agent's runs."""
        self._gate = gate
        self._filter = ToolFilter(**options)
        self._agent = agent
        self._names: dict[str, str] = {}
        """The gate's name for each agent, by the agent's name in the SDK."""
        if first is not None:
            self.name_of(first)

    async def on_handoff(self, context: Any, from_agent: Any, to_agent: Any) -> None:
        """Check the gate before a handoff to another agent."""
        self._gate.require(self.name_of(from_agent))
        self.name_of(to_agent, from_agent)

    async def on_llm_start(self, context: Any, agent: Any, *_: Any) -> None:
        """Check the gate before a model request."""
        # An agent that is used as a tool runs in the context of that call, which names the caller.
        self._gate.require(self.name_of(agent, getattr(context, "agent", None)))

    async def on_tool_start(self, context: Any, agent: Any, tool: Any) -> None:
        """Check the gate and any required permit before a tool call."""
        self._gate.require(self.name_of(agent))
        permits = self._filter.client_for(tool.name)
        if permits and not isinstance(getattr(tool, "on_invoke_tool", None), _PermittedTool):
            await self._permit(permits, agent, tool, getattr(context, "tool_arguments", "null"), "", True)

    def wrap_agent(self, agent: Agent[Any]) -> Agent[Any]:
        """Return a copy of an agent whose function tools request permits."""
        tools = list(agent.tools)
        for index, tool in enumerate(tools):
            if isinstance(tool, FunctionTool) and (permits := self._filter.client_for(tool.name)):
                permitted = _PermittedTool(tool, partial(self._permit, permits, agent, tool))
                tools[index] = wrapped = copy(tool)
                wrapped.on_invoke_tool = permitted
                wrapped.needs_approval = permitted.needs_approval
        return agent.clone(tools=tools)

    async def _permit(
        self, permits: PermitClient, agent: Agent[Any], tool: Any, text: str, call_id: str, wait: bool
    ) -> Permit:
        name = self.name_of(agent)
        tool_filter = self._filter
        try:
            sent = json.loads(text or "{}")
        except (ValueError, RecursionError) as error:
            raise permit_denied(name, tool.name, "its arguments are not valid JSON") from error
        arguments = normalize_arguments(name, tool.name, sent, getattr(tool, "params_json_schema", {}))
        return await permits.apermit(
            name, tool.name, arguments, wait=wait or tool_filter.wait, call_id=call_id, context=tool_filter.context
        )

    def name_of(self, agent: Agent[Any], parent: Agent[Any] | None = None) -> str:
        """Return the hierarchical name under which the gate checks an agent.

        An agent that has no name yet is named as a child of `parent`. Its handoff targets are named as its own
        children.
        """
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
    """A wrapper that invokes a tool only with a permit.

    `request_permit` takes the arguments as JSON, the call ID, and whether to wait for approvers.
    """

    def __init__(self, tool: FunctionTool, request_permit: Callable[[str, str, bool], Awaitable[Permit]]) -> None:
        self._tool = tool
        self._request_permit = request_permit
        self._results: dict[tuple[str, str], tuple[float, str | None]] = {}
        """The expiry and denial reason of recent permit requests, by call ID and arguments. Runs may reuse call IDs."""

    async def needs_approval(self, context: Any, arguments: dict[str, Any], call_id: str) -> bool:
        app_approval = self._tool.needs_approval
        app_approval = app_approval(context, arguments, call_id) if callable(app_approval) else app_approval
        if (
            await app_approval if isawaitable(app_approval) else app_approval
        ):  # the application wants to be asked too, and comes first
            return True
        text = json.dumps(arguments)
        try:
            denial = await self._denial_reason(text, call_id, False)
        except PermitPendingError:
            return True
        self._results = {key: result for key, result in self._results.items() if result[0] > time.monotonic()}
        self._results[call_id, text] = time.monotonic() + HANDOVER_SECONDS, denial
        return False

    async def __call__(self, context: Any, text: str) -> Any:
        with suppress(ValueError, RecursionError):  # Invalid JSON is denied below.
            text = json.dumps(json.loads(text or "{}"))  # A duplicate key could be parsed in two ways.
        until, denial = self._results.pop((context.tool_call_id, text), (0.0, None))
        if until < time.monotonic():
            denial = await self._denial_reason(text, context.tool_call_id, True)
        return denial or await self._tool.on_invoke_tool(context, text)

    async def _denial_reason(self, text: str, call_id: str, wait: bool) -> str | None:
        try:
            await self._request_permit(text, call_id, wait)
        except PermitPendingError:
            raise
        except PermitDeniedError as error:
            return str(error)
        return None
