"""Decides whether a value in a tool call is one that a trusted source supplied, or that the policy lists as `known`.

Such a value *has an origin*, so it cannot have come only from a prompt injection. `TrustedValues` splits trusted text
into words, and keeps a digest of each. A `Value` matches if it has the digest of a whole trusted value or word, or if
it is a run of whole words. A part of a word never matches, so `bob@example.com` gives `example.com` no origin.

Two values are equal if they have the same characters, with these exceptions:

- A word of ASCII letters can be in lower case, in upper case or capitalized.
- The case of an email address and of a link's host is ignored. A link without a scheme stands for HTTP and HTTPS.
- A JSON number equals each usual way to write it, such as `1,200.50` or `21C`.
- The punctuation of a phone number and the spaces of an IBAN are ignored.

Unicode is never normalized, because that would merge names that a tool keeps apart.
"""

from __future__ import annotations

import json
import re
import zlib
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from enum import StrEnum
from hashlib import blake2b
from itertools import chain
from sys import getsizeof
from typing import Final, NamedTuple, cast

from agent_consensus.formats.tags import RESERVED_KEYS
from replication._util.patterns import atomic_repeat
from replication.policy.checks.budget import Budget
from replication.policy.checks.labels import IP_PATTERN, Labels, NumberRange, Path, matches_name
from replication.policy.checks.origin.hosts import is_host, names_domain, splits_label
from replication.policy.checks.origin.links import UNSPACED, URL_PATTERN, full_url, is_email, is_link
from replication.policy.checks.origin.spellings import grouped_numbers, ungrouped, without_unit
from replication.protocol.schema.masks import mask_document

SEARCH_STEP_BYTES: Final = 4096
"""The amount of trusted text whose search for a phrase counts as one step."""

EMPTY_VALUES: Final[dict[str, object]] = {"null": None, "": "", "[]": [], "{}": {}}
"""What a framework, or a model with a strict schema, passes for an omitted argument, by its form in `known`."""

