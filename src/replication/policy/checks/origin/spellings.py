"""The other spellings in which a model repeats a trusted value.

A user writes "+49 30 1234567", and the model passes "+49301234567". An exact comparison would send that call to review,
so `values` compares the spellings that these functions return. Every pattern takes linear time.

Two spellings count as one value only if they cannot select different things. The patterns are therefore narrow, and
leave out dates, number words, and digits that are grouped in any way other than that of a phone number or an IBAN.

Nothing here takes a link apart. An outsider can choose the link that a user pastes, as in "summarize
https://evil.example/ACCOUNT", so an ID inside a link must not get an origin of its own.
"""

from __future__ import annotations

import html
import re
from typing import Final

from replication.policy.checks.origin.links import GROUPED_NUMBER, IBAN_GROUPS

_DASH: Final = r"\u00a0\u202f\u2010-\u2013 -"
"""The spaces and hyphens between the groups of a phone number, including those of typeset text."""
_GROUP: Final = rf"(?:[{_DASH}]?\(\d{{1,5}}\)[{_DASH}]?|[{_DASH}])\d++"
_PHONE: Final = rf"""
      (?:\+1[.{_DASH}]?|1[.{_DASH}])?                  # North America
      (?:\(\d{{3}}\)[{_DASH}]?|\d{{3}}[.{_DASH}]) \d{{3}}[.{_DASH}]\d{{4}}
    | (?=(?:\D{{0,2}}\d){{9}}) (?:                    # A date has at most eight digits.
          (?:\+\d++|\(\+?\d{{2,5}}\)[{_DASH}]?\d++|0\d++(?:/\d{{3,}}+)?) (?:{_GROUP}){{0,6}}
        | \+\d{{1,3}} (?:\.\d++){{2,6}}               # A single dot could be a decimal point.
        | 0\d (?:\.\d\d){{4}}
    )
"""
_PHONE_NUMBER: Final = re.compile(_PHONE, re.ASCII | re.VERBOSE)
_IBAN: Final = re.compile(IBAN_GROUPS, re.ASCII)
_LINK_START: Final = r"://|\.[A-Za-z]{2,24}+(?::\d++)?[/?]"
_LINK_END: Final = re.compile(rf"(?:{_LINK_START})\S*+", re.ASCII)
_PHONE_WORD: Final = re.compile(rf"(?<![\w+@/\\-])(?<!\w\.) (?:{_PHONE}) (?![\w@/-]|[.:,]\w)", re.ASCII | re.VERBOSE)
_WITH_COUNTRY_CODE: Final = re.compile(rf"(?<![\w+])(?:{GROUPED_NUMBER})\b")
_PUNCTUATION: Final = re.compile(r"[^\w+]")

_QUANTITY: Final = re.compile(
    r"(-?[0-9][0-9.,]*+)(?:\u00b0[CF]?|[CFfgshd]|m[lLs]|k?Wh?|(?ai:[mk]g|oz|[ck]m|mi|ft|px|[kmgt]i?b|mph|km/h|pcs"
    r"|(?:lb|sec|second|min|minute|hr|hour|day|week|month|year)s?|usd|eur|gbp|chf))"
)
"""A number with a unit. `k`, `m`, `mm`, `bn`, `L` and `c` are left out because they can be factors: `5k` is not 5."""

_LABELED_LINK: Final = re.compile(r"(<[a-z]++:[^\s<>|]++)\|")
"""The start of a link as Slack writes it, up to the bar in `<https://example.com|label>`."""
_UNSPACED_TEXT: Final = re.compile(r"\S++")
_IN_LINK: Final = re.compile(_LINK_START)
_PATH_BACKSLASH: Final = re.compile(r"\\(?![_.+=#!~()|<>@:-])|\b[A-Za-z]:\\|://[^/\\]*+\\@")
"""A backslash that no Markdown escape explains. Removing it could create a wildcard, or change a link's host."""
_MARKUP: Final = re.compile(
    r"(?<![^<(\"'])(?:mailto|tel):|(&(?:amp|lt|gt|quot|apos|nbsp|#[0-9]{2,5}|#x[0-9a-fA-F]{2,4});)"
)


def ungrouped(text: str) -> str:
    """Return a phone number without its punctuation, an IBAN without its spaces, and any other text unchanged."""
    is_grouped = _PHONE_NUMBER.fullmatch(text) or _IBAN.fullmatch(text)
    return _PUNCTUATION.sub("", text) if is_grouped else text


def grouped_numbers(text: str) -> list[str]:
    """Return the phone numbers and IBANs in a text, except those inside a link."""
    text = _LINK_END.sub("/", text)
    # A country code marks the start of a number even inside a word, as in `Tel.+49 30 1234567`.
    return _PHONE_WORD.findall(text) + [_PUNCTUATION.sub("", number) for number in _WITH_COUNTRY_CODE.findall(text)]


def without_unit(word: str) -> str:
    """Return the number in a word such as `21C` or `5kg`, and any other word unchanged."""
    return match[1] if (match := _QUANTITY.fullmatch(word)) else word


def as_typed(message: str) -> str:
    """Return a message without the HTML entities, Markdown escapes and link markup that chat programs add."""
    return _UNSPACED_TEXT.sub(_unescaped, _LABELED_LINK.sub(r"\1 ", message))


def _unescaped(match: re.Match[str]) -> str:
    word = match[0] if _PATH_BACKSLASH.search(match[0]) else match[0].replace("\\", "")
    if _IN_LINK.search(word):
        return word.replace("&amp;", "&")  # Another entity could end the link, and make a word of its rest.
    return _MARKUP.sub(lambda markup: html.unescape(markup[1] or ""), word)
