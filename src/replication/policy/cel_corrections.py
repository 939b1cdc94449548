"""Makes the engine's functions and macros mean what the CEL language definition says.

The engine prefers its own function to one of ours, and calls ours only if its own has no overload for the arguments.
A missing overload therefore keeps its name in `FUNCTIONS`. A wrong one gets a name with an underscore, and `corrected`
rewrites the expression to call that. Our functions raise `TypeError` for a wrong type and `ValueError` for a wrong
value, and their messages never quote the input.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import lru_cache, partial
from typing import Any, Final
from zoneinfo import ZoneInfo

from replication.policy.cel_syntax import calls_in

_RENAMED: Final = ("size", "matches", "getMilliseconds")
_REPLACED: Final = {
    "size": "type(_) == string ? _size(_) : size(_)",
    "string": "_string(_, string(_))",
    "timestamp": "timestamp(_timestamp(_, string(_)))",
    "duration": "duration(type(_) == string ? _duration(_) : _)",
}
"""What replaces a call with the argument `_`. Python would have to copy a list, and would lose nanoseconds."""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_OFFSET: Final = r"[0-9]{2}:[0-5][0-9]"
_TIMESTAMP: Final = re.compile(rf"(?a)(\d{{4}}-\d\d-\d\d[T ]\d\d:\d\d:\d\d)(\.\d+)?(Z|[+-]{_OFFSET})")
_NANOSECONDS: Final = {"ns": 1, "us": 1000, "\u00b5s": 1000, "ms": 10**6, "s": 10**9, "m": 6 * 10**10, "h": 36 * 10**11}
_DURATION_PART: Final = re.compile(rf"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)({'|'.join(_NANOSECONDS)})")
_DURATION: Final = re.compile(rf"[+-]?(?:0|(?>{_DURATION_PART.pattern})+)")
_BOOLEANS: Final = {
    **dict.fromkeys((True, "1", "t", "T", "true", "True", "TRUE"), True),
    **dict.fromkeys((False, "0", "f", "F", "false", "False", "FALSE"), False),
}
_FIELDS: Final[dict[str, Callable[[datetime], int]]] = {
    "getFullYear": lambda moment: moment.year,
    "getMonth": lambda moment: moment.month - 1,
    "getDate": lambda moment: moment.day,
    "getDayOfMonth": lambda moment: moment.day - 1,
    "getDayOfWeek": lambda moment: moment.isoweekday() % 7,
    "getDayOfYear": lambda moment: moment.timetuple().tm_yday - 1,
    "getHours": lambda moment: moment.hour,
    "getMinutes": lambda moment: moment.minute,
    "getSeconds": lambda moment: moment.second,
}


def corrected(source: str, *, defers_errors: bool = False) -> str:
    """Return a valid expression with calls of `FUNCTIONS`, and with `defers_errors` also of `DeferredErrors`."""
    pieces = list(source)  # Text is added to the piece of a character, so that the positions stay valid.
    for call in calls_in(source):
        name, (start, end) = call.name[0], call.name.span()
        if name in _REPLACED and not call.is_method and len(call.arguments) == 1:
            # A loop over one item gives the argument a name, so that it is evaluated once.
            pieces[start:end] = "[".ljust(len(name))
            pieces[call.end - 1] += f"].map(_, {_REPLACED[name]})[0]"
        elif name in _RENAMED:
            pieces[start] = f"_{name[0]}"
        elif defers_errors and call.is_loop and name in ("all", "exists"):
            loop, first = f"{start}, {str(name == 'all').lower()}", call.arguments[1][0].start()
            pieces[first] = f"(_hold({pieces[first]}"
            pieces[call.end - 1] = f") || true) && _take({loop}))._settle({loop})"
    return "".join(pieces)


class DeferredErrors:
    """The state of one evaluation in which `all` and `exists` go on after an item has failed.

    One true item decides `exists` and one false item decides `all`, even if other items fail, but the engine stops at
    the first error. Its `||` does ignore an error, so after `_hold(condition) || true`, `take` can tell what happened.
    A loop is named by its position, and `undecided` is its result if no item decides it.
    """

    def __init__(self) -> None:
        self._held: list[object] = []
        self._failed: set[int] = set()
        self.functions: dict[str, Callable[..., object]] = {
            "_hold": self._held.append,
            "_take": self._take,
            "_settle": self._settle,
        }

    def _take(self, loop: int, undecided: bool) -> bool:
        if self._held and isinstance(value := self._held.pop(), bool):
            return value
        self._failed.add(loop)
        return undecided

    def _settle(self, result: bool, loop: int, undecided: bool) -> bool:
        has_failed = loop in self._failed
        self._failed.discard(loop)
        if has_failed and result == undecided:
            raise ValueError("an item has failed, and no other decides")
        return result


def _checked(value: Any, *kinds: type) -> Any:
    if type(value) not in kinds:
        raise TypeError
    return value


@lru_cache(maxsize=1024)
def compile_pattern(text: str) -> Any:
    """Compile the pattern of `matches()`, or raise `ValueError`."""
    import re2  # Most policies have no pattern.

    options = re2.Options()
    options.log_errors = False
    options.never_capture = True
    try:
        return re2.compile(text, options)
    except re2.error as error:
        raise ValueError(
            f"the pattern of matches() is not valid in RE2's syntax: {error.args[0].decode(errors='replace')}"
        ) from None


def _timestamp(value: object, text: str) -> str:
    """Return a time as text in UTC, because the engine's methods use the offset with which a time was written."""
    if isinstance(seconds := _checked(value, str, int, datetime), int):
        text = (_EPOCH + timedelta(seconds=seconds)).isoformat()
    if (parts := _TIMESTAMP.fullmatch(text.upper())) is None:
        raise ValueError("it needs a time such as 2026-01-31T14:00:00Z")
    return f"{datetime.fromisoformat(parts[1] + parts[3]).astimezone(UTC).isoformat()[:19]}{parts[2] or ''}Z"


