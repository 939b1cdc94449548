r"""Quoting of untrusted strings, so that two different strings never look the same.

An approver must be able to tell an address from a look-alike with one Cyrillic letter, and must still be able to read
a message in Russian. `quote` therefore escapes a character only where it could mislead.

A quoted string is a JSON string with two additions:

* `␣` stands for a space at either end of the string or next to another space.
* A left-to-right mark (U+200E) surrounds each run of right-to-left words, so that the run cannot reorder its neighbors.

Letters of the scripts in everyday use stay readable. Everything that is invisible, that Unicode normalization would
change, or that could pass for another script's letter is escaped (`\u0430`). The rules follow the identifier profile
and the mixed-script detection of Unicode Technical Standard 39.
"""

from __future__ import annotations

import json
import re
import unicodedata
from collections.abc import Iterator
from functools import lru_cache
from itertools import groupby
from typing import Final

VISIBLE_SPACE: Final = "\N{OPEN BOX}"
LEFT_TO_RIGHT_MARK: Final = "\N{LEFT-TO-RIGHT MARK}"

_LATIN: Final = "LATIN"
_HAN: Final = "CJK"

_SCRIPT_RANGES: Final = {
    _LATIN: "A-Za-zßæøœðþłđ\u0131ħəÆØŒÞŁĐĦƏ",  # `_script` adds the letters with accents.
    "GREEK": "\u0386\u0388-\u03ce",
    "CYRILLIC": "\u0400-\u045f\u0490-\u0493\u049a\u049b\u04a2\u04a3\u04ae-\u04b3\u04d8\u04d9\u04e8\u04e9",
    "ARMENIAN": "\u0531-\u0556\u0561-\u0586",
    "HEBREW": "\u05b0-\u05bc\u05c1\u05c2\u05d0-\u05ea",
    "ARABIC": "\u0621-\u063a\u0641-\u0652"
    "\u0679\u067e\u0686\u0688\u0691\u0698\u06a9\u06af\u06ba\u06be\u06c1\u06cc\u06d2",
    "DEVANAGARI": "\u0901-\u094d",
    "BENGALI": "\u0981-\u09ce",
    "GURMUKHI": "\u0a02-\u0a71",
    "GUJARATI": "\u0a81-\u0acd",
    "ORIYA": "\u0b01-\u0b4d",
    "TAMIL": "\u0b83-\u0bcd",
    "TELUGU": "\u0c01-\u0c4d",
    "KANNADA": "\u0c82-\u0ccd",
    "MALAYALAM": "\u0d02-\u0d4d\u0d7a-\u0d7f",
    "SINHALA": "\u0d82-\u0ddf",
    # The vowel AM normalizes to two characters. The first of them (U+0E4D, U+0ECD) is left out, so nothing collides.
    "THAI": "\u0e01-\u0e3a\u0e40-\u0e4c",
    "LAO": "\u0e81-\u0ecc",
    "MYANMAR": "\u1000-\u103f",
    "GEORGIAN": "\u10d0-\u10f0",
    "ETHIOPIC": "\u1200-\u135a",
    "KHMER": "\u1780-\u17b3\u17b6-\u17d2",
    _HAN: "\u3005\u3041-\u3096\u30a1-\u30fa\u30fc\u3400-\u4dbf\u4e00-\u9fff",
    "HANGUL": "\uac00-\ud7a3",
}
_SCRIPT: Final = re.compile("|".join(f"(?P<{name}>[{ranges}])" for name, ranges in _SCRIPT_RANGES.items()))

_DISTINCT_SCRIPTS: Final = frozenset({_HAN, "HANGUL", "THAI", "LAO", "KHMER"})
"""The scripts that ordinary text joins to Latin words without a space. Their letters do not resemble Latin letters."""

