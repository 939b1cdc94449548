"""The time limits that keep one slow check from hiding the findings of the others."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable
from typing import Any, Final, Self, TypeVar

Argument = TypeVar("Argument")
Result = TypeVar("Result")

REPEAT_SECONDS: Final = 0.05
"""The interval at which a check that catches its interruption is interrupted again."""


class CheckTimeout(BaseException):
    """A check exceeded its time limit. It is not an `Exception`, so that a check does not catch it by accident."""


class TimeLimits:
    """A context in which each check may use half of the remaining time, so that every later check still runs.

    A signal interrupts Python code and system calls, but not a computation in native code. The node kills a worker
    that is stuck there. Signals reach only the main thread, so checks in other threads have no limit.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._has_signals = threading.current_thread() is threading.main_thread()
        self._is_running = False
        self._was_interrupted = False
        self._check_deadline = 0.0

    def __enter__(self) -> Self:
        self._started = time.monotonic()
        if self._has_signals:
            self._outer_timer = signal.setitimer(signal.ITIMER_REAL, self._seconds / 2, REPEAT_SECONDS)
            self._outer_handler = signal.signal(signal.SIGALRM, self._interrupt)
        return self

    def __exit__(self, *_: object) -> None:
        if self._has_signals:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, self._outer_handler)
            remaining, interval = self._outer_timer
            if remaining:
                elapsed = time.monotonic() - self._started
                signal.setitimer(signal.ITIMER_REAL, max(remaining - elapsed, REPEAT_SECONDS), interval)

    def run(self, check: Callable[[Argument], Result], argument: Argument) -> Result:
        """Call a check, and raise `CheckTimeout` if it takes too long."""
        self._check_deadline = (time.monotonic() + self._started + self._seconds) / 2
        self._was_interrupted = False
        self._is_running = True
        try:
            result = check(argument)
        finally:
            self._is_running = False
        if self._was_interrupted:  # The check caught the interruption, so its result is incomplete.
            raise CheckTimeout
        return result

    def _interrupt(self, *_: Any) -> None:
        if self._is_running and time.monotonic() >= self._check_deadline:
            self._was_interrupted = True
            raise CheckTimeout
