"""Durations and times: what the product prints, it reads back with the same value."""

from __future__ import annotations

import random
from datetime import UTC, datetime, timedelta, timezone

import pytest

from replication._util.times import parse_duration_ms, parse_end_time, parse_future_time, parse_time, parse_time_range
from replication.api.renewal import describe_seconds
from replication.errors import UsageError
from replication.ui.html import moment
from replication.ui.text.grants import format_end
from replication.ui.text.status import ago, duration

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
MIDNIGHT = 1_799_107_200_000  # 2027-01-05
NOW = MIDNIGHT + 16 * HOUR


@pytest.mark.parametrize(
    ("text", "expected"),
    {
        **dict.fromkeys(("90m", "1h30m", "1.5h", "1 h 30 min", " 1 hour, 30 minutes ", "5400"), 90 * MINUTE),
        **{"500ms": 500, ".5": 500, "1e+06": 10**9, "1m5ms": 60_005, "0.0001": 1, "2 weeks": 14 * DAY},
    }.items(),
)
def test_duration_has_the_right_value(text, expected):
    assert parse_duration_ms(text, "--wait", "s") == expected


@pytest.mark.parametrize(
    "text", ["", "nan", "inf", "-1s", "0s", "1e99d", "3651d", "1,5h", "1h30", "1M", "1 month", "\u0663s", "1" * 99]
)
def test_invalid_duration_is_refused_with_the_option(text):
    with pytest.raises(UsageError, match="not valid for --every"):
        parse_duration_ms(text, "--every")


def test_number_without_a_default_unit_asks_for_one():
    with pytest.raises(UsageError, match=r"no unit\. Write 30s, 30m"):
        parse_duration_ms("30", "--every")


def test_printed_durations_and_ages_are_read_back():
    rng = random.Random(1)
    for _ in range(300):
        ms = int(10 ** rng.uniform(3, 11))
        assert duration(parse_duration_ms(duration(ms), "")) == duration(ms)
        assert parse_duration_ms(describe_seconds(ms / 1000), "") == pytest.approx(ms, rel=0.03, abs=500)
        assert parse_duration_ms(f"{ms / 1000:g}", "", "s") == pytest.approx(ms, rel=1e-5)
        assert ago(parse_time(ago(NOW - ms, NOW), NOW), NOW) == ago(NOW - ms, NOW)
        assert parse_future_time(f"in {duration(ms)}", NOW) == NOW + parse_duration_ms(duration(ms), "")
    assert parse_time(ago(NOW, NOW), NOW) == NOW


def test_printed_time_selects_exactly_the_period_that_it_shows():
    rng = random.Random(2)
    for _ in range(40):
        ms = NOW - rng.randrange(180 * DAY)
        at = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=ms)
        local = at.astimezone(timezone(timedelta(minutes=rng.randrange(-48, 56) * 15)))
        forms = {
            1: (str(ms), str(ms / 1000), local.isoformat(timespec="microseconds"), f"{at:%FT%T}.{ms % 1000:03d}Z"),
            1000: (
                *(moment(ms), f"{at:%F %T}", f"{at:%FT%T}Z", f"{local:%F %T %z}"),
                *(moment(ms, "%b %d, %H:%M:%S UTC"), f"{at:%T %Z} on {at.day} {at:%B}"),
            ),
            MINUTE: (format_end(ms), f"{at:%FT%H:%M}", f"{at:%b %d, %H:%M}", f"{at:%H:%M %Z} on {at.day} {at:%B}"),
            DAY: (f"{at:%F}",),
        }
        for length, texts in forms.items():
            for text in texts:
                assert parse_time_range(text, text, NOW) == (ms - ms % length, ms - ms % length + length - 1), text


def test_time_of_day_is_today_and_cannot_start_a_range_in_the_future():
    assert parse_time_range("9:00", "17:00 UTC", NOW) == (MIDNIGHT + 9 * HOUR, MIDNIGHT + 17 * HOUR + MINUTE - 1)
    with pytest.raises(UsageError, match="has not come yet"):
        parse_time("23:00", NOW)


def test_expiry_includes_its_day():
    assert parse_future_time("2027-01-05", NOW) == MIDNIGHT + DAY - 1
    for text in ("2027-01-04", "5m ago", "0s"):
        with pytest.raises(UsageError, match="not a time in the future"):
            parse_future_time(text, NOW)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        *((text, "could be the month") for text in ("05/01/2027", "5.1.27 14:00", "01-05 15:00:00 UTC")),
        *((text, "share abbreviations") for text in ("2027-01-05 15:00 IST", "15:00 CST on 5 January")),
        *((text, "not a time\\.") for text in ("Feb 30, 15:00", "25:00", "2027-01-05T15:0")),
        ("30", "no unit"),
    ],
)
def test_ambiguous_time_is_refused_with_the_cause(text, cause):
    for parse in (parse_time, parse_end_time, parse_future_time):
        with pytest.raises(UsageError, match=cause):
            parse(text, NOW)


def test_time_is_read_with_the_age_that_is_printed_after_it():
    assert parse_time("2026-01-31 14:00:00 UTC (4 s ago)", NOW) == parse_time("2026-01-31T14:00:00Z", NOW)
