"""What a policy receives, and what happens when a policy fails.

A policy judges either a tool call (`ToolCallInput`) or a proposal (`ProposalInput`). Operators see both types in the
Python functions that they write, which `import_function` loads.

Policies fail closed: the functions that end in `_evaluation` turn a failure into `Answer.ERROR`, which allows and
approves nothing, and `PolicyErrorLog` tells the operator. Hostile input can make a policy slow or crash its process, so
a node evaluates policies in a child process with a time limit (`worker`). Only ordinary calls under a policy file are
evaluated in the node's own process.
"""

from __future__ import annotations

import importlib
import inspect
import logging
import time
import traceback
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, NotRequired, TypeAlias, TypedDict, cast

from msgspec import Raw, Struct, json, structs

from agent_consensus.formats.tags import ValuePath, plain_view
from agent_consensus.formats.transcripts import Transcript
from replication._util.limits import truncate_text
from replication._util.ratelimit import RateLimiter
from replication.consensus.approval import PERMIT
from replication.policy.cel import short_text
from replication.policy.errors import DECLARE_FILES, PolicyError
from replication.policy.result import Answer, Diagnostic, Evaluation
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.tool_calls.permits import PROBE_NAME, PermitRequest

ERROR_LOG_INTERVAL_SECONDS: Final = 10.0
"""The sustained interval between log lines about the policy errors of one proposer."""
ERROR_LOG_BURST: Final = 10
RECENT_ERROR_MINUTES: Final = 5

_PACKAGE: Final = str(Path(__file__).parent)

_log = logging.getLogger(__name__)


class ReleasedHold(TypedDict):
    """A hold that a proposed release would end.

    `action` is quarantine, terminate or restrict. `pending` is true for a proposed hold that is still being voted on.
    `deny` and `review` are the tool patterns of a restrict, and are empty for other holds. `age_ms` is the time from
    the block that approved the hold to the block that committed the release, or 0 if the hold was not in force by then.
    """

    proposal_id: str
    action: str
    pending: bool
    deny: NotRequired[Sequence[str]]
    review: NotRequired[Sequence[str]]
    age_ms: NotRequired[int]


@dataclass(frozen=True, slots=True)
class ToolCallInput:
    """The tool call that a custom check evaluates.

    Only `tool` and `arguments` have no default, so that a unit test of a check can create a call.
    """

    tool: str
    """The name of the tool."""
    arguments: Mapping[str, Any]
    """The arguments as plain JSON values. The model wrote them, so treat them as untrusted input."""
    _: KW_ONLY
    transcript: Transcript | None = None
    """The conversation that led to the call, as the enforcement point reports it.

    It is None if the caller sent no transcript, or if the voter did not receive it in time.
    """
    context: Mapping[str, Any] = field(default_factory=dict)
    """The facts that the application's code supplied."""
    request: Mapping[str, Any] = field(default_factory=dict)
    """What a gateway or an MCP client reported about the call."""
    agent: str = ""
    """The whole name of the agent, including any sub-agent that the caller chose."""
    account: str = ""
    """The part of the agent's name that the enforcement point fixed. It selects the policy file."""
    enforcer: str = ""
    """The name of the enforcement point that requests the permit."""
    conversation: str = ""
    """The ID of the conversation, which the agent may have chosen, or "" if the call has none."""
    call_id: str = ""
    """The random ID of the permit request."""
    created_ms: int = 0
    """The time at which the permit request was created, in milliseconds since the Unix epoch."""
    voter: str = ""
    """The name of the voter whose policy is being evaluated."""
    refusals: int = 0
    """The number of recent calls that this voter denied to the agent's account."""
    encoded_arguments: Mapping[str, Any] = field(default_factory=dict)
    """The arguments with the tags that state their Python types."""
    opaque: Sequence[ValuePath] = ()
    """The paths of the values that a policy cannot see exactly. Each starts with "args", "context" or "request"."""
    is_approved: bool = False
    """Whether the call is about to use its approval, so that only a denial can still stop it.

    `transcript` then has a single gap if the sidecar no longer has the conversation.
    """


