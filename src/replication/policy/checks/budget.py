"""Bounds the work that the arguments of one tool call can cause, because an attacker may have chosen them.

Each check counts its *steps* against a `Budget`. A call is invalid if a check that it needs runs out of steps, and
since steps do not depend on the speed of a host, voters with the same policy agree on that.

A node saves time by evaluating an ordinary call *inline*, which means in its own process instead of a worker process.
The same steps then also count against the much smaller `InlineBudget`. Running out of that changes no verdict: the
node gives up, and sends the call to a worker.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

MAX_STEPS: Final = 25_000
"""The steps that one call may take. A step is about the work for one syntax node, word or token."""

INLINE_STEPS: Final = 1000
"""The steps that one call may take in a node's own process, which does nothing else meanwhile.

`tests/benchmarks/bench_inline.py` measures the time that hostile calls take with this budget.
"""

STEP_CHARACTERS: Final = 32
"""The amount of text that counts as one step."""

INLINE_INPUT_BYTES: Final = 4096
"""The size of a proposal, or of a call's arguments, context and request, above which it needs a worker."""

INLINE_RULE_CHARACTERS: Final = 4096
"""The total length of the conditions for a tool, or for proposals, above which they need a worker."""


class TooComplexError(Exception):
    """The arguments are too large or too deeply nested to check."""


class NeedsWorkerError(BaseException):
    """The call needs more work than a node may do in its own process.

    Like a cancellation, it is no `Exception`, so that no check handles it. An evaluation in the node therefore has
    either the worker's result, or none.
    """


class InlineBudget:
    """The steps that remain for all work on one call in a node's own process.

    Args:
        is_late: A function that returns whether the node must give up anyway. The time of a step grows with the
            policy's tables and patterns. Giving up changes no verdict, so the function may read a clock.
        fraction: The part of `INLINE_STEPS` that the node can spare now.
    """

    def __init__(self, is_late: Callable[[], bool], fraction: float) -> None:
        self.is_late = is_late
        self._steps = fraction * INLINE_STEPS

    def charge(self, steps: float) -> None:
        """Count `steps`, and raise `NeedsWorkerError` if the budget is used up."""
        self._steps -= steps
        if self._steps < 0 or self.is_late():
            raise NeedsWorkerError


class Budget:
    """Counts steps instead of time, so that every voter reaches the same verdict.

    Attributes:
        inline: The budget that also pays for these steps if the node evaluates the call itself, or None.
    """

    def __init__(self, max_steps: int = MAX_STEPS, inline: InlineBudget | None = None) -> None:
        self.inline = inline
        self._max_steps = max_steps
        self._steps = 0

    def charge(self, text: str = "", steps: int = 1) -> None:
        """Count `steps` and the length of `text`.

        Raises:
            TooComplexError: The call has exceeded the budget.
            NeedsWorkerError: The call has exceeded the inline budget.
        """
        steps += len(text) // STEP_CHARACTERS
        if steps and self.inline is not None:
            self.inline.charge(steps)
        self._steps += steps
        if self._steps > self._max_steps:
            raise TooComplexError

    def charge_inline(self, steps: float) -> None:
        """Count steps only in a node's own process, so that they can change no verdict."""
        if self.inline is not None:
            self.inline.charge(steps)

    def require_worker(self) -> None:
        """Raise `NeedsWorkerError` in a node's own process, which runs no parser and searches no untrusted text."""
        self.charge_inline(math.inf)
