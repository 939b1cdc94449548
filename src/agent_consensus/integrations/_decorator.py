"""The decorator `agent_consensus.protect`, for tools that are plain functions or whose framework has no integration.

`protect` checks its settings, and `_ProtectedFunction` builds the wrapper. On each call, the wrapper names the
arguments (`_binding`), finds the conversation so far (`_function_transcripts`), gets a permit (`_common`), and runs the
function with the approved values. There are four wrappers, because a function can be asynchronous, a generator or both.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator, Callable, Collection, Generator, Mapping
from functools import partial, wraps
from typing import Any, TypeVar, cast

from agent_consensus.client import Gate, PermitClient
from agent_consensus.errors import CallerError, InvalidToolCallError, PermitDeniedError
from agent_consensus.integrations._binding import VARIADIC, BoundCall
from agent_consensus.integrations._common import ContextSource, Enforcement, RunningTool, ToolCallOptions
from agent_consensus.integrations._function_transcripts import (
    AdmittedCall,
    FunctionTranscripts,
    MessageSource,
    UserSource,
)
from agent_consensus.integrations._nesting import running

Function = TypeVar("Function", bound=Callable[..., Any])


def protect(
    permits: PermitClient | Gate,
    agent: str,
    *,
    name: str | None = None,
    ignore: Collection[str] = (),
    conversation: str | Callable[[], str] = "",
    context: ContextSource | None = None,
    wait: bool | float | None = None,
    messages: MessageSource | None = None,
    user_messages: UserSource | None = None,
    transcript: bool = True,
    return_denials: bool = False,
) -> Callable[[Function], Function]:
    """Make each call of a function or method need a permit.

    Voters see the arguments by parameter name, defaults included. The function receives a copy of those values, so no
    other code can change them after the voters have seen them. The function can be synchronous or asynchronous. A
    generator requests its permit when its first item is requested. The signature is preserved, so the tool decorator of
    an agent framework can wrap the result. Put `protect` directly above the function, below every other decorator.

    Canceling an asynchronous function withdraws its pending call. A synchronous function that a framework runs in a
    thread cannot be canceled, so it still runs after a later approval. Use `async def` or a finite `wait` there.

    A call of the decorated function raises `AgentBlockedError` or a subclass of `PermitError` if it must not run.

    Example:
        ```python
        from agent_consensus import PermitClient, protect


        @protect(PermitClient(), "agent-7")
        def transfer_funds(amount: int) -> str:
            return f"sent {amount}"


        print(transfer_funds(900))
        ```

    Args:
        permits: The client that requests permits, or a gate to enforce only holds.
        agent: The name of the agent that calls the function.
        name: The tool's name. The default is the function's name, or `Class.method` for a method.
        ignore: The named parameters that voters do not see, such as a database connection or a framework's run context.
            List only parameters that the agent cannot choose. Voters never see `self` or `cls`.
        conversation: The ID of the conversation, or a function that returns the current one. Within a conversation, a
            retry finds the pending or allowed call. Without one, each call is new.
        context: Facts that the policy trusts, as a mapping of JSON values, or a function that returns them for the
            current call.
        wait: How long a call waits for approvers before it raises `PermitPendingError`: True or None for no limit, or a
            number of seconds. False does not wait, and needs a `conversation`. Inside another protected tool, the call
            is withdrawn instead and raises `ReviewExpiredError`, because a retry would repeat that tool.
        messages: The conversation, as for `PermitClient.permit`: a list or a request that you keep up to date, or a
            function that returns the current one. Without it, voters see the transcript of the framework's tool that is
            running, or else only the earlier protected calls of the `conversation`.
        user_messages: The text that the user wrote, as a string or a list of strings, or a function that returns the
            current text. No item of `messages` then counts as the user's or as the system prompt. Use this option with
            any framework that composes the prompts. It needs `conversation` or `messages`. A call inside another
            protected tool has the user's text of that tool instead. Without `messages`, a call whose conversation ID is
            empty has no transcript, so voters do not see this text.
        transcript: Whether voters receive the conversation. Without it, every call counts as following untrusted text.
        return_denials: Whether a denied or invalid call returns the error's message as a string, so that the model
            reads the reason. A generator yields the message. A hold, an outage and a pending call still raise. Use this
            option only for functions that a model calls, because other code could mistake the message for a success.

    Returns:
        The decorator.

    Raises:
        CallerError: An argument is invalid or would have no effect, or the function already has a decorator.
    """
    enforcement = Enforcement(permits, agent, context=context, wait=wait, transcript=transcript)
    if (messages is not None or user_messages is not None) and not enforcement.collector.is_enabled:
        raise CallerError("messages and user_messages have no effect with a Gate or transcript=False. Remove them.")
    if messages is not None and not callable(messages) and not isinstance(messages, list | tuple | Mapping):
        raise CallerError(f"messages must be a list, a request or a function, not {type(messages).__name__}.")
    if user_messages is not None and messages is None and not conversation:
        raise CallerError("user_messages needs conversation= or messages=, from which voters learn the earlier calls.")
    if enforcement.wait_seconds() == 0 and not conversation:
        raise CallerError("wait=False needs conversation=, because otherwise a retry cannot find the allowed call.")

    def decorate(function: Any) -> Any:
        if isinstance(function, staticmethod | classmethod):
            return type(function)(decorate(function.__func__))
        return _ProtectedFunction(
            enforcement, function, name, ignore, conversation, messages, user_messages, return_denials
        ).wrapper()

    return cast("Callable[[Function], Function]", decorate)


class _ProtectedFunction:
    """A function together with the settings of its permit requests."""

    def __init__(
        self,
        enforcement: Enforcement,
        function: Callable[..., Any],
        name: str | None,
        ignore: Collection[str],
        conversation: str | Callable[[], str],
        messages: MessageSource | None,
        user_messages: UserSource | None,
        return_denials: bool,
    ) -> None:
        if not (inspect.isroutine(function) or isinstance(function, partial)):
            raise CallerError(
                f"protect needs a function or method, not {type(function).__name__}. Put @protect directly above the "
                "function, below a framework's decorator."
            )
        self._name = name or getattr(function, "__qualname__", "").rpartition("<locals>.")[2]
        if self._name in ("", "<lambda>"):
            raise CallerError("The function has no name. Pass name= to protect.")
        if hasattr(function, "__wrapped__") or hasattr(getattr(function, "func", None), "__wrapped__"):
            raise CallerError(
                f"{self._name} already has a decorator, which could change the arguments after the voters have seen "
                "them. Put @protect innermost, directly above the function."
            )
        self._signature = inspect.signature(function)
        parameters = [key for key, parameter in self._signature.parameters.items() if parameter.kind not in VARIADIC]
        if isinstance(ignore, str) or not set(ignore) <= set(parameters):
            raise CallerError(
                f"ignore must list named parameters of {self._name}, which are {parameters}, not {ignore!r:.80}."
            )
        self._enforcement = enforcement
        self._function: Callable[..., Any] = function
        self._ignore = frozenset(ignore)
        self._conversation = conversation
        self._transcripts = FunctionTranscripts(enforcement, self._name, function, ignore, messages, user_messages)
        self._returned = (PermitDeniedError, InvalidToolCallError) if return_denials else ()
        is_in_class = "." in getattr(function, "__qualname__", "").rpartition("<locals>.")[2]
        self._receiver = parameters[0] if is_in_class and parameters[:1] in (["self"], ["cls"]) else None

    def wrapper(self) -> Callable[..., Any]:
        """Return a function of the same kind and signature that requests a permit first."""
        if inspect.isasyncgenfunction(self._function):
            return wraps(self._function)(self._async_generator())
        if inspect.isgeneratorfunction(self._function):
            return wraps(self._function)(self._generator())

        def call(*args: Any, **kwargs: Any) -> Any:
            try:
                admitted = self._admit(args, kwargs)
            except self._returned as denial:
                return str(denial)
            with admitted.running():
                return admitted.record(admitted.start())

        async def acall(*args: Any, **kwargs: Any) -> Any:
            try:
                admitted = await self._aadmit(args, kwargs)
            except self._returned as denial:
                return str(denial)
            with admitted.running():
                return admitted.record(await admitted.start())

        return wraps(self._function)(acall if inspect.iscoroutinefunction(self._function) else call)

    def _generator(self) -> Callable[..., Generator[Any, Any, Any]]:
        def generate(*args: Any, **kwargs: Any) -> Generator[Any, Any, Any]:
            # With `yield from`, the consumer's own calls between two items would count as nested calls.
            try:
                admitted = self._admit(args, kwargs)
            except self._returned as denial:
                yield str(denial)
                return None
            generator = admitted.start()
            step = partial(generator.send, None)
            while True:
                try:
                    with running(admitted.tool):
                        item = step()
                except StopIteration as stop:
                    return stop.value
                try:
                    step = partial(generator.send, (yield item))
                except GeneratorExit:
                    with running(admitted.tool):
                        generator.close()
                    raise
                except BaseException as error:
                    step = partial(generator.throw, error)

        return generate

    def _async_generator(self) -> Callable[..., AsyncGenerator[Any, Any]]:
        async def generate(*args: Any, **kwargs: Any) -> AsyncGenerator[Any, Any]:
            # An asynchronous generator has no `yield from`, so sent values and exceptions are forwarded by hand.
            try:
                admitted = await self._aadmit(args, kwargs)
            except self._returned as denial:
                yield str(denial)
                return
            generator = admitted.start()
            step = generator.asend(None)
            while True:
                try:
                    with running(admitted.tool):
                        item = await step
                except StopAsyncIteration:
                    return
                try:
                    step = generator.asend((yield item))
                except GeneratorExit:
                    with running(admitted.tool):
                        await generator.aclose()
                    raise
                except BaseException as error:
                    step = generator.athrow(error)

        return generate

    def _admit(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> AdmittedCall:
        bound = self._bind(args, kwargs)
        options = self._options()
        return self._admitted(bound, self._enforcement.admit(self._name, bound.values, **options), options)

    async def _aadmit(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> AdmittedCall:
        bound = self._bind(args, kwargs)
        options = self._options()
        return self._admitted(bound, await self._enforcement.aadmit(self._name, bound.values, **options), options)

    def _options(self) -> ToolCallOptions:
        conversation = self._conversation() if callable(self._conversation) else self._conversation
        transcript = self._transcripts.current(conversation)
        return {"conversation": conversation, "transcript": transcript, "context": self._enforcement.context_for()}

    def _admitted(self, bound: BoundCall, approved: dict[str, Any], options: ToolCallOptions) -> AdmittedCall:
        positional, keywords = bound.arguments(approved)
        record = self._transcripts.recorder(options["conversation"], approved)
        enforcement = self._enforcement
        tool = RunningTool(
            enforcement,
            enforcement.agent,
            self._name,
            options["conversation"],
            options["transcript"],
            options["context"],
        )
        return AdmittedCall(partial(self._function, *positional, **keywords), tool, record)

    def _bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> BoundCall:
        self._signature.bind(*args, **kwargs)  # An incomplete call must not use up an approval.
        # A static method can have a parameter named `cls` too. Its value is then unrelated to the method's class.
        if self._receiver and args and any(map(self._defines_function, (args[0], type(args[0])))):
            return BoundCall(self._function, args, kwargs, self._ignore | {self._receiver})
        return BoundCall(self._function, args, kwargs, self._ignore)

    def _defines_function(self, kind: object) -> bool:
        owner = self._function.__qualname__.rpartition(".")[0]
        return isinstance(kind, type) and any(base.__qualname__ == owner for base in kind.__mro__)
