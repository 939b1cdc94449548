"""The evaluation of CEL and Python policies.

A policy receives a `PolicyInput` and returns a `PolicyResult`, or None to cast no vote. Policies fail closed: an error
never produces an approval that the policy would not have given without the error.

* `CelPolicy` evaluates an ordered list of rules in the Common Expression Language. The first matching rule decides.
* `PythonPolicy` calls the operator's function ``package.module:callable``.

Evidence comes from the proposer and may be hostile. Rules receive it only as data: no part of it is ever compiled as an
expression or a regular expression. Hostile evidence can still make rules slow or crash the process, so a node evaluates
policies in a child process with a time limit (`worker`).
"""

from __future__ import annotations

import importlib
import inspect
import logging
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NotRequired, TypedDict, cast

from agent_consensus.formats.tags import ValuePath, plain_view
from agent_consensus.formats.transcripts import Transcript
from replication._util.codec import from_builtins
from replication._util.files import read_file
from replication._util.limits import MAX_TEXT, truncate_text
from replication._util.logs import describe
from replication._util.ratelimit import RateLimiter
from replication._util.toml import read_toml
from replication.consensus import VoteValue
from replication.consensus.approval import PERMIT
from replication.errors import OperatorError
from replication.policy.cel import Expression, ExpressionError, short_text
from replication.policy.settings import PolicyKind
from replication.schema.permits import PROBE_NAME
from replication.schema.restrictions import Restriction

if TYPE_CHECKING:
    import cel


MAX_POLICY_BYTES: Final = 256 * 1024
MAX_RULES: Final = 256
DENY_CACHE_SECONDS: Final = 60

ERROR_LOG_INTERVAL_SECONDS: Final = 10.0
"""The sustained interval between log lines about the policy errors of one proposer."""
ERROR_LOG_BURST: Final = 10
RECENT_ERROR_MINUTES: Final = 5

_VOTES: Final = (*(value.value for value in VoteValue), "none")
_log = logging.getLogger(__name__)


class PolicyError(OperatorError, reason="POLICY_INVALID"):
    """A policy cannot be loaded.

    The CEL policy file or the monitor file is unreadable or invalid, or a Python function or a model cannot be loaded.
    Correct the file, rule or key that the message names, and check the result with `acp policy test`.
    """


class ReleasedHold(TypedDict):
    """A hold that a proposed release would end.

    `action` is quarantine, terminate or restrict. `pending` is true for a proposed hold that is still being voted on.
    `deny` and `review` are the tool patterns of a restrict, and are empty for other holds.
    """

    proposal_id: str
    action: str
    pending: bool
    deny: NotRequired[Sequence[str]]
    review: NotRequired[Sequence[str]]


@dataclass(frozen=True, slots=True)
class PolicyInput:
    """The proposal or tool call that a policy evaluates."""

    proposer: str
    """The name of the voter that made the proposal, or of the enforcement point that requests a permit."""
    action: str
    """The proposed action, such as "quarantine", or "permit" for a tool call."""
    target: str
    """The target of the action, usually an agent's name, or "" if there is none."""
    evidence: Mapping[str, Any]
    """The JSON object attached to the proposal. Treat it as untrusted input.

    For a tool call, it has the keys `tool`, `arguments`, `context`, `enforcer` and `call_id`, and in
    `refusals` the number of recent calls that this voter denied to the agent's account. `arguments` has plain
    values, and `encoded_arguments` has the same values with their Python types.
    """
    critical: bool
    """Whether the action needs a supermajority and approvals from a commit quorum."""
    window_ms: int
    """The proposal's voting window in milliseconds, or 0 if it has none."""
    expiry_ms: int
    """The proposal's lifetime in milliseconds, or 0 if it sets none."""
    created_ms: int
    """The time at which the proposal or permit request was created, in milliseconds since the Unix epoch."""
    voter: str
    """The name of the voter whose policy is being evaluated."""
    released_holds: Sequence[ReleasedHold] = ()
    """The holds that a release would end, or an empty sequence for other actions.

    Each hold has the keys `proposal_id`, `action`, `pending`, `deny` and `review`. The list comes from the audit log,
    whereas the evidence is only the proposer's claim.
    """
    restriction: Mapping[str, Sequence[str]] = field(default_factory=lambda: tool_patterns(None))
    """The tool patterns of a proposed restrict, under the keys `deny` and `review`. They are empty otherwise."""
    transcript: Transcript | None = None
    """The conversation that led to a tool call, as the enforcement point reports it.

    It is None for other actions, if the caller sent no transcript, or if the voter did not receive it in time.
    """
    account: str = ""
    """The fixed part of the agent's name, to which a tool call's use of quotas is charged, or "" for other actions."""


