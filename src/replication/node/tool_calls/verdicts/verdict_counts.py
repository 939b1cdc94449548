"""The counts of a node's verdicts, for its metrics."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final

from replication.protocol.schema.tool_calls.permits import PermitVerdict

MAX_CHECK_NAMES: Final = 64
"""The number of checks that get their own label value. A remote policy chooses its names, so they are not bounded."""

OTHER_CHECKS: Final = "other"

_CHECK_NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,64}")


class VerdictCounts:
    """The numbers of verdicts that a voter has signed.

    `PermitPipeline` creates the counts, and calls `add` for each verdict. The metrics exporter reads the attributes.

    Attributes:
        signed: The verdicts by value.
        shadow: The verdicts in shadow mode, by the value that the voter would have signed otherwise.
        checks: For each check, the verdicts on which it fired, by the effect that they have or would have outside
            shadow mode (`PermitVerdict.opinion`).
    """

    def __init__(self) -> None:
        self.signed = Counter[str]()
        self.shadow = Counter[str]()
        self.checks = {OTHER_CHECKS: Counter[str]()}

    def declare(self, checks: Iterable[str]) -> None:
        """Start the counts of a policy's checks at zero. Prometheus misses the increase that creates a series."""
        for name in checks:
            self._label(name)

    def add(self, verdict: PermitVerdict, checks: Collection[str]) -> None:
        """Count a verdict, and the checks that fired in its evaluation."""
        self.signed[verdict.value.shown] += 1
        if verdict.shadow is not None:
            self.shadow[verdict.shadow] += 1
        if checks:
            for label in {self._label(name) for name in checks}:
                self.checks[label][verdict.opinion] += 1

    def _label(self, name: str) -> str:
        """Return the key of a check in `checks`, and add the key if the name is valid and there is room."""
        if name not in self.checks:
            if len(self.checks) > MAX_CHECK_NAMES or not _CHECK_NAME.fullmatch(name):
                return OTHER_CHECKS
            self.checks[name] = Counter()
        return name
