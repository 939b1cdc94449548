"""The limit on the work that the arguments of one call can cause."""

from __future__ import annotations

from typing import Final

MAX_STEPS: Final = 25_000
"""The steps that one call may take. A step is about the work for one syntax node, word or token."""

STEP_CHARACTERS: Final = 32
"""The amount of text that counts as one step."""


class TooComplexError(Exception):
    """The arguments are too large or too deeply nested to check."""


class Budget:
    """Counts steps instead of time, so that every voter reaches the same verdict."""

    def __init__(self, max_steps: int = MAX_STEPS) -> None:
        self._max_steps = max_steps
        self._steps = 0

    def charge(self, text: str = "", steps: int = 1) -> None:
        """Count `steps` and the length of `text`.

        Raises:
            TooComplexError: The call has exceeded the budget.
        """
        self._steps += steps + len(text) // STEP_CHARACTERS
        if self._steps > self._max_steps:
            raise TooComplexError

    def require_full(self) -> None:
        """Raise `TooComplexError` if this is the reduced budget of a node's own process, which runs no parser."""
        if self._max_steps < MAX_STEPS:
            raise TooComplexError
