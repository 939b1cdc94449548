"""What is left of a limit when the voters' limits differ, and the names of its values."""

from __future__ import annotations

from itertools import combinations, product
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from replication._util.search import Search
from replication.api.messages.tool_calls.permits import LimitList, LimitUsage
from replication.protocol.schema.tool_calls.charges import unknown_value, value_digest
from replication.protocol.schema.tool_calls.permits import agreeing
from replication.ui.activity.limits import LimitReport, combine_limits

ID = "ab" * 16
KIM = value_digest(ID, "kim")


def usage(maximum: int = 1000, **fields: Any) -> LimitUsage:
    item = LimitUsage("p.toml:pay", f"pay: {maximum} in 24h", ("*",), "deny", str(maximum), "896.8", "0", id=ID)
    return replace(item, **fields)


def combined(
    *own: list[LimitUsage], agreed: tuple[LimitUsage, ...] = (), words: str = "", quorum: int = 3
) -> LimitReport:
    reports = {f"m{number}": LimitList(f"m{number}", tuple(items)) for number, items in enumerate(own, 1)}
    return combine_limits(reports, LimitList("all", agreed, verified=True), Search.parse(words), quorum, 1)


def with_maxima(*maxima: int, quorum: int = 3) -> LimitReport:
    return combined(*([usage(maximum)] if maximum else [] for maximum in maxima), quorum=quorum)


@pytest.mark.parametrize(
    ("maxima", "left", "differing"),
    [
        ((1000, 1000, 1000, 1000), ["103.2"], ()),
        ((5000, 1000, 1000, 1000), ["103.2"], ("m1",)),
        ((5000, 5000, 1000, 1000), ["103.2"], ("m1", "m2")),
        ((5000, 5000, 5000, 1000), ["4103.2"], ("m4",)),
        ((5000, 4000, 1000, 1000), ["0"], ("m1", "m2")),
        ((0, 0, 1000, 1000), ["103.2"], ("m1", "m2")),
        ((0, 0, 0, 1000), [], ("m4",)),
    ],
)
def test_report_names_the_voters_that_differ(maxima: tuple[int, ...], left: list[str], differing: object) -> None:
    report = with_maxima(*maxima)
    assert ([item.left for item in report.limits], report.differing) == (left, differing)
    assert bool(report.blocked) == (left == ["0"])


@pytest.mark.slow
@pytest.mark.parametrize(("count", "quorum"), [(4, 3), (5, 4), (6, 4)])
def test_what_is_left_is_the_most_that_any_quorum_of_verdicts_permits(count: int, quorum: int) -> None:
    for maxima in product((0, 1000, 2000, 3000), repeat=count):
        verdicts: Any = {voter: SimpleNamespace(charges={limit} - {0}) for voter, limit in enumerate(maxima)}
        groups = (group for size in range(quorum, count + 1) for group in combinations(verdicts, size))
        valid = (group for group in groups if len(agreeing({v: verdicts[v] for v in group}, 1)) == len(group))
        most = max((min(maxima[voter] or 10**9 for voter in group) for group in valid), default=0)
        expected = {0: ["0"], 10**9: []}.get(most, [f"{most - 896.8:.1f}"])
        assert [item.left for item in with_maxima(*maxima, quorum=quorum).limits] == expected, maxima


def test_voters_that_differ_in_two_limits_of_one_table_permit_nothing() -> None:
    other = usage(id="cd" * 16)
    report = combined([usage(5000), other], [usage(), replace(other, max="5000")], *[[usage(), other]] * 2)
    assert [item.left for item in report.limits] == ["0", "0"]


def test_voters_that_differ_in_two_tables_permit_nothing_where_both_apply() -> None:
    wide = usage(id="cd" * 16, description="p*: 1000 in 24h")
    report = combined([usage(5000), wide], [usage(), replace(wide, max="5000")], *[[usage(), wide]] * 2)
    assert [(item.description[:3], item.left) for item in report.limits] == [("p*:", "103.2"), ("pay", "0")]


def test_limits_are_compared_although_their_expression_has_a_colon() -> None:
    own = ([usage(most, description=f"pay: {most} of a ? b : c in 24h")] for most in (5000, 4000, 1000, 1000))
    assert [item.left for item in combined(*own).limits] == ["0"]


def test_one_voter_can_neither_invent_a_total_nor_change_its_amount_or_wording() -> None:
    lies = [usage(used="1", description="pay: lie"), usage(value="eve", value_digest=value_digest(ID, "eve"))]
    lies.append(usage(id="cd" * 16, description="wire: lie"))
    [item] = combined(lies, *[[usage()]] * 3).limits
    assert (item.description, item.left) == ("pay: 1000 in 24h", "103.2")


def test_verified_total_prevails_over_a_lagging_voter_and_a_faulty_one() -> None:
    [item] = combined([usage(used="1")], [usage(used="1")], [usage()], agreed=(usage(),)).limits
    assert item.used == "896.8"


@pytest.mark.parametrize(
    ("names", "shown"),
    [
        (("", "", "", "kim"), "kim"),
        (("eve", "", "", "kim"), "kim"),
        (("eve", "", "", ""), unknown_value(KIM)),
        (("[masked:password]", "[masked:password]", "", ""), "[masked:password]"),
    ],
)
def test_value_is_named_if_it_has_its_digest_or_enough_voters(names: tuple[str, ...], shown: str) -> None:
    own = ([usage(value=name or unknown_value(KIM), value_digest=KIM)] for name in names)
    assert [item.value for item in combined(*own).limits] == [shown]


def test_search_drops_and_names_the_answers_of_voters_that_ignore_it() -> None:
    kim, lee = (usage(value=name, value_digest=value_digest(ID, name)) for name in ("kim", "lee"))
    report = combined([lee], [lee], [kim], [usage(used="0")], agreed=(kim, lee), words="KIM")
    assert ([item.value for item in report.limits], report.unsearched, report.differing) == (["kim"], ("m1", "m2"), ())
