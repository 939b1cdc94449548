"""A rate limiter and a fair queue, with which a server keeps one caller from using up what all callers share.

`RateLimiter` gives each name, such as a client or a topic of log messages, a budget that refills at a fixed rate.
`FairQueue` decides whose work runs next. Neither reads a clock, so both can run in simulated time.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterator, Mapping
from typing import Final, Generic, TypeVar

# ---------------------------------------------------------------------------------------------------------- rate limits

MAX_TRACKED_NAMES: Final = 4096
"""The maximum number of names that a `RateLimiter` tracks. Names that are within their rate are evicted first."""


class RateLimiter:
    """A rate limiter with one budget per name, using the generic cell rate algorithm (ITU-T I.371).

    `per_second` is the sustained rate, and `burst` is the amount allowed at once. `max_delay_seconds` caps both the
    delay and the debt that a name can accumulate.
    """

    def __init__(self, per_second: float, burst: int, max_delay_seconds: float = 0.0) -> None:
        self._interval = 1 / per_second
        self._credit = burst / per_second
        self._max_delay = max_delay_seconds
        self._due: dict[str, float] = {}
        """The time at which each name's budget is exactly zero. A past time means credit, and a future one debt."""

    def reserve(self, name: str, now: float, count: float = 1) -> float:
        """Deduct `count` units from the budget of `name`, and return the seconds that the caller must wait.

        `now` is monotonic, in seconds.
        """
        earliest = now - self._credit
        due = min(max(self._due.get(name, earliest), earliest) + count * self._interval, now + self._max_delay)
        if name not in self._due and len(self._due) >= MAX_TRACKED_NAMES:
            self._evict(now)
        self._due[name] = due
        return max(0.0, due - now)

    def try_acquire(self, name: str, now: float, count: float = 1) -> bool:
        """Deduct `count` units from the budget of `name` if they are available now, and return whether they were."""
        if name in self._due and self._due[name] + count * self._interval > now:
            return False
        self.reserve(name, now, count)
        return True

    def is_exhausted(self, name: str, now: float) -> bool:
        """Return whether `name` has used more than its budget."""
        return self._due.get(name, now) > now

    def refund(self, name: str, count: int = 1) -> None:
        """Give `count` units back to the budget of `name`."""
        if name in self._due:
            self._due[name] -= count * self._interval

    def reset(self, name: str) -> None:
        """Give `name` its full budget."""
        self._due.pop(name, None)

    def _evict(self, now: float) -> None:
        for name in [name for name, due in self._due.items() if due <= now]:
            del self._due[name]
        while len(self._due) >= MAX_TRACKED_NAMES:
            del self._due[next(iter(self._due))]


# -------------------------------------------------------------------------------------------------------- fair queueing

Owner = TypeVar("Owner", bound=Hashable)
Item = TypeVar("Item")

_MAX_IDLE_OWNERS: Final = 256
"""The number of idle owners above which obsolete costs are pruned."""


def fair_shares(demands: Mapping[Owner, int], total: int) -> dict[Owner, int]:
    """Divide `total` among owners so that only the largest demands are cut (max-min fairness)."""
    shares: dict[Owner, int] = {}
    for owner in sorted(demands, key=demands.__getitem__):
        shares[owner] = min(demands[owner], total // (len(demands) - len(shares)))
        total -= shares[owner]
    return shares


class FairQueue(Generic[Owner, Item]):
    """A queue that shares processing fairly among the owners of its items.

    The owner with the least accumulated cost is served next, and owners with equal costs take turns. Each owner's items
    are served in FIFO order.

    Costs are reported after the work by `charge`, in any one unit. An idle owner resumes at the current virtual time,
    so it cannot save up credit. (Start-time fair queueing: Goyal, Vin and Cheng, SIGCOMM 1996.)
    """

    def __init__(self) -> None:
        self._waiting: OrderedDict[Owner, deque[Item]] = OrderedDict()
        self._cost: dict[Owner, float] = {}
        self._level = 0.0
        """The virtual time, which is the accumulated cost of the owner that was served last."""

    def __iter__(self) -> Iterator[Owner]:
        return iter(self._waiting)

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, owner: Owner, item: Item) -> None:
        """Append an item to its owner's queue."""
        if owner not in self._waiting:
            self._waiting[owner] = deque()
            self._cost[owner] = max(self._cost.get(owner, 0.0), self._level)
            if len(self._cost) > len(self._waiting) + _MAX_IDLE_OWNERS:
                self._cost = {
                    name: cost for name, cost in self._cost.items() if cost > self._level or name in self._waiting
                }
        self._waiting[owner].append(item)

    def take(self, is_eligible: Callable[[Owner], bool] = lambda _: True) -> tuple[Owner, Item] | None:
        """Remove and return the next item with its owner, or return None if no item is available.

        Owners for which `is_eligible` returns False are skipped.
        """
        owner = min(filter(is_eligible, self._waiting), key=self._cost.__getitem__, default=None)
        if owner is None:
            return None
        self._level = max(self._level, self._cost[owner])
        items = self._waiting[owner]
        item = items.popleft()
        if items:
            self._waiting.move_to_end(owner)
        else:
            del self._waiting[owner]
        return owner, item

    def charge(self, owner: Owner, cost: float) -> None:
        """Add the cost of processing an item to its owner's total, which lowers that owner's priority."""
        self._cost[owner] = max(self._cost.get(owner, 0.0), self._level) + cost

    def discard(self, owner: Owner) -> None:
        """Remove the items of one owner, and forget its cost."""
        self._cost.pop(owner, None)
        self._waiting.pop(owner, None)
