"""Separates the validation of an OpenAI Agents SDK tool from its execution, so that a permit can come between them.

The SDK has no public interface for that step. This module contains every use of the SDK's internals for it. If an
internal has changed, the import fails, or protecting the tool fails with `CallerError`.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from copy import copy
from typing import Any, Final, cast

from agents import FunctionTool, Handoff, ItemHelpers, RunState, ToolApprovalItem, handoff
from agents import tool as sdk
from agents.agent_tool_state import get_agent_tool_state_scope, peek_agent_tool_run_result
from agents.mcp import MCPUtil

from agent_consensus._locks import ProcessLock
from agent_consensus.collection.history import Recent
from agent_consensus.errors import CallerError, InvalidToolCallError
from agent_consensus.integrations._common import resolved
from agent_consensus.integrations._internals import require_internals
from agent_consensus.integrations._nesting import assigned

PreparedFunctionArguments, evaluate_function_tool_approval, *_ = require_internals(
    "openai-agents",
    "agents._function_tool_arguments:PreparedFunctionArguments",
    "agents.util._approvals:evaluate_function_tool_approval",
    "agents.tool:_invoke_function_tool_with_metadata",
    "agents.tool:_FailureHandlingFunctionToolInvoker",
    "agents.tool:_DEFAULT_FAILURE_HANDLED_ATTR",
    "agents:RunState._find_nested_approval_state",
    "agents.run:AgentRunner.run",
    "agents.run:AgentRunner.run_streamed",
)

_RUNNER_VARIABLES: Final = ("server_conversation_tracker", "run_state", "run_config")
"""The local variables of the SDK's run loop that this module reads from the stack, because no hook receives them."""

MAX_REMEMBERED_ERRORS: Final = 16384

_errors: Final = Recent[bool](MAX_REMEMBERED_ERRORS)
"""The outputs that report an error, by their hash. The SDK's items do not distinguish an error from a result."""
_errors_lock: Final = ProcessLock()

starting: Final[ContextVar[str | None]] = ContextVar("starting_tool", default=None)
"""The name of the tool that this module is invoking, until the SDK's invoker has received the call."""


