"""The built-in monitor, which combines all checks inside one voter.

A matching CEL rule is final. Otherwise every check runs, and the most severe finding decides: the monitor denies a
call with an unambiguous finding, sends a call with any other finding to review, and allows a call without findings.
A check that fails or times out counts as a finding.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from replication._util.logs import describe
from replication.consensus import VoteValue
from replication.consensus.approval import PERMIT
from replication.errors import OperatorError
from replication.policy.cel import short_text
from replication.policy.checks.argument_checks import ArgumentChecks
from replication.policy.checks.findings import Effect, Finding, InspectedCall, Inspection
from replication.policy.checks.time_limits import CheckTimeout, TimeLimits
from replication.policy.engine import (
    Diagnostic,
    Evaluation,
    PolicyError,
    PolicyInput,
    PolicyResult,
    import_function,
    with_plain_arguments,
)
from replication.policy.monitor.conversation_cache import READ_SECONDS
from replication.policy.monitor.conversation_checks import ConversationChecks
from replication.policy.monitor.effects import Effects
from replication.policy.monitor.explanations import excerpt_for, main_findings, reason_for
from replication.policy.monitor.rules import RULE_CHECK, MonitorRules
from replication.policy.monitor.settings import MonitorSettings, parse_monitor_file
from replication.policy.settings import PolicyKind

if TYPE_CHECKING:
    from replication.policy.checks.judge import Judge

Argument = TypeVar("Argument")
Result = TypeVar("Result")

CHECKS_TIME_FRACTION: Final = 0.8
"""The fraction of an evaluation's time limit that the checks may use together."""

_NO_OBJECTION: Final = Evaluation(PolicyResult(VoteValue.APPROVE, "no check objected"))
_ALWAYS_REVIEW: Final = Finding("effect", "every call of this tool needs a review")
_OPAQUE: Final = Finding("opaque", "the checks cannot see an argument in full")


class _ResultTypeError(TypeError):
    """One of the operator's checks returned the wrong type. The message names only that type, so it may be logged."""


@dataclass(slots=True)
class _Report:
    """The results of the checks on one call."""

    findings: list[Finding] = field(default_factory=list)
    diagnostics: list[Diagnostic] = field(default_factory=list)
    inspection: Inspection = field(default_factory=Inspection)

    def run(
        self, limits: TimeLimits, name: str, check: Callable[[Argument], Result], argument: Argument
    ) -> Result | None:
        """Return the result of a check. If the check fails, record a finding and return None."""
        try:
            return limits.run(check, argument)
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # including SystemExit, and panics of native parsers
            self.add_failure(name, error)
            return None

    def add_failure(self, name: str, error: BaseException) -> None:
        if isinstance(error, CheckTimeout):
            self.findings.append(Finding(name, "the check timed out"))
            self.diagnostics.append(Diagnostic(None, f"check {name} timed out", summary=f"check {name} timed out"))
            return
        if isinstance(error, _ResultTypeError):
            self.findings.append(Finding(name, "the check returned an invalid result"))
            self.diagnostics.append(Diagnostic(None, str(error), summary=str(error)))
            return
        self.findings.append(Finding(name, f"the check failed with {type(error).__name__}"))
        message = f"check {name} raised {type(error).__name__}: {short_text(error)}"
        self.diagnostics.append(Diagnostic(None, message, summary=f"check {name} raised {describe(error)}"))

    def evaluation(self) -> Evaluation:
        diagnostics = tuple(self.diagnostics)
        if not self.findings:
            return replace(_NO_OBJECTION, diagnostics=diagnostics) if diagnostics else _NO_OBJECTION
        findings = main_findings(self.findings)
        reason = reason_for(findings)
        is_denied = findings[0].deny
        return Evaluation(
            PolicyResult(VoteValue.REJECT, reason) if is_denied else None,
            diagnostics=diagnostics,
            cause="" if is_denied else reason,
            checks=tuple(finding.check for finding in findings),
            excerpt=excerpt_for([*findings, *self.findings], self.inspection),
        )