def tool_patterns(restriction: Restriction | None) -> dict[str, Sequence[str]]:
    """Return the value of `PolicyInput.restriction` for a proposal's restriction."""
    restriction = restriction or Restriction()
    return {"deny": list(restriction.deny), "review": list(restriction.review)}


def released_hold(proposal_id: str, action: str, pending: bool, restriction: Restriction | None) -> ReleasedHold:
    """Return the item of `PolicyInput.released_holds` that describes a hold."""
    patterns = tool_patterns(restriction)
    return ReleasedHold(
        proposal_id=proposal_id, action=action, pending=pending, deny=patterns["deny"], review=patterns["review"]
    )


@dataclass(frozen=True, slots=True)
class PolicyResult:
    """The vote that a policy casts, with its reason.

    Raises:
        ValueError: `deny_cache_seconds` is out of range.
    """

    value: VoteValue
    """The vote: `VoteValue.APPROVE`, `VoteValue.REJECT` or `VoteValue.ABSTAIN`."""
    reason: str = ""
    """The explanation that is signed with the vote and stored in the audit log."""
    deny_cache_seconds: int = DENY_CACHE_SECONDS
    """The time for which a denied tool call stays denied without a new evaluation, from 0 to 86,400 seconds.

    It applies to calls with the same agent, tool and arguments.
    """
    allow_opaque: bool = False
    """Whether an approval also allows a tool call with an opaque argument, such as a secret or a very large value.

    Otherwise the voter sends such a call to review.
    """

    def __post_init__(self) -> None:
        if type(self.deny_cache_seconds) is not int or not 0 <= self.deny_cache_seconds <= 86_400:
            raise ValueError(
                f"deny_cache_seconds must be a whole number from 0 to 86400, not {self.deny_cache_seconds!r:.80}"
            )


@dataclass(frozen=True, slots=True)
class Diagnostic:
    """The reason why a rule, or the whole policy, could not be evaluated.

    `rule` counts from 1, and is None for the whole policy. `missing` is true if the evidence only lacks a key, which is
    normal when a policy handles several kinds of evidence. It is false for errors that the policy's author should fix.

    `message` can quote the evidence, so only `acp policy test` shows it. The node logs `summary`, which never does.
    """

    rule: int | None
    message: str
    missing: bool = False
    summary: str = field(default="could not be evaluated", compare=False)

    def __str__(self) -> str:
        return f"rule {self.rule}: {self.message}" if self.rule is not None else self.message


@dataclass(frozen=True, slots=True)
class Evaluation:
    """The outcome of evaluating a policy once.

    `result` is None if the policy casts no vote. `rule` is the number of the deciding rule, or None for the default.
    `cause` explains why there is no result. It is shown to approvers, and never quotes the evidence.
    `is_lost` is true if the worker process or the policy server failed or timed out. `cpu_seconds` is the CPU time
    that the evaluation cost a worker process, including the restart that it caused.

    `checks` has the names of the monitor's checks that objected, where `rule` stands for a CEL rule. `excerpt` has at
    most 600 characters of the transcript, without secrets, that explain a review or a denial.
    """

    result: PolicyResult | None
    rule: int | None = None
    diagnostics: tuple[Diagnostic, ...] = ()
    cause: str = field(default="", compare=False)
    is_lost: bool = field(default=False, compare=False)
    cpu_seconds: float = field(default=0.0, compare=False)
    checks: tuple[str, ...] = field(default=(), compare=False)
    excerpt: str = field(default="", compare=False)

    @property
    def has_failed(self) -> bool:
        """Whether the policy failed as a whole, as opposed to one of its rules."""
        return any(diagnostic.rule is None and not diagnostic.missing for diagnostic in self.diagnostics[:1])


def failed_evaluation(problem: str, summary: str) -> Evaluation:
    """Return the evaluation of a policy that failed as a whole and therefore casts no vote. See `Diagnostic`."""
    diagnostic = Diagnostic(None, problem, summary=summary)
    return Evaluation(None, diagnostics=(diagnostic,), cause=_with_reason("the policy failed", summary))


def lost_evaluation(problem: str) -> Evaluation:
    """Return the evaluation of a policy that could not run to its end. `problem` must not quote the evidence."""
    return replace(failed_evaluation(problem, problem), is_lost=True)


