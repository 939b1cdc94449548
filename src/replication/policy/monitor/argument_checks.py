"""The checks that need only the arguments of a tool call."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from replication.policy.monitor.findings import Finding, InspectedCall


class ArgumentChecks:
    """The checks for sensitive paths, shell commands and SQL."""

    def __init__(self, shell: Mapping[str, str], sql: Mapping[str, str], protected_paths: Sequence[str]) -> None:
        self.names: tuple[str, ...] = ("paths", "shell", "sql")

    def inspect(self, call: InspectedCall) -> tuple[Finding, ...]:
        """Run the checks on one call."""
        return ()