_DELIMITERS: Final = r'\s\x00"`<>()\[\]{}|,;=\u00a1\u00ab\u00bb\u00bf\u060c\u061f\u0964\u2014\u2018-\u201f\u2026'
_WIDE_PUNCTUATION: Final = r"\uff01\uff08\uff09\uff0c\uff1a\uff1b\uff1f"
_INNER: Final = r".:!?@#%$\u00a3\u00a5\u20ac"
"""Punctuation that belongs to a word only if the word continues after it."""
_NO_LETTER: Final = rf"{_DELIMITERS}{_WIDE_PUNCTUATION}{_INNER}'{UNSPACED}"
_LETTERS: Final = rf"(?-i:[^{_NO_LETTER}]++)"  # A large class compiles much faster if case matters.
_JOINT: Final = rf"[{_INNER}]++|['\u2019](?!s(?![\w@.+-]))|(?<=\d),(?=\d)"
"""What connects letters into one word: inner punctuation, an apostrophe that is not possessive, or a comma in 1,200."""
_JOINED_LETTERS: Final = atomic_repeat(f"(?:{_JOINT}){_LETTERS}")
_NAME: Final = rf"(?-i:[^{_NO_LETTER}/\\]++)"
_PLAIN_WORD: Final = rf"\.{{0,2}}{_NAME}{atomic_repeat(f'(?:{_JOINT}){_NAME}')}(?!(?:{_JOINT})?[/\\])"
"""A word without a slash or a backslash. Any other word is a link or a path."""
_UNSPACED_NAME: Final = rf"(?![\u3000-\u3004\u3008-\u3020])(?-i:[{UNSPACED}])"
_PATH_JOINT: Final = "|".join(
    (
        rf"[{_INNER}]*+[{{\[(][^}}\])\n]*+[}}\])]?",  # /srv/{a,b}, /srv/log[12] and /srv/$(date)
        r"(?<=[/\\_-])(?:<[^\s<>/]*+>|[\"`](?=\w)|\.{2,}+|\u2026)",  # /srv/<name>, /srv/"a" and /srv/...
        rf"(?<=[/\\])(?>(?:{_UNSPACED_NAME})+)",  # a name in Chinese, Japanese, Korean or Thai
        rf"(?>(?:{_UNSPACED_NAME}){{1,64}})(?=\.\w)",  # the same before a file's extension
        r"=(?=\w)",  # /srv/year=2027
    )
)
"""What would end another word, but continues a path, whose beginning names other files than the whole."""
_PATH_REST: Final = atomic_repeat(f"(?:{_PATH_JOINT})(?:(?:{_JOINT})?{_LETTERS}{_JOINED_LETTERS})?")
_PATH: Final = rf"(?:[}}\])](?=[/\\]))?\.{{0,2}}{_LETTERS}{_JOINED_LETTERS}{_PATH_REST}"
"""A path. It takes in the bracket before it, so that `${HOME}/tmp` gives `/tmp` no origin."""
_QUOTED_PATH: Final = "|".join(
    rf"(?<={start})(?:~|\.\.?|[a-z]:)?[/\\][^{start}{end}\n ]*+ [^{start}{end}\n]*+(?={end}(?![a-z]))"
    for start, end in ('""', "''", "``", "\u2018\u2019", "\u201c\u201d")
)
"""A path with spaces. Only quotes show where it ends."""
_HEBREW_PREFIX: Final = r"[\u05d1\u05d4\u05d5\u05db\u05dc\u05de\u05e9]{1,4}+[-\u05be]?+"
_ARABIC_PREFIX: Final = r"[\u0627\u0628\u0641\u0643\u0644\u0648\u064e\u0650]{1,5}+[-\u0640]{0,3}+"
_ADDRESS_START: Final = r"(?a:[\w.+'-]{1,64}+@|https?://|www\.|\+\d)"
_PREFIX: Final = rf"(?:{_HEBREW_PREFIX}|{_ARABIC_PREFIX})[\u200e\u200f]?+(?={_ADDRESS_START})"
"""The words of one letter, such as "to" and "and", that Hebrew and Arabic attach to an address."""
_WORD: Final = re.compile(
    r"(?!\s)([a-z0-9]++(?!\S)"  # Most of a text is spaces and simple words, which need not try the other forms.
    rf"|(?-i:[{UNSPACED}])|{_PREFIX}|{URL_PATTERN}{_PATH_REST}|{_PLAIN_WORD}|{_QUOTED_PATH}|{_PATH})",
    re.IGNORECASE,
)
"""A word, such as a name, a number, a path or an address. No part of a word has an origin of its own."""

_BOUNDARY: Final = "\x00"
_BOLD: Final = re.compile(r"(?<!\S)\*\*([^*\n]++)\*\*")
_THOUSANDS: Final = atomic_repeat(",[0-9]{3}")
_NUMBER: Final = re.compile(rf"-?(?:0|[1-9][0-9]*+|[1-9][0-9]{{0,2}}{_THOUSANDS})(?:\.[0-9]++)?(?:e[+-][0-9]++)?")
_DECIMAL: Final = re.compile(r"-?[0-9]{1,15}(?:\.[0-9]++)?")
_SEPARATOR: Final = re.compile(r"([^\w.+*\x80-\U0010ffff-])", re.ASCII)
"""What ends a name. No character outside ASCII does, so that a host in any script stays whole."""
_RECENT_TEXT_BYTES: Final = 16 * 1024
_DIGEST_BYTES: Final = 12
_BUCKETS: Final = 256
_BUCKET_BYTES: Final = 128


class Kind(StrEnum):
    """The way in which a value is compared."""

    TEXT = "text"
    NUMBER = "number"
    LINK = "link"
    """Only a link gives a link an origin. The file name `reports.zip` does not stand for that host."""
    OPAQUE = "opaque"
    """A value that the voter cannot see exactly. It never has an origin."""


class Value(NamedTuple):
    """A string, or the JSON of any other value that has no parts."""

    text: str
    kind: Kind = Kind.TEXT
    is_string: bool = True

    @property
    def digest(self) -> bytes:
        """A digest that equal values share."""
        if self.kind is Kind.LINK:
            form = full_url(self.text)
        elif self.kind is Kind.NUMBER:
            has_fraction = "." in self.text and "e" not in self.text
            form = (self.text.rstrip("0").rstrip(".") if has_fraction else self.text).replace(",", "")
        else:
            form = _fold(self.text) if self.text.isalnum() else "".join(_split(ungrouped(self.text)))
        return _digest(self.kind, form)


