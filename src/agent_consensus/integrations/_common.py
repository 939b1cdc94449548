"""The steps that every integration takes before a tool runs, and the record of the tool that is running.

An integration creates an `Enforcement`, and asks it to *admit* each tool call, which means to get a permit for it. A
`RunningTool` then stands for the call while the tool runs.

The two classes depend on each other: a running tool remembers the enforcement that admitted it, and an
enforcement checks the tools inside which a new call starts. `_nesting` explains the rules for such calls.
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextvars import ContextVar
from copy import copy, deepcopy
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from hashlib import sha256
from inspect import isawaitable
from typing import Any, Final, NamedTuple, TypedDict, Unpack
from weakref import WeakValueDictionary

from msgspec import structs

from agent_consensus.calls import NOT_APPROVED_IN_TIME, ToolCall, permit_error
from agent_consensus.client import Gate, PermitClient
from agent_consensus.collection.content import gap
from agent_consensus.collection.history import History
from agent_consensus.errors import (
    AgentBlockedError,
    CallerError,
    CanonicalJSONError,
    InvalidToolCallError,
    PermitDeniedError,
    PermitError,
    PermitPendingError,
    PermitUnavailableError,
    ReviewExpiredError,
    did_you_mean,
)
from agent_consensus.formats.canonical import canonical_json
from agent_consensus.formats.escape import printable
from agent_consensus.formats.names import AGENT_FORM, covers, is_agent
from agent_consensus.formats.transcripts import EntryKind, Transcript
from agent_consensus.integrations._collector import Collector
from agent_consensus.results import AgentStatus, GateResult, Permit
from agent_consensus.values import encode_arguments, restore_arguments

HELD_PERMIT_SECONDS: Final = 30.0
"""How long an integration can keep a permit before the tool starts."""

UNSEEN_RESULTS: Final = gap("the results of the earlier calls inside the running tool")

DO_NOT_REPEAT: Final = "The tool that made this call has already started, so do not call it again."
"""The end of the error for a nested call that got no decision. The model of the outer tool may read that error."""

ContextSource = Mapping[str, Any] | Callable[..., Mapping[str, Any]]
"""The application's facts for the policy, or a function that returns the facts of the current run."""


class ToolCallOptions(TypedDict, total=False):
    """What an integration knows about one tool call, apart from the tool and its values.

    Attributes:
        agent: The calling agent, if it is a sub-agent of the integration's agent.
        conversation: The ID of the conversation. It must not be an ID that the model provider chooses.
        idempotency_key: A key that identifies the call across retries if there is no conversation.
        raw: The input of the tool's validation, after any middleware. A retry with the same input is then the same
            call, even if validation generates other values, and the tool receives the values that were approved.
        context: The result of `Enforcement.context_for`. It is part of the call's identity, so a retry or a withdrawal
            must have the same context.
        request: JSON values that the integration or a third party reports about the call, such as MCP's `_meta`. They
            are part of the call's identity. Rules can read them, but they give no value a trusted origin.
        step: The result of `_pauses.step_in`, if a later turn of the conversation must withdraw the call.
        transcript: The conversation that led to the call, or None if it is unknown.
        is_nested: Whether a retry would repeat the body of another tool. The default is `not may_pause()`, which is
            right unless the call itself already counts as running.
    """

    agent: str
    conversation: str
    idempotency_key: str
    raw: Any
    context: bytes
    request: Mapping[str, Any]
    step: str
    transcript: Transcript | None
    is_nested: bool


class PreparedCall(NamedTuple):
    """A tool call with a private copy of its values, which no other code can modify.

    `Enforcement.prepare` creates it. The caller requests a permit for `call`, and runs the tool with the result of
    `approved_values`.
    """

    call: ToolCall
    values: dict[str, Any]

    def approved_values(self, permit: Permit) -> dict[str, Any]:
        """Return the values that `permit` covers, or raise `InvalidToolCallError` if they cannot be restored."""
        approved = permit.encoded_arguments
        return self.values if approved == self.call.arguments else restore_arguments(self.values, approved)


