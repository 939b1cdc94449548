"""The public client for permits.

`PermitClient` can be used from any thread or event loop. It delegates to a `PermitEnforcer`, which runs in this process
or in the host's sidecar. Only the enforcer needs gRPC and a TLS certificate.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import secrets
import threading
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self, TypedDict, TypeVar, Unpack

from msgspec import structs

from agent_consensus.calls import CallStatusUnknownError, ToolCall, permit_error
from agent_consensus.collection.builder import TranscriptBuilder
from agent_consensus.formats.canonical import canonical_json
from agent_consensus.formats.messages import MessageError
from agent_consensus.values import encode_arguments
from replication.errors import (
    CallerError,
    CanonicalJSONError,
    InvalidToolCallError,
    PermitError,
    PermitPendingError,
    PermitUnavailableError,
)
from replication.gate.gate import Gate, GateResult
from replication.schema.permits import Permit

if TYPE_CHECKING:
    from replication.permits.enforcer import Evaluation, PermitEnforcer
    from replication.permits.remote import SidecarEnforcer

T = TypeVar("T")

FIRST_WAIT_SECONDS: Final = 0.1
"""How long a call waits for approvers before the client logs the proposal."""

WAIT_STEP_SECONDS: Final = 10.0
"""How long a call waits before the client checks whether there is a new proposal to log."""

WITHDRAW_SECONDS: Final = 10.0
"""How long a canceled call waits for its withdrawal."""

logger = logging.getLogger("replication.permits")


class PermitOptions(TypedDict, total=False):
    """The optional keyword arguments that describe a tool call. `PermitClient.permit` explains them."""

    context: Mapping[str, Any]
    conversation: str
    idempotency_key: str
    audience: str


class PermitClient:
    """A client that obtains the voters' approval of tool calls.

    Create one client per process, after any fork, with `from_directory` or `from_sidecar`. Threads and asyncio tasks
    can share the client, which batches their requests. Call `close` when you are done, or use the client as a context
    manager.

    The client fails closed: if it cannot obtain a valid permit for any reason, it raises a `PermitError`. While a call
    waits for approvers, the client logs its proposal to the logger `replication.permits`.

    Example:
        ```python
        from replication import PermitClient
        from replication.errors import PermitError

        with PermitClient.from_directory("demo") as permits:
            try:
                permit = permits.permit("agent-7", "transfer_funds", {"amount": 900})
            except PermitError as error:
                print("Not allowed:", error)
            else:
                print("Allowed:", permit.arguments)
        ```
    """

    def __init__(self, enforcer: PermitEnforcer | SidecarEnforcer, *, local: PermitEnforcer | None = None) -> None:
        """Start the client's background thread. Use a `from_*` method instead of calling this constructor."""
        self._enforcer = enforcer
        self._local = local
        self._transcripts = TranscriptBuilder()
        self._process_id = os.getpid()
        self._loop = asyncio.new_event_loop()
        if local is not None:
            local.transport.bind(self._loop)
        self._is_closed = False
        self._lock = threading.Lock()
        """The lock that orders the start of a task and `close`, so that no task starts after the loop has stopped."""
        self._closing = asyncio.Event()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._thread = threading.Thread(target=self._run_loop, name="permit-client", daemon=True)
        self._thread.start()

    @classmethod
    def from_directory(cls, directory: str | Path, gate: Gate | None = None) -> Self:
        """Create a client that requests permits directly from the voters, over gRPC.

        Args:
            directory: A cluster directory with `genesis.json`, `ca/ca.crt` and the enforcer's TLS certificate and key
                in `clients/`. The client keeps pending calls and redeemed permits in this directory.
            gate: The gate that provides agent statuses and the current voters. Defaults to
                `Gate.from_directory(directory)`.

        Returns:
            The client. It connects on first use.

        Raises:
            OperatorError: A file in the directory is missing or invalid.
            StorageError: The directory is not writable.
            ImportError: gRPC or protobuf is not installed. If your agent framework requires an incompatible version of
                either, use `from_sidecar`.
        """
        # Imported here so that a client of the sidecar works without gRPC.
        from replication.permits.enforcer import PermitEnforcer

        enforcer = PermitEnforcer(directory, gate or Gate.from_directory(directory))
        return cls(enforcer, local=enforcer)

    @classmethod
    def from_sidecar(cls, address: str, token: str | None = None) -> Self:
        """Create a client that requests permits through this host's sidecar (`acp sidecar`).

        The client needs neither gRPC nor a TLS certificate, and trusts the sidecar's responses. The connection is not
        encrypted, so use a Unix socket or a loopback address.

        Args:
            address: The sidecar's address, as `unix:PATH` or `HOST:PORT`.
            token: The agent's token from `acp sidecar token`, unless the sidecar's listener fixes the agent's name.

        Returns:
            The client. It connects on first use.
        """
        # Imported here because the HTTP client takes about 0.1 s to load.
        from replication.permits.remote import SidecarEnforcer

        return cls(SidecarEnforcer(address, token))

    def permit(
        self,
        agent: str,
        tool: str,
        arguments: Mapping[str, Any],
        *,
        wait: bool | float = True,
        messages: Sequence[object] | None = None,
        tools: Sequence[object] | None = None,
        **options: Unpack[PermitOptions],
    ) -> Permit:
        """Request a permit for a tool call, and block until the call is allowed or denied.

        A call that needs human approval is pending until approvers decide. Repeating it with the same agent, tool,
        arguments and options resumes it, even after a restart. An approval is used once,
        and the next repeat is a new call. Interrupting this method withdraws a pending call.

        Args:
            agent: The name of the agent that makes the call.
            tool: The name of the tool.
            arguments: The arguments of the call. Values that JSON lacks are sent in a tagged form.
            wait: Whether to wait for human approval, or for how many seconds.
            messages: The conversation so far, in the OpenAI chat format. Every voter can read it. Pass all messages
                with each call: the client sends only what the voters lack. A retry may have more messages.
            tools: The declarations of the agent's tools, in the OpenAI format. They require `messages`.
            **options: Any of the following.

                * `context`: A JSON object with information about the agent's run, for the voters' policies. A
                  call with another context is another call, so omit values that change between retries.
                * `conversation`: Your ID for the conversation. Do not use an ID that a model provider chooses.
                * `idempotency_key`: Your ID for the call. Without a key or a conversation, every request is a new call.
                * `audience`: The name of the enforcement point that will `redeem` the permit. By default, the permit is
                  for the caller's immediate use.

        Returns:
            The permit. Call the tool with the arguments unchanged.

        Raises:
            PermitDeniedError: Voters or approvers denied the call, or a hold blocks the agent.
            PermitPendingError: The call is still waiting for approvers. It stays pending.
            PermitUnavailableError: No decision could be obtained.
            InvalidToolCallError: A name, an argument or a message cannot be sent to the voters.
            CallerError: The client is closed or was created before a fork.
        """
        call = self._with_transcript(_tool_call(agent, tool, arguments, options), messages, tools)
        return self.admit(call, _seconds(wait))

    async def apermit(
        self,
        agent: str,
        tool: str,
        arguments: Mapping[str, Any],
        *,
        wait: bool | float = True,
        messages: Sequence[object] | None = None,
        tools: Sequence[object] | None = None,
        **options: Unpack[PermitOptions],
    ) -> Permit:
        """Request a permit for a tool call without blocking the event loop. Cancellation withdraws a pending call.

        Args:
            agent: The name of the agent that makes the call.
            tool: The name of the tool.
            arguments: The arguments of the call.
            wait: Whether to wait for human approval, or for how many seconds.
            messages: The conversation so far, in the OpenAI chat format, as for `permit`.
            tools: The declarations of the agent's tools, in the OpenAI format. They require `messages`.
            **options: `context`, `conversation`, `idempotency_key` and `audience`, as for `permit`.

        Returns:
            The permit. Call the tool with the arguments unchanged.

        Raises:
            PermitError: The call must not run. `permit` lists the subclasses.
            CallerError: The client is closed or was created before a fork.
        """
        call = self._with_transcript(_tool_call(agent, tool, arguments, options), messages, tools)
        return await self.aadmit(call, _seconds(wait))

    def withdraw(self, agent: str, tool: str, arguments: Mapping[str, Any], **options: Unpack[PermitOptions]) -> None:
        """Withdraw a pending call, so that approvers no longer see it. Nothing happens if the call is not pending.

        Args:
            agent: The name of the agent that made the call.
            tool: The name of the tool.
            arguments: The arguments of the call.
            **options: The `context`, `conversation`, `idempotency_key` and `audience` of the permit request.

        Raises:
            PermitError: The withdrawal could not be recorded.
        """
        self.withdraw_call(_tool_call(agent, tool, arguments, options))

    async def awithdraw(
        self, agent: str, tool: str, arguments: Mapping[str, Any], **options: Unpack[PermitOptions]
    ) -> None:
        """Withdraw a pending call without blocking the event loop.

        Args:
            agent: The name of the agent that made the call.
            tool: The name of the tool.
            arguments: The arguments of the call.
            **options: The `context`, `conversation`, `idempotency_key` and `audience` of the permit request.

        Raises:
            PermitError: The withdrawal could not be recorded.
        """
        await self.awithdraw_call(_tool_call(agent, tool, arguments, options))

    def redeem(
        self,
        permit: str,
        agent: str,
        tool: str,
        arguments: Mapping[str, Any],
        *,
        context: Mapping[str, Any] | None = None,
    ) -> Permit:
        """Verify and use up a permit that accompanies a tool call.

        Args:
            permit: The `text` of a permit that was requested with this enforcement point as its `audience`.
            agent: The name of the agent that makes the call.
            tool: The name of the tool.
            arguments: The arguments of the call.
            context: The context in which the call will run. The permit must have been requested with exactly this
                context. The default is the empty context.

        Returns:
            The verified permit.

        Raises:
            PermitDeniedError: The permit is invalid, expired or already redeemed, it is for another call, context or
                audience, or a hold on the agent is newer than its verdicts.
            PermitUnavailableError: The permit could not be checked or recorded.
            CallerError: The client is closed or was created before a fork.
        """
        return self._run(
            self._enforcer.redeem, _tool_call(agent, tool, arguments, {"context": context or {}}), permit or ""
        )

    def check(self, agent: str) -> GateResult:
        """Return the status of an agent, like `Gate.check`.

        Args:
            agent: The name of the agent.

        Returns:
            The agent's status. If the status cannot be verified, the result blocks the agent.
        """
        return self._run(self._enforcer.check, agent) if self._local is None else self._local.gate.check(agent)

    async def acheck(self, agent: str) -> GateResult:
        """Return the status of an agent without blocking the event loop.

        Args:
            agent: The name of the agent.

        Returns:
            The agent's status. If the status cannot be verified, the result blocks the agent.
        """
        return await self._arun(self._enforcer.check, agent) if self._local is None else self._local.gate.check(agent)

    def admit(self, call: ToolCall, wait_seconds: float = 0) -> Permit:
        """Request a permit for a call that is already encoded. This method is for integrations."""
        local = self._local
        if local is None or (evaluation := self._begin(local, call)) is None:
            return self._run(self._follow, call, wait_seconds, None)
        local.transport.collect_blocking(evaluation.collector)
        return local.finish(evaluation) or self._run(self._follow, call, wait_seconds, evaluation)

    async def aadmit(self, call: ToolCall, wait_seconds: float = 0) -> Permit:
        """Request a permit for a call that is already encoded, without blocking. This method is for integrations."""
        local = self._local
        if local is None or (evaluation := self._begin(local, call)) is None:
            return await self._arun(self._follow, call, wait_seconds, None)
        await local.transport.collect(evaluation.collector)
        permit = local.finish(evaluation)
        return await self._arun(self._follow, call, wait_seconds, evaluation) if permit is None else permit

    def withdraw_call(self, call: ToolCall) -> None:
        """Withdraw a call that is already encoded. This method is for integrations."""
        self._run(self._withdraw, call)

    async def awithdraw_call(self, call: ToolCall) -> None:
        """Withdraw a call that is already encoded, without blocking. This method is for integrations."""
        await self._arun(self._withdraw, call)

    def close(self) -> None:
        """Withdraw the calls that are being waited for, close the connections and stop the background thread.

        Calls that raised `PermitPendingError` stay pending.
        """
        if not self._is_closed and self._process_id == os.getpid():
            with self._lock, suppress(RuntimeError):  # Another thread may have closed the loop.
                self._is_closed = True
                self._loop.call_soon_threadsafe(self._closing.set)
            self._thread.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _with_transcript(
        self, call: ToolCall, messages: Sequence[object] | None, tools: Sequence[object] | None
    ) -> ToolCall:
        if messages is None:
            if tools:
                raise permit_error(InvalidToolCallError, call.agent, call.tool, "tools requires messages. Pass both")
            return call
        self._require_open()  # Before the builder's lock, which a fork may have copied in the locked state.
        try:
            transcript = self._transcripts.from_messages((call.agent, call.conversation), messages, tools or ())
        except MessageError as error:
            raise permit_error(InvalidToolCallError, call.agent, call.tool, error) from error
        return structs.replace(call, transcript=transcript)

    def _begin(self, local: PermitEnforcer, call: ToolCall) -> Evaluation | None:
        self._require_open()
        return local.begin(call)

    def _require_open(self) -> None:
        if self._is_closed or self._process_id != os.getpid():
            raise CallerError("This PermitClient is closed or was created before a fork. Create a new PermitClient.")

    # ------------------------------------------------------------------------------------------- the background thread

    def _run(self, function: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> T:
        future, cancel = self._start(function, arguments)
        try:
            return future.result()
        finally:
            if not future.done():  # Ctrl-C. The process may exit next, so wait for the withdrawal.
                cancel()
                with suppress(TimeoutError):
                    future.exception(WITHDRAW_SECONDS)

    async def _arun(self, function: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> T:
        future, cancel = self._start(function, arguments)
        result = asyncio.wrap_future(future)
        try:
            return await asyncio.shield(result)
        except asyncio.CancelledError:
            cancel()
            result.add_done_callback(lambda _: result.cancelled() or result.exception())
            await asyncio.wait([result], timeout=WITHDRAW_SECONDS)
            raise

    def _start(
        self, function: Callable[..., Coroutine[Any, Any, T]], arguments: tuple[object, ...]
    ) -> tuple[Future[T], Callable[[], None]]:
        """Run a coroutine function in the background thread, and return its future and a function that cancels it.

        Unlike the future of `asyncio.run_coroutine_threadsafe`, this one is done only after the task has cleaned up.
        """
        self._require_open()  # Before the lock, which a fork may have copied in the locked state.
        future = Future[T]()
        future.set_running_or_notify_cancel()
        tasks: list[asyncio.Task[T]] = []

        def start() -> None:
            tasks.append(self._track(function(*arguments)))
            tasks[0].add_done_callback(finish)

        def finish(task: asyncio.Task[T]) -> None:
            if task.cancelled():
                future.set_exception(PermitUnavailableError("the PermitClient was closed while the call was waiting"))
            elif (error := task.exception()) is not None:
                future.set_exception(error)
            else:
                future.set_result(task.result())

        def cancel() -> None:
            with suppress(RuntimeError):  # The loop is closed, so the task has ended.
                self._loop.call_soon_threadsafe(lambda: tasks[0].cancel())

        with self._lock:
            self._require_open()
            self._loop.call_soon_threadsafe(start)
        return future, cancel

    def _track(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _run_loop(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        await self._closing.wait()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=WITHDRAW_SECONDS)
        await self._enforcer.close()
        await asyncio.sleep(0.05)  # gRPC needs the loop to finish closing its streams.

    async def _follow(self, call: ToolCall, wait_seconds: float, evaluation: Evaluation | None) -> Permit:
        """Follow a call that may need approvers. Withdraw it if the task is canceled or the caller cannot resume it."""
        has_own_key = call.is_resumable
        if not has_own_key:
            call = structs.replace(call, idempotency_key=secrets.token_hex(16))
        try:
            return await self._wait(call, wait_seconds, evaluation)
        except PermitPendingError as pending:
            pending.idempotency_key = call.idempotency_key
            raise
        except (asyncio.CancelledError, PermitUnavailableError) as error:
            if isinstance(error, asyncio.CancelledError) or not has_own_key:
                with suppress(PermitError):
                    await self._withdraw(call)
            raise

    async def _wait(self, call: ToolCall, wait_seconds: float, evaluation: Evaluation | None) -> Permit:
        deadline = self._loop.time() + wait_seconds
        step = min(wait_seconds, FIRST_WAIT_SECONDS)
        logged = None
        while True:
            try:
                if self._local is not None:
                    return await self._local.admit(call, step, evaluation)
                return await self._enforcer.admit(call, step)
            except (PermitPendingError, CallStatusUnknownError) as error:  # A long wait outlasts a short outage.
                if (step := min(deadline - self._loop.time(), WAIT_STEP_SECONDS)) <= 0:
                    raise
                if (error.reason, error.proposal_id) != logged:
                    logged = error.reason, error.proposal_id
                    logger.warning("%s", error)  # A warning is visible even if logging is not configured.
            evaluation = None

    async def _withdraw(self, call: ToolCall) -> None:
        """Withdraw a call. The withdrawal is completed even if this task is canceled."""
        withdrawal = asyncio.create_task(self._enforcer.withdraw(call))
        try:
            await asyncio.shield(withdrawal)
        except asyncio.CancelledError:
            await asyncio.gather(withdrawal, return_exceptions=True)
            raise


def _tool_call(agent: str, tool: str, arguments: Mapping[str, Any], options: PermitOptions) -> ToolCall:
    if not (isinstance(agent, str) and isinstance(tool, str)):
        raise permit_error(InvalidToolCallError, agent, tool, "the names of the agent and the tool must be strings")
    if not isinstance(arguments, dict | Mapping):
        problem = f"the arguments must be a mapping, not {type(arguments).__name__}. Parse JSON text with json.loads"
        raise permit_error(InvalidToolCallError, agent, tool, problem)
    if not options:
        return ToolCall(agent=agent, tool=tool, arguments=encode_arguments(arguments))
    names: dict[str, Any] = {name: value for name, value in options.items() if value is not None}
    try:
        context = canonical_json(dict(names.pop("context", {})))
    except CanonicalJSONError as error:
        raise permit_error(InvalidToolCallError, agent, tool, "the context must consist of JSON values") from error
    for name, value in names.items():
        if name not in PermitOptions.__optional_keys__:
            raise TypeError(f"unexpected keyword argument {name!r}")
        if not isinstance(value, str):
            raise permit_error(InvalidToolCallError, agent, tool, f"{name} must be a string")
    return ToolCall(agent=agent, tool=tool, arguments=encode_arguments(arguments), context=context, **names)


def _seconds(wait: bool | float) -> float:
    if not wait >= 0:
        raise CallerError(f"wait must be true, false or a number of seconds, not {wait!r}.")
    return math.inf if wait is True else wait
