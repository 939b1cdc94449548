"""Tests of the chart's geometry and of the agreement matrix."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from replication.ui.console.charts import MIN_SEGMENT_HEIGHT, PLOT_HEIGHT, Pair, Series, matrix_of_cases, stacked_chart

VOTERS = ("node-1", "node-2", "node-3", "node-4")


def cases(count: int, *denying: str) -> list[dict[str, str]]:
    return [{voter: "deny" if voter in denying else "allow" for voter in VOTERS}] * count


@given(st.lists(st.tuples(st.integers(0, 10**12), st.integers(0, 10**12)), max_size=10))
def test_chart_with_any_counts_shows_every_nonzero_count_within_the_plot(columns: list[tuple[int, int]]) -> None:
    series = [
        Series("", fill, [column[index] for column in columns]) for index, fill in enumerate(("striped", "solid"))
    ]
    chart = stacked_chart(0, 60_000, series)
    assert [bar.counts for bar in chart.bars] == [column for column in columns if any(column)]
    for bar in chart.bars:
        assert 0 <= bar.left <= 100 - chart.bar_width
        assert len(bar.segments) == sum(map(bool, bar.counts))
        assert all(segment.height >= MIN_SEGMENT_HEIGHT for segment in bar.segments)
        assert -MIN_SEGMENT_HEIGHT <= bar.segments[-1].top < PLOT_HEIGHT


def test_chart_stacks_series_from_the_bottom_and_labels_round_numbers() -> None:
    chart = stacked_chart(0, 60_000, [Series("Denied", "striped", [0, 1000]), Series("Allowed", "solid", [0, 2500])])
    assert [tick.label for tick in chart.count_ticks] == ["0", "2k", "4k"]
    assert [tick.label for tick in chart.time_ticks] == ["00:00", "00:01", "00:02"]
    assert chart.bars[0].segments == (("striped", 105, 35), ("solid", 17.5, 87.5))


def test_matrix_with_voter_that_allows_everything_marks_only_that_voter() -> None:
    matrix = matrix_of_cases(VOTERS, cases(997) + cases(3, *VOTERS[:3]))
    assert matrix.outliers == {"node-4": Pair(997, 1000)}
    assert (matrix.pairs["node-1"]["node-4"].percent, matrix.pairs["node-1"]["node-4"].shade) == ("99%", 1)
    assert (matrix.pairs["node-1"]["node-2"].percent, matrix.pairs["node-1"]["node-2"].shade) == ("100%", 0)


def test_matrix_with_few_or_evenly_spread_disagreements_marks_no_voter() -> None:
    assert not matrix_of_cases(VOTERS, cases(2, "node-4")).outliers
    assert not matrix_of_cases(VOTERS, [case for voter in VOTERS for case in cases(10, voter)]).outliers
    assert not matrix_of_cases(VOTERS, cases(10, "node-1", "node-2")).outliers


def test_matrix_without_shared_cases_is_empty() -> None:
    assert matrix_of_cases(VOTERS, [{"node-1": "allow", "removed": "allow"}]).is_empty
