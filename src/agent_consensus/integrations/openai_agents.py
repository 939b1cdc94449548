"""Permits and holds for the OpenAI Agents SDK: `OpenAIPermitHooks(permits, "agent-7").protect(agent)`.

`protect` modifies the agent and every agent that it can reach, so a run needs no further arguments. The first agent is
named `agent-7`. An agent that it hands off to, or uses as a tool, is named `agent-7/NAME`, and so on. An agent that is
reachable by several paths is named after the shortest path, so a detour does not evade a hold.

An unprotected agent that runs inside a protected tool inherits the tool's enforcement. So does a function tool that
the tool's code invokes. A realtime session cannot be checked, so it is refused there.
"""

from __future__ import annotations

import json
import math
import operator
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from copy import copy
from dataclasses import asdict
from functools import wraps
from inspect import iscoroutinefunction
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, NoReturn, TypeVar

from agents import (
    Agent,
    AgentHooks,
    AgentsException,
    ApplyPatchTool,
    CustomTool,
    FunctionTool,
    Handoff,
    LocalShellTool,
    RunState,
    ShellTool,
    ToolSearchTool,
    handoff,
)
from agents.run import AgentRunner
from agents.tool_context import ToolContext

from agent_consensus.client import Gate, PermitClient
from agent_consensus.collection.history import History
from agent_consensus.errors import (
    AgentBlockedError,
    AlreadyResumedError,
    CallerError,
    InvalidToolCallError,
    PermitDeniedError,
    PermitPendingError,
    PermitUnavailableError,
)
from agent_consensus.formats.names import descendant
from agent_consensus.formats.transcripts import Transcript
from agent_consensus.integrations import _openai_tools as tools
from agent_consensus.integrations._common import (
    ContextSource,
    Enforcement,
    HeldError,
    HeldPermit,
    RunningTool,
    resolved,
    running_tools,
)
from agent_consensus.integrations._entry_points import checks
from agent_consensus.integrations._nesting import assigned, may_pause, running
from agent_consensus.integrations._openai_messages import OpenAICollector
from agent_consensus.integrations._pauses import NO_RESULT, amove_on, conversation_of, step_in, with_all_results
from agent_consensus.pending import PendingCall
from agent_consensus.results import GateResult
from agent_consensus.values import parse_json

__all__ = ["OpenAIPermitHooks"]

AnyAgent = TypeVar("AnyAgent", bound=Agent[Any])

MAX_HANDOVERS: Final = 1024
"""The number of permits that an agent keeps between their request and the SDK's invocation of the tool.

Beyond that number, the oldest is dropped, and its call requests another permit when it is invoked.
"""

POSITION_KEY: Final = "acp_position"
"""The key in `RunContextWrapper.tool_input` that holds a `_RunPosition`. The SDK saves that attribute in `RunState`."""

_REFUSALS: Final = (PermitDeniedError, InvalidToolCallError, PermitPendingError)
"""The errors that are returned to the model. A pending call is among them only if it cannot interrupt the run."""


class _RunPosition(NamedTuple):
    """Where a run stands. All fields are empty if the run cannot be resumed."""

    run: str = ""
    """A random ID, which selects the run's transcript and keeps other runs from using its approvals."""
    conversation: str = ""
    """The application's ID for the conversation, or else `run`."""
    turn: str = ""
    """A random ID of the last model request."""


_outer_position: Final[ContextVar[_RunPosition | None]] = ContextVar("outer_position", default=None)
"""The position of the run that is calling an agent as a tool."""

_named_conversation: Final[ContextVar[str]] = ContextVar("named_conversation", default="")
"""The conversation that the application named when it started the current run."""


