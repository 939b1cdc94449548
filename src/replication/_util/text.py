"""Turns the bytes of a file that a user supplies into text. No other module chooses an encoding for such a file.

Editors and shells on Windows write UTF-8 or UTF-16 with a byte order mark, which `json.detect_encoding` recognizes.
Everything else is read as UTF-8, or refused: a legacy code page cannot be told from another, and a wrong guess would
change a name in a rule.
"""

from __future__ import annotations

import codecs
import io
import json
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from importlib.util import decode_source
from typing import IO, Final, cast

from replication._util.errors import UnreadableFileError
from replication.errors import ReplicationError

MARK_TRUNCATION: Final = "replication.mark_truncation"
"""The error handler that ends a text with U+FFFD if its last character is cut off. A parser then finds it truncated."""


def _mark_truncation(error: UnicodeError) -> tuple[str, int]:
    if isinstance(error, UnicodeDecodeError) and error.reason in ("unexpected end of data", "truncated data"):
        return "\N{REPLACEMENT CHARACTER}", error.end
    raise error


codecs.register_error(MARK_TRUNCATION, _mark_truncation)


def decode_text(raw: bytes, origin: object, error_class: type[ReplicationError], errors: str = "strict") -> str:
    """Return the text of the file `origin` without a byte order mark, or raise `error_class` for its encoding."""
    try:
        return raw.decode(json.detect_encoding(raw), errors)
    except UnicodeDecodeError as error:
        raise error_class(_refusal(origin, error, 0)) from error


def decode_python(raw: bytes, origin: object, error_class: type[ReplicationError]) -> str:
    """Return the text of a Python module, which may also declare its encoding (PEP 263). Its lines end with LF."""
    with suppress(SyntaxError, UnicodeError, LookupError):  # `decode_text` gives the reason.
        if json.detect_encoding(raw) == "utf-8":
            return decode_source(raw)
    return io.StringIO(decode_text(raw, origin, error_class), newline=None).read()


def text_lines(
    stream: IO[bytes], limit: int, origin: object, error_class: type[ReplicationError] = UnreadableFileError
) -> Iterator[tuple[int, bytes]]:
    """Yield the number and the UTF-8 of each line of an open file that is not blank. The file stays open.

    A line of more than `limit` characters is yielded in several parts.
    """
    buffer = io.BufferedReader(cast("io.RawIOBase", stream))  # It waits for the first bytes of a slow pipe.
    text = io.TextIOWrapper(buffer, json.detect_encoding(buffer.peek(4)), MARK_TRUNCATION)
    number = 0
    try:
        for number, line in enumerate(map(str.encode, iter(partial(text.readline, limit), "")), 1):
            if trim(line):
                yield number, line
    except UnicodeError as error:
        raise error_class(_refusal(origin, error, number)) from error
    finally:
        with suppress(ValueError):  # The caller has closed the file.
            text.detach().detach()


def is_utf8(start: bytes) -> bool:
    """Return whether a file that starts with these four bytes is read as UTF-8."""
    return json.detect_encoding(start).startswith("utf-8")


def trim(utf8: bytes) -> bytes:
    """Return a line or a document without the blanks around it, and without the mark that starts each joined file."""
    return utf8.removeprefix(codecs.BOM_UTF8).strip()


def _refusal(origin: object, error: UnicodeError, earlier_lines: int) -> str:
    before = error.object[: error.start] if isinstance(error, UnicodeDecodeError) else b""
    line = earlier_lines + before.count(b"\n") + 1
    return f"{origin} is not UTF-8 text (line {line}). Save it as UTF-8."
