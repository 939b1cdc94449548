"""The host's clocks, and the parsers of durations and times. They accept the forms that commands and pages print."""

from __future__ import annotations

import re
import threading
import time
from datetime import UTC, datetime, timedelta
from typing import Final

from replication.errors import UsageError

UNIT_MS: Final = {
    **dict.fromkeys(("milliseconds", "millisecond", "ms"), 1),
    **dict.fromkeys(("seconds", "second", "secs", "sec", "s"), 1000),
    **dict.fromkeys(("minutes", "minute", "mins", "min", "m"), 60_000),
    **dict.fromkeys(("hours", "hour", "h"), 3_600_000),
    **dict.fromkeys(("days", "day", "d"), 86_400_000),
    **dict.fromkeys(("weeks", "week", "w"), 604_800_000),
}
"""The length of each unit. A name precedes its own prefixes, because `_PART` takes the first that matches."""

_NUMBER: Final = r"(?:[0-9]{1,30}(?:\.[0-9]{0,30})?|\.[0-9]{1,30})(?:e[+-]?[0-9]{1,2})?"
_PART: Final = f"({_NUMBER}) ?({'|'.join(UNIT_MS)})"
_DURATION: Final = f"{_PART}(?:,? ?{_PART})*"
_TIME: Final = (
    r"(?P<date>[0-9]{4}-?[0-9]{2}-?[0-9]{2})"
    r"(?:[Tt ](?P<clock>[0-9]{2}(?::?[0-9]{2}){0,2})(?P<fraction>[.,][0-9]+)? ?(?P<zone>[Zz]|[+-][0-9:]{2,8})?)?"
    r"(?: UTC)?"
)
"""A date with an optional time. `datetime` alone accepts any separator, and so reads 2026-01-31+02:00 as 2 a.m."""

_YEARLESS: Final = r"(?:(\w{3} [0-9]{2}), )?([0-9]{2}:[0-9:]{2,5}(?: ?[A-Z0-9:+-]{1,6})?)(?: on ([0-9]{1,2} \w+))?"
"""A time of day, alone or as in `Jan 05, 15:00:00 UTC` and `15:00 UTC on 5 January`."""

_AMBIGUITIES: Final = {
    r"[0-9]{1,2}[/.-][0-9]{1,2}(?:[/.-][0-9]+)?(?:[ T,].*)?": ", because either number could be the month",
    r".*[0-9] (?!UTC)[A-Z]{3,5}\b.*": ", because time zones share abbreviations. Give the offset, as in 14:00+01:00",
    _NUMBER: ", because it has no unit",
}


class _ClockOffset(threading.local):
    nanoseconds = 0


clock_offset: Final = _ClockOffset()
"""How far this thread's `host_time_ns` is ahead. Only `replication.testing` sets it, in a thread of its own."""


def host_time_ns() -> int:
    """Return the host's time in nanoseconds since the Unix epoch, for code that compares it with block time."""
    return time.time_ns() + clock_offset.nanoseconds


def host_time_ms() -> int:
    """Return the host's time in milliseconds since the Unix epoch."""
    return host_time_ns() // 1_000_000


def parse_duration_ms(
    text: str, option: str, unit: str = "", *, min_ms: float = 1, max_ms: float = 3650 * UNIT_MS["d"]
) -> int:
    """Convert a duration such as `90s`, `1.5h` or `1 h 30 min` to milliseconds.

    A number alone is in `unit`, and is refused if that is empty. More than ten years are almost certainly a mistake.

    Raises:
        UsageError: The text has another form, or is out of range. The message names `option`.
    """
    text, problem = text.strip(), f"{text!r:.80} is not valid for {option}"
    is_number = re.fullmatch(_NUMBER, text)
    if is_number and not unit:
        raise UsageError(f"{problem}, because it has no unit. Write {text}s, {text}m, {text}h or {text}d.")
    if (duration_ms := _sum_ms(text + unit if is_number else text)) is None:
        raise UsageError(f"{problem}. Use a positive duration such as 90s, 30m, 1h30m or 7d.")
    if not min_ms <= duration_ms <= max_ms:
        raise UsageError(f"{problem}. Use a duration from {min_ms / 1000:g}s to {max_ms / UNIT_MS['d']:g}d.")
    return duration_ms


