"""Escapes untrusted text for terminals, logs and reports.

Targets, reasons, evidence, peers' messages and errors that quote them may try to control a terminal or imitate this
program's output. Escape text where it is printed, never where it is stored or compared.

What is printable depends on this Python's Unicode tables, so nothing signed, ordered or stored may depend on it.
"""

from __future__ import annotations

import os
import re
import shlex
import unicodedata
from collections.abc import Callable
from typing import Final

OWN_MARK: Final = "\N{BLACK SQUARE}"
"""Starts a line with this program's verdict. It is escaped in all other text, so such lines cannot be forged."""

_UNUSUAL: Final = re.compile(r"[^ -\[\]-~]+")
"""Runs of characters that may need escaping: the backslash, and all but printable ASCII."""

_UNUSUAL_IN_JSON: Final = re.compile(r"[^\n -~]+")
"""A line feed in a JSON text stands between values, never in one; a backslash begins an escape already."""

_NOT_THEIRS: Final = re.compile(
    f"[{OWN_MARK}\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180d\u180f\u2800\u3164\ufe00-\ufe0f\uffa0\U000e0100-\U000e01ef]"
)
"""`OWN_MARK`, and invisible characters that Python counts as printable."""


def printable(text: str) -> str:
    r"""`text` on one line, with an escape for each character that is not seen as itself.

    Escaped, as Python writes them (``\n``, ``\x1b``, ``\u202e``), are line feeds and other controls, marks
    that turn the direction of what follows, blanks other than the space, characters without width, halves of
    surrogate pairs, and accents that would land on the text before. A backslash is doubled, so that no text
    looks like the escape of another. Apply it once, where the text goes out.
    """
    return _UNUSUAL.sub(lambda run: _escaped(run, _as_python), text)


def quoted(path: str | os.PathLike[str]) -> str:
    """A path as a word of a command that approvers copy into a shell."""
    return shlex.quote(os.fspath(path))


def printable_json(text: str) -> str:
    """An equivalent JSON text in which the characters that `printable` escapes are JSON escapes.

    Its line feeds and escapes stay as they are.
    """
    return _UNUSUAL_IN_JSON.sub(lambda run: _escaped(run, _as_json), text)


def _escaped(run: re.Match[str], escape: Callable[[str], str]) -> str:
    start = run.start()
    has_base = start > 0 and run.string[start - 1].isalnum()
    shown = []
    for char in run[0]:
        is_mark = unicodedata.category(char).startswith("M")
        is_seen = char.isprintable() and char != "\\" and not _NOT_THEIRS.match(char) and (has_base or not is_mark)
        shown.append(char if is_seen else escape(char))
        has_base = is_seen and (is_mark or char.isalnum())
    return "".join(shown)


def _as_python(char: str) -> str:
    return char.encode("unicode_escape").decode("ascii")


def _as_json(char: str) -> str:
    units = char.encode("utf-16-be", "surrogatepass")
    return "".join(f"\\u{high:02x}{low:02x}" for high, low in zip(units[::2], units[1::2], strict=True))