def _nanoseconds(text: str) -> int:
    if not _DURATION.fullmatch(text):
        raise ValueError("it needs a duration such as 1h30m, in the units h, m, s, ms, us and ns")
    total = int(min(sum(Decimal(count) * _NANOSECONDS[unit] for count, unit in _DURATION_PART.findall(text)), 2**64))
    return -total if text.startswith("-") else total


def _duration(text: str) -> str:
    """Return a duration in a form that the engine reads exactly. It would ignore an invalid end, and an overflow."""
    total = _nanoseconds(text)
    if not -(2**63) <= total < 2**63:
        raise ValueError("a duration has at most 292 years")
    return "{}{}h{}ns".format("-" * (total < 0), *divmod(abs(total), _NANOSECONDS["h"]))


def _string(value: object, text: str) -> str:
    """Correct the engine's text for a value."""
    if isinstance(value, datetime):
        return text.replace("+00:00", "Z")
    if isinstance(value, timedelta):
        total = _nanoseconds(text)  # The engine writes a negative duration as an unsigned number, after a minus sign.
        return f"{Decimal(total if total >= 0 else -(2**64) - total).scaleb(-9).normalize():f}s"
    if isinstance(value, bytes) and text.encode() != value:
        raise ValueError("the bytes are not UTF-8")
    return text


def _bool(value: object) -> bool:
    if _checked(value, bool, str) not in _BOOLEANS:
        raise ValueError("it needs true or false")
    return _BOOLEANS[value]


def _in_zone(field: Callable[[datetime], int], moment: object, name: object) -> int:
    return field(_checked(moment, datetime).astimezone(_zone(_checked(name, str))))


@lru_cache(maxsize=1024)
def _zone(name: str) -> Any:
    try:
        if re.fullmatch(f"[+-]?{_OFFSET}", name):
            return datetime.strptime(name if name[0] in "+-" else f"+{name}", "%z").tzinfo
        return ZoneInfo(name if name[:1].isupper() else "")  # `localtime` would differ from host to host.
    except (ValueError, LookupError, OSError):
        raise ValueError("it needs a time zone such as Europe/Paris or +02:00") from None


def _milliseconds(value: object, zone: object = "UTC") -> int:
    """Return the milliseconds within the second. For a duration, the engine would return all milliseconds."""
    if isinstance(value, timedelta):
        return abs(value).microseconds // 1000 * (-1 if value.days < 0 else 1)
    return _in_zone(lambda moment: moment.microsecond // 1000, value, zone)


FUNCTIONS: Final[dict[str, Callable[..., object]]] = {
    "_size": lambda value: len(_checked(value, str, bytes, list, dict)),  # The engine counts the bytes of a string.
    # In the engine's dialect, \w, \d, \s and \b are not limited to ASCII.
    "_matches": lambda text, pattern: compile_pattern(pattern).search(_checked(text, str).encode()) is not None,
    "_getMilliseconds": _milliseconds,
    "_timestamp": _timestamp,
    "_duration": _duration,
    "_string": _string,
    "bool": _bool,
    "int": lambda moment: (_checked(moment, datetime) - _EPOCH) // timedelta(seconds=1),
    "string": lambda value: str(_checked(value, bool)).lower(),
    **{name: partial(_in_zone, field) for name, field in _FIELDS.items()},
}
