"""Tests that one faulty voter cannot change what the console shows about limits."""

from __future__ import annotations

from decimal import Decimal

import pytest
from msgspec.structs import replace

from replication.api.messages import LimitUsage
from replication.ui.console.pages.limits import Totals, combine

USAGE = LimitUsage("support.toml:refund", "refund: 1000 in 24h", ("support",), "deny", "1000", "900", "0.5", "99.5")
TOTALS = Totals("", Decimal(900), Decimal("0.5"), Decimal("99.5"))


@pytest.mark.parametrize("correct", ["ab", "abc"])
@pytest.mark.parametrize(
    ("report", "differs"),
    [
        ([replace(USAGE, used="0", reserved="0", left="1000")] * 3, False),
        ([replace(USAGE, used="1000", reserved="7", left="0")] * 3, False),
        ([replace(USAGE, value="invented")] * 3, False),
        ([replace(USAGE, name="copy.toml:refund")], False),
        ([replace(USAGE, problem="counting")], False),
        ([replace(USAGE, max="5")] * 3, True),
        ([], True),
    ],
)
def test_combine_with_one_faulty_report_shows_the_correct_totals(
    correct: str, report: list[LimitUsage], *, differs: bool
) -> None:
    (limit,), differing = combine({"faulty": report} | {voter: [USAGE] for voter in correct}, 1)
    assert (limit.totals, differing) == ([TOTALS], ["faulty"] * differs)


def test_combine_without_known_totals_shows_only_the_problems() -> None:
    (limit,), _ = combine({voter: [replace(USAGE, problem="counting")] for voter in "abc"}, 1)
    assert (limit.totals, limit.problems) == ([], dict.fromkeys("abc", "counting"))


def test_combine_with_too_few_totals_lets_no_voter_hide_usage() -> None:
    empty = replace(USAGE, used="0", reserved="0", left="1000")
    (limit,), _ = combine({"a": [USAGE], "b": [replace(USAGE, problem="counting")], "faulty": [empty]}, 1)
    assert limit.totals == [TOTALS]