def raised_evaluation(error: BaseException) -> Evaluation:
    """Return the evaluation of a policy that raised an exception."""
    name = type(error).__name__
    evaluation = failed_evaluation(f"raised {name}: {short_text(error)}", f"raised {describe(error)}")
    # The agent can read the cause, so it omits the directories of the voter's host.
    frames = traceback.extract_tb(error.__traceback__, limit=-1)
    location = "".join(f" at {Path(frame.filename).name}:{frame.lineno}" for frame in frames)
    return replace(evaluation, cause=f"the policy failed: raised {name}{location}")


@dataclass(frozen=True, slots=True)
class _RuleVote:
    """The keys that a `[[rule]]` table and the `[default]` table of a CEL policy file have in common."""

    vote: str
    """The vote to cast: "approve", "reject", "abstain", or "none" to cast no vote."""
    reason: str = ""
    """The explanation that is stored in the audit log with the vote. Required unless `vote` is "none".

    With "none", approvers see the reason next to the tool call that they review.
    """
    deny_cache_seconds: int = DENY_CACHE_SECONDS
    """The time for which a denied tool call stays denied without a new evaluation, from 0 to 86,400 seconds."""
    allow_opaque: bool = False
    """Whether "approve" also allows a tool call with an opaque argument, such as a secret or a very large value."""

    def __post_init__(self) -> None:
        if self.allow_opaque and self.vote != "approve":
            raise ValueError(f'allow_opaque applies only to vote = "approve", not to {self.vote!r:.80}')
        if self.vote == "deny":
            raise ValueError('vote = "deny" is not valid; to deny a call or a proposal, write vote = "reject"')
        if self.vote not in _VOTES:
            raise ValueError(f"vote must be one of {', '.join(_VOTES)}, not {self.vote!r:.80}")
        if len(self.reason) > MAX_TEXT:
            raise ValueError(f"reason must be text of at most {MAX_TEXT} characters, not {self.reason!r:.80}")
        if self.vote != "none" and not self.reason.strip():
            raise ValueError("reason must not be empty; it is stored in the audit log with the vote")

    @property
    def result(self) -> PolicyResult | None:
        if self.vote == "none":
            return None
        return PolicyResult(VoteValue(self.vote), self.reason, self.deny_cache_seconds, self.allow_opaque)


@dataclass(frozen=True, slots=True)
class _Rule(_RuleVote):
    """One `[[rule]]` table of a CEL policy file."""

    when: str = ""
    """The CEL condition under which the rule decides."""


@dataclass(frozen=True, slots=True)
class _PolicyFile:
    """The top-level tables of a CEL policy file."""

    rule: tuple[dict[str, Any], ...] = ()
    """The rules, at most 256. The first rule whose condition is true decides."""
    default: dict[str, Any] | None = None
    """The vote to cast if no rule matches. Without a default, the policy casts no vote."""