def _sum_ms(text: str) -> int | None:
    """Return the length of a duration, or None for other text. Only zero becomes 0, which can mean "no limit"."""
    if not re.fullmatch(_DURATION, text):
        return None
    exact = sum(float(count) * UNIT_MS[unit] for count, unit in re.findall(_PART, text))
    return max(round(exact), int(exact > 0))


def _with_date(text: str, now_ms: int) -> str:
    """Put today's date before a time of day, or the nearest date that has the day and month in the text."""
    if match := re.fullmatch(_YEARLESS, text):
        today = datetime.fromtimestamp(now_ms // 1000, UTC)
        for day in (today + timedelta(days) for days in sorted(range(-183, 184), key=abs)):
            if (match[1] or match[3]) in (None, f"{day:%b %d}", f"{day.day} {day:%B}"):
                return f"{day:%Y-%m-%d} {match[2]}"
    return text


def _span(text: str, now_ms: int) -> tuple[int, int]:
    """Return the first millisecond of a time, and the length of the day, hour, minute or second that it names."""
    text = re.sub(r"(?<![^ T])(?=[0-9]:)", "0", re.sub(r" \([^()]* ago\)$", "", text.strip()))
    if (age_ms := _sum_ms("0s" if text in ("now", "just now") else text.removesuffix(" ago"))) is not None:
        return now_ms - age_ms, 1
    if unix := re.fullmatch(r"([0-9]{13})|[0-9]{10}(?:\.[0-9]+)?", text):
        return round(float(text) * (1 if unix[1] else 1000)), 1
    try:
        match = re.fullmatch(_TIME, _with_date(text, now_ms))
        date, clock, fraction, zone = match.groups("") if match else ("",) * 4
        moment = datetime.fromisoformat(f"{date}T{clock or '00'}{fraction}{zone.upper() or 'Z'}")
    except (ValueError, OverflowError):
        cause = next((cause for form, cause in _AMBIGUITIES.items() if re.fullmatch(form, text[:80])), "")
        raise UsageError(
            f"{text!r:.80} is not a time{cause}. Use a duration such as 30m, 1h or 7d, or a time in UTC such as "
            "2026-01-31 or 2026-01-31T14:00:00."
        ) from None
    unit = "ms" if fraction else "dhms"[len(clock.replace(":", "")) // 2]
    return round(1000 * moment.timestamp()), UNIT_MS[unit]


def parse_time(text: str, now_ms: int) -> int:
    """Convert an age such as `90s` or `4 min ago`, a time, or a Unix time to milliseconds since the Unix epoch.

    A time without an offset is in UTC. The result is at least 1, because 0 means "not set" in a filter.

    Raises:
        UsageError: The text has none of these forms, or has no year and is in the future.
    """
    at_ms, _ = _span(text, now_ms)
    if at_ms > now_ms and not re.search("[0-9]{4}", text):
        raise UsageError(f"{text!r:.80} has not come yet in UTC. For an earlier day, start with its date, YYYY-MM-DD.")
    return max(at_ms, 1)


def parse_end_time(text: str, now_ms: int) -> int:
    """Like `parse_time`, but return the last millisecond of a day, a minute or a second, so that a range has it."""
    return max(sum(_span(text, now_ms)) - 1, 1)


def parse_time_range(since: str | None, until: str | None, now_ms: int) -> tuple[int, int]:
    """Return the first and the last millisecond that --since and --until select, or 0 for a missing option.

    Raises:
        UsageError: A value is not a time, or the range is empty.
    """
    since_ms = 0 if since is None else parse_time(since, now_ms)
    until_ms = 0 if until is None else parse_end_time(until, now_ms)
    if 0 < until_ms < since_ms:
        raise UsageError(f"--until {until} is before --since {since}. Swap the two values.")
    return since_ms, until_ms


def parse_future_time(text: str, now_ms: int) -> int:
    """Convert a duration from now such as `30d`, or a time as for `parse_end_time`, to milliseconds since the epoch.

    Raises:
        UsageError: The text has neither form, or the time is not in the future.
    """
    duration_ms = _sum_ms(text.strip().removeprefix("in "))
    if (at_ms := parse_end_time(text, now_ms) if duration_ms is None else now_ms + duration_ms) > now_ms:
        return at_ms
    raise UsageError(
        f"{text!r:.80} is not a time in the future. Use a duration such as 8h or 30d, or a date in UTC as YYYY-MM-DD."
    )
