"""The approved amounts of one limit in a sliding window.

Each value of `per` has running totals, so a query is a binary search. A query never removes an amount: verdicts ask
with the host's clock, and only block time may end a window.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import KeysView
from typing import Final

from replication.policy.file.limits import Charge

CALL_BYTES: Final = 96
VALUE_BYTES: Final = 768
"""Upper bounds on the memory for one amount, and for one value of `per`."""


class _Series:
    """The amounts of one value. `totals[i]` is the sum of those before `times[i]`. Items before `start` are removed."""

    __slots__ = ("start", "times", "totals", "value")

    def __init__(self, value: str) -> None:
        self.value = value
        self.times = array("q")
        self.totals = [0]
        self.start = 0


class SlidingWindow:
    """Amounts that each count from their time until, but not including, `window_ms` later."""

    def __init__(self, window_ms: int) -> None:
        self._window_ms = window_ms
        self._series: dict[str, _Series] = {}
        self._order = deque[_Series]()
        """The series of each amount, oldest first."""

    @property
    def values(self) -> KeysView[str]:
        """The values of `per` that have amounts."""
        return self._series.keys()

    @property
    def size_bytes(self) -> int:
        """The memory that the amounts take at most."""
        return CALL_BYTES * len(self._order) + VALUE_BYTES * len(self._series)

    def add(self, charge: Charge, time_ms: int) -> None:
        """Add an amount. Times must not decrease."""
        if not charge.amount:
            return
        if charge.value not in self._series:
            self._series[charge.value] = _Series(charge.value)
        series = self._series[charge.value]
        series.times.append(time_ms)
        series.totals.append(series.totals[-1] + charge.amount)
        self._order.append(series)

    def total(self, value: str, now_ms: int) -> int:
        """Return the sum of the amounts that have not left the window by `now_ms`."""
        series = self._series.get(value)
        if series is None:
            return 0
        return series.totals[-1] - series.totals[bisect_right(series.times, now_ms - self._window_ms, series.start)]

    def falls_to_ms(self, value: str, total: int) -> int:
        """Return when a value's sum falls to `total`, which must be below that sum and not negative."""
        series = self._series[value]
        first_kept = bisect_left(series.totals, series.totals[-1] - total, series.start)
        return series.times[first_kept - 1] + self._window_ms

    def expire(self, now_ms: int) -> None:
        """Remove the amounts that have left the window."""
        while self._order and self._order[0].times[self._order[0].start] + self._window_ms <= now_ms:
            self.remove_oldest()

    def remove_oldest(self) -> int:
        """Remove the oldest amount, and return its time."""
        series = self._order.popleft()
        time_ms = series.times[series.start]
        series.start += 1
        if series.start == len(series.times):
            del self._series[series.value]
        elif series.start > len(series.times) // 8:  # Deleting in bulk keeps the average cost constant.
            del series.times[: series.start], series.totals[: series.start]
            series.start = 0
        return time_ms