_IDENTICAL: Final = frozenset(
    "aceijopsxyABCEHIJKMNOPSTXYZèëïóÈËÏəƏ"
    "\u0430\u0435\u043e\u0440\u0441\u0443\u0445\u0450\u0451\u0455\u0456\u0457\u0458\u04af\u04d9"  # Cyrillic
    "\u0400\u0401\u0405\u0406\u0407\u0408\u0410\u0412\u0415\u0417\u041a\u041c\u041d\u041e\u0420\u0421\u0422\u0423\u0425"
    "\u04ae\u04d8"
    "\u0391\u0392\u0393\u0395\u0396\u0397\u0398\u0399\u039a\u039c\u039d\u039f\u03a0\u03a1\u03a4\u03a5"  # Greek
    "\u03a6\u03a7\u03aa\u03b9\u03ba\u03bd\u03bf\u03c0\u03c1\u03c5\u03c6\u03c7\u03cc"
    "\u053c\u054d\u054f\u0555\u0566\u0570\u0578\u057d\u0581\u0585"  # Armenian
    "\u05d5\u05d9\u05df\u05e1\u0627\u0647\u06be\u06c1"  # Hebrew and Arabic
    "\u0b20\u0d20\u101d\u1200\u12d0"  # letters that are a plain circle or a U
)
"""The letters that have a twin in another script, or among the digits. They do not reveal which script a word is in."""

_SIMILAR: Final = frozenset(
    "\u0413\u041f\u0424\u0444\u04e8"  # These have Greek twins, which are in `_IDENTICAL`.
    "\u0431\u0432\u0433\u043a\u043c\u043d\u043f\u0442\u044c\u03b1\u03b3\u03b5\u03b7\u03c4\u03c9"
)
"""The Cyrillic and Greek letters that reveal their script only if no other script is in question."""

_SYMBOLS: Final = frozenset("€£¥₹₩§°±«»¿¡。、「」『』【】")
_FULLWIDTH: Final = frozenset("\uff01\uff08\uff09\uff0c\uff1a\uff1b\uff1f")
"""The punctuation of Chinese and Japanese text that normalizes to ASCII."""
_PUNCTUATION: Final = {
    _HAN: _FULLWIDTH,
    "ARABIC": frozenset("\u060c\u061f"),
    "DEVANAGARI": frozenset("\u0964"),
    "BENGALI": frozenset("\u0964"),
}
"""The punctuation that is shown only directly after a letter of its script."""
_HALFWIDTH: Final = frozenset(unicodedata.normalize("NFKC", char) for char in _FULLWIDTH)

_MAX_MARKS: Final = 3
"""The maximum number of combining marks on one letter."""

_LOOSE_SPACE: Final = re.compile(r"\A | \Z|(?<= ) | (?= )")
_DOUBLED_QUOTE: Final = re.compile(r"(?<=['`])['`]")
_ADDRESS: Final = re.compile(r"[A-Za-z@/]|\.\w")
_RIGHT_TO_LEFT_RUN: Final = re.compile("[\u0590-\u06ff]+(?: [\u0590-\u06ff]+)*")
_CHAT_MARKUP: Final = re.compile(r"[\"\\*~`|&\[]|(?<![^\W_])_|_(?![^\W_])|:(?=[\w+-]+:)")
"""The characters that a chat service could consume as Markdown, as an HTML entity or as an emoji code."""


def quote(text: str, *, chat: bool = False) -> str:
    """Return a string in double quotes, in a form that differs visibly from that of every other string.

    Args:
        text: Any string.
        chat: Whether to also escape the characters that chat services treat as formatting.
    """
    if text.isascii():
        pieces = [_ASCII[char] for char in text]
    else:
        pieces = [_ASCII.get(char, char) if is_shown else _escape(char) for char, is_shown in _visibility(text)]
    for match in _LOOSE_SPACE.finditer(text):
        pieces[match.start()] = VISIBLE_SPACE
    for pattern in (_DOUBLED_QUOTE, _CHAT_MARKUP) if chat else (_DOUBLED_QUOTE,):
        for match in pattern.finditer(text):
            pieces[match.start()] = _escape(match[0])
    return '"' + _RIGHT_TO_LEFT_RUN.sub(rf"{LEFT_TO_RIGHT_MARK}\g<0>{LEFT_TO_RIGHT_MARK}", "".join(pieces)) + '"'