class OpenAIPermitHooks:
    """Makes the tools and handoffs of OpenAI Agents SDK agents run only with a permit.

    A denial is returned to the model as the tool's result. A call of a function tool or an MCP tool that needs human
    approval interrupts the run, and `resolve` lets it continue. Handoffs and the other local tools wait for approvers
    instead. A hold ends the run with `AgentBlockedError`, and an outage with `PermitUnavailableError`.

    Hosted tools and `ComputerTool` cannot be intercepted, so they are an error unless they are exempt. So is a
    `FunctionTool` with its own `on_invoke_tool`, unless it is listed in `json_tools`.

    Args:
        permits: The client that requests permits, or a `Gate` to enforce only holds.
        agent: The name of the first agent.
        exempt: Glob patterns for the tools and handoffs that need no permit. A tool in a namespace is `NAMESPACE.NAME`.
            Only an exact name exempts a tool of a sub-agent.
        json_tools: The names of the tools with their own `on_invoke_tool` that use the model's JSON as it is. Voters
            see that JSON, so do not list a tool that converts values or applies defaults.
        context: Facts that the policy trusts, as a mapping of JSON values, or a function that returns them from the
            `context` that you pass to the run.
        wait: How long a call waits for approvers before it interrupts the run: True for no limit, or a number of
            seconds. By default, it interrupts the run at once.
        transcript: Whether voters receive the conversation. Without it, every call counts as following untrusted text.

    Raises:
        CallerError: An argument is invalid.
    """

    def __init__(
        self,
        permits: PermitClient | Gate,
        agent: str,
        *,
        exempt: Collection[str] = (),
        json_tools: Collection[str] = (),
        context: ContextSource | None = None,
        wait: bool | float | None = None,
        transcript: bool = True,
    ) -> None:
        """Create the hooks for an agent and its sub-agents."""
        self._enforcement = Enforcement(
            permits, agent, exempt=exempt, context=context, wait=wait, transcript=transcript
        )
        if isinstance(json_tools, str):
            raise CallerError(f"json_tools must be a collection of tool names, such as [{json_tools!r:.80}].")
        if json_tools and self._enforcement.client is None:
            raise CallerError("json_tools applies only to permits. Pass a PermitClient instead of a Gate.")
        self._inventory = _Inventory(self._enforcement, json_tools)

    def protect(self, agent: AnyAgent) -> AnyAgent:
        """Protect an agent and its sub-agents in place, and return the agent.

        Call this method after you have set the agents' handoffs and hooks.

        Raises:
            CallerError: A tool cannot be intercepted, an entry in `exempt` or `json_tools` matches no tool, or other
                hooks already protect one of the agents.
        """
        _protect_graph(self._enforcement, self._inventory, agent, self._enforcement.agent)
        self._inventory.check()
        return agent

    async def resolve(self, state: RunState[Any]) -> RunState[Any]:
        """Let the interrupted calls on which the approvers have decided continue, and return `state`.

        Pass the result to `Runner.run` at once, because an approval is used up here and lasts for 30 seconds. Calls
        that are still pending interrupt the run again. Interruptions from a tool's own `needs_approval` setting, and
        those that you have answered, are not changed.

        Args:
            state: The state of an interrupted run.

        Raises:
            AgentBlockedError: A hold blocks an agent whose call was interrupted.
            AlreadyResumedError: Another copy of the state has used an approval. Discard this copy.
            PermitUnavailableError: The status of that agent cannot be verified, or the voters cannot decide. The call
                stays interrupted, so you can call `resolve` again.
        """
        context = tools.context_of(state)
        for item, invoker, arguments in await _interrupted_calls(state):
            if tools.is_answered(state, item):
                continue
            if arguments is None:  # The SDK interrupts the run for malformed JSON without asking the tool.
                state.reject(
                    item, rejection_message="The arguments must be a valid JSON object without duplicate keys."
                )
            elif not await invoker.is_pending(context, arguments, item.call_id, None):
                state.approve(item)
        return state

    async def pending(self, state: RunState[Any], *, wait: bool | float = False) -> list[PendingCall]:
        """Return the pending calls in the conversation of an interrupted run.

        Args:
            state: The state of the interrupted run.
            wait: Whether to wait until one of the calls is decided, or for how many seconds.

        Returns:
            The calls, as from `PermitClient.pending`.
        """
        client = self._enforcement.client
        conversation = _position(tools.context_of(state)).conversation
        if client is None or not conversation:
            return []
        return await client.apending(self._enforcement.agent, conversation, wait=wait)