class HeldPermit:
    """A permit that an integration obtained in one step of its framework, for a tool that runs in a later step.

    The integration creates it from the result of `Enforcement.aadmit`. Just before the tool runs, the integration
    checks the agent's status again and calls `covers`. If the result is False, it must request a new permit.

    Args:
        tool: The tool's qualified name.
        values: The values that the permit covers. They are copied.
        status: The agent's status from before the permit was requested.
    """

    def __init__(self, tool: str, values: Mapping[str, Any], status: GateResult) -> None:
        self.values = deepcopy(dict(values))
        self._tool = tool
        self._holds = status.holds
        self._expires_at = time.monotonic() + HELD_PERMIT_SECONDS

    def covers(self, tool: str, values: Mapping[str, Any], status: GateResult) -> bool:
        """Return whether a call may run on this permit now. Otherwise the call needs a new permit."""
        if tool != self._tool or status.holds != self._holds or time.monotonic() >= self._expires_at:
            return False
        return values is self.values or have_same_encoding(values, self.values)


class HeldError:
    """Stores the error of a permit request until a later step of the framework calls `raise_unless_expired`."""

    def __init__(self, error: Exception) -> None:
        self._error = error
        self._expires_at = time.monotonic() + HELD_PERMIT_SECONDS

    def raise_unless_expired(self) -> None:
        """Raise the error. If it has expired, the call needs a new permit request instead."""
        if time.monotonic() < self._expires_at:
            raise self._error


async def resolved(result: Any) -> Any:
    """Return the result of a callback that may be synchronous or asynchronous."""
    return await result if isawaitable(result) else result


