"""Permits and holds for Pydantic AI: `Agent(model, capabilities=[PermitCapability(permits, "agent-7")])`.

The capability requests a permit after the arguments have been validated and after the other capabilities' hooks. It
also wraps each innermost toolset, and requests another permit if the first permit does not cover the call that
arrives there: a wrapper toolset can change the tool or the values, repeat the call, or delay it.

An agent that runs inside a protected tool inherits the tool's enforcement, unless it has its own `PermitCapability`.
A realtime session needs its own there, and is otherwise refused.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, NamedTuple, Unpack

from pydantic_ai import Agent, RunContext, UserPromptNode
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.capabilities.abstract import leaf_capabilities
from pydantic_ai.exceptions import ApprovalRequired, CallDeferred, ModelRetry, ToolFailed
from pydantic_ai.messages import ModelResponse, ToolCallPart, repair_messages
from pydantic_ai.toolsets import AbstractToolset, DynamicToolset, WrapperToolset

from agent_consensus._http import refuse_workflow
from agent_consensus.client import Gate, PermitClient
from agent_consensus.errors import CallerError, InvalidToolCallError, PermitDeniedError, PermitPendingError
from agent_consensus.formats.names import descendant
from agent_consensus.formats.transcripts import Transcript
from agent_consensus.integrations._common import (
    ContextSource,
    Enforcement,
    HeldPermit,
    RunningTool,
    ToolCallOptions,
    have_same_encoding,
    resolved,
    running_tools,
)
from agent_consensus.integrations._entry_points import checks
from agent_consensus.integrations._internals import require_internals
from agent_consensus.integrations._nesting import assigned, may_pause, running
from agent_consensus.integrations._pauses import amove_on, payload_of, step_in
from agent_consensus.integrations._pydantic_messages import PydanticCollector, offered_tools
from agent_consensus.values import replace_attributes, split_record

__all__ = ["PermitCapability"]

ValidationDeferral, *_ = require_internals(
    "pydantic-ai-slim",
    "pydantic_ai.tool_manager:_ValidationDeferral",
    "pydantic_ai:Agent._resolve_realtime_session",
    "pydantic_ai:Agent._prepare_run",
    "pydantic_ai:Agent._effective_root_capability",
    "pydantic_ai.toolsets:WrapperToolset._collect_instruction_contributions",
)

OUTPUT_TOOL: Final = "final_result"
"""The name under which an output function is judged if the model does not call it as a tool."""


class _LeafTool(NamedTuple):
    """A tool as the toolset that runs it knows it, whatever name the model sees."""

    toolset_id: int
    name: str


class _Validator:
    """A tool's validator that records where the tool comes from. Wrapper toolsets copy it along with the tool."""

    def __init__(self, validator: Any, leaf: _LeafTool) -> None:
        self.leaf = leaf
        self._validator = validator
        self._results: list[tuple[Any, Any]] = []
        """The input and the output of each validation in this step of the run."""

    def validate_json(self, source: Any, **options: Any) -> Any:
        return self._record(source, self._validator.validate_json(source, **options))

    def validate_python(self, source: Any, **options: Any) -> Any:
        return self._record(source, self._validator.validate_python(source, **options))

    def has_produced(self, values: dict[str, Any], call: ToolCallPart) -> bool:
        """Return whether `values` came from the model's arguments through validation alone."""
        sources = [call.args] if call.args else [{}, "{}"]
        return any(source in sources and have_same_encoding(result, values) for source, result in self._results)

    def _record(self, source: Any, result: Any) -> Any:
        with suppress(Exception):  # An exempt tool can have values that cannot be copied.
            self._results.append(deepcopy((source, result)))
        return result


@dataclass
class _ToolExecution:
    """The state of one tool call between the capability's hook and the innermost toolset."""

    tool: str
    leaf: _LeafTool | None
    """The tool to which the name `tool` refers."""
    transcript: Transcript | None
    may_defer: bool = False
    permit: HeldPermit | None = None
    """The permit that has not been used yet."""


_execution: Final[ContextVar[_ToolExecution | None]] = ContextVar("execution", default=None)

_before_sending: Final[ContextVar[Callable[..., Awaitable[Any]] | None]] = ContextVar("before_sending", default=None)
"""The check of what a `_CheckedHook` sends. It is None when an unprotected agent uses the same toolset."""


