"""The CEL rules of a monitor file. They are the only part of the monitor that votes on proposals."""

from __future__ import annotations

import signal
from dataclasses import replace
from typing import Final

from agent_consensus.formats.tags import ValuePath
from replication.consensus import VoteValue
from replication.policy.engine import Evaluation, PolicyInput, PolicyResult, compile_rules, with_plain_arguments
from replication.policy.monitor.settings import MonitorSettings, parse_monitor_file
from replication.policy.settings import PolicyKind

RULE_CHECK: Final = "rule"

# The rules are compiled with an approval as their default. `CelPolicy` withholds an approval after a rule has failed,
# so this result proves that no rule matched and that no rule which could have objected was skipped.
_PASSED: Final = PolicyResult(VoteValue.APPROVE)
_NO_MATCH: Final = Evaluation(None, cause="no rule matched")


class MonitorRules:
    """The first stage of the monitor.

    An evaluation has a `rule` if a rule matched. Its `checks` are not empty if a rule objected, or if a rule that could
    have objected failed.

    Args:
        settings: The contents of the monitor file.
        origin: The name of the monitor file in error messages.
        cpu_seconds: The CPU time after which one evaluation kills this process, or 0 for no limit.

    Raises:
        PolicyError: A rule is invalid.
    """

    kind: Final = PolicyKind.MONITOR

    def __init__(self, settings: MonitorSettings, origin: str, cpu_seconds: float = 0.0) -> None:
        self._policy = compile_rules(settings.rule, origin, _PASSED) if settings.rule else None
        self._cpu_seconds = 0.0 if self._policy is None or self._policy.is_linear else cpu_seconds
        self.rules = () if self._policy is None else self._policy.rules
        self.checks: tuple[str, ...] = (RULE_CHECK,) if self.rules else ()

    def evaluate(self, policy_input: PolicyInput) -> Evaluation:
        """Evaluate the rules."""
        return self.evaluate_plain(*with_plain_arguments(policy_input))

    def evaluate_plain(self, policy_input: PolicyInput, opaque: frozenset[ValuePath]) -> Evaluation:
        """Evaluate the rules on an input whose arguments are in the plain view."""
        if self._policy is None:
            return _NO_MATCH
        if self._cpu_seconds:
            signal.setitimer(signal.ITIMER_PROF, self._cpu_seconds)
        try:
            evaluation = self._policy.evaluate_plain(policy_input, policy_input.evidence, opaque)
        finally:
            if self._cpu_seconds:
                signal.setitimer(signal.ITIMER_PROF, 0)
        if evaluation.result is _PASSED:
            return replace(_NO_MATCH, diagnostics=evaluation.diagnostics) if evaluation.diagnostics else _NO_MATCH
        if evaluation.result is not None and evaluation.result.value is VoteValue.APPROVE:
            return evaluation
        return replace(evaluation, checks=self.checks)


def validate_monitor_file(text: str, origin: str) -> MonitorSettings:
    """Parse a monitor file and compile its rules, without importing a check or loading a model.

    Raises:
        PolicyError: The file or one of its rules is invalid.
    """
    settings = parse_monitor_file(text, origin)
    MonitorRules(settings, origin)
    return settings
