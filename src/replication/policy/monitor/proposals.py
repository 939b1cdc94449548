"""The monitor as the worker for proposals runs it."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Final

from replication.consensus.approval import PERMIT
from replication.policy.checks.findings import Profile
from replication.policy.engine import Evaluation, PolicyInput
from replication.policy.monitor.model_settings import ModelSettings
from replication.policy.monitor.rules import MonitorRules
from replication.policy.monitor.settings import MonitorSettings
from replication.policy.settings import PolicyKind

if TYPE_CHECKING:
    from replication.policy.monitor.monitor import Monitor


class ProposalMonitor:
    """A monitor that loads its checks only when it must evaluate a pending call. The arguments are those of `Monitor`.

    A voter evaluates a pending call if it has no verdict on the call, which is rare. The proposal has no transcript, so
    the models and the judge have nothing to read, and are never loaded.
    """

    kind: Final = PolicyKind.MONITOR

    def __init__(
        self,
        settings: MonitorSettings,
        origin: str,
        *,
        protected_paths: Sequence[str],
        timeout_seconds: float,
        rules_cpu_seconds: float,
    ) -> None:
        self._settings = settings
        self._origin = origin
        self._protected_paths = protected_paths
        self._timeout_seconds = timeout_seconds
        self._rules_cpu_seconds = rules_cpu_seconds
        self._rules = MonitorRules(settings, origin, rules_cpu_seconds)
        self.rules = self._rules.rules
        self.checks = self._rules.checks

    def evaluate(self, policy_input: PolicyInput) -> Evaluation | Awaitable[Evaluation]:
        """Evaluate a pending call with the rules and the checks, and any other proposal with the rules."""
        return (self._monitor if policy_input.action == PERMIT else self._rules).evaluate(policy_input)

    @cached_property
    def _monitor(self) -> Monitor:
        from replication.policy.monitor.monitor import Monitor

        return Monitor(
            replace(self._settings, profile=Profile.BALANCED, model=ModelSettings(), judge=None),
            self._origin,
            protected_paths=self._protected_paths,
            timeout_seconds=self._timeout_seconds,
            rules_cpu_seconds=self._rules_cpu_seconds,
        )
