"""Keeps one sidecar's expensive tool calls from occupying the policy processes that all sidecars share.

A sidecar's *neighbors* are the other sidecars that have recently used the policy. The queue already lets them take
turns (*fair queuing*), but that is fair only while their evaluations cost about the same.

As elsewhere in the node, the variable `enforcer` holds a sidecar's name.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from replication._util.ratelimit import RateLimiter
from replication.protocol.schema.tool_calls.permits import PROBES

FREE_SECONDS: Final = 0.003
"""The CPU time of each evaluation that is never charged. Fair queuing is enough for such short evaluations."""

FREE_NEIGHBOR_MULTIPLE: Final = 2
"""An evaluation is free as long as it costs at most this many times as much as the cheapest neighbor's.

Fair queuing is enough for evaluations of similar cost.
"""

FREE_FRACTION: Final = 0.05
"""The fraction of an evaluation's duration that is never charged, for a policy that mostly waits for a service."""

BURST_MS: Final = 500
"""The CPU time that a sidecar may use at once."""

CONTENTION_SECONDS: Final = 60
"""How long a sidecar counts as a *neighbor* of the others after its last evaluation."""


class _Use(NamedTuple):
    """The last evaluation of a sidecar."""

    cpu_seconds: float
    enforcer: str
    finished: float


class PolicyBudget:
    """Limits the CPU time that one sidecar uses in the policy processes while others need them too.

    The `PolicyQueue` for permit requests calls `must_wait` before it starts an evaluation, and `charge` when the
    evaluation has ended. In both methods, `now` is a monotonic time in seconds.

    A running evaluation cannot be interrupted, so a neighbor gets a prompt verdict only if the processes are usually
    free. An evaluation is therefore charged for the CPU time by which it exceeds a multiple of the cheapest neighbor's
    evaluation. Once the charges exceed the sidecar's share, its further requests wait. A sidecar without neighbors
    never waits.

    Args:
        share: The fraction of one core that a sidecar may use.
        max_cpu_seconds: The largest debt that a sidecar can run up, in CPU time. The node passes the cost of
            occupying every policy process until its evaluation times out.
    """

    def __init__(self, share: float, max_cpu_seconds: float) -> None:
        # The limiter counts milliseconds of CPU time. Its last argument is the longest wait, which is the time to repay
        # the largest debt: at a share of 0.25, a debt of 2 CPU seconds takes 8 seconds.
        self._limiter = RateLimiter(1000 * share, BURST_MS, max_cpu_seconds / share)
        self._cheapest: list[_Use] = []
        """The two cheapest recent uses, each by a different sidecar, cheapest first.

        Only a sidecar's cheapest neighbor matters. That is the first item, or the second for the sidecar that is itself
        the first. A sidecar that drops out of the list is forgotten until its next evaluation.
        """

    def charge(self, enforcer: str, cpu_seconds: float, seconds: float, now: float) -> None:
        """Record an evaluation that occupied a policy process for `seconds`, and charge for its excess CPU time."""
        # The test requests of `acp doctor` have a fixed input, so a caller cannot make them expensive. Nor are they
        # a neighbor, which would make a lone sidecar wait.
        if enforcer == PROBES:
            return
        # The charge depends on who was a neighbor when the evaluation began, even if that has expired during a long
        # evaluation. The list for later calls keeps only those who are still neighbors now.
        neighbors = self._neighbors(enforcer, now - seconds)
        self._cheapest = sorted([*self._neighbors(enforcer, now), _Use(cpu_seconds, enforcer, now)])[:2]
        if not neighbors:
            return
        free_seconds = max(FREE_SECONDS, FREE_NEIGHBOR_MULTIPLE * neighbors[0].cpu_seconds) + FREE_FRACTION * seconds
        if cpu_seconds > free_seconds:
            self._limiter.reserve(enforcer, now, 1000 * (cpu_seconds - free_seconds))

    def must_wait(self, enforcer: str, now: float) -> bool:
        """Return whether a sidecar has used up its share while it has a neighbor."""
        return self._limiter.is_exhausted(enforcer, now) and bool(self._neighbors(enforcer, now))

    def _neighbors(self, enforcer: str, since: float) -> list[_Use]:
        return [use for use in self._cheapest if use.enforcer != enforcer and use.finished > since - CONTENTION_SECONDS]