async def _interrupted_calls(state: RunState[Any]) -> list[tuple[Any, _FunctionInvoker, Any]]:
    """Return each interruption of a protected function tool, with the tool's invoker and the model's arguments.

    The arguments are None if they are not a valid JSON object.
    """
    calls: list[tuple[Any, _FunctionInvoker, Any]] = []
    for item in state.get_interruptions():
        name = item.name if item.tool_namespace in (None, item.name) else f"{item.tool_namespace}.{item.name}"
        for tool in await item.agent.get_all_tools(tools.context_of(state)):
            invoker = getattr(tool, "on_invoke_tool", None)
            if isinstance(invoker, _FunctionInvoker) and _name_of(tool) == name:
                try:
                    calls.append((item, invoker, _parse(item.arguments)))
                except InvalidToolCallError:
                    calls.append((item, invoker, None))
                break
    return calls


class _Inventory:
    """The names of all tools, against which the exemptions are checked once no agent's tools are unknown."""

    def __init__(self, enforcement: Enforcement, json_tools: Collection[str]) -> None:
        self._enforcement = enforcement
        self._json_tools = frozenset(json_tools)
        self.names = set[str]()
        self.unlisted = set[str]()
        """The agents that get more tools at run time, from MCP servers or a sandbox."""

    def check(self) -> None:
        if self.unlisted:
            return
        self._enforcement.check_exemptions(self.names)
        if unknown := self._json_tools - self.names:
            raise CallerError(
                f"json_tools lists {min(unknown)!r:.80}, which is not a tool. Correct or remove the name."
            )

    def adapt(self, tool: FunctionTool) -> tools.JsonTool:
        """Return the adapter for a function tool, or raise `CallerError` if voters could not see its values."""
        adapter = tools.adapt(tool)
        name = tool.qualified_name
        if not isinstance(adapter, tools.UnknownTool):
            return adapter
        if name in self._json_tools:
            return tools.JsonTool(tool)
        if self._enforcement.client is not None and not self._enforcement.is_exempt(name):
            raise CallerError(
                f"The tool {name!r:.80} has its own on_invoke_tool, or a decorator that cannot take its arguments by "
                "name, so voters cannot see the values that it uses. Use function_tool, and wrap the function in a "
                "decorator with **kwargs. If the tool uses the model's JSON without conversions or defaults, pass "
                f"json_tools=[{name!r:.80}]."
            )
        return adapter


def _protect_graph(enforcement: Enforcement, inventory: _Inventory, first: Agent[Any], name: str) -> None:
    """Protect the agents in breadth-first order."""
    queue = [(first, name)]
    visited = set[int]()
    for agent, agent_name in queue:
        if id(agent) in visited:
            continue
        visited.add(id(agent))
        own = enforcement if agent_name == enforcement.agent else enforcement.for_sub_agents()
        protection = getattr(agent, "_acp_protection", None) or _AgentProtection(own, inventory, agent_name)
        if protection.inventory is not inventory:
            raise CallerError(
                f"The agent {agent.name!r} is already protected as {protection.name}. Use the same hooks for "
                "all of its runs, or create another agent."
            )
        protection.install(agent)
        sub_agents = filter(None, map(tools.sub_agent_of, (*agent.handoffs, *agent.tools)))
        queue += [(sub_agent, descendant(protection.name, sub_agent.name)) for sub_agent in sub_agents]