class EncodedCall(Struct, frozen=True, array_like=True):
    """A tool call that waits for a policy, with its values still encoded as JSON.

    The node builds it from a permit request with `of`. The process that evaluates the call gets the `ToolCallInput`
    from `decode`. The values stay encoded until then, so that the memory of a queued call is known.
    """

    tool: str
    arguments: Raw
    context: Raw
    request: Raw
    transcript: Transcript | None
    agent: str
    account: str
    enforcer: str
    conversation: str
    call_id: str
    created_ms: int
    voter: str
    refusals: int
    is_approved: bool = False

    @classmethod
    def of(
        cls, request: PermitRequest, voter: str, refusals: int = 0, transcript: Transcript | None = None
    ) -> EncodedCall:
        """Return the call of a request that has passed `check_contents`, with its secrets in place of their masks."""
        return cls(
            tool=request.tool,
            **request.restored,
            transcript=transcript,
            agent=request.agent,
            account=request.account,
            enforcer=request.enforcer,
            conversation=request.conversation,
            call_id=request.call_id,
            created_ms=request.requested_ms,
            voter=voter,
            refusals=refusals,
            is_approved=bool(request.approval),
        )

    def decode(self) -> ToolCallInput:
        """Return the call as the policy receives it."""
        encoded_arguments = json.decode(self.arguments)
        views = {
            "args": plain_view(encoded_arguments),
            "context": plain_view(json.decode(self.context)),
            "request": plain_view(json.decode(self.request)),
        }
        decoded_fields = {
            "arguments": views["args"].arguments,
            "context": views["context"].arguments,
            "request": views["request"].arguments,
            "encoded_arguments": encoded_arguments,
            "opaque": [(name, *path) for name, view in views.items() for path in sorted(view.opaque)],
        }
        return ToolCallInput(**structs.asdict(self) | decoded_fields)


@dataclass(frozen=True, slots=True)
class ProposalInput:
    """The proposal that a voter function votes on. A tool call is never a proposal, even while it waits for review."""

    proposer: str
    """The name of the voter that made the proposal."""
    action: str
    """The proposed action, such as "quarantine"."""
    target: str
    """The target of the action, usually an agent's name, or "" if there is none."""
    evidence: Mapping[str, Any]
    """The JSON object attached to the proposal. Treat it as untrusted input."""
    critical: bool
    """Whether the action needs a supermajority and approvals from a verdict quorum."""
    window_ms: int
    """The proposal's voting window in milliseconds, or 0 if it has none."""
    expiry_ms: int
    """The proposal's lifetime in milliseconds, or 0 if it sets none."""
    created_ms: int
    """The time at which the proposal was created, in milliseconds since the Unix epoch."""
    voter: str
    """The name of the voter whose policy is being evaluated."""
    released_holds: Sequence[ReleasedHold] = ()
    """The holds that a release would end, or an empty sequence for other actions.

    Each hold has the keys `proposal_id`, `action`, `pending`, `deny`, `review` and `age_ms`, which is how long the
    hold had been in force when the release was proposed. The list comes from the audit log, whereas the evidence is
    only the proposer's claim. In a test, `age_ms` defaults to 0.
    """
    restriction: Mapping[str, Sequence[str]] = field(default_factory=lambda: tool_patterns(None))
    """The tool patterns of a proposed restrict, under the keys `deny` and `review`. They are empty otherwise."""
    digest: str = ""
    """The hash that identifies the proposal at every voter.

    A function that keeps state should key it by this value, because a fault can make a node ask again.
    """
    is_replay: bool = False
    """Whether `acp policy test` is asking, so that the answer is no vote and the function should change nothing."""

    def __post_init__(self) -> None:
        if any("age_ms" not in hold for hold in self.released_holds):
            object.__setattr__(self, "released_holds", [{"age_ms": 0, **hold} for hold in self.released_holds])


PolicyInput: TypeAlias = ToolCallInput | ProposalInput
"""What a loaded policy evaluates."""

WorkerInput: TypeAlias = EncodedCall | ProposalInput
"""What a node queues for a policy's worker."""


def decoded(worker_input: WorkerInput) -> PolicyInput:
    """Return the input that a worker passes to its policy."""
    return worker_input.decode() if isinstance(worker_input, EncodedCall) else worker_input


def tool_patterns(restriction: Restriction | None) -> dict[str, Sequence[str]]:
    """Return the value of `ProposalInput.restriction` for a proposal's restriction."""
    restriction = restriction or Restriction()
    return {"deny": list(restriction.deny), "review": list(restriction.review)}


def released_hold(
    proposal_id: str, action: str, pending: bool, restriction: Restriction | None, age_ms: int
) -> ReleasedHold:
    """Return the item of `ProposalInput.released_holds` that describes a hold.

    `age_ms` is negative if the hold was approved after the release was proposed. Other voters may have seen that hold
    while it was pending, so both cases have the age 0.
    """
    patterns = tool_patterns(restriction)
    return ReleasedHold(
        proposal_id=proposal_id,
        action=action,
        pending=pending,
        deny=patterns["deny"],
        review=patterns["review"],
        age_ms=0 if pending else max(age_ms, 0),
    )


def failed_evaluation(problem: str, summary: str) -> Evaluation:
    """Return the evaluation of a policy that failed as a whole.

    `summary` completes a sentence that begins with "the policy", such as "returned an unsupported list".
    """
    diagnostic = Diagnostic(None, problem, summary=summary)
    return Evaluation(Answer.ERROR, truncate_text(f"the policy {summary}"), diagnostics=(diagnostic,))