def have_same_encoding(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Return whether voters would see two sets of values as the same. Values without an encoding are different."""
    try:
        return encode_arguments(first) == encode_arguments(second)
    except InvalidToolCallError:
        return False


class Enforcement:
    """The enforcement point of one integration: the gate check, exemptions, restrictions and permits.

    An integration creates it from the application's settings, and calls `require` wherever a hold must stop the agent.
    Before each tool call, the integration calls `admit`. It must run the tool with the values that `admit` returns,
    because only those values were approved. Asynchronous code uses `arequire` and `aadmit`.

    The MCP integrations wait for approvers in their own way. They encode the call with `prepare`, and request the
    permit themselves.

    Args:
        permits: The client that requests permits, or a gate to enforce only holds.
        agent: The agent's name.
        exempt: Glob patterns for the qualified names of the tools that need no permit.
        context: The application's facts for the policy. See `context_for`.
        wait: How long a call waits for approvers: True for no limit, False for not at all, or a number of seconds.
            None leaves the choice to the integration.
        transcript: Whether to collect transcripts.

    Attributes:
        client: The client that requests permits, or None if only holds are enforced.
        collector: The histories of the agent's conversations. It collects nothing if only holds are enforced.
        inherited_from: The running tool of the integration from which this object is inherited, or None.

    Raises:
        CallerError: An argument is invalid or would have no effect.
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
        # A mock with a `spec` passes `isinstance`. It never runs a tool, so every test of a denial would pass.
        if vars(type(permits)).get("_is_genuine") is not True:
            kind = f"{type(permits).__module__}.{type(permits).__name__}"
            raise CallerError(
                f"permits must be an agent_consensus.PermitClient or agent_consensus.Gate, not {kind}. In a unit test, "
                "use replication.testing.InProcessClient instead of a mock or a subclass."
            )
        if not is_agent(agent):
            raise CallerError(f"The agent name must be {AGENT_FORM}, not {agent!r:.80}.")
        if isinstance(exempt, str):
            raise CallerError(f"exempt must be a collection of tool names or patterns, such as [{exempt!r:.80}].")
        if wait is not None and not wait >= 0:
            raise CallerError(f"wait must be True, False or a number of seconds, not {wait!r:.80}.")
        if not isinstance(transcript, bool):
            raise CallerError(f"transcript must be True or False, not {type(transcript).__name__}.")
        if isinstance(permits, Gate) and (exempt or context or wait is not None):
            raise CallerError("exempt, context and wait apply only to permits. Pass a PermitClient instead of a Gate.")
        self._permits = permits
        self.client = None if isinstance(permits, Gate) else permits
        self.agent = agent
        self.exempt = tuple(exempt)
        self.wait = wait
        self.collector = Collector(transcript and self.client is not None, _calling_tool)
        self.inherited_from: RunningTool | None = None
        self._context = context if context is None or callable(context) else _encode_context(context)

    @staticmethod
    def inherit(caller: RunningTool, agent: str) -> Enforcement:
        """Return the enforcement for the nested calls of `agent`, which has no integration of its own.

        The calls have the settings of the running tool, as for a sub-agent, and belong to its conversation.
        """
        inherited = caller.enforcement.for_sub_agents()
        inherited.agent = agent
        inherited.inherited_from = caller.enforcement.inherited_from or caller
        inherited._context = caller.context
        return inherited

    def for_sub_agents(self) -> Enforcement:
        """Return a copy that exempts only exact names. A pattern could match tools that its author has never seen."""
        narrowed = copy(self)
        narrowed.exempt = tuple(name for name in self.exempt if set("*?[").isdisjoint(name))
        return narrowed

    def context_for(self, *run: Any) -> bytes:
        """Return the encoded context of a call. Without a context of its own, a nested call has that of the outer call.

        Args:
            *run: The arguments for the application's function. Pass nothing that a model can write.

        Raises:
            CallerError: The function failed, or did not return a mapping of JSON values.
        """
        if self._context is None:
            outer = running_tool.get()
            return outer.context if outer else b"{}"
        if isinstance(self._context, bytes):
            return self._context
        try:
            context = self._context(*run)
        except Exception as error:  # The model may read the message, so the error's text is only in the cause.
            raise CallerError(
                f"The context function of {self.agent} raised {type(error).__name__}. Pass the values that it reads to "
                "every run, also when you resume one."
            ) from error
        return _encode_context(context)

    def check_exemptions(self, tools: Iterable[str]) -> None:
        """Raise `CallerError` if a pattern in `exempt` matches none of the qualified tool names."""
        if self.inherited_from is not None:
            return  # The patterns were written for the tools of another agent.
        names = tuple(tools)
        for pattern in self.exempt:
            if not any(_matches(name, pattern) for name in names):
                raise CallerError(f"The exempt pattern {pattern!r:.80} matches no tool; {did_you_mean(pattern, names)}")

    def require(self, agent: str | None = None) -> GateResult:
        """Check that an agent may run, and return its status.

        If the tools of other agents have started this agent, those agents are checked too, and the status includes
        their restrictions.

        Raises:
            AgentBlockedError: The agent is quarantined or terminated, or a `Gate` cannot verify its status.
            PermitUnavailableError: A `PermitClient` cannot verify the agent's status.
        """
        agent = self.agent if agent is None else agent
        callers = self._require_callers(agent)
        return _with_restrictions_of(callers, self._allowed(self._permits.check(agent)))

    async def arequire(self, agent: str | None = None) -> GateResult:
        """Like `require`, without blocking the event loop."""
        agent = self.agent if agent is None else agent
        callers = await self._arequire_callers(agent)
        return _with_restrictions_of(callers, self._allowed(await self._permits.acheck(agent)))

    def needs_permit(self, tool: str, status: GateResult) -> bool:
        """Return whether a call of `tool` needs a permit, given the result of `require`.

        Raises:
            PermitDeniedError: A restriction forbids a call that the voters would not see.
        """
        if self.client is not None and not self.is_exempt(tool):
            return True
        restriction = status.restriction_on(tool)
        if restriction is None:
            return False
        if restriction == "review" and self.client is not None:
            return True
        raise _restricted(status, tool)

    def is_exempt(self, tool: str) -> bool:
        """Return whether a pattern in `exempt` matches a tool. Restrictions still apply to the tool."""
        return any(_matches(tool, pattern) for pattern in self.exempt)

    def require_exempt(self, tool: str) -> None:
        """Raise `CallerError` unless a tool whose calls cannot be intercepted is exempt."""
        if self.client is not None and not self.is_exempt(tool):
            raise CallerError(
                f"The calls of the tool {tool!r:.80} cannot be intercepted, so it would run without permits. Remove "
                f"the tool, or accept that with exempt=[{tool!r:.80}]."
            )

    def may_offer(self, tool: str, status: GateResult) -> bool:
        """Return whether the model may be offered a tool whose calls cannot be intercepted, or raise `CallerError`."""
        self.require_exempt(tool)
        return status.restriction_on(tool) is None

    def prepare(
        self, tool: str, values: Mapping[str, Any], *, can_confirm: bool = False, **options: Unpack[ToolCallOptions]
    ) -> PreparedCall:
        """Copy and encode the values of a call.

        Raises:
            CallerError: The conversation or the idempotency key is not a string.
            InvalidToolCallError: A value cannot be copied or encoded.
        """
        for option in ("conversation", "idempotency_key"):
            if not isinstance(text := options.get(option, ""), str):
                raise CallerError(f'{option} must be a string, not {type(text).__name__}. Use str(), or "" for none.')
        snapshot = {name: _copy(name, value) for name, value in values.items()}
        raw = options.get("raw")
        call = ToolCall(
            agent=options.get("agent", self.agent),
            tool=tool,
            arguments=encode_arguments(snapshot),
            context=options.get("context") or self.context_for(),
            request=_encode_request(options.get("request")),
            conversation=self.inherited_from.conversation if self.inherited_from else options.get("conversation", ""),
            idempotency_key=options.get("idempotency_key", ""),
            identity="" if raw is None else sha256(encode_arguments({"arguments": raw})).hexdigest(),
            step=options.get("step", ""),
            transcript=options.get("transcript") if self.collector.is_enabled else None,
            can_confirm=can_confirm,
        )
        return PreparedCall(_in_callers_turn(call) if _is_nested(options) else call, snapshot)

    def admit(
        self,
        tool: str,
        values: Mapping[str, Any],
        *,
        wait: bool | float | None = None,
        **options: Unpack[ToolCallOptions],
    ) -> dict[str, Any]:
        """Check the gate, get a permit if the tool needs one, and return the values to run the tool with.

        Args:
            tool: The tool's qualified name.
            values: The validated values, by parameter name.
            wait: How long to wait for approvers. The default is the constructor's `wait`, or else no limit.
            **options: See `ToolCallOptions`.

        Raises:
            AgentBlockedError: A hold blocks the agent. End the run.
            PermitError: The tool must not run. A pending call cannot be retried if it is nested, or has neither a
                conversation nor an idempotency key. It is then withdrawn, and the error is `ReviewExpiredError`.
        """
        agent = options.get("agent")
        status = self.require(agent)
        if not self.needs_permit(tool, status) or self.client is None:
            return dict(values)
        prepared = self.prepare(tool, values, can_confirm=True, **options)
        call, is_nested = prepared.call, _is_nested(options)
        try:
            if status.restrictions:
                self.ask_callers(call, wait)
            permit = self._request(self.client, call, wait, is_nested=is_nested)
        except PermitDeniedError:
            self.require(agent)  # A hold that was placed during the request ends the run.
            raise
        _reviews_for(self._require_callers(call.agent), call)  # The permit says nothing about their holds.
        return prepared.approved_values(permit)

    async def aadmit(
        self,
        tool: str,
        values: Mapping[str, Any],
        *,
        wait: bool | float | None = None,
        **options: Unpack[ToolCallOptions],
    ) -> dict[str, Any]:
        """Like `admit`, without blocking the event loop. Cancellation withdraws a pending call."""
        agent = options.get("agent")
        status = await self.arequire(agent)
        if not self.needs_permit(tool, status) or self.client is None:
            return dict(values)
        prepared = self.prepare(tool, values, can_confirm=True, **options)
        call, is_nested = prepared.call, _is_nested(options)
        try:
            if status.restrictions:
                await self.aask_callers(call, wait)
            permit = await self._arequest(self.client, call, wait, is_nested=is_nested)
        except PermitDeniedError:
            await self.arequire(agent)
            raise
        _reviews_for(await self._arequire_callers(call.agent), call)
        return prepared.approved_values(permit)

    def ask_callers(self, call: ToolCall, wait: bool | float | None) -> None:
        """Enforce the restrictions of the agents that led to a nested call. Call this before its own permit request."""
        for client, review in _reviews_for(self._require_callers(call.agent), call):
            self._request(client, review, wait, is_nested=True)

    async def aask_callers(self, call: ToolCall, wait: bool | float | None) -> None:
        """Like `ask_callers`, without blocking the event loop."""
        for client, review in _reviews_for(await self._arequire_callers(call.agent), call):
            await self._arequest(client, review, wait, is_nested=True)

    def wait_seconds(self, wait: bool | float | None = None) -> float:
        """Return the time for which a call waits for approvers, from `wait` or else the constructor's `wait`."""
        chosen = self.wait if wait is None else wait
        return math.inf if chosen is None or chosen is True else float(chosen)

    def _request(self, client: PermitClient, call: ToolCall, wait: bool | float | None, *, is_nested: bool) -> Permit:
        try:
            return client.admit(call, self.wait_seconds(wait))
        except PermitPendingError as pending:
            if call.is_resumable and not is_nested:
                raise
            client.withdraw(pending.call)
            error: PermitError = _undecided(call, pending)
        except (PermitUnavailableError, ReviewExpiredError) as failure:
            error = failure
        raise without_retry(error) if is_nested else error

    async def _arequest(
        self, client: PermitClient, call: ToolCall, wait: bool | float | None, *, is_nested: bool
    ) -> Permit:
        try:
            return await client.aadmit(call, self.wait_seconds(wait))
        except PermitPendingError as pending:
            if call.is_resumable and not is_nested:
                raise
            await client.awithdraw(pending.call)
            error: PermitError = _undecided(call, pending)
        except (PermitUnavailableError, ReviewExpiredError) as failure:
            error = failure
        raise without_retry(error) if is_nested else error

    @staticmethod
    def _require_callers(agent: str) -> Callers:
        return {
            caller: caller.enforcement._allowed(caller.enforcement._permits.check(caller.agent))
            for caller in unrelated_callers(agent)
        }

    @staticmethod
    async def _arequire_callers(agent: str) -> Callers:
        return {
            caller: caller.enforcement._allowed(await caller.enforcement._permits.acheck(caller.agent))
            for caller in unrelated_callers(agent)
        }

    def _allowed(self, status: GateResult) -> GateResult:
        if status.allowed:
            return status
        if status.status is AgentStatus.UNVERIFIABLE and self.client is not None and is_agent(status.agent):
            raise PermitUnavailableError(printable(f"{status.agent} cannot call tools now: {status.reason}"))
        raise AgentBlockedError(status)


running_tool: Final[ContextVar[RunningTool | None]] = ContextVar("running_tool", default=None)


@dataclass(eq=False)
class RunningTool:
    """A tool call in progress. An agent that the tool starts is a sub-agent, in any framework.

    Attributes:
        enforcement: The enforcement that admitted the call.
        agent: The agent that made the call.
        tool: The tool's qualified name.
        conversation: The ID of the call's conversation, or an empty string.
        transcript: The conversation that led to the call, or None if it is unknown.
        context: The encoded context of the call.
        is_resumable: Whether the framework can continue the tool after a pause without repeating any of its work.
        step: A step of the call's turn, from `_pauses.step_in`, if a later turn must withdraw the nested calls.
        has_returned: Whether the tool has returned a result. Work that it has started can still be running.
        caller: The tool that was running when this object was created.
        finished: The tools of the nested calls that have returned, yielded or raised something to this tool's body.
    """

    enforcement: Enforcement
    agent: str
    tool: str
    conversation: str
    transcript: Transcript | None
    context: bytes
    is_resumable: bool = False
    step: str = ""
    has_returned: bool = False
    caller: RunningTool | None = field(default_factory=running_tool.get)
    finished: list[str] = field(default_factory=list)

    @property
    def is_nested(self) -> bool:
        """Whether a retry of this call would repeat the body of another tool."""
        return self.caller is not None and (not self.caller.is_resumable or self.caller.is_nested)

    def for_direct_call(self, history: History) -> History:
        """Return the history for a call that this tool's code makes. `history` continues this tool's transcript.

        The code can pass one call's result to the next call, so a missing result counts as untrusted text. The gap must
        precede the later calls, or a trusted tool that repeats that text would give it an origin.
        """
        added = history.log.since(len(self.transcript or ()))
        recorded = sum(entry.kind == EntryKind.CALL for entry in added)
        return history.include([UNSEEN_RESULTS]) if len(self.finished) > recorded else history


Callers = Mapping[RunningTool, GateResult]
"""The result of `unrelated_callers`, with the status of each tool's agent."""

tools_by_step: Final = WeakValueDictionary[str, RunningTool]()
"""The tools of this process whose step a nested call has taken."""


def may_pause() -> bool:
    """Return whether a call that starts now can pause its run without making the body of another tool run twice."""
    tool = running_tool.get()
    return tool is None or (tool.is_resumable and not tool.is_nested)


def without_retry(error: PermitError) -> PermitError:
    """Change the message of a nested call's error, so that nobody takes it for advice to repeat the outer tool."""
    if DO_NOT_REPEAT not in str(error):
        error.args = (f"{str(error).replace('; retry later', '').rstrip('.')}. {DO_NOT_REPEAT}",)
    return error


def _is_nested(options: ToolCallOptions) -> bool:
    return options.get("is_nested", not may_pause())


def _in_callers_turn(call: ToolCall) -> ToolCall:
    """Make a nested call a part of the turn that led to it, so that a new message withdraws it."""
    for tool in reversed([*running_tools()]):
        if tool.step and tool.conversation and covers(tool.enforcement.agent, call.agent):
            tools_by_step[tool.step] = tool
            return structs.replace(call, conversation=tool.conversation, step=f"{tool.step} {secrets.token_hex(8)}")
    return call


def _with_restrictions_of(callers: Callers, status: GateResult) -> GateResult:
    for other in callers.values():
        if other.restrictions:
            holds, restrictions = status.holds + other.holds, status.restrictions + other.restrictions
            status = structs.replace(status, reason=other.reason, holds=holds, restrictions=restrictions)
    return status


def _reviews_for(callers: Callers, call: ToolCall) -> list[tuple[PermitClient, ToolCall]]:
    """Return the further requests that the callers' restrictions demand, or raise `PermitDeniedError`.

    Voters apply only the restrictions on the name in a request, so a review must be requested in the caller's name.
    """
    reviews = []
    for caller, status in callers.items():
        if restriction := status.restriction_on(call.tool):
            if restriction == "deny" or caller.enforcement.client is None:
                raise _restricted(status, call.tool)
            review = structs.replace(call, agent=caller.agent, context=caller.context, identity="", step="")
            reviews.append((caller.enforcement.client, _in_callers_turn(review)))
    return reviews


def _restricted(status: GateResult, tool: str) -> PermitDeniedError:
    effect = "denies it" if status.restriction_on(tool) == "deny" else "requires a review, which a gate cannot request"
    return permit_error(PermitDeniedError, status.agent, tool, f"a restriction {effect} ({status.reason})")


def _calling_tool() -> RunningTool | None:
    """Return the tool call in progress. Unlike `running_tool.get`, this function can be pickled with its collector."""
    return running_tool.get()


def unrelated_callers(agent: str) -> Iterator[RunningTool]:
    """Yield the running tools of the agents whose holds a check of the name `agent` would miss."""
    checked = [agent]
    for tool in running_tools():
        if not any(covers(tool.agent, name) for name in checked):
            checked.append(tool.agent)
            yield tool


def running_tools() -> Iterator[RunningTool]:
    """Yield the tool calls in progress, from the innermost to the outermost."""
    tool = running_tool.get()
    while tool is not None:
        yield tool
        tool = tool.caller


def _matches(tool: str, pattern: str) -> bool:
    return tool == pattern or fnmatchcase(tool, pattern)


def _encode_context(context: object) -> bytes:
    """Encode a context as plain JSON. Policies have no plain view of a context, so it must not contain tags."""
    if not isinstance(context, Mapping):
        raise CallerError(f"context must be a mapping or a function that returns one, not {type(context).__name__}.")
    try:
        return canonical_json(dict(context))
    except CanonicalJSONError:
        raise CallerError("context must contain only JSON values. Convert other values to strings.") from None


def _encode_request(request: Mapping[str, Any] | None) -> bytes:
    try:
        return canonical_json(dict(request)) if request else b"{}"
    except CanonicalJSONError:
        raise InvalidToolCallError("The request's metadata must be JSON. Send large integers as strings.") from None


def _undecided(call: ToolCall, pending: PermitPendingError) -> ReviewExpiredError:
    detail = f"{NOT_APPROVED_IN_TIME}, so the call was withdrawn"
    return permit_error(
        ReviewExpiredError, call.agent, call.tool, detail, reasons=pending.reasons, proposal_id=pending.proposal_id
    )


def _copy(name: str, value: Any) -> Any:
    try:
        return deepcopy(value)
    except Exception as error:
        encode_arguments({name: value})  # An unsupported type has a more helpful message.
        raise InvalidToolCallError(f"The argument {name!r:.80} cannot be copied: {type(error).__name__}.") from None