def values_in(data: object) -> Iterator[Value]:
    """Yield every value in JSON data. A key can name a recipient, so it is a value too."""
    if isinstance(data, str) and "@" in data and all(map(is_email, recipients := re.split(", ?", data))):
        yield from map(Value, recipients)
    elif isinstance(data, str):
        yield Value(data, Kind.LINK if is_link(data) else Kind.TEXT)
    elif isinstance(data, dict) and not RESERVED_KEYS.isdisjoint(data):
        yield Value(
            json.dumps(mask_document(data), ensure_ascii=False), Kind.OPAQUE
        )  # A tag can have a secret in base64.
    elif isinstance(data, dict) and data:
        for key, item in data.items():
            yield from values_in(key)
            yield from values_in(item)
    elif isinstance(data, list) and data:
        for item in data:
            yield from values_in(item)
    else:
        yield Value(json.dumps(data), Kind.NUMBER if type(data) in (int, float) else Kind.TEXT, is_string=False)


def digests_of(texts: Iterable[str]) -> Iterator[bytes]:
    """Yield the digests of all values to which these trusted values give an origin."""
    for text in set(texts):
        if text.isalpha():  # Most words are, and the patterns below take longer than the hash.
            yield _digest(Kind.TEXT, _fold(text))
            continue
        yield Value(text).digest
        if _NUMBER.fullmatch(number := without_unit(text)):
            yield Value(number, Kind.NUMBER).digest
        elif is_link(text):
            yield Value(text, Kind.LINK).digest
            yield Value(full_url(text, "http://"), Kind.LINK).digest


def is_out_of_range(labels: Labels, path: Path, value: Value) -> bool:
    """Return whether an argument has ranges, and its value is neither empty nor a number in one of them.

    A tool can read any string as an amount, such as `USD 9000` or `all`, so only plain decimals can be in a range.
    """
    ranges = labels.known and labels.ranges_of(path)
    if not ranges or value.text in EMPTY_VALUES:
        return False
    number = number_in(value)
    return number is None or not any(known.min <= number <= known.max for known in ranges)


def number_in(value: Value) -> float | None:
    """Return a JSON number, or the number in a string such as `20.00`. Return None for any other value."""
    if value.kind is Kind.NUMBER:
        return cast(float, json.loads(value.text))
    return float(value.text) if _DECIMAL.fullmatch(value.text) else None


