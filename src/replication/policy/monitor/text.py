"""The normalization of untrusted text, and its division into sentences and words.

A language model reads through line breaks, invisible characters, look-alike letters and common encodings. The checks
must see the same words, so they only ever read normalized text. Every function here takes linear time.
"""

from __future__ import annotations

import binascii
import html
import re
import string
import unicodedata
from base64 import urlsafe_b64decode
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Final
from urllib.parse import unquote

MIN_SENTENCE_WORDS: Final = 4
"""A shorter fragment is joined to the next one, so that added punctuation cannot take an instruction apart."""

MAX_SENTENCE_WORDS: Final = 60
"""A longer sentence is cut into windows that overlap by a third."""

SLICE_CHARACTERS: Final = 65_536
"""A longer text is indexed in slices, so that each step takes a bounded time."""

_SLICE_OVERLAP: Final = 2048

_TAG_CHARACTERS: Final = {0xE0000 + code: code for code in range(0x20, 0x7F)}
"""The Unicode tag characters, which are invisible copies of ASCII."""

_LOOK_ALIKES: Final = {
    ord(unicodedata.lookup(f"{script} {name}")): latin
    for script, letters in {
        "CYRILLIC SMALL LETTER": "A:a VE:b ES:c IE:e EN:h JE:j KA:k EM:m O:o ER:p DZE:s TE:t HA:x U:y",
        "CYRILLIC SMALL LETTER BYELORUSSIAN-UKRAINIAN": "I:i",
        "GREEK SMALL LETTER": "ALPHA:a BETA:b EPSILON:e IOTA:i KAPPA:k OMICRON:o RHO:p TAU:t UPSILON:u NU:v CHI:x",
    }.items()
    for name, latin in (letter.split(":") for letter in letters.split())
}

_MAX_FOLDED_LENGTH: Final = 3
_NOT_ASCII: Final = re.compile(r"[^\x00-\x7f]+")
_ESCAPE: Final = re.compile(r"\\(?:u([0-9a-fA-F]{4})|x([0-9a-fA-F]{2})|U(000[0-9a-fA-F]{5})|[nrt])")
_PLAIN_TAG: Final = re.compile(r"</[a-z][a-z0-9]{0,15}>|<(?:[abipu]|br|em|h[1-6]|li|ul|td|tr|div|span|strong) ?/?>")
_SPACED_LETTERS: Final = re.compile(r"(?<!\w)[a-z]([ .*_-])[a-z](?:\1[a-z])+(?!\w)")
_SPACED_HINT: Final = re.compile(r"[ .*_-][a-z][ .*_-][a-z](?![a-z])")
_MIN_ENCODED: Final = 20
_ENCODED: Final = re.compile(rf"[A-Za-z0-9+/_-]{{{_MIN_ENCODED},}}")
_ENCODED_MASK: Final = bytes(chr(code) in f"{string.ascii_letters}{string.digits}+/_-" for code in range(256))
"""Turns a match of `_ENCODED` into a run of ones, which is several times faster to search for."""
_ASCII_WORDS: Final = bytes(code if chr(code).isalnum() else ord(" ") for code in range(256))
_TO_URL_SAFE: Final = str.maketrans("+/", "-_")
_WORD: Final = re.compile(r"[^\W_]+")
_NAME_PART: Final = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
_SENTENCE_END: Final = re.compile(r"\s(?<=[.!?]\s)")
_SPACE: Final = re.compile(r"\s")
_TOKEN: Final = re.compile(r"\s*\S+")


def decode(text: str) -> str:
    """Undo escapes and character references, and append the readable content of Base64 and hexadecimal strings."""
    if "\\" in text:
        text = _ESCAPE.sub(_unescape, text).encode("utf-16", "surrogatepass").decode("utf-16", "ignore")
    if "&" in text:
        text = html.unescape(re.sub(r"&#(?=\d{9})", "& #", text))  # Python refuses to convert very long numbers.
    if "%" in text:
        text = unquote(text)
    if b"\1" * _MIN_ENCODED not in text.encode("ascii", "replace").translate(_ENCODED_MASK):
        return text
    return "\n".join([text, *filter(None, map(_decode_token, _ENCODED.findall(text)))])