def _escape(char: str) -> str:
    code = ord(char)
    # A surrogate pair would look the same as two lone surrogates.
    return f"\\u{code:04x}" if code <= 0xFFFF else f"\\U{code:08x}"


_ASCII: Final = {chr(code): json.dumps(chr(code))[1:-1] for code in range(0x7F)} | {"\x7f": _escape("\x7f")}


@lru_cache(maxsize=8192)
def _script(char: str) -> str:
    """Return the script of a letter or combining mark that can be shown, or an empty string."""
    if unicodedata.category(char)[0] not in "LM":
        return ""
    if match := _SCRIPT.match(char):
        return match.lastgroup or ""
    base = unicodedata.normalize("NFD", char)[0]
    return _LATIN if base.isascii() and unicodedata.is_normalized("NFKC", char) else ""


def _visibility(text: str) -> Iterator[tuple[str, bool]]:
    """Yield each character of a string, and whether it can be shown as it is."""
    sole_script = _sole_script(text)
    previous = ""  # The script of the previous character, if that character is a letter that is shown.
    for kind, group in groupby(text, _word_kind):
        word = "".join(group)
        if not kind:
            for char in word:
                yield char, _is_shown_symbol(char, previous)
                previous = ""
            continue
        script = kind if kind in _DISTINCT_SCRIPTS else sole_script or _word_script(word)
        for char, is_shown in _letters(word, script):
            yield char, is_shown
            previous = script if is_shown else ""


def _word_kind(char: str) -> str:
    """Return a key that is equal for the characters of one word, and empty for the characters between words."""
    script = _script(char)
    return script if not script or script in _DISTINCT_SCRIPTS else "alphabet"


def _sole_script(text: str) -> str:
    """Return the only alphabet that a reader would recognize in a string, or an empty string if there is no such one.

    A reader takes every ambiguous letter of the string for a letter of that alphabet.
    """
    letters = set(text) - _IDENTICAL
    if _ADDRESS.search(text):
        letters -= _SIMILAR
    scripts = {_script(char) for char in letters if char.isalpha()} - _DISTINCT_SCRIPTS - {""}
    return scripts.pop() if len(scripts) == 1 else ""


def _word_script(word: str) -> str:
    """Return the alphabet that a reader would recognize in a word. The default is Latin."""
    scripts = [_script(char) for char in word if char.isalpha() and char not in _IDENTICAL and char not in _SIMILAR]
    return scripts[0] if scripts and _LATIN not in scripts else _LATIN


def _letters(word: str, script: str) -> Iterator[tuple[str, bool]]:
    """Yield each character of a word, and whether it is a letter of `script` or a well-formed mark on such a letter."""
    cluster = ""  # The last letter and its marks, if they are shown.
    for char in word:
        is_mark = unicodedata.category(char)[0] == "M"
        is_shown = _script(char) == script and (not is_mark or _can_attach(cluster, char))
        is_shown = is_shown and unicodedata.is_normalized("NFC", char)
        extended = cluster + char if is_mark else char
        cluster = extended if is_shown else ""
        yield char, is_shown


def _can_attach(cluster: str, mark: str) -> bool:
    # A repeated mark is drawn over itself, and marks in another order or in another composition look the same.
    return 0 < len(cluster) <= _MAX_MARKS and mark not in cluster and unicodedata.is_normalized("NFC", cluster + mark)


def _is_shown_symbol(char: str, previous_script: str) -> bool:
    if char.isascii():
        return previous_script != _HAN or char not in _HALFWIDTH  # There, it would look like the fullwidth form.
    return char in _SYMBOLS or char in _PUNCTUATION.get(previous_script, ())