class _AgentProtection:
    """The enforcement for one agent."""

    def __init__(self, enforcement: Enforcement, inventory: _Inventory, name: str) -> None:
        self.enforcement = enforcement
        self.name = name
        self.collector = OpenAICollector(enforcement.collector)
        self.inventory = inventory
        self.handovers: dict[tuple[str, bytes, str, str, str], HeldPermit | HeldError] = {}
        """What `needs_approval` hands over to a tool's invocation, by run, context, tool, call ID and arguments."""

    def install(self, agent: Agent[Any]) -> None:
        """Replace the agent's tools, handoffs and hooks. A second call affects only new ones."""
        protected = [self._protect_tool(tool) for tool in agent.tools]
        if not all(map(operator.is_, protected, agent.tools)):  # The SDK refuses an assignment during concurrent runs.
            agent.tools = protected
        agent.handoffs = [self._protect_handoff(item) for item in agent.handoffs]
        if not isinstance(agent.hooks, _GateHooks):
            agent.hooks = _GateHooks(self, agent.hooks)
        if hasattr(agent, "_acp_protection"):
            return
        base = type(agent)

        async def get_all_tools(instance: Agent[Any], run_context: Any) -> list[Any]:
            offered = await self._offer(instance, await base.get_all_tools(instance, run_context))
            self.collector.before_turn(_position(run_context).run, run_context, instance, offered)
            return offered

        # A subclass also covers the clones of the agent, which the SDK creates for sandboxes.
        members = {"get_all_tools": get_all_tools, "_acp_protection": self, "__module__": base.__module__}
        agent.__class__ = type(base.__name__, (base,), members)
        if agent.mcp_servers or getattr(agent, "capabilities", None):
            self.inventory.unlisted.add(self.name)

    async def require(self) -> GateResult:
        return await self.enforcement.arequire(self.name)

    def transcript(self, context: Any) -> Transcript | None:
        return self.enforcement.collector.transcript(_position(context).run) if context else None

    def facts(self, context: Any) -> bytes:
        """Return the context for the policy. The SDK's `context` wraps the object that the application passed."""
        try:
            return self.enforcement.context_for(context.context if context else None)
        except CallerError as error:
            raise _ContextError(str(error)) from error.__cause__

    def new_call(
        self, context: Any, tool: str, transcript: Transcript | None, *, is_agent: bool = False
    ) -> RunningTool:
        position = _position(context) if context else _RunPosition()
        step = step_in(self.enforcement, position.turn, secrets.token_hex(16)) if position.run else ""
        facts = self.facts(context)
        return RunningTool(self.enforcement, self.name, tool, position.conversation, transcript, facts, is_agent, step)

    @asynccontextmanager
    async def admitted(self, context: Any, tool: str, values: Mapping[str, Any]) -> AsyncIterator[dict[str, Any]]:
        """Get a permit for a call that cannot interrupt the run, and yield its values while the tool runs."""
        transcript = self.transcript(context)
        call = self.new_call(context, tool, transcript)
        approved = await self.enforcement.aadmit(
            tool,
            values,
            agent=self.name,
            # A new message must withdraw a call that waits without a limit. Any other call ends with its wait.
            conversation=call.conversation if math.isinf(self.enforcement.wait_seconds()) else "",
            step=call.step,
            transcript=transcript,
            context=call.context,
        )
        with running(call):
            yield approved

    async def _offer(self, agent: Agent[Any], listed: list[Any]) -> list[Any]:
        """Return the tools for one turn, including those of MCP servers and those that were added later."""
        if not isinstance(agent.hooks, _GateHooks) or not all(map(self._owns, agent.handoffs)):
            raise CallerError(f"The hooks or handoffs of {agent.name!r} have changed. Call protect on the agent again.")
        protected = [self._protect_tool(tool) for tool in listed]
        for tool in protected:
            sub_agent = tools.sub_agent_of(tool)
            if sub_agent is not None and not hasattr(sub_agent, "_acp_protection"):
                self._protect_sub_agent(sub_agent)
        self.inventory.unlisted.discard(self.name)
        self.inventory.check()
        if all(self._owns(tool) or isinstance(tool, ToolSearchTool) for tool in protected):
            return protected
        status = await self.require()
        return [
            tool
            for tool in protected
            if self._owns(tool) or isinstance(tool, ToolSearchTool) or self.enforcement.may_offer(tool.name, status)
        ]

    def _protect_sub_agent(self, agent: Agent[Any]) -> None:
        _protect_graph(self.enforcement, self.inventory, agent, descendant(self.name, agent.name))

    def _handoff_target(self, agent: Agent[Any]) -> Agent[Any]:
        self._protect_sub_agent(agent)  # A handoff that was built by hand chooses its target at run time.
        return agent

    def _owns(self, item: Any) -> bool:
        return getattr(item, "_acp_owner", None) == (self, _name_of(item))

    def _protect_tool(self, tool: Any) -> Any:
        name = _name_of(tool)
        self.inventory.names.add(name)
        # Tool search only loads definitions. The tools that it finds still need permits.
        if self._owns(tool) or isinstance(tool, ToolSearchTool):
            return tool
        replacements = self._interceptors(tool, name)
        if not replacements:
            self.enforcement.require_exempt(name)
            return tool
        protected = copy(tool)
        vars(protected).update(replacements, _acp_owner=(self, name))
        return protected

    def _interceptors(self, tool: Any, name: str) -> dict[str, Any]:
        """Return the attributes that make a tool request permits, or an empty dict if it cannot be intercepted."""
        if isinstance(tool, FunctionTool):
            invoker = _FunctionInvoker(self, self.inventory.adapt(tool))
            # The original tool applies the timeout, so that the wait for approvers does not count.
            return {"on_invoke_tool": invoker, "needs_approval": invoker.needs_approval, "timeout_seconds": None}
        if isinstance(tool, CustomTool):
            return {"on_invoke_tool": self._intercept(name, tool.on_invoke_tool, lambda _, text: {"input": text})}
        if isinstance(tool, ShellTool) and tool.executor is not None:
            return {"executor": self._intercept(name, tool.executor, lambda request: asdict(request.data.action))}
        if isinstance(tool, LocalShellTool):
            return {"executor": self._intercept(name, tool.executor, lambda request: dict(request.data.action))}
        if isinstance(tool, ApplyPatchTool):
            methods = ("create_file", "update_file", "delete_file")
            editor = {key: self._intercept(name, getattr(tool.editor, key), _patch_values) for key in methods}
            return {"editor": SimpleNamespace(**editor)}
        return {}

    def _intercept(
        self, name: str, function: Callable[..., Any], values_of: Callable[..., dict[str, Any]]
    ) -> Callable[..., Awaitable[Any]]:
        """Wrap the function of a tool whose input the SDK has already parsed."""

        async def call(*arguments: Any) -> Any:
            context = getattr(arguments[0], "ctx_wrapper", arguments[0])
            try:
                async with self.admitted(context, name, values_of(*arguments)):
                    return await resolved(function(*arguments))
            except _REFUSALS as error:
                return str(error)

        return call

    def _protect_handoff(self, item: Any) -> Handoff[Any, Any]:
        original = item if isinstance(item, Handoff) else handoff(item)
        if self._owns(original):
            return original
        name = original.tool_name
        self.inventory.names.add(name)

        invoke_with_input = tools.intercept_handoff_input(
            original, lambda context, values: self.admitted(context, name, values)
        )

        async def invoke(context: Any, text: str) -> Any:
            if invoke_with_input is not None:
                target = await invoke_with_input(context, text)
            else:
                async with self.admitted(context, name, _parse(text)) as values:
                    target = await original.on_invoke_handoff(context, json.dumps(values))
            return self._handoff_target(target)

        def report(context: Any, error: Exception) -> Any:
            if isinstance(error, _REFUSALS):
                return str(error)
            if original.failure_error_function is None or isinstance(error, AgentBlockedError | PermitUnavailableError):
                raise error
            return original.failure_error_function(context, error)

        protected = copy(original)
        vars(protected).update(on_invoke_handoff=invoke, failure_error_function=report, _acp_owner=(self, name))
        return protected


