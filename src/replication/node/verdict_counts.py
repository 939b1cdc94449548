"""The counts of a node's verdicts, for its metrics."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection
from typing import Final

from replication.schema.permits import PermitVerdict

MAX_CHECK_NAMES: Final = 64
"""The number of checks that get their own label value. A remote policy chooses its names, so they are not bounded."""

OTHER_CHECKS: Final = "other"

_CHECK_NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,64}")


class VerdictCounts:
    """The numbers of verdicts that a voter has signed.

    Attributes:
        signed: The verdicts by value.
        shadow: The verdicts in shadow mode, by the value that the voter would have signed otherwise.
        checks: The verdicts by each check that fired.
    """

    def __init__(self) -> None:
        self.signed = Counter[str]()
        self.shadow = Counter[str]()
        self.checks = Counter[str]()

    def add(self, verdict: PermitVerdict, checks: Collection[str]) -> None:
        """Count a verdict, and the checks that fired in its evaluation."""
        self.signed[verdict.value] += 1
        if verdict.shadow is not None:
            self.shadow[verdict.shadow] += 1
        for name in dict.fromkeys(checks):
            is_new_label = len(self.checks) < MAX_CHECK_NAMES and _CHECK_NAME.fullmatch(name)
            self.checks[name if name in self.checks or is_new_label else OTHER_CHECKS] += 1