class Monitor:
    """The policy that inspects tool calls. It votes on a proposal only if a CEL rule matches.

    Args:
        settings: The contents of the monitor file.
        origin: The name of the monitor file in error messages.
        protected_paths: The absolute paths of the cluster's keys and node directories.
        timeout_seconds: The time limit for one evaluation.
        rules_cpu_seconds: The CPU time after which the CEL rules kill this process, or 0 for no limit.

    Attributes:
        rules: The condition of each CEL rule, in order.
        checks: The names of the checks that the monitor runs.

    Raises:
        PolicyError: A rule is invalid, or a check, a model or the judge cannot be loaded.
    """

    kind: Final = PolicyKind.MONITOR

    def __init__(
        self,
        settings: MonitorSettings,
        origin: str = "the monitor",
        *,
        protected_paths: Sequence[str] = (),
        timeout_seconds: float = 15.0,
        rules_cpu_seconds: float = 0.0,
    ) -> None:
        self._settings = settings
        self._checks_seconds = CHECKS_TIME_FRACTION * timeout_seconds
        self._protected_paths = (*protected_paths, *settings.protected_paths)
        self._rules = MonitorRules(settings, origin, rules_cpu_seconds)
        self._effects = Effects(settings.effects)
        self._argument_checks = lru_cache(16)(self._create_argument_checks)
        self._own_checks = {
            check.name: partial(_own_findings, check.name, import_function(check.entry, f"{origin}: check.entry"))
            for check in settings.check
        }
        try:
            argument_names = self._argument_checks("").names
            read_seconds = min(READ_SECONDS, self._checks_seconds / 4)
            self._conversation = ConversationChecks(settings.profile, settings.model, read_seconds)
            self._judge = _load_judge(settings)
        except OperatorError as error:
            raise PolicyError(f"{origin}: {error}") from error
        built_in = (_ALWAYS_REVIEW.check, _OPAQUE.check, *argument_names, *self._conversation.names)
        if taken := self._own_checks.keys() & {RULE_CHECK, "arguments", "conversation", "judge", *built_in}:
            raise PolicyError(f"{origin}: check.name {min(taken)!r} is the name of a built-in check. Choose another.")
        self.rules = self._rules.rules
        self.checks = (*self._rules.checks, *built_in, *self._own_checks, *(("judge",) if self._judge else ()))

    def evaluate(self, policy_input: PolicyInput) -> Evaluation | Awaitable[Evaluation]:
        """Evaluate a tool call or a proposal. The result is awaitable only if the judge must review the call."""
        if policy_input.action != PERMIT:
            return self._rules.evaluate(policy_input)
        policy_input, opaque = with_plain_arguments(policy_input)
        ruling = self._rules.evaluate_plain(policy_input, opaque)
        if ruling.rule is not None:
            return ruling
        report = _Report(diagnostics=list(ruling.diagnostics))
        if ruling.checks:
            report.findings.append(Finding(RULE_CHECK, ruling.cause))
        if opaque:
            report.findings.append(_OPAQUE)
        call = self._run_checks(policy_input, report)
        if self._judge is None or not self._judge.can_change(report.inspection, tuple(report.findings)):
            return report.evaluation()
        return _ask_judge(self._judge, call, report)

    def _run_checks(self, policy_input: PolicyInput, report: _Report) -> InspectedCall:
        evidence = policy_input.evidence
        tool = evidence.get("tool")
        arguments = evidence.get("arguments")
        if not isinstance(tool, str) or not isinstance(arguments, dict):
            report.findings.append(Finding(_OPAQUE.check, "the call has no tool name, or no object of arguments"))
            tool = tool if isinstance(tool, str) else ""
            arguments = {"arguments": arguments}
        context = evidence.get("context")
        context = context if isinstance(context, dict) else {}
        effect = self._effects.of(tool, _text(context, "client"), policy_input.transcript)
        if effect is Effect.REVIEW:
            report.findings.append(_ALWAYS_REVIEW)
        owner = policy_input.proposer, policy_input.account or policy_input.target
        is_local = self._effects.is_local(tool, _text(context, "client"))
        call = InspectedCall(tool, arguments, effect, policy_input.transcript, owner, is_local)
        with TimeLimits(self._checks_seconds) as limits:
            report.findings += report.run(limits, "arguments", partial(self._inspect_arguments, context), call) or ()
            self._inspect_conversation(call, limits, report)
            for name, check in self._own_checks.items():
                report.findings += report.run(limits, name, check, policy_input) or ()
        return call

    def _inspect_conversation(self, call: InspectedCall, limits: TimeLimits, report: _Report) -> None:
        findings: list[Finding] = []
        inspect = partial(self._conversation.inspect, on_finding=findings.append)
        report.inspection = report.run(limits, "conversation", inspect, call) or Inspection(tuple(findings))
        report.findings += report.inspection.findings

    def _inspect_arguments(self, context: Mapping[str, Any], call: InspectedCall) -> tuple[Finding, ...]:
        """Check the arguments, and again with the paths that a hook has resolved, which can only add findings."""
        checks = self._argument_checks(_text(context, "sidecar_dir"))
        findings = checks.inspect(call)
        resolved = context.get("paths")
        if isinstance(resolved, list) and resolved:
            located = {**call.arguments, "cwd": resolved[0], "resolved_paths": resolved[1:]}
            findings += checks.inspect(replace(call, arguments=located))
        return findings

    def limit_caches(self, max_bytes: int) -> None:
        """Set the memory for the indexes of transcripts."""
        self._conversation.indexes.resize(max_bytes)

    def _create_argument_checks(self, sidecar_dir: str) -> ArgumentChecks:
        effects = self._settings.effects
        protected = (*self._protected_paths, sidecar_dir) if sidecar_dir.startswith("/") else self._protected_paths
        return ArgumentChecks(effects.shell_arguments, effects.sql, protected)


def load_monitor(text: str, origin: str, **options: Any) -> Monitor:
    """Create the monitor that a monitor file describes. `options` are the keyword arguments of `Monitor`.

    Raises:
        PolicyError: The file is invalid, or a check, a model or the judge cannot be loaded.
    """
    return Monitor(parse_monitor_file(text, origin), origin, **options)


def _load_judge(settings: MonitorSettings) -> Judge | None:
    if settings.judge is None:
        return None
    from replication.policy.checks.judge import Judge

    return Judge(settings.judge)


async def _ask_judge(judge: Judge, call: InspectedCall, report: _Report) -> Evaluation:
    try:
        report.findings = list(await judge.review(call, report.inspection, tuple(report.findings)))
    except Exception as error:
        report.add_failure("judge", error)
    return report.evaluation()


def _text(context: Mapping[str, Any], key: str) -> str:
    value = context.get(key)
    return value if isinstance(value, str) else ""


def _own_findings(name: str, function: Callable[[PolicyInput], object], policy_input: PolicyInput) -> list[Finding]:
    """Call one of the operator's checks, and give its findings the configured name."""
    result = function(policy_input)
    if result is None:
        return []
    items = result if isinstance(result, Iterable) and not isinstance(result, str | bytes | Mapping) else [result]
    findings = []
    for item in items:
        if not isinstance(item, Finding):
            raise _ResultTypeError(
                f"check {name} must return None, a Finding or an iterable of Finding, not {type(item).__name__}"
            )
        findings.append(Finding(name, str(item.reason), bool(item.deny), str(item.value)))
    return findings