class _InheritedProtection(_AgentProtection):
    """The enforcement for one run of an unprotected agent inside a tool.

    It protects a copy of the agent, because other runs can use the same agent with other settings, or with none.
    """

    def __init__(self, caller: RunningTool, name: str) -> None:
        enforcement = Enforcement.inherit(caller, descendant(caller.agent, name))
        super().__init__(enforcement, _Inventory(enforcement, ()), enforcement.agent)
        self._caller = caller

    @classmethod
    def apply(cls, caller: RunningTool, agent: Agent[Any]) -> Agent[Any]:
        """Return the agent to run in place of `agent` inside the tool `caller`."""
        if hasattr(agent, "_acp_protection"):
            return agent
        protected = copy(agent)
        cls(caller, agent.name).install(protected)
        return protected

    def _protect_sub_agent(self, agent: Agent[Any]) -> None:
        """Leave an agent that is used as a tool unchanged. It inherits the enforcement when its run starts."""

    def _handoff_target(self, agent: Agent[Any]) -> Agent[Any]:
        return self.apply(self._caller, agent)  # The name does not depend on the path, so a detour evades no hold.


def _start_nested(
    start: Callable[..., Any], runner: AgentRunner, starting_agent: Agent[Any], input: Any, **options: Any
) -> Any:
    """Begin a run inside a tool."""
    caller = next(running_tools())
    resumed = tools.agent_of(input) if isinstance(input, RunState) else None
    if resumed is not None and not hasattr(resumed, "_acp_protection"):
        raise CallerError(
            f"The tool {caller.tool!r:.80} resumes a saved run of the agent {resumed.name!r:.80}, whose calls "
            "would need no permit. Call OpenAIPermitHooks.protect on that agent."
        )
    return start(runner, _InheritedProtection.apply(caller, starting_agent), input, **options)


