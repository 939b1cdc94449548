"""The discrete-event engine of the simulator: a virtual clock, an event queue and a trace.

Everything in a simulation is a callback that was scheduled with `after`. `run` takes the earliest one, sets the clock
to its time and calls it, so waiting costs no real time. The engine uses no threads, real time or I/O, which is why a
seed always produces the same run. Events describe themselves with `note`, and two runs can be compared by the hash of
those lines, the *trace*.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any


@dataclass(frozen=True)
class Violation:
    """A violated invariant, identified by its short name in `rule`."""

    rule: str
    detail: str
    time_us: int

    def __str__(self) -> str:
        return f"{self.rule} at {self.time_us / 1000:.3f} ms: {self.detail}"


@dataclass
class Engine:
    """A virtual clock in microseconds and the queue of scheduled events.

    Attributes:
        readable: Whether to keep the text of the trace in `lines`.
        trace: A running hash of all trace lines.
        fired: The number of times that each fault took effect.
        violations: The violated invariants. Any violation stops the run.
    """

    readable: bool = False
    lines: list[str] = field(default_factory=list)
    trace: Any = field(default_factory=sha256)
    now_us: int = 0
    events: int = 0
    fired: Counter[str] = field(default_factory=Counter)
    violations: list[Violation] = field(default_factory=list)
    _heap: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = field(default_factory=list)
    _sequence: int = 0

    def after(self, delay_us: int, call: Callable[..., None], *arguments: Any) -> None:
        """Schedule a call `delay_us` microseconds from now. Simultaneous events run in the order of scheduling."""
        self._sequence += 1
        heapq.heappush(self._heap, (self.now_us + max(0, delay_us), self._sequence, call, arguments))

    def note(self, line: str) -> None:
        self.trace.update(line.encode() + b"\n")
        if self.readable:
            self.lines.append(line)

    def violate(self, rule: str, detail: str) -> None:
        self.note(f"VIOLATION {rule}: {detail}")
        self.violations.append(Violation(rule, detail, self.now_us))

    def run(self, until_us: int, *, max_events: int, stop: Callable[[], bool] | None = None) -> bool:
        """Process events until `until_us`, the event limit, a violation, or an event after which `stop` returns true.

        Returns:
            False if the event limit was reached, and True otherwise.
        """
        heap = self._heap
        while heap and heap[0][0] <= until_us:
            if self.events >= max_events:
                return False
            self.now_us, _, call, arguments = heapq.heappop(heap)
            self.events += 1
            call(*arguments)
            if self.violations or (stop is not None and stop()):
                return True
        self.now_us = max(self.now_us, until_us)
        return True
