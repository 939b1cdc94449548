"""Escaping of untrusted text for terminals, logs and reports.

Targets, reasons, evidence, peer messages and the errors that quote them can contain terminal control sequences, or
imitate this program's output. Escape text where it is printed, never where it is stored or compared.

The set of printable characters depends on the Unicode tables of the Python version, so no signed, ordered or stored
data may depend on this module.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable
from typing import Final

RESULT_MARKER: Final = "\N{BLACK SQUARE}"
"""The prefix of an output line that states a result. It is escaped in all other text, so it cannot be forged."""

_UNUSUAL: Final = re.compile(r"[^ -\[\]-~]+")
"""A run of characters that may need escaping: backslashes, and any character that is not printable ASCII."""

_UNUSUAL_IN_JSON: Final = re.compile(r"[^\n -~]+")
"""A run of characters that may need escaping in JSON, where newlines and backslashes are already part of the syntax."""

_ALWAYS_ESCAPED: Final = re.compile(
    f"[{RESULT_MARKER}\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180d\u180f\u2800\u3164\ufe00-\ufe0f\uffa0\U000e0100-\U000e01ef]"
)
"""`RESULT_MARKER`, and the invisible characters that Python considers printable."""


class Escaped(str):
    """Text that is already unambiguous and safe to print, and that `printable` therefore returns unchanged.

    String operations return a plain string, which is escaped again. Use `concat` to keep the escaping.
    """

    __slots__ = ()

    def __str__(self) -> str:
        return self


def concat(*parts: str) -> Escaped:
    """Join pieces of text, and escape each piece that is not escaped yet."""
    return Escaped("".join(map(printable, parts)))


def printable(text: str) -> str:
    r"""Return `text` as one line, with every invisible or control character escaped.

    The escapes use Python syntax (``\n``, ``\x1b``, ``\u202e``). They cover newlines and other control characters,
    bidirectional marks, whitespace other than the space, zero-width characters, lone surrogates, and combining marks
    that would attach to the preceding text. Backslashes are doubled, so that different texts never look the same. Apply
    this function once, at the point of output.
    """
    if isinstance(text, Escaped):
        return text
    return _UNUSUAL.sub(lambda run: _escaped(run, _as_python), text)


def printable_message(message: str) -> Escaped:
    """Return the message of an error as `printable` does, but leave its backslashes.

    A message has already escaped the values that it quotes, so a backslash in it starts an escape.
    """
    return Escaped("\\".join(map(printable, message.split("\\"))))


def printable_json(text: str) -> str:
    """Replace invisible and control characters in JSON text with JSON escapes, without changing its value.

    Existing newlines and escapes are unchanged.
    """
    return _UNUSUAL_IN_JSON.sub(lambda run: _escaped(run, _as_json), text)


def _escaped(run: re.Match[str], escape: Callable[[str], str]) -> str:
    start = run.start()
    has_base = start > 0 and run.string[start - 1].isalnum()
    pieces = []
    for char in run[0]:
        is_mark = unicodedata.category(char).startswith("M")
        is_visible = (
            char.isprintable() and char != "\\" and not _ALWAYS_ESCAPED.match(char) and (has_base or not is_mark)
        )
        pieces.append(char if is_visible else escape(char))
        has_base = is_visible and (is_mark or char.isalnum())
    return "".join(pieces)


def _as_python(char: str) -> str:
    return char.encode("unicode_escape").decode("ascii")


def _as_json(char: str) -> str:
    units = char.encode("utf-16-be", "surrogatepass")
    return "".join(f"\\u{high:02x}{low:02x}" for high, low in zip(units[::2], units[1::2], strict=True))