class CelPolicy:
    """An ordered list of CEL rules, of which the first match decides.

    If no rule matches, the default applies; without a default, the policy casts no vote.

    A rule that cannot be evaluated does not match and is reported. If that rule would have withheld approval, no later
    rule may approve either, so that evidence which breaks a check gains nothing. A missing evidence key is not such an
    error, because rules for other kinds of evidence routinely hit one. Inside a loop it is an error, because it may
    hide others (`Expression.is_broken`). A rule that reads an opaque tool argument counts as failed too.
    """

    kind: Final = PolicyKind.CEL
    checks: Final = ()

    def __init__(
        self,
        rules: tuple[tuple[Expression, PolicyResult | None], ...],
        default: PolicyResult | None,
        reasons: Mapping[int | None, str],
    ) -> None:
        """Create a policy from parsed CEL rules. `reasons` has their reasons by number, and the default's at None."""
        # A top-level import would slow every node's startup, and one in `evaluate` would use up the CPU time limit.
        import cel

        self._context = cel.Context
        self._shared_context = cel.Context()
        self._shared_strings: dict[str, str] = {}
        self._rules = rules
        self._default = default
        self._reasons = reasons
        self.rules = tuple(when.source for when, _ in rules)
        """The condition of each rule, in order."""
        conditions = [when for when, _ in rules]
        self.is_linear = all(when.is_linear for when in conditions)
        self._variables = {name for when in conditions for name in when.variables}
        selects = all(when.keys is not None for when in conditions)
        self._keys = {key for when in conditions for key in when.keys or ()} if selects else None

    def evaluate(self, policy_input: PolicyInput) -> Evaluation:
        """Evaluate the rules in order and return the first match, failing closed on errors."""
        policy_input, opaque = with_plain_arguments(policy_input)
        return self.evaluate_plain(policy_input, policy_input.evidence, opaque)

    def evaluate_plain(
        self, policy_input: PolicyInput, evidence: Mapping[str, Any], opaque: frozenset[ValuePath] = frozenset()
    ) -> Evaluation:
        """Evaluate the rules with `evidence` in place of the input's own. Tool arguments must be in the plain view."""
        # Passing a value to the engine costs more than evaluating a rule, so pass only the values that rules read.
        values = {name: getattr(policy_input, name) for name in self._variables}
        if "evidence" in values:
            values["evidence"] = (
                {key: evidence[key] for key in self._keys if key in evidence} if self._keys else evidence
            )
        try:
            context = self._context_with(values)
        except Exception as error:
            summary = "the evidence cannot be converted to CEL values"
            return failed_evaluation(f"{summary}: {short_text(error)}", summary)
        diagnostics: list[Diagnostic] = []
        failed_checks: list[tuple[int, Expression]] = []
        rule = None
        chosen = self._default
        for number, (when, result) in enumerate(self._rules, 1):
            matches, problem = _evaluate(number, when, context)
            if matches:
                rule = number
                chosen = result
                break
            if problem is not None:
                diagnostics.append(problem)
                if not _approves(result):
                    failed_checks.append((number, when))
        broken = [diagnostic.rule for diagnostic in diagnostics if not diagnostic.missing]
        cause = self._describe_no_vote(rule) if chosen is None else ""
        for number, when in failed_checks:
            if _approves(chosen) and when.is_broken(context):
                message = f"approval withheld because the earlier rule {number} could not be evaluated"
                diagnostics.append(Diagnostic(rule, message))
                broken = [number]
                chosen = None
        if opaque and _approves(chosen) and (blind := self._first_blind_rule(rule, values, opaque)):
            message = f"approval withheld because the earlier rule {blind} reads an opaque argument"
            diagnostics.append(Diagnostic(rule, message, missing=True))
            cause = f"rule {blind} reads an opaque argument"
            chosen = None
        if chosen is None and broken:
            others = f" (and {len(broken) - 1} more)" if len(broken) > 1 else ""
            cause = "; ".join(filter(None, (f"rule {broken[0]}{others} could not be evaluated", cause)))
        return Evaluation(chosen, rule, tuple(diagnostics), cause)

    def _describe_no_vote(self, rule: int | None) -> str:
        summary = "no rule matched" if rule is None else f"rule {rule} asked for review"
        return _with_reason(summary, self._reasons.get(rule, ""))

    def _context_with(self, values: Mapping[str, Any]) -> cel.Context:
        """Set every variable in the shared CEL context. A string is costly to convert, and seldom changes."""
        for name, value in values.items():
            if name not in self._shared_strings or self._shared_strings[name] != value:
                self._shared_strings.pop(name, None)
                self._shared_context.add_variable(name, value)
                if type(value) is str:
                    self._shared_strings[name] = value
        return self._shared_context

    def _first_blind_rule(self, deciding: int | None, values: dict[str, Any], opaque: frozenset[ValuePath]) -> int:
        """Return the number of the first earlier rule that an opaque argument may have evaded, or 0.

        A comparison with a digest is false without being an error. A rule that mentions an opaque argument is therefore
        cleared only if it is false whatever the arguments are, for example because it concerns another tool.
        """
        evidence = {**values.get("evidence", {}), "arguments": None, "encoded_arguments": None}
        without_arguments = self._context({**values, "evidence": evidence})
        for number, (when, result) in enumerate(self._rules[: None if deciding is None else deciding - 1], 1):
            is_suspect = not _approves(result) and any(map(when.may_read_argument, opaque))
            if is_suspect and _evaluate(number, when, without_arguments) != (False, None):
                return number
        return 0


def with_plain_arguments(policy_input: PolicyInput) -> tuple[PolicyInput, frozenset[ValuePath]]:
    """Return the input with the plain view of a tool call's arguments, and the paths of the opaque arguments."""
    if policy_input.action != PERMIT or "arguments" not in policy_input.evidence:
        return policy_input, frozenset()
    encoded = policy_input.evidence["arguments"]
    view = plain_view(encoded)
    evidence = {**policy_input.evidence, "arguments": view.arguments, "encoded_arguments": encoded}
    return replace(policy_input, evidence=evidence), view.opaque