class JsonTool:
    """A function tool that parses its own JSON, such as an MCP tool. It receives the JSON that was judged.

    The subclasses cover the other kinds of tools. `validate` turns the model's `arguments` into the `values` that the
    voters judge, and `run` passes those values to the tool once the call has a permit.
    """

    def __init__(self, tool: FunctionTool) -> None:
        self.tool = tool
        self.defaults: dict[str, Any] = {}

    def validate(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Return the values that the tool would receive for the model's arguments."""
        return arguments

    def is_continuation(self, context: Any) -> bool:
        """Return whether the call continues an earlier call that already had a permit."""
        return False

    async def run(self, context: Any, arguments: dict[str, Any], values: dict[str, Any]) -> Any:
        """Run the tool with `values`."""
        return await self.invoke(context, json.dumps(values))

    async def invoke(self, context: Any, text: str) -> Any:
        """Call the original tool, with its timeout and its error handling."""
        failures: list[Exception] = []
        tool = _reporting_failures(self.tool, failures.append)
        with assigned(starting, tool.name):
            result = await sdk._invoke_function_tool_with_metadata(function_tool=tool, context=context, arguments=text)
        if failures:
            _remember_error(context, result.output)
        return error_result(context, result.output) if result.is_sdk_generated_error else result.output

    async def report(self, context: Any, error: Exception) -> Any:
        """Pass a validation error to the tool's `failure_error_function`, or raise the error if there is none."""
        result = await sdk.maybe_invoke_function_tool_failure_error_function(
            function_tool=self.tool, context=context, error=error
        )
        if result is None:
            raise error
        _remember_error(context, result)
        return result


class PythonTool(JsonTool):
    """A tool from `function_tool`. Its function receives the objects that were judged."""

    def __init__(self, tool: FunctionTool) -> None:
        super().__init__(tool)
        function = _implementation(tool)
        self._prepare, schema = _captured(tool.name, function, "_prepare_arguments", "schema")
        if "_function_tool_arguments" not in function.__code__.co_names:
            raise _unsupported(tool.name)
        parameters = list(schema.signature.parameters.values())
        self._signature = inspect.Signature(parameters[1:] if schema.takes_context else parameters)
        # A decorator could pass a positional value on under another name than the one that voters saw.
        self._needs_keywords = hasattr(tool.__wrapped__, "__wrapped__")
        self.is_faithful = not self._needs_keywords or _takes_keywords(tool, self._signature, schema.takes_context)
        fields = schema.params_pydantic_model.model_fields
        self.defaults = {name: field.default for name, field in fields.items()}

    def validate(self, arguments: dict[str, Any]) -> dict[str, Any]:
        prepared = self._prepare(json.dumps(arguments), self.tool.name)
        return dict(self._signature.bind(*prepared.args, **prepared.kwargs).arguments)

    async def run(self, context: Any, arguments: dict[str, Any], values: dict[str, Any]) -> Any:
        bound = self._signature.bind_partial()
        bound.arguments.update(values)
        text = json.dumps(arguments)
        args, kwargs = list(bound.args), bound.kwargs
        if self._needs_keywords:
            args, kwargs = [], dict(zip(self._signature.parameters, args, strict=False)) | kwargs
        # With this attribute, the SDK calls the function without validating the arguments again.
        context._function_tool_arguments = PreparedFunctionArguments(
            owner=self._prepare, arguments=text, args=args, kwargs=kwargs
        )
        return await self.invoke(context, text)


class AgentTool(JsonTool):
    """A tool from `Agent.as_tool`. The sub-agent receives the JSON form of the validated parameters."""

    def __init__(self, tool: FunctionTool) -> None:
        super().__init__(tool)
        (self._adapter,) = _captured(tool.name, inspect.unwrap(_implementation(tool)), "params_adapter")

    def validate(self, arguments: dict[str, Any]) -> dict[str, Any]:
        return dict(self._adapter.dump_python(self._adapter.validate_python(arguments), mode="json"))

    def is_continuation(self, context: Any) -> bool:
        paused = peek_agent_tool_run_result(context.tool_call, scope_id=get_agent_tool_state_scope(context))
        return bool(getattr(paused, "interruptions", None))

    async def run(self, context: Any, arguments: dict[str, Any], values: dict[str, Any]) -> Any:
        # The SDK validates the input again, so pass an input that yields exactly the values that were judged.
        for candidate in (arguments, values, arguments | values):
            try:
                is_faithful = json.dumps(self.validate(candidate), sort_keys=True) == json.dumps(values, sort_keys=True)
            except ValueError:
                continue
            if is_faithful:
                return await self.invoke(context, json.dumps(candidate))
        raise InvalidToolCallError(
            f"The parameters of {self.tool.name} change each time they are validated. Pass a value for each parameter."
        )


class UnknownTool(JsonTool):
    """A function tool whose handling of its arguments is unknown. It can run only while it needs no permit."""

    def validate(self, arguments: dict[str, Any]) -> dict[str, Any]:
        raise InvalidToolCallError(f"{self.tool.name} needs a permit, but voters cannot see the values that it uses.")


def adapt(tool: FunctionTool) -> JsonTool:
    """Return the adapter for a function tool, from the code that the tool would run."""
    function = _implementation(tool)
    if function is None:
        return UnknownTool(tool)
    if sub_agent_of(tool) is not None:
        return AgentTool(tool)
    if hasattr(tool, "__wrapped__"):
        adapter = PythonTool(tool)
        return adapter if adapter.is_faithful else UnknownTool(tool)
    return JsonTool(tool) if getattr(function, "__module__", None) == MCPUtil.__module__ else UnknownTool(tool)


def is_from_mcp(tool: FunctionTool) -> bool:
    """Return whether an MCP server declared a tool."""
    return tool._tool_origin is not None and tool._tool_origin.type == sdk.ToolOriginType.MCP


def is_error(call_id: str, output: object) -> bool:
    """Return whether this process gave the model `output` because the call had failed."""
    with _errors_lock:
        return bool(_errors.get(hash((call_id, str(output)))))


def _remember_error(context: Any, output: object) -> None:
    with _errors_lock:
        _errors.put(hash((context.tool_call_id, str(output))), True, 1)


def _reporting_failures(tool: FunctionTool, report: Callable[[Exception], None]) -> FunctionTool:
    """Return a copy of a tool that reports each exception that its `failure_error_function` turns into an output."""
    if _implementation(tool) is None:
        return tool
    observed = copy(tool)  # The SDK gives the copy its own invoker.
    invoker: Any = observed.on_invoke_tool
    on_handled_error = invoker._on_handled_error

    def observe(failed: FunctionTool, error: Exception, *details: Any) -> None:
        report(error)
        on_handled_error(failed, error, *details)

    invoker._on_handled_error = observe
    return observed


def error_result(context: Any, message: Any) -> Any:
    """Return `message`, and exempt it from the tool's output schema like the SDK's own error messages."""
    setattr(context, sdk._DEFAULT_FAILURE_HANDLED_ATTR, True)
    _remember_error(context, message)
    return message


def sub_agent_of(item: Any) -> Any:
    """Return the agent behind a handoff or a tool, or None if there is none or it is chosen at run time."""
    if not isinstance(item, Handoff):
        return getattr(item, "_agent_instance", None)
    reference = item._agent_ref
    return reference() if reference else None


def context_of(state: RunState[Any]) -> Any:
    """Return the `RunContextWrapper` of a saved run."""
    return state._context


def session_id_of(session: Any) -> str | None:
    """Return the ID of a session, or None if there is no session or its server has not assigned an ID yet."""
    try:
        return getattr(session, "session_id", None)
    except ValueError:
        return None


def agent_of(state: RunState[Any]) -> Any:
    """Return the agent with which a saved run continues, whichever agent is passed to the runner."""
    return state._current_agent


def runner_variables() -> dict[str, Any]:
    """Return the state of the run that is awaiting the caller. The SDK passes that state to no hook.

    The result has the keys in `_RUNNER_VARIABLES`, unless the SDK's run loop has changed.
    """
    variables: dict[str, Any] = {}
    frame = inspect.currentframe()
    while frame is not None and len(variables) < len(_RUNNER_VARIABLES):
        if frame.f_globals.get("__name__") in ("agents.run", "agents.run_internal.run_loop"):
            variables = {name: frame.f_locals[name] for name in _RUNNER_VARIABLES if name in frame.f_locals} | variables
        frame = frame.f_back
    return variables


def items_of(state: RunState[Any]) -> list[Any]:
    """Return the input and the generated items of a saved run."""
    generated = [item.to_input_item() for item in state._generated_items if not isinstance(item, ToolApprovalItem)]
    return [*ItemHelpers.input_to_new_input_list(state._original_input), *generated]


def is_answered(state: RunState[Any], item: ToolApprovalItem) -> bool:
    """Return whether the application has approved or rejected an interruption."""
    owner, owned = state._find_nested_approval_state(item) or (state, item)
    status = context_of(owner).get_approval_status(
        owned.name, owned.call_id, tool_namespace=owned.tool_namespace, existing_pending=owned
    )
    return status is not None


def intercept_handoff_input(
    item: Handoff[Any, Any], admitted: Callable[[Any, dict[str, Any]], AbstractAsyncContextManager[dict[str, Any]]]
) -> Callable[[Any, str], Awaitable[Any]] | None:
    """Return an `on_invoke_handoff` whose callback runs inside `admitted(context, {"input": VALIDATED_INPUT})`.

    The result is None if the SDK validates no input for this handoff.
    """
    target = sub_agent_of(item)
    if target is None:
        return None
    function = next(iter(getattr(item.on_invoke_handoff, "args", ())), None)
    input_type, callback = _captured(item.tool_name, function, "input_type", "on_handoff")
    if input_type is None:
        return None

    async def on_handoff(context: Any, value: Any) -> None:
        async with admitted(context, {"input": value}) as approved:
            await resolved(callback(context, approved["input"]))

    rebuilt = handoff(target, tool_name_override=item.tool_name, on_handoff=on_handoff, input_type=input_type)
    return cast("Callable[[Any, str], Awaitable[Any]]", rebuilt.on_invoke_handoff)


def _takes_keywords(tool: FunctionTool, declared: inspect.Signature, takes_context: bool) -> bool:
    """Return whether a decorated function can receive each of its declared parameters by name."""
    keywords = dict.fromkeys(declared.parameters)
    try:
        inspect.signature(tool.__wrapped__, follow_wrapped=False).bind(*[None] * takes_context, **keywords)
    except (TypeError, ValueError):  # A wrapper that is written in C has no signature.
        return False
    return all(item.kind not in (item.POSITIONAL_ONLY, item.VAR_POSITIONAL) for item in declared.parameters.values())


def _implementation(tool: FunctionTool) -> Any:
    """Return the SDK's function behind a tool, or None if other code comes first."""
    invoker = tool.on_invoke_tool
    return invoker._invoke_tool_impl if type(invoker) is sdk._FailureHandlingFunctionToolInvoker else None


def _captured(tool: str, function: Any, *names: str) -> list[Any]:
    """Return variables from the closure of one of the SDK's functions."""
    variables = inspect.getclosurevars(function).nonlocals if inspect.isfunction(function) else {}
    if not variables.keys() >= set(names):
        raise _unsupported(tool)
    return [variables[name] for name in names]


def _unsupported(tool: str) -> CallerError:
    return CallerError(
        f"Cannot intercept the validated arguments of {tool!r}. Do not replace the function that invokes it, and use "
        "the version of openai-agents that the guide names."
    )