class PermitCapability(AbstractCapability[Any]):
    """A Pydantic AI capability that runs a tool or an output function only with a permit.

    A denial is returned to the model as a failed tool result. A call that needs human approval is deferred: the run
    ends with `DeferredToolRequests`, whose metadata has the fields of `PendingCall`. Approving the deferred call
    resumes it, but grants no permit, and a new prompt withdraws it. A hold ends the run with `AgentBlockedError`, and
    an outage with `PermitUnavailableError`.

    Native and external tools do not run in this process, so they are an error unless they are exempt.

    Args:
        permits: The client that requests permits, or a `Gate` to enforce only holds.
        agent: The agent's name.
        exempt: Glob patterns for the tools that need no permit. They match the name that the model sees.
        context: Facts that the policy trusts, as a mapping of JSON values, or a function that returns them from the
            `deps` that you pass to the run.
        wait: How long a call waits for approvers before it is deferred: True for no limit, or a number of seconds. By
            default, it is deferred at once.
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
        context: ContextSource | None = None,
        wait: bool | float | None = None,
        transcript: bool = True,
    ) -> None:
        """Create the capability for an agent."""
        self._attach(Enforcement(permits, agent, exempt=exempt, context=context, wait=wait, transcript=transcript))

    def _attach(self, enforcement: Enforcement) -> None:
        self._enforcement = enforcement
        self._collector = PydanticCollector(enforcement.collector)
        self._are_exemptions_checked = False

    def get_ordering(self) -> CapabilityOrdering:
        """Run after the other capabilities, which may change the arguments."""
        return CapabilityOrdering(position="innermost")

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        """Place a check directly around each toolset that runs tools."""
        return _NamingToolset(_protect_leaves(self._enforcement, toolset), self._enforcement, self._collector)

    async def before_run(self, ctx: RunContext[Any]) -> None:
        """Check the gate and the native tools of a realtime session, which calls no hook before a model request."""
        if ctx.realtime:
            status = await self._enforcement.arequire()
            for tool in ctx.root_capability.get_native_tools():
                name = getattr(tool, "unique_id", None) or tool.__name__  # A function can choose the tool.
                if name != "tool_search" and not self._enforcement.may_offer(name, status):
                    raise CallerError(f"The native tool {name!r:.80} is restricted. Remove it from the session.")

    async def before_node_run(self, ctx: RunContext[Any], *, node: Any) -> Any:
        """End the calls that a new prompt leaves behind. Pydantic AI would refuse the prompt until they are resumed."""
        if isinstance(node, UserPromptNode) and node.user_prompt is not None and node.deferred_tool_results is None:
            ctx.messages[:] = repair_messages(ctx.messages)
        return node

    async def wrap_model_request(self, ctx: RunContext[Any], *, request_context: Any, handler: Any) -> Any:
        """Record the messages before history processors trim or summarize them."""
        self._collector.before_processing(ctx)
        return await handler(request_context)

    async def prepare_model_request(self, ctx: RunContext[Any], request_context: Any) -> Any:
        """Check the gate and the configuration before a model request, and remove the restricted native tools."""
        enforcement = self._enforcement
        status = await enforcement.arequire()
        parameters = request_context.model_request_parameters
        # Tool search only reveals definitions. The tools that it finds still need permits.
        native = [tool.unique_id for tool in parameters.native_tools if tool.kind != "tool_search"]
        external = [tool.name for tool in parameters.function_tools if tool.kind == "external"]
        if not self._are_exemptions_checked:
            offered = [tool.name for tool in (*parameters.function_tools, *parameters.output_tools)]
            enforcement.check_exemptions([*offered, *native, *_registered_tools(ctx), OUTPUT_TOOL])
            self._are_exemptions_checked = True
        await amove_on(enforcement, ctx.conversation_id or "")
        self._collector.before_model(ctx, request_context)
        hidden = {name for name in (*native, *external) if not enforcement.may_offer(name, status)}
        if not hidden:
            return request_context
        parameters = replace(
            parameters,
            native_tools=[tool for tool in parameters.native_tools if tool.unique_id not in hidden],
            function_tools=[tool for tool in parameters.function_tools if tool.name not in hidden],
        )
        return replace(request_context, model_request_parameters=parameters)

    async def wrap_tool_validate(
        self, ctx: RunContext[Any], *, call: Any, tool_def: Any, args: Any, handler: Any
    ) -> Any:
        """Treat a call that its validation defers like a call of an external tool: the application would run it."""
        try:
            return await handler(args)
        except ValidationDeferral as error:
            if isinstance(error.deferral, CallDeferred) and error.deferral.kind != "question":
                with _reporting_to_model(may_defer=False):
                    if self._enforcement.needs_permit(call.tool_name, await self._enforcement.arequire()):
                        raise CallerError(
                            f"The validation of {call.tool_name!r:.80} raised CallDeferred, so the call would run "
                            "without a permit. Raise CallDeferred in the tool's function instead."
                        ) from None
            raise

    async def wrap_tool_execute(
        self, ctx: RunContext[Any], *, call: Any, tool_def: Any, args: Any, handler: Any
    ) -> Any:
        """Track a tool call until it reaches its toolset."""
        leaf = _leaf_of(offered_tools(ctx).get(call.tool_name))
        execution = _ToolExecution(call.tool_name, leaf, self._collector.before_tool(ctx), may_defer=may_pause())
        with _executing(self._enforcement, ctx, execution):
            return await handler(args)

    async def before_tool_execute(self, ctx: RunContext[Any], *, call: Any, tool_def: Any, args: Any) -> Any:
        """Request a permit, and return the values that it covers."""
        enforcement = self._enforcement
        name = call.tool_name
        tool = offered_tools(ctx).get(name)
        execution = _execution.get()
        may_defer = execution is not None and execution.may_defer
        with _reporting_to_model(may_defer=may_defer):
            status = await enforcement.arequire()
            if not enforcement.needs_permit(name, status):
                return args
            # A resumed call is found by its conversation, context and arguments, and not by the provider's call ID.
            options = ToolCallOptions(
                conversation=ctx.conversation_id or "",
                context=enforcement.context_for(ctx.deps),
                raw=call.args_as_dict(),  # A model sends JSON text, and a chat adapter returns it as a dictionary.
                transcript=_current_transcript(),
                is_nested=not may_defer,
            )
            validator = getattr(tool, "args_validator", None)
            if not (isinstance(validator, _Validator) and validator.has_produced(args, call)):
                del options["raw"]  # Restoring the approved values would undo another capability's change.
            wait = not may_defer if enforcement.wait is None else enforcement.wait
            if may_defer:
                options["step"] = step_in(enforcement, _turn(ctx), call.tool_call_id)
            values = await _admit(enforcement, name, args, tool, wait, **options)
            if execution is not None:
                execution.permit = HeldPermit(name, values, status)
            return values

    async def wrap_output_process(self, ctx: RunContext[Any], *, output_context: Any, output: Any, handler: Any) -> Any:
        """Track an output function, which can start other agents like a tool."""
        if not output_context.has_function:
            return await handler(output)
        with _executing(self._enforcement, ctx, _ToolExecution(OUTPUT_TOOL, None, self._collector.before_tool(ctx))):
            return await handler(output)

    async def before_output_process(self, ctx: RunContext[Any], *, output_context: Any, output: Any) -> Any:
        """Request a permit for an output function. It waits for approvers, because outputs cannot be deferred."""
        if not output_context.has_function:
            return output
        enforcement = self._enforcement
        name = output_context.tool_def.name if output_context.tool_def else OUTPUT_TOOL
        try:
            if not enforcement.needs_permit(name, await enforcement.arequire()):
                return output
            if ctx.partial_output:
                raise ModelRetry("The output function runs only on the complete output.")
            if output_context.function_name is None:
                raise CallerError(
                    f"Cannot tell which output function of a union would run as {name!r}. Use ToolOutput for each "
                    f"function, or add {name!r} to exempt."
                )
            options = ToolCallOptions(
                context=enforcement.context_for(ctx.deps),
                request={"function": output_context.function_name},
                transcript=_current_transcript(),
                is_nested=next(running_tools()).is_nested,
            )
            return await _admit_object(enforcement, name, output, None, **options)
        except (PermitDeniedError, InvalidToolCallError) as error:
            raise ModelRetry(str(error)) from error


class _InheritedCapability(PermitCapability):
    """The capability for one run of an agent that a tool has started, and that has no `PermitCapability`."""

    def __init__(self, caller: RunningTool, name: str | None) -> None:
        self._attach(Enforcement.inherit(caller, descendant(caller.agent, name or caller.tool)))


def _prepare_nested(
    prepare_run: Callable[..., Any], agent: Agent[Any, Any], *args: Any, capabilities: Any = None, **kwargs: Any
) -> Any:
    """Begin a run inside a tool."""
    if not _has_permit_capability(agent, capabilities or ()):
        capabilities = [*(capabilities or ()), _InheritedCapability(next(running_tools()), agent.name)]
    return prepare_run(agent, *args, capabilities=capabilities, **kwargs)


def _resolve_nested_session(resolve: Callable[..., Any], agent: Agent[Any, Any], *args: Any, **kwargs: Any) -> Any:
    """Begin a realtime session inside a tool."""
    if not _has_permit_capability(agent, kwargs.get("capabilities") or ()):
        raise CallerError("A realtime session cannot inherit the permits of a tool. Give its agent a PermitCapability.")
    return resolve(agent, *args, **kwargs)


def _has_permit_capability(agent: Agent[Any, Any], added: Collection[Any]) -> bool:
    roots = [agent._effective_root_capability(), *(item for item in added if isinstance(item, AbstractCapability))]
    return any(isinstance(leaf, PermitCapability) for root in roots for leaf in leaf_capabilities(root))


checks.update({"Agent._prepare_run": _prepare_nested, "Agent._resolve_realtime_session": _resolve_nested_session})


@dataclass
class _NamingToolset(WrapperToolset[Any]):
    """Records the name of the called tool before prefixes and renaming are undone."""

    enforcement: Enforcement
    collector: PydanticCollector

    async def _collect_instruction_contributions(self, ctx: RunContext[Any]) -> Any:
        # Overriding `get_instructions` would make this toolset the author, and so change the IDs of the instructions.
        contributions = await super()._collect_instruction_contributions(ctx)
        refuse_workflow()  # Temporal's sandbox would reject the collector's lock before the first request.
        self.collector.distrust(part.content for contribution in contributions for part in contribution.parts)
        return contributions

    async def call_tool(self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: Any) -> Any:
        execution = _execution.get()
        if execution is None or execution.tool != name:
            execution = _ToolExecution(name, _leaf_of(tool), _current_transcript())
        with _executing(self.enforcement, ctx, execution):
            return await self.wrapped.call_tool(name, tool_args, ctx, tool)


@dataclass
class _ProtectedToolset(WrapperToolset[Any]):
    """Passes only values that have a permit to the toolset that runs the tool."""

    enforcement: Enforcement

    @property
    def id(self) -> Any:
        return self.wrapped.id

    async def get_tools(self, ctx: RunContext[Any]) -> dict[str, Any]:
        return {
            name: replace(tool, args_validator=_Validator(tool.args_validator, _LeafTool(id(self.wrapped), name)))
            for name, tool in (await self.wrapped.get_tools(ctx)).items()
        }

    async def call_tool(self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: Any) -> Any:
        hook = getattr(self.wrapped, "process_tool_call", None)
        if hook is None:
            return await self.wrapped.call_tool(name, await self._permitted(ctx, tool, name, tool_args), ctx, tool)
        if not isinstance(hook, _CheckedHook):
            self.wrapped.process_tool_call = _CheckedHook(hook)
        with assigned(_before_sending, partial(self._permitted, ctx, tool)):
            return await self.wrapped.call_tool(name, tool_args, ctx, tool)

    async def _permitted(self, ctx: RunContext[Any], tool: Any, name: str, tool_args: dict[str, Any]) -> dict[str, Any]:
        """Return the values with which the toolset may run its tool `name`."""
        # A function toolset runs the function in `tool`. Other toolsets look up `name`.
        leaf = (hasattr(tool, "call_func") and _leaf_of(tool)) or _LeafTool(id(self.wrapped), name)
        execution = _execution.get()
        if execution is None or execution.leaf != leaf:  # A wrapper has chosen another tool.
            offered = (key for key, candidate in offered_tools(ctx).items() if _leaf_of(candidate) == leaf)
            execution = _ToolExecution(next(offered, leaf.name), leaf, _current_transcript())
        with _reporting_to_model(may_defer=False):
            status = await self.enforcement.arequire()
            if self.enforcement.needs_permit(execution.tool, status):
                permit = execution.permit
                if permit is not None and permit.covers(execution.tool, tool_args, status):
                    execution.permit = None
                    tool_args = permit.values
                else:  # The call waits for approvers, because deferring it now would discard the first permit.
                    options = ToolCallOptions(
                        context=self.enforcement.context_for(ctx.deps),
                        request={"function": leaf.name},
                        transcript=execution.transcript,
                        is_nested=not execution.may_defer,
                    )
                    tool_args = await _admit(self.enforcement, execution.tool, tool_args, tool, None, **options)
        return tool_args


@dataclass
class _CheckedHook:
    """The `process_tool_call` of an MCP toolset. Like a wrapper toolset, that hook can change or repeat a call."""

    hook: Callable[..., Awaitable[Any]]

    async def __call__(self, ctx: RunContext[Any], send: Callable[..., Any], name: str, args: dict[str, Any]) -> Any:
        permitted = _before_sending.get()

        async def send_permitted(name: str, args: dict[str, Any], **options: Any) -> Any:
            return await send(name, await permitted(name, args) if permitted else args, **options)

        return await self.hook(ctx, send_permitted, name, args)


def _current_transcript() -> Transcript | None:
    execution = _execution.get()
    return execution.transcript if execution else None


def _leaf_of(tool: Any) -> _LeafTool | None:
    validator = getattr(tool, "args_validator", None)
    return validator.leaf if isinstance(validator, _Validator) else None


def _protect_leaves(enforcement: Enforcement, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
    try:
        return toolset.visit_and_replace(partial(_protect_leaf, enforcement))
    except TypeError as error:
        raise CallerError(
            f"Cannot place a permit check inside a wrapper toolset: {error}. Make the wrapper a dataclass, or override "
            "its visit_and_replace method."
        ) from error


def _protect_leaf(enforcement: Enforcement, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
    if not isinstance(toolset, DynamicToolset):
        return _ProtectedToolset(toolset, enforcement)

    async def create(ctx: RunContext[Any]) -> AbstractToolset[Any] | None:
        created = await resolved(toolset.toolset_func(ctx))
        return None if created is None else _protect_leaves(enforcement, created)

    return DynamicToolset(create, per_run_step=toolset.per_run_step, id=toolset.id)


async def _admit(
    enforcement: Enforcement,
    name: str,
    values: dict[str, Any],
    tool: Any,
    wait: bool | float | None,
    **options: Unpack[ToolCallOptions],
) -> dict[str, Any]:
    """Request a permit for a tool's values in the shape that the tool declares, and return the values to run."""
    parameter = _flattened_parameter(tool)
    if parameter is None or values.keys() != {parameter}:
        return await enforcement.aadmit(name, values, wait=wait, **options)
    return {parameter: await _admit_object(enforcement, name, values[parameter], wait, **options)}