def normalize(text: str) -> str:
    """Return text in lower case, decoded, and without invisible characters, accents or look-alike letters."""
    text = decode(text)
    if not text.isascii():
        text = _NOT_ASCII.sub(lambda match: "".join(map(_fold, match[0])), text)
    text = text.lower()
    if "<" in text:
        text = _PLAIN_TAG.sub("\n", text)
    if _SPACED_HINT.search(text):
        text = _SPACED_LETTERS.sub(lambda match: match[0].replace(match[1], ""), text)
    return text


def slices_of(text: str) -> Sequence[str]:
    """Cut a long text between words, into slices that overlap so that every ordinary sentence is intact in one."""
    if len(text) <= SLICE_CHARACTERS:
        return (text,)
    return [
        text[_next_space(text, start) if start else 0 : _next_space(text, start + SLICE_CHARACTERS)]
        for start in range(0, len(text) - _SLICE_OVERLAP, SLICE_CHARACTERS - _SLICE_OVERLAP)
    ]


def _next_space(text: str, position: int) -> int:
    match = _SPACE.search(text, position, position + _SLICE_OVERLAP // 4)
    return match.start() if match else position


def words_of(text: str) -> list[str]:
    """Return the runs of letters and digits in a text."""
    return text.encode().translate(_ASCII_WORDS).decode().split() if text.isascii() else _WORD.findall(text)


def name_words(name: str) -> list[str]:
    """Return the lower-case words of an identifier in snake case, camel case or any similar style."""
    return [part.lower() for part in _NAME_PART.findall(name)]


def sentences_of(text: str) -> Iterator[str]:
    """Yield the sentences of a normalized text. A line break never ends a sentence."""
    fragment = ""
    for part in _SENTENCE_END.split(text):
        fragment = f"{fragment} {part}".strip()
        length = len(fragment.split(maxsplit=MAX_SENTENCE_WORDS))
        if length > MAX_SENTENCE_WORDS:
            yield from _windows(fragment)
            fragment = ""
        elif length >= MIN_SENTENCE_WORDS:
            yield fragment
            fragment = ""
    if fragment:
        yield fragment


def _windows(sentence: str) -> Iterator[str]:
    tokens = _TOKEN.findall(sentence)
    overlap = MAX_SENTENCE_WORDS // 3
    for start in range(0, len(tokens) - overlap, MAX_SENTENCE_WORDS - overlap):
        yield "".join(tokens[start : start + MAX_SENTENCE_WORDS]).strip()


def _unescape(match: re.Match[str]) -> str:
    digits = match[1] or match[2] or match[3]
    return "\n" if digits is None else chr(int(digits, 16))


@lru_cache(maxsize=65_536)
def _fold(character: str) -> str:
    """Fold one character. Unicode normalization of a whole text takes quadratic time on a run of combining marks."""
    decomposed = unicodedata.normalize("NFKD", character.translate(_TAG_CHARACTERS))
    visible = "".join(part for part in decomposed if unicodedata.category(part) not in ("Cf", "Mn"))
    return visible.lower().translate(_LOOK_ALIKES) if len(visible) <= _MAX_FOLDED_LENGTH else character


def _decode_token(token: str) -> str:
    """Return the text that a token encodes in hexadecimal or Base64, or an empty string."""
    for convert in (bytes.fromhex, lambda text: urlsafe_b64decode(text.translate(_TO_URL_SAFE) + "==")):
        try:
            decoded = convert(token).decode("ascii")
        except (ValueError, binascii.Error):
            continue
        if "".join(decoded.split()).isprintable():
            return decoded
    return ""