def lost_evaluation(problem: str) -> Evaluation:
    """Return the evaluation of a policy that could not run to its end. `problem` must not quote the evidence."""
    return replace(failed_evaluation(problem, problem), is_lost=True)


def raised_evaluation(error: BaseException) -> Evaluation:
    """Return the evaluation of a policy that raised an exception. The summary omits its text, which can quote input."""
    summary = f"raised {type(error).__name__}{own_location(error)}"
    return failed_evaluation(f"{summary}: {short_text(error)}", summary)


def own_location(error: BaseException) -> str:
    """Return " at FILE:LINE" for the operator's own module in a traceback, rather than for the depths of a library.

    Callers of the node can read the result, so it omits the directories of the voter's host.
    """
    # Without the frames of this package and of the import machinery, the first frame is in the operator's module.
    frames = traceback.extract_tb(error.__traceback__)
    frames[:] = (frame for frame in frames if not frame.filename.startswith((_PACKAGE, importlib.__path__[0], "<")))
    own = [frame for frame in frames if frame.filename == frames[0].filename]
    return f" at {Path(own[-1].filename).name}:{own[-1].lineno}" if own else ""


def import_function(entry: str, subject: str) -> Callable[[Any], object]:
    """Import the function ``package.module:callable``, which must take one argument.

    Raises:
        PolicyError: The function cannot be imported or called. The message starts with `subject`.
    """
    module_name, _, path = entry.partition(":")
    subject = f"{subject} {entry!r:.120}"
    try:
        module = importlib.import_module(module_name)
    except PolicyError:
        raise
    except BaseException as error:  # importing the operator's module can raise anything
        advice = {
            ModuleNotFoundError: f"Install the module on the node. {DECLARE_FILES}",
            KeyError: "If that is an environment variable, set it and restart the node.",
            FileNotFoundError: DECLARE_FILES,
        }.get(type(error), "Correct the module.")
        raise PolicyError(
            f"{subject} cannot be imported: {type(error).__name__}{own_location(error)}: {short_text(error)}. {advice}"
        ) from error
    try:
        function = attrgetter(path)(module)
    except AttributeError:
        # An installed module hides a file of the same name, as with test.py, so the message names the file.
        raise PolicyError(
            f"{subject} does not exist: {getattr(module, '__file__', None) or module_name} has no function {path}. "
            f"Define the function, or rename your file if that is another module."
        ) from None
    try:
        inspect.signature(function).bind(None)
    except (TypeError, ValueError):
        raise PolicyError(f"{subject} must be a function that takes one argument") from None
    return cast("Callable[[Any], object]", function)


class PolicyErrorLog:
    """The log of one policy's errors. It has a rate limit for each proposer, and never quotes the evidence.

    The node creates one log for each policy that it loads, and passes the evaluations to `add`, which ignores those
    without errors. The node's status shows the result of `recent`.

    Args:
        origin: The policy's file or directory.
    """

    def __init__(self, origin: str) -> None:
        """Create the error log of a policy."""
        self._origin = origin
        self._limiter = RateLimiter(1 / ERROR_LOG_INTERVAL_SECONDS, ERROR_LOG_BURST)
        self._omitted = 0
        self._by_minute = Counter[int]()
        self._last_error = ""

    def recent(self) -> tuple[int, str]:
        """Return the number of evaluations with errors in about the last five minutes, and the last of the errors."""
        self._expire()
        return self._by_minute.total(), self._last_error if self._by_minute else ""

    def _expire(self) -> int:
        """Forget old errors, and return the current minute."""
        minute = int(time.monotonic() // 60)
        for old in [old for old in self._by_minute if old < minute - RECENT_ERROR_MINUTES]:
            del self._by_minute[old]
        return minute

    def add(self, worker_input: WorkerInput, evaluation: Evaluation) -> None:
        """Log the errors of one evaluation as a single line."""
        errors = evaluation.errors
        if not errors:
            return
        summary = errors[0].summary if errors[0].rule is None else f"{errors[0].rule}: {errors[0].summary}"
        if isinstance(worker_input, EncodedCall):
            proposer, action, target = worker_input.enforcer, PERMIT, worker_input.agent
        else:
            proposer, action, target = worker_input.proposer, worker_input.action, worker_input.target
        if proposer != PROBE_NAME:  # `acp doctor` reports the failure of its own probe.
            self._by_minute[self._expire()] += 1
            self._last_error = truncate_text(summary)
        if not self._limiter.try_acquire(proposer, time.monotonic()):
            self._omitted += 1
            return
        _log.warning(
            "policy %s on %s of %s proposed by %s: %s%s%s; run `acp policy test` for details",
            self._origin,
            short_text(action),
            short_text(target),
            short_text(proposer),
            summary,
            f" (and {len(errors) - 1} more)" if len(errors) > 1 else "",
            f"; {self._omitted} earlier evaluations with errors were not logged" if self._omitted else "",
        )
        self._omitted = 0