async def _admit_object(
    enforcement: Enforcement, name: str, value: Any, wait: bool | float | None, **options: Unpack[ToolCallOptions]
) -> Any:
    """Request a permit whose arguments are the fields of `value`, and return the value to run."""
    if record := split_record(value):
        attributes, unset = record
        if unset:
            options["request"] = {**options.get("request", {}), "unset": unset}
        return replace_attributes(value, await enforcement.aadmit(name, attributes, wait=wait, **options))
    if type(value) is dict and all(type(key) is str for key in value):
        return await enforcement.aadmit(name, value, wait=wait, **options)
    return (await enforcement.aadmit(name, {"value": value}, wait=wait, **options))["value"]


def _flattened_parameter(tool: Any) -> str | None:
    """Return the only parameter of a function tool if the tool declares that parameter's fields as its arguments."""
    while hasattr(tool, "source_tool"):
        tool = tool.source_tool
    schema = getattr(getattr(tool, "call_func", None), "__self__", None)
    return getattr(schema, "single_arg_name", None)


def _turn(ctx: RunContext[Any]) -> str:
    """Return an ID of the last model response that survives saving the messages."""
    times = [message.timestamp.timestamp() for message in ctx.messages if isinstance(message, ModelResponse)]
    return f"{len(times)} {times[-1:]}"


def _registered_tools(ctx: RunContext[Any]) -> list[str]:
    """Return the names of the agent's own function tools, including those that are hidden in this step."""
    toolsets = ctx.agent.toolsets if ctx.agent else ()
    return [name for toolset in toolsets for name in getattr(toolset, "tools", ()) if isinstance(name, str)]


@contextmanager
def _executing(enforcement: Enforcement, ctx: RunContext[Any], execution: _ToolExecution) -> Iterator[None]:
    conversation = ctx.conversation_id or ""
    context = enforcement.context_for(ctx.deps)
    tool = RunningTool(enforcement, enforcement.agent, execution.tool, conversation, execution.transcript, context)
    if execution.may_defer:
        tool.step = step_in(enforcement, ctx.run_id or "", secrets.token_hex(16))
    with assigned(_execution, execution), running(tool):
        yield


@contextmanager
def _reporting_to_model(*, may_defer: bool) -> Iterator[None]:
    try:
        yield
    except PermitPendingError as error:
        if not may_defer:
            raise ToolFailed(str(error)) from error
        raise ApprovalRequired(payload_of(error)) from error
    except (PermitDeniedError, InvalidToolCallError) as error:
        raise ToolFailed(str(error)) from error
