"""The geometry of the stacked bar chart and of the agreement matrix, which `templates/charts.html` draws.

This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations, count
from statistics import median_low
from typing import Final, NamedTuple

from replication._util.limits import DAY_MS
from replication.consensus.analysis import reported_blocs
from replication.ui.html import moment, percent

PLOT_HEIGHT: Final = 140
"""The height of the chart's plot in pixels. Horizontal positions are percentages, so that text keeps its size."""

MIN_SEGMENT_HEIGHT: Final = 4
"""The height in pixels of the smallest segment, so that one denial stays visible among a million allowed calls."""

BAR_SHARE: Final = 0.78

MIN_DISAGREEMENTS: Final = 3
"""The number of disagreements below which a difference between voters may be coincidence."""

OUTLIER_FACTOR: Final = 3
"""How many times more often than the typical voter an outlier disagrees with the other voters."""

_SHADES: Final = (1.0, 0.95, 0.8, 0.5)
"""The lowest agreement rate of each shade of the matrix. Lower rates have the darkest shade."""


class Series(NamedTuple):
    """The counts of one outcome in each interval. `fill` is "solid", "striped" or "dotted"."""

    label: str
    fill: str
    counts: Sequence[int]


class BarSegment(NamedTuple):
    """The part of a bar that belongs to one series, in pixels from the top of the plot."""

    fill: str
    top: float
    height: float


class Bar(NamedTuple):
    """One interval of a chart. `left` is a percentage of the plot's width, and `counts` has one number per series."""

    left: float
    time: str
    counts: tuple[int, ...]
    segments: tuple[BarSegment, ...]


class Tick(NamedTuple):
    """A label on an axis, at a percentage of the plot's width or in pixels from its top."""

    position: float
    label: str


@dataclass(frozen=True, slots=True)
class StackedChart:
    """A bar chart of outcomes over time. `bars` omits the intervals in which all counts are 0."""

    series: tuple[Series, ...]
    bars: tuple[Bar, ...]
    bar_width: float
    time_ticks: tuple[Tick, ...]
    count_ticks: tuple[Tick, ...]
    interval_ms: int
    height: int = PLOT_HEIGHT


