"""The meaning of a search, which the nodes, the console and the commands share.

A search is a list of terms, and an item is found if it matches all of them. A term is one of:

* A word, which may be any part of one of the item's texts, in any case.
* A proposal's ID in any case and with any padding, such as `PROP-7`. It matches no longer ID.
* A month, a date or a time in UTC as the pages print it, such as `2027-01` or `2027-01-10 14:05`. It matches the item's
  time, and like a word also its texts.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final

from replication._util.limits import format_proposal_id
from replication.errors import MAX_TIME_MS, UsageError

MAX_SEARCH_LENGTH: Final = 200
"""The maximum length of a search, in characters."""

_DATE: Final = re.compile(r"[0-9]{4}-[0-9]{2}(?:-[0-9]{2}(?:[ t][0-9]{2}:[0-9]{2}(?::[0-9]{2})?)?)?")
_TERM: Final = re.compile(rf"(?:prop-0*([0-9]{{1,15}})|({_DATE.pattern})(?: utc|z)?|(\S+))(?!\S)")


@dataclass(frozen=True, slots=True)
class Search:
    """A parsed search. It is false if it has no terms, and then matches everything."""

    text: str = ""
    """The search as it was typed, without surplus spaces."""
    words: tuple[str, ...] = ()
    ids: tuple[str, ...] = ()
    dates: tuple[str, ...] = ()

    @classmethod
    def parse(cls, text: str) -> Search:
        """Parse what a user has typed, or raise `UsageError` with a hint."""
        text = " ".join(text.split())
        if len(text) > MAX_SEARCH_LENGTH:
            raise UsageError(
                f"A search can have {MAX_SEARCH_LENGTH} characters, and this one has {len(text):,}. "
                "A part of a name or a value is enough."
            )
        terms = list(dict.fromkeys(_TERM.findall(fold(text))))
        return cls(
            text,
            words=tuple(word for _, _, word in terms if word),
            ids=tuple(format_proposal_id(int(number)) for number, _, _ in terms if number),
            dates=tuple(date.replace("t", " ") for _, date, _ in terms if date),
        )

    def __bool__(self) -> bool:
        return bool(self.text)

    def matches(self, texts: Iterable[str], time_ms: int = 0, later_ms: int = 0) -> bool:
        """Return whether an item with these texts and up to two times matches every term. 0 stands for no time."""
        text = fold("\n".join(texts))
        return (
            all(map(text.__contains__, self.words))
            and all(proposal_id in text and re.search(f"{proposal_id}(?![0-9])", text) for proposal_id in self.ids)
            and all(date in text or time_ms in _period(date) or later_ms in _period(date) for date in self.dates)
        )


def fold(text: str) -> str:
    """Return the form in which texts are compared. It is not normalized, which takes quadratic time for some texts."""
    return text.casefold()


@lru_cache
def _period(date: str) -> range:
    """Return the times in milliseconds that are printed with this start. An impossible date has none."""
    start, stop = (
        bisect_left(range(MAX_TIME_MS // 1000), text, key=lambda seconds: str(datetime.fromtimestamp(seconds, UTC)))
        for text in (date, f"{date}~")
    )
    return range(max(1000 * start, 1), 1000 * stop)