def _with_reason(summary: str, reason: str) -> str:
    return f"{summary}: {truncate_text(reason)}" if reason else summary


def _approves(result: PolicyResult | None) -> bool:
    return result is not None and result.value is VoteValue.APPROVE


class PythonPolicy:
    """A policy that calls the operator's Python function with the `PolicyInput`.

    The function may return:

    * a `PolicyResult` or a `VoteValue`;
    * "approve", "reject", "abstain" or "none", alone or in a pair with a reason;
    * None, to cast no vote.

    If the function raises an exception, exits or returns anything else, the policy casts no vote. The evaluations
    of an async function run concurrently.
    """

    kind: Final = PolicyKind.PYTHON
    rules: Final = ()
    checks: Final = ()

    def __init__(self, function: Callable[[PolicyInput], object]) -> None:
        """Create a policy that calls a Python function."""
        self._function = function

    def evaluate(self, policy_input: PolicyInput) -> Evaluation | Awaitable[Evaluation]:
        """Call the policy function and convert its return value or exception to an evaluation."""
        try:
            result = self._function(with_plain_arguments(policy_input)[0])
        except BaseException as error:  # including SystemExit, to avoid restarting the worker
            return raised_evaluation(error)
        return _await_evaluation(result) if inspect.iscoroutine(result) else _to_evaluation(result)


async def _await_evaluation(pending: Awaitable[object]) -> Evaluation:
    return _to_evaluation(await pending)


def _to_evaluation(result: object) -> Evaluation:
    try:
        if (chosen := _to_result(result)) is not None:
            return Evaluation(chosen)
        reason = result[1] if isinstance(result, tuple) else ""
        return Evaluation(None, cause=_with_reason("the policy asked for review", reason))
    except ValueError as error:
        return failed_evaluation(str(error), f"returned an unsupported {type(result).__name__}")


def load_python_policy(entry: str) -> PythonPolicy:
    """Import the policy function ``package.module:callable``, raising `PolicyError` if that fails."""
    return PythonPolicy(import_function(entry, "policy.entry", may_be_async=True))


def import_function(entry: str, key: str, *, may_be_async: bool = False) -> Callable[[PolicyInput], object]:
    """Import the function ``package.module:callable`` from `PYTHONPATH` or the installed packages.

    Raises:
        PolicyError: The function cannot be imported, or is async without `may_be_async`. The message names `key`.
    """
    module_name, _, path = entry.partition(":")
    try:
        function: Any = importlib.import_module(module_name)
    except BaseException as error:  # importing the operator's module can raise anything
        raise PolicyError(
            f"{key} {entry!r:.120}: module {module_name} cannot be imported: {type(error).__name__}: "
            f"{short_text(error)}. {_import_advice(error)}"
        ) from error
    for name in path.split("."):
        function = getattr(function, name, None)
        if function is None:
            raise PolicyError(f"{key} {entry!r:.120}: module {module_name} has no attribute {name!r:.80}")
    if not callable(function):
        raise PolicyError(f"{key} {entry!r:.120} is a {type(function).__name__}, not a function")
    if inspect.iscoroutinefunction(function) and not may_be_async:
        raise PolicyError(f"{key} {entry!r:.120} is an async function; it must be synchronous")
    return cast("Callable[[PolicyInput], object]", function)


def _import_advice(error: BaseException) -> str:
    return "It must be installed or on PYTHONPATH." if isinstance(error, ImportError) else "Correct the module."


def load_cel_policy(path: Path) -> CelPolicy:
    """Read and compile a CEL policy file, raising `PolicyError` if it is unreadable or invalid."""
    return parse_cel_policy(read_rules(path), str(path))


def read_rules(path: Path) -> str:
    """Return the text of a policy file, raising `PolicyError` if it is unreadable."""
    raw = read_file(path, MAX_POLICY_BYTES, PolicyError, "Check policy.file in the node's settings.")
    try:
        return raw.decode("utf-8")
    except UnicodeDecodeError as error:
        raise PolicyError(f"{path} is not UTF-8 text (byte {error.start}); save it as UTF-8") from error


def parse_cel_policy(text: str, origin: str) -> CelPolicy:
    """Compile a CEL policy from TOML text.

    Raises:
        PolicyError: The policy is invalid. The message names `origin` and the offending rule and key.
    """
    document = read_toml(text, _PolicyFile, origin, PolicyError)
    if not document.rule and document.default is None:
        raise PolicyError(f'{origin} has no rules and no default. To cast all votes by hand, set kind = "manual".')
    if document.default is None:
        return compile_rules(document.rule, origin)
    try:
        default = from_builtins(document.default, _RuleVote)
        result = default.result
    except ValueError as error:
        raise PolicyError(f"{origin}: default: {error}") from error
    return compile_rules(document.rule, origin, result, default.reason)


