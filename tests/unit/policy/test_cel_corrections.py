"""Rules mean what the CEL language definition says. `tests/clients/test_cel_conformance.py` has the official cases."""

import logging

import pytest

from replication.policy.cel import Expression, ExpressionError, Variable, bind

TOKYO_NOON = "2027-01-01T12:00:00.250+09:00"
ITEMS = [{}, {"n": "x"}, {"n": 2}]


def value_of(source, value):
    return Expression(source, [Variable("v", "dyn", "")]).value(bind({"v": value}))


@pytest.mark.parametrize(
    ("source", "value", "expected"),
    [
        ("timestamp(v).getHours()", TOKYO_NOON, 3),
        ("timestamp(v).getDayOfWeek()", "2027-01-04T00:30:00+01:00", 0),
        ("(timestamp(v) - duration('4h')).getFullYear()", TOKYO_NOON, 2026),
        ("timestamp(v).getHours('Europe/Paris')", "2027-07-01T12:00:00Z", 14),
        ("timestamp(v).getDayOfYear('-05:00')", TOKYO_NOON, 364),
        ("timestamp(v).getMilliseconds('Asia/Tokyo')", TOKYO_NOON, 250),
        ("string(timestamp(v))", TOKYO_NOON, "2027-01-01T03:00:00.250Z"),
        ("string(timestamp(timestamp(v)))", "0001-01-01T00:00:10.000000001Z", "0001-01-01T00:00:10.000000001Z"),
        ("int(timestamp(v))", -1, -1),
        ("string(duration(v))", "-1h1ns", "-3600.000000001s"),
        ("string(duration(duration(v)))", "+1.5m30ms", "90.03s"),
        ("string(duration(v))", "2562047h47m16.854775807s", "9223372036.854775807s"),
        ("duration(v).getMilliseconds()", "-1.234s", -234),
        (r"v.matches('^\\w+$')", "\u0430dmin", False),
        (r"v.matches('^\\d+$')", "\u0661\u0662", False),
        (r"v.matches('\\brm\\b')", "\u00e9rm", True),
        (r"v.matches('\\s')", "\u00a0", False),
        (r"v.matches('^\\pL.$')", "\u0430\U0001f600", True),
        (r"v.matches('^[a&&b]\\Q.\\E$')", "&.", True),
        ("v.matches('^a$')", "a\n", False),
        ("matches(v, 'b$')", "a\0b", True),
        ("size(v) + v.size()", "\u65e5\U0001f600", 4),
        ("size(bytes(v))", "\u65e5", 3),
        ("string(v) + string(bool('F'))", True, "truefalse"),
        ("v.exists(item, item.n > 1)", ITEMS, True),
        ("v.all(item, item.n > 2)", ITEMS, False),
        ("[[{}], v].exists(row, row.exists(item, string(item.n) == '2'))", ITEMS, True),
        ("[[{}], [{'n': 2}]].exists(row, !row.exists(item, item.n == 3))", ITEMS, True),
        ("[1, 2].map(n, n == 1 ? v.exists(i, i.n > 1) : v.all(i, i.n > 2))", ITEMS, [True, False]),
        ("v.size // size(\n + size // x\n ('size(\u00e9)') + [2].map(_, size(string(_)))[0]", {"size": 1}, 9),
    ],
)
def test_expression_has_the_value_that_the_definition_gives(source, value, expected):
    actual = value_of(source, value)
    assert (type(actual), actual) == (type(expected), expected)


@pytest.mark.parametrize(
    ("source", "value", "message"),
    [
        *(("duration(v)", text, "needs a duration") for text in ("1s30d", "1s ", "1e3s", "1s-1h", "infs", "1", "")),
        ("duration(v)", "2562048h", "at most 292 years"),
        ("duration(v)", "9" * 5000 + "h", "at most 292 years"),
        ("timestamp(v)", "2027-01-01T12:00:00", "needs a time"),
        ("timestamp(v)", "0001-01-01T00:00:00+01:00", "out of range"),
        ("timestamp(v)", True, "not defined"),
        *(("timestamp(0).getHours(v)", name, "needs a time zone") for name in ("localtime", "/etc/localtime", "Asia")),
        ("size(v)", 7, r"size\(\) is not defined"),
        ("v.matches('a')", ["a"], r"matches\(\) is not defined"),
        ("string(v)", {}, r"string\(\) is not defined"),
        ("bool(v)", 1, r"bool\(\) is not defined"),
        (r"string(b'\xff')", None, "not UTF-8"),
        ("v.exists(item, item.n > 2)", ITEMS[1:], "not defined"),
        ("!v.all(item, item.n > 1)", ITEMS[1:], "not defined"),
        ("v.exists(item, item)", [1, False], "not defined"),
        ("[v].exists(row, !row.exists(item, item.n > 2))", ITEMS[1:], "not defined"),
    ],
)
def test_expression_fails_where_the_definition_has_no_value(source, value, message, caplog):
    with caplog.at_level(logging.DEBUG), pytest.raises(ExpressionError, match=message):
        value_of(source, value)
    assert not caplog.records


def test_loop_that_no_item_decides_reports_the_missing_key():
    with pytest.raises(KeyError, match="n"):
        value_of("v.exists(item, item.n > 2)", [{}, {"n": 2}])


@pytest.mark.parametrize("pattern", ["(", r"[\u200b]", "(?x)a", "a{2000}"])
def test_pattern_that_could_never_match_is_refused_at_load(pattern):
    with pytest.raises(ExpressionError, match="not valid in RE2's syntax"):
        Expression(f"target.matches(r'{pattern}')")


def test_rule_cannot_call_a_correction_by_its_own_name():
    with pytest.raises(ExpressionError, match="unknown function '_size'"):
        value_of("_size(v)", "")