def stacked_chart(start_ms: int, interval_ms: int, series: Sequence[Series]) -> StackedChart:
    """Lay out series of equal length as stacked bars, with the first series at the bottom."""
    columns = list(zip(*(item.counts for item in series), strict=True))
    top_count = _round_up(max(map(sum, columns), default=0))
    span_ms = interval_ms * len(columns)
    time_format = "%b %d, %H:%M" if span_ms >= DAY_MS else "%H:%M" if interval_ms % 60_000 == 0 else "%H:%M:%S"
    step = 100 / max(len(columns), 1)
    bars = tuple(
        Bar(
            round(step * (index + (1 - BAR_SHARE) / 2), 2),
            moment(start_ms + index * interval_ms, time_format),
            counts,
            tuple(_segments(series, counts, top_count)),
        )
        for index, counts in enumerate(columns)
        if any(counts)
    )
    time_ticks = tuple(Tick(share, moment(start_ms + span_ms * share // 100, time_format)) for share in (0, 50, 100))
    count_ticks = tuple(Tick(PLOT_HEIGHT * (2 - half) / 2, _abbreviate(top_count * half // 2)) for half in range(3))
    return StackedChart(tuple(series), bars, round(step * BAR_SHARE, 2), time_ticks, count_ticks, interval_ms)


def _round_up(highest: int) -> int:
    """Return the top of the count axis: a round, even number that is at least `highest`."""
    candidates: Iterator[int] = (digit * 10**exponent for exponent in count() for digit in (2, 4, 6, 8, 10))
    return next(candidate for candidate in candidates if candidate >= highest)


def _abbreviate(number: int) -> str:
    for size, suffix in (10**9, "G"), (10**6, "M"), (1000, "k"):
        if number >= size:
            return f"{number / size:g}{suffix}"
    return str(number)


def _segments(series: Sequence[Series], counts: Sequence[int], top_count: int) -> Iterator[BarSegment]:
    top = float(PLOT_HEIGHT)
    for item, number in zip(series, counts, strict=True):
        if number:
            height = max(PLOT_HEIGHT * number / top_count, MIN_SEGMENT_HEIGHT)
            top -= height
            yield BarSegment(item.fill, round(top, 1), round(height, 1))


class Pair(NamedTuple):
    """How often two voters agreed, out of the cases in which both took part."""

    agreed: int
    compared: int

    @property
    def percent(self) -> str:
        """The agreement rate, as `acp audit report` prints it."""
        return percent(*self)

    @property
    def shade(self) -> int:
        """The darkness of the pair's cell, from 0 for full agreement to 4."""
        return sum(self.agreed < lowest * self.compared for lowest in _SHADES)

    @property
    def disagreement(self) -> float:
        """The share of the compared cases in which the voters differed."""
        return 1 - self.agreed / self.compared


@dataclass(frozen=True, slots=True)
class AgreementMatrix:
    """The agreement between each two voters.

    Attributes:
        voters: The voters, in the order of the rows and columns.
        pairs: The agreement by voter and other voter. Pairs with nothing to compare are omitted.
        outliers: The voters that differ from the rest, each with its median agreement with another voter.
    """

    voters: tuple[str, ...]
    pairs: Mapping[str, Mapping[str, Pair]]
    outliers: Mapping[str, Pair]

    @property
    def is_empty(self) -> bool:
        """Whether no two voters can be compared."""
        return not any(self.pairs.values())

    @property
    def is_unanimous(self) -> bool:
        """Whether no two voters ever disagreed."""
        return all(pair.agreed == pair.compared for row in self.pairs.values() for pair in row.values())

    @property
    def blocs(self) -> list[list[str]]:
        """The groups of voters that almost always agree."""
        return reported_blocs(self.voters, lambda voter, other: self.pairs[voter].get(other, (0, 0)))


def agreement_matrix(voters: Sequence[str], counts: Callable[[str, str], tuple[int, int]]) -> AgreementMatrix:
    """Build a matrix from a function that returns how often two voters agreed, and how often both took part."""
    pairs: dict[str, dict[str, Pair]] = {voter: {} for voter in voters}
    for first, second in combinations(pairs, 2):
        pair = Pair(*counts(first, second))
        if pair.compared > 0:
            pairs[first][second] = pair
            pairs[second][first] = pair
    return AgreementMatrix(tuple(pairs), pairs, _outliers(pairs))


def matrix_of_cases(voters: Sequence[str], cases: Iterable[Mapping[str, str]]) -> AgreementMatrix:
    """Build a matrix from cases such as tool calls, each of which maps the voters that took part to their verdicts."""
    agreed = Counter[frozenset[str]]()
    compared = Counter[frozenset[str]]()
    for case in cases:
        for first, second in combinations(case, 2):
            key = frozenset((first, second))
            agreed[key] += case[first] == case[second]
            compared[key] += 1
    return agreement_matrix(voters, lambda *pair: (agreed[frozenset(pair)], compared[frozenset(pair)]))


def _outliers(pairs: Mapping[str, Mapping[str, Pair]]) -> dict[str, Pair]:
    """Return the voters that disagree far more often than the typical voter.

    Medians keep one deviating voter from making the others look deviant. The comparison is relative, because a voter
    that allows everything still agrees on almost all calls.
    """
    medians = {
        voter: sorted(row.values(), key=lambda pair: pair.disagreement)[(len(row) - 1) // 2]
        for voter, row in pairs.items()
        if row
    }
    typical = median_low([pair.disagreement for pair in medians.values()] or [0.0])
    return {
        voter: pair
        for voter, pair in medians.items()
        if pair.compared - pair.agreed >= MIN_DISAGREEMENTS and pair.disagreement > OUTLIER_FACTOR * typical
    }