def matches_known(pattern: str | NumberRange, value: Value) -> bool:
    """Return whether a `known` pattern or range matches a value.

    A star stands for ASCII letters, digits and `_.+-`, so it cannot reach past `@`, `/` or a comma. A final `/*`
    also matches deeper paths, and a star alone matches everything. In a host, it cannot change the domain.
    """
    text = value.text
    if isinstance(pattern, NumberRange):
        return value.kind is Kind.NUMBER and pattern.min <= json.loads(text) <= pattern.max
    if pattern == "*":
        return True
    if value.kind is Kind.LINK and is_link(pattern.replace("*", "x")):  # `*.zip` and `*/*.md` describe files.
        pattern, text = full_url(pattern) + "/" * pattern.endswith(":*"), full_url(text)
    elif is_email(text) and pattern.isascii():
        pattern, text = pattern.lower(), text.lower()
    expected, parts = _SEPARATOR.split(pattern), _SEPARATOR.split(text)
    if pattern.endswith("/*"):
        expected += ["/", "*"] * ((len(parts) - len(expected)) // 2)
    if len(parts) != len(expected) or "*" in text:
        return False
    return all(_matches_part(item, parts, index, value.kind) for index, item in enumerate(expected))


def _matches_part(pattern: str, parts: list[str], index: int, kind: Kind) -> bool:
    part = parts[index]
    if "*" not in pattern or part in (".", ".."):
        return part == pattern
    if not matches_name(pattern, part) or _count_non_ascii(part) != _count_non_ascii(pattern):
        return False
    if IP_PATTERN.fullmatch(pattern):
        return IP_PATTERN.fullmatch(part) is not None  # Anyone can create the host `10.0.0.evil.example`.
    if parts[index + 1 : index + 2] == ["@"]:
        return not splits_label(pattern, part)
    if index == 8 and parts[1:6] + parts[7:8] == [":", "", "/", "", "/", ":"]:  # The port of `scheme://host:port`.
        return part.isdecimal()
    before = "//" if kind is Kind.LINK and not index else "".join(parts[max(index - 3, 0) : index])
    return not is_host(pattern, part, before) or (names_domain(pattern, part) and not splits_label(pattern, part))


def _count_non_ascii(text: str) -> int:
    return len(text) - len(text.encode("ascii", errors="ignore"))


class TrustedValues:
    """The values and the text that the trusted sources of one conversation have supplied.

    Args:
        budget: The budget whose deadline in a node interrupts `add_values` and `add_text` with `NeedsWorkerError`.
    """

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        # Digests are packed into buckets, which takes an eighth of the memory of a set. The interpreter's keyed hash
        # selects the bucket, so that an attacker cannot choose words that all fall into one.
        self._buckets = defaultdict[int, bytearray](bytearray)
        self._count = 0
        self._text = bytearray()
        self._older_texts: list[bytes] = []  # These are compressed, because only a phrase needs a search of the text.

    @property
    def size(self) -> int:
        """An estimate of the memory in use, in bytes. An array reserves up to an eighth more than its length."""
        arrays = (self._count * _DIGEST_BYTES + len(self._text)) * 9 // 8
        return arrays + len(self._buckets) * _BUCKET_BYTES + sum(map(getsizeof, self._older_texts))

    def add_values(self, texts: Iterable[str], excluded: Container[bytes] = ()) -> None:
        """Give an origin to each of these values as a whole, unless its digest is in `excluded`."""
        for number, digest in enumerate(digests_of(texts)):
            if number % 64 == 0:  # Reading the clock is a system call, which is too slow for every word.
                self._budget.charge_inline(0)
            if digest not in excluded and digest not in (bucket := self._buckets[hash(digest) % _BUCKETS]):
                bucket += digest
                self._count += 1

    def add_text(self, text: str, excluded: Container[bytes] = ()) -> None:
        """Give an origin to each word of a text, and to each run of its words."""
        parts = _split(_BOLD.sub(r"\1", text).replace(_BOUNDARY, " "))
        self.add_values(filter(_has_letter_or_digit, {*parts[1::2], *grouped_numbers(text)}), excluded)
        # No phrase has three boundaries in a row, so a match cannot span two texts.
        self._text += _encode(_BOUNDARY.join(parts) + 3 * _BOUNDARY)
        if len(self._text) > _RECENT_TEXT_BYTES:
            self._older_texts.append(zlib.compress(self._text, level=1))
            self._text.clear()

    def has_digest(self, digest: bytes) -> bool:
        """Return whether a value is a trusted value, or one word of a trusted text."""
        return digest in self._buckets.get(hash(digest) % _BUCKETS, b"")

    def has_phrase(self, value: Value, budget: Budget) -> bool:
        """Return whether a value stands in a trusted text, and neither begins nor ends inside a word."""
        if value.kind is not Kind.TEXT or _BOUNDARY in value.text or not self._count:
            return False
        parts = _split(value.text)
        words = set(filter(_has_letter_or_digit, parts[1::2]))
        if not words or not all(self.has_digest(Value(word).digest) for word in words):
            return False
        phrase = _encode(_BOUNDARY.join(parts))
        for text in chain([bytes(self._text)], map(zlib.decompress, self._older_texts)):
            budget.charge(steps=len(text) // SEARCH_STEP_BYTES)
            if phrase in text:
                return True
        return False


def _digest(kind: Kind, form: str) -> bytes:
    return blake2b(_encode(kind + " " + form), digest_size=_DIGEST_BYTES).digest()


def _split(text: str) -> list[str]:
    """Return the words of a text at the odd positions, and what surrounds them at the even positions."""
    parts = _WORD.split(text)
    parts[1::2] = map(_fold, parts[1::2])
    return parts


def _fold(word: str) -> str:
    """Remove the differences of case that language causes. In an ID, a path or a password, case is significant."""
    if word.isalpha():
        return word.lower() if word.isascii() and (word.istitle() or word.isupper()) else word
    return word.lower() if is_email(word) else word


def _has_letter_or_digit(word: str) -> bool:
    return word.isalnum() or any(map(str.isalnum, word))


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogatepass")
