"""Tests that one faulty voter cannot change what the console shows about limits."""

from __future__ import annotations

from decimal import Decimal

import pytest
from msgspec.structs import replace

from replication.api.messages.tool_calls.permits import LimitUsage
from replication.ui.console.pages.limits import LimitUse, combine

USAGE = LimitUsage("support.toml:refund", "refund: 1000 in 24h", ("support",), "deny", "1000", "900.5", "99.5")
TOTALS = LimitUse("", Decimal("900.5"), Decimal("99.5"))


@pytest.mark.parametrize("correct", ["ab", "abc"])
@pytest.mark.parametrize(
    ("report", "differs"),
    [
        ([replace(USAGE, used="0", left="1000")] * 3, False),
        ([replace(USAGE, used="1000", left="0")] * 3, False),
        ([replace(USAGE, value="invented")] * 3, False),
        ([replace(USAGE, value="invented", value_digest="ab" * 16)] * 3, False),
        ([replace(USAGE, name="copy.toml:refund")], False),
        ([replace(USAGE, max="5")] * 3, True),
        ([], True),
    ],
)
def test_combine_with_one_faulty_report_shows_the_correct_totals(
    correct: str, report: list[LimitUsage], *, differs: bool
) -> None:
    (limit,), differing = combine({"faulty": report} | {voter: [USAGE] for voter in correct}, 1)
    assert (limit.totals, differing) == ([TOTALS], ["faulty"] * differs)


@pytest.mark.parametrize(("values", "shown"), [("kim kim #", "kim"), ("invented # #", "#"), ("invented kim #", "#")])
def test_combine_after_restarts_names_a_value_only_if_a_correct_voter_does(values: str, shown: str) -> None:
    names = [value.replace("#", "#" + "a" * 12) for value in values.split()]
    reports = {str(number): [replace(USAGE, value=name, value_digest="a" * 32)] for number, name in enumerate(names)}
    (limit,), _ = combine(reports, 1)
    assert limit.totals == [TOTALS._replace(value=shown.replace("#", "#" + "a" * 12))]


def test_combine_with_too_few_totals_lets_no_voter_hide_usage() -> None:
    empty = replace(USAGE, used="0", left="1000")
    (limit,), _ = combine({"a": [USAGE], "faulty": [empty]}, 1)
    assert limit.totals == [TOTALS]