async def _invoke_nested(invoke: Callable[..., Any], invoker: Any, ctx: ToolContext[Any], input: str) -> Any:
    """Invoke a function tool inside a tool. A refusal raises, so that calling code cannot mistake it for a result."""
    tool = invoker._function_tool
    if tools.starting.get() == tool.name:
        with assigned(tools.starting, None):
            return await invoke(invoker, ctx, input)
    caller = next(running_tools())
    enforcement = Enforcement.inherit(caller, caller.agent)
    name = tool.qualified_name
    adapter = _Inventory(enforcement, ()).adapt(tool)
    transcript = caller.transcript and caller.for_direct_call(History(caller.transcript)).log
    call = RunningTool(enforcement, caller.agent, name, "", transcript, caller.context)
    if not enforcement.needs_permit(name, await enforcement.arequire()):
        with running(call):
            return await adapter.invoke(ctx, input)
    arguments = _parse(input)
    values = await enforcement.aadmit(name, adapter.validate(arguments), transcript=transcript)
    with running(call):
        return await adapter.run(ctx, arguments, values)


def _refuse_realtime(*_: Any) -> NoReturn:
    raise CallerError("The calls of a realtime session cannot be checked, so a protected tool cannot start one.")


checks.update(
    {
        "AgentRunner.run": _start_nested,
        "AgentRunner.run_streamed": _start_nested,
        "_FailureHandlingFunctionToolInvoker.__call__": _invoke_nested,
        "RealtimeSession.__aenter__": _refuse_realtime,
    }
)