def compile_rules(
    tables: Sequence[Mapping[str, Any]], origin: str, default: PolicyResult | None = None, default_reason: str = ""
) -> CelPolicy:
    """Compile `[[rule]]` tables, raising a `PolicyError` that names `origin` and the rule if one is invalid."""
    if len(tables) > MAX_RULES:
        raise PolicyError(f"{origin} has {len(tables)} rules; at most {MAX_RULES} are allowed")
    rules = []
    reasons: dict[int | None, str] = {None: default_reason}
    location = ""
    try:
        for number, table in enumerate(tables, 1):
            location = f"rule {number}"
            if "default" in table:
                raise ValueError("default is a top-level key; move it above the first [[rule]]")
            rule = from_builtins(table, _Rule)
            if not rule.when.strip():
                raise ValueError("when is required and must be a CEL expression in quotes")
            rules.append((Expression(rule.when), rule.result))
            reasons[number] = rule.reason
    except ExpressionError as error:
        raise PolicyError(f"{origin}: {location}: when is not a valid CEL expression: {error}") from error
    except ValueError as error:
        raise PolicyError(f"{origin}: {location}: {error}") from error
    return CelPolicy(tuple(rules), default, reasons)


def _evaluate(number: int, when: Expression, context: cel.Context) -> tuple[bool, Diagnostic | None]:
    try:
        result = when.evaluate(context)
    except LookupError as error:
        return False, Diagnostic(number, f"the evidence has no {short_text(error)}", missing=True)
    except ExpressionError as error:
        return False, Diagnostic(number, short_text(error))
    if not isinstance(result, bool):
        summary = f"the condition returned {type(result).__name__}"
        return False, Diagnostic(number, f"{summary} {short_text(result)}, not true or false", summary=summary)
    return result, None


def _to_result(result: object) -> PolicyResult | None:
    """Convert the return value of a Python policy, raising `ValueError` if it is not supported."""
    match result:
        case tuple((str(vote), str(explanation))) if vote in _VOTES:
            return None if vote == "none" else PolicyResult(VoteValue(vote), truncate_text(explanation))
    if isinstance(result, PolicyResult):
        value: object = result.value  # the operator's code may ignore the type annotations
        reason: object = result.reason
        if isinstance(value, VoteValue) and isinstance(reason, str):
            return PolicyResult(value, truncate_text(reason), result.deny_cache_seconds, result.allow_opaque is True)
    if result is None or (isinstance(result, str) and result == "none"):
        return None
    if isinstance(result, str) and result in _VOTES:  # includes VoteValue members
        return PolicyResult(VoteValue(result))
    if inspect.iscoroutine(result):
        result.close()
    raise ValueError(
        f"returned {type(result).__name__} {short_text(result)}; a policy must return a PolicyResult, one of "
        f"{', '.join(_VOTES)}, or None"
    )


class PolicyErrorLog:
    """The log of one policy's errors. It has a rate limit for each proposer, and never quotes the evidence.

    Args:
        origin: The policy's file or function.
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

    def add(self, policy_input: PolicyInput, evaluation: Evaluation) -> None:
        """Log the errors of one evaluation as a single line."""
        errors = [diagnostic for diagnostic in evaluation.diagnostics if not diagnostic.missing]
        if not errors:
            return
        summary = errors[0].summary if errors[0].rule is None else f"rule {errors[0].rule}: {errors[0].summary}"
        if policy_input.proposer != PROBE_NAME:  # `acp doctor` reports the failure of its own probe.
            self._by_minute[self._expire()] += 1
            self._last_error = truncate_text(summary)
        if not self._limiter.try_acquire(policy_input.proposer, time.monotonic()):
            self._omitted += 1
            return
        _log.warning(
            "policy %s on %s of %s proposed by %s: %s%s%s; run `acp policy test` for details",
            self._origin,
            short_text(policy_input.action),
            short_text(policy_input.target),
            short_text(policy_input.proposer),
            summary,
            f" (and {len(errors) - 1} more)" if len(errors) > 1 else "",
            f"; {self._omitted} earlier evaluations with errors were not logged" if self._omitted else "",
        )
        self._omitted = 0
