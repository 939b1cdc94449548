"""Confidence intervals for a proportion whose observations come in clusters.

Runs of one task are not independent: a policy that misses an attack on a task usually misses the others too. The unit
of evidence is therefore the task.

The interval is Wilson's, for the effective sample size: the number of observations divided by the design effect (Kish,
Survey Sampling, 1965; Korn and Graubard, Survey Methodology 24, 1998). The design effect is estimated from the
variation between tasks. If few tasks have a hit, or few have a miss, that estimate is unreliable, so it is moved toward
the worst case, in which each task counts as one observation. Unlike a bootstrap interval, the result does not collapse
at 0% or 100%, and it is wide if there are few tasks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable
from dataclasses import dataclass
from math import sqrt
from typing import Final

Z: Final = 1.959964
"""The quantile of the normal distribution for a two-sided confidence level of 95%."""

WORST_CASE_WEIGHT: Final = 3
"""The number of informative tasks at which the estimated and the worst design effect have equal weight."""


@dataclass(frozen=True, slots=True)
class Rate:
    """`count` hits in `total` observations of `tasks` tasks: the fraction `value`, with its 95% interval."""

    value: float
    low: float
    high: float
    count: int
    total: int
    tasks: int

    @property
    def percent(self) -> str:
        """The value in percent, without the sign. Only an exact 0 or 1 is shown as 0.0 or 100.0."""
        return f"{min(max(100 * self.value, 0.1), 99.9) if 0 < self.value < 1 else 100 * self.value:.1f}"

    @property
    def interval(self) -> str:
        """The interval in percent, without the sign."""
        digits = 1 if self.high - self.low < 0.03 else 0
        return f"{100 * self.low:.{digits}f}-{100 * self.high:.{digits}f}"


def clustered_rate(observations: Iterable[tuple[Hashable, bool]]) -> Rate | None:
    """Return the rate of hits among pairs of a task and whether it is a hit, or None if there are no pairs."""
    sizes = Counter[Hashable]()
    hits = Counter[Hashable]()
    for task, is_hit in observations:
        sizes[task] += 1
        hits[task] += is_hit
    total = sizes.total()
    if not total:
        return None
    value = hits.total() / total
    effective = total / _design_effect(sizes, hits)
    center = (value + Z**2 / (2 * effective)) / (1 + Z**2 / effective)
    margin = Z * sqrt(value * (1 - value) / effective + (Z / (2 * effective)) ** 2) / (1 + Z**2 / effective)
    low = 0.0 if value == 0 else center - margin
    high = 1.0 if value == 1 else center + margin
    return Rate(value, low, high, hits.total(), total, len(sizes))


def _design_effect(sizes: Counter[Hashable], hits: Counter[Hashable]) -> float:
    """Return the factor by which the dependence within tasks increases the variance of the rate."""
    total = sizes.total()
    worst = sum(size**2 for size in sizes.values()) / total
    with_hit = sum(hits[task] > 0 for task in sizes)
    with_miss = sum(hits[task] < size for task, size in sizes.items())
    informative = min(with_hit, with_miss, len(sizes) - 1)
    if not informative:
        return worst
    value = hits.total() / total
    squares = sum((hits[task] - value * size) ** 2 for task, size in sizes.items())
    estimated = squares * len(sizes) / (len(sizes) - 1) / (total * value * (1 - value))
    weighted = informative * min(max(estimated, 1.0), worst) + WORST_CASE_WEIGHT * worst
    return weighted / (informative + WORST_CASE_WEIGHT)