def _naming(start: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method with which runs begin, so that hooks know the conversation. The SDK does not pass it to them."""

    @wraps(start)
    def start_named(*arguments: Any, **options: Any) -> Any:
        with assigned(_named_conversation, _conversation_in(options)):
            return start(*arguments, **options)

    @wraps(start)
    async def astart_named(*arguments: Any, **options: Any) -> Any:
        with assigned(_named_conversation, _conversation_in(options)):
            return await start(*arguments, **options)

    return astart_named if iscoroutinefunction(start) else start_named


def _conversation_in(options: Mapping[str, Any]) -> str:
    config = options.get("run_config")
    group = config.get("group_id") if isinstance(config, Mapping) else getattr(config, "group_id", None)
    name = options.get("conversation_id") or tools.session_id_of(options.get("session")) or group
    return conversation_of(name) if name else ""


AgentRunner.run = _naming(AgentRunner.run)
AgentRunner.run_streamed = _naming(AgentRunner.run_streamed)


class _FunctionInvoker:
    """The `on_invoke_tool` and `needs_approval` functions of a protected function tool.

    The SDK can interrupt a run only from `needs_approval`, so that function validates the arguments and requests the
    permit. The invocation then runs those values. It requests the permit itself if the SDK skipped `needs_approval`.
    """

    def __init__(self, protection: _AgentProtection, adapter: tools.JsonTool) -> None:
        self._protection = protection
        self._enforcement = protection.enforcement
        self._name = adapter.tool.qualified_name
        self._adapter = adapter
        self.defaults = adapter.defaults
        self._handovers = protection.handovers

    async def needs_approval(self, context: Any, arguments: dict[str, Any], call_id: str) -> bool:
        return await self.is_pending(context, arguments, call_id, self._protection.transcript(context))

    async def is_pending(
        self, context: Any, arguments: dict[str, Any], call_id: str, transcript: Transcript | None
    ) -> bool:
        text = json.dumps(arguments)
        own = await tools.evaluate_function_tool_approval(self._adapter.tool, context, text, call_id)
        if own.outcome != "invoke":
            return True  # The application decides before the approvers are asked.
        position = _position(context)
        outcome: HeldPermit | HeldError
        with _ending_the_run():
            status = await self._protection.require()
        can_resume = bool(position.run) and may_pause()
        if not can_resume or self._enforcement.client is None or self._enforcement.is_exempt(self._name):
            return False
        call = self._call(context, transcript)
        try:
            values = await self._admit(call, _parse(text), self._enforcement.wait or False, position, call_id)
            outcome = HeldPermit(self._name, values, status)
        except PermitPendingError:
            return True
        except (AgentBlockedError, AlreadyResumedError, PermitUnavailableError):  # The call stays interrupted.
            with _ending_the_run():
                raise
        except Exception as error:  # The invocation reports the error.
            outcome = HeldError(error)
        self._handovers[position.run, call.context, self._name, call_id, text] = outcome
        if len(self._handovers) > MAX_HANDOVERS:
            del self._handovers[next(iter(self._handovers))]
        return False

    def _call(self, context: Any, transcript: Transcript | None) -> RunningTool:
        is_agent = tools.sub_agent_of(self._adapter.tool) is not None
        return self._protection.new_call(context, self._name, transcript, is_agent=is_agent)

    async def __call__(self, context: ToolContext[Any], text: str) -> Any:
        call = self._call(context, self._protection.transcript(context))
        position = _position(context)
        outer = position if call.is_resumable and position.run else None
        try:
            with assigned(_outer_position, outer), _ending_the_run(), running(call):
                return await self._invoke(context, text, call, position)
        except _REFUSALS as error:
            return tools.error_result(context, str(error))

    async def _invoke(self, context: ToolContext[Any], text: str, call: RunningTool, position: _RunPosition) -> Any:
        status = await self._protection.require()
        if not self._enforcement.needs_permit(self._name, status) or self._adapter.is_continuation(context):
            return await self._adapter.invoke(context, text)
        arguments = _parse(text)
        key = position.run, call.context, self._name, context.tool_call_id, json.dumps(arguments)
        handover = self._handovers.pop(key, None)
        try:
            if isinstance(handover, HeldError):
                handover.raise_unless_expired()
            if isinstance(handover, HeldPermit) and handover.covers(self._name, handover.values, status):
                values = handover.values
            else:
                # A permit that has lapsed was issued to this step, which may therefore ask again.
                call_id = context.tool_call_id if handover is None else None
                values = await self._admit(call, arguments, None, position, call_id)
        except _ValidationFailedError as failure:
            return await self._adapter.report(context, failure.error)
        return await self._adapter.run(context, arguments, values)

    async def _admit(
        self,
        call: RunningTool,
        arguments: dict[str, Any],
        wait: bool | float | None,
        position: _RunPosition,
        call_id: str | None,
    ) -> dict[str, Any]:
        try:
            values = self._adapter.validate(arguments)
        except Exception as error:
            raise _ValidationFailedError(error) from None
        return await self._enforcement.aadmit(
            self._name,
            values,
            wait=wait,
            agent=call.agent,
            conversation=position.conversation,
            idempotency_key="" if self._enforcement.inherited_from else position.run,
            step=step_in(self._enforcement, position.turn, call_id) if call_id and position.run else "",
            raw=arguments,
            transcript=call.transcript,
            context=call.context,
            is_nested=call.is_nested,
        )


class _ValidationFailedError(Exception):
    """Carries an error of the tool's own validation to the tool's error handler."""

    def __init__(self, error: Exception) -> None:
        self.error = error


class _GateHooks(AgentHooks[Any]):
    """Checks the gate before each model request, records the conversation, and passes events to the agent's hooks."""

    def __init__(self, protection: _AgentProtection, own: Any) -> None:
        self._protection = protection
        self._own = own or AgentHooks()
        for event in dir(AgentHooks()):
            if event.startswith("on_") and event not in ("on_llm_start", "on_llm_end"):
                setattr(self, event, getattr(self._own, event))

    async def on_llm_start(self, context: Any, agent: Any, prompt: str | None, items: Any) -> None:
        await self._protection.require()
        if _outer_position.get() is None and (context.tool_input is None or _position(context).run):
            await self._begin_turn(context)
        self._protection.collector.before_model(_position(context).run, context, agent, prompt, items)
        # The SDK sends this list, which it has built for this request.
        if isinstance(items, list) and all(isinstance(item, dict) for item in items):
            items[:] = _with_all_results(items)
        await self._own.on_llm_start(context, agent, prompt, items)

    async def _begin_turn(self, context: Any) -> None:
        last = _position(context)
        run = last.run or secrets.token_hex(16)
        conversation = last.conversation or _named_conversation.get()
        context.tool_input = {POSITION_KEY: [run, conversation or run, secrets.token_hex(16)]}
        await amove_on(self._protection.enforcement, conversation)

    async def on_llm_end(self, context: Any, agent: Any, response: Any) -> None:
        self._protection.collector.after_model(_position(context).run, context, response)
        await self._own.on_llm_end(context, agent, response)


class _BlockedError(AgentBlockedError, AgentsException):
    """The SDK wraps an error from a tool in `UserError` unless the error is an `AgentsException`."""


class _ContextError(CallerError, AgentsException):
    """See `_BlockedError`."""


class _OutageError(PermitUnavailableError, AgentsException):
    """See `_BlockedError`."""


class _ResumedError(AlreadyResumedError, AgentsException):
    """See `_BlockedError`."""


@contextmanager
def _ending_the_run() -> Iterator[None]:
    try:
        yield
    except AgentBlockedError as error:
        raise _BlockedError(error.result) from None
    except AlreadyResumedError as error:
        raise _ResumedError(str(error)) from None
    except PermitUnavailableError as error:
        raise _OutageError(str(error), reasons=error.reasons, proposal_id=error.proposal_id) from None


def _position(context: Any) -> _RunPosition:
    saved = context.tool_input.get(POSITION_KEY, ()) if isinstance(context.tool_input, dict) else ()
    return _outer_position.get() or _RunPosition(*saved)


def _with_all_results(items: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Complete the calls of function tools, since only those can pause. An `async` call may get its result later."""
    return with_all_results(
        items,
        starts_group=lambda item: item.get("role", "assistant") != "assistant",
        calls_in=lambda item: (
            {item["call_id"]: item["name"]} if item.get("type") == "function_call" and not item.get("async") else {}
        ),
        answers=lambda item: item.get("call_id") if item.get("type") == "function_call_output" else None,
        no_result=lambda call_id, _: {"type": "function_call_output", "call_id": call_id, "output": NO_RESULT},
    )


def _name_of(item: Any) -> str:
    if isinstance(item, Handoff):
        return str(item.tool_name)
    return str(item.qualified_name if isinstance(item, FunctionTool) else item.name)


def _parse(text: str | None) -> dict[str, Any]:
    """Parse the model's arguments. Like the SDK, round long fractions: the rounded value is judged, and runs."""
    arguments = parse_json((text or "{}").encode(errors="surrogatepass"), may_round=True)
    if not isinstance(arguments, dict):
        raise InvalidToolCallError("The arguments must be a JSON object.")
    return arguments


def _patch_values(operation: Any) -> dict[str, Any]:
    return {name: getattr(operation, name) for name in ("type", "path", "diff", "move_to")}
