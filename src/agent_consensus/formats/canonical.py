"""Canonical JSON (RFC 8785), which gives each value exactly one encoding and so the same hash on every node.

For most values msgspec produces the same bytes, much faster. The `rfc8785` package handles the rest: integral floats,
floats in certain ranges, keys beyond U+FFFF, and subclasses.
"""

from __future__ import annotations

import json
from typing import Any, Final

import msgspec
import rfc8785

from agent_consensus.errors import CanonicalJSONError

MAX_INTEGER: Final = 2**53 - 1
"""The largest integer that every JSON parser represents exactly (RFC 8785, section 3.2.2.3)."""

MAX_DEPTH: Final = 64
"""The maximum nesting depth of a JSON value.

The limit is fixed because Python's recursion limit depends on the caller's stack, and all nodes must accept the same
values.
"""


_LONGEST_DOUBLE: Final = 22  # digits and a sign; from 1e21 on doubles are written with an exponent
_CONTAINERS: Final = (dict, list, tuple)
_PLAIN_FLOAT_MIN: Final = 1e-5
_PLAIN_FLOAT_MAX: Final = 1e16
"""The end of the range in which msgspec and RFC 8785 both write a float without an exponent."""

_TINY_FLOAT_MAX: Final = 1e-6
"""The magnitude below which msgspec and RFC 8785 both write a float with an exponent."""

_FIRST_BYTE_BEYOND_FFFF: Final = 0xF0
"""The lowest first byte of a UTF-8 character beyond U+FFFF.

RFC 8785 sorts keys by UTF-16 code units and msgspec by code points. The two orders agree up to U+FFFF.
"""

encode_sorted: Final = msgspec.json.Encoder(order="sorted").encode


def canonical_json(value: object, max_depth: int = MAX_DEPTH) -> bytes:
    """Return the RFC 8785 encoding of `value` as UTF-8.

    `value` is built from dict (string keys), list, tuple, str, int, float, bool and None.

    Raises `CanonicalJSONError` for any other type, NaN and infinities, integers beyond ±(2**53 - 1), strings with lone
    surrogates, and nesting deeper than `max_depth` (which includes containers that hold themselves).
    """
    try:
        if _is_plain(value if isinstance(value, _CONTAINERS) else (value,), max_depth):
            encoded = encode_sorted(value)
            if encoded.isascii() or max(encoded) < _FIRST_BYTE_BEYOND_FFFF:
                return encoded
        return rfc8785.dumps(value)  # type: ignore[arg-type]  # checks the type itself, at run time
    except CanonicalJSONError:
        raise
    except (TypeError, ValueError) as error:
        raise CanonicalJSONError(f"No canonical JSON form (RFC 8785): {error}") from error


def parse_canonical(raw: bytes, max_depth: int = MAX_DEPTH) -> Any:
    """Decode canonical JSON.

    JSON numbers are doubles: an integer beyond 2**53 - 1 is read as a float, and must be written in that float's
    canonical form.

    Raises:
        CanonicalJSONError: `raw` is not exactly the canonical encoding of its value.
    """
    try:
        value = msgspec.json.decode(raw)
        if canonical_json(value, max_depth) == raw:
            return value
    except (msgspec.DecodeError, CanonicalJSONError, RecursionError):
        pass  # a large integer or invalid input; the slow path below distinguishes them
    try:
        value = json.loads(raw.decode("utf-8"), parse_int=read_integer)
        canonical = canonical_json(value, max_depth)
    except RecursionError:
        raise CanonicalJSONError("nested too deeply") from None
    except ValueError as error:
        raise CanonicalJSONError(str(error)) from error
    if canonical != raw:
        raise CanonicalJSONError("the keys are not sorted, or there is extra white space")
    return value


def read_integer(text: str) -> int | float:
    """Parse a JSON integer.

    Beyond 2**53 - 1, the result is a float if `text` is that float's canonical form. Otherwise it stays an int, which
    `canonical_json` rejects.
    """
    value = int(text)
    if abs(value) > MAX_INTEGER and len(text) <= _LONGEST_DOUBLE and canonical_json(float(text)) == text.encode():
        return float(text)
    return value


def _is_plain(container: Any, depth: int) -> bool:
    """Return whether msgspec's JSON encoding of the values in a container would conform to RFC 8785.

    Only exact types qualify, because msgspec also encodes non-JSON types such as bytes. The function visits every
    value, so that the depth is checked for both encoders.
    """
    if depth <= 0:
        raise CanonicalJSONError("nested too deeply, or a container that contains itself")
    plain = type(container) in _CONTAINERS
    for child in container.values() if isinstance(container, dict) else container:
        kind = type(child)
        if kind is str or child is None or kind is bool:
            continue
        if kind is int:
            plain = plain and -MAX_INTEGER <= child <= MAX_INTEGER
        elif kind is float:
            size = abs(child)
            is_usual = _PLAIN_FLOAT_MIN <= size < _PLAIN_FLOAT_MAX and not child.is_integer()
            plain = plain and (is_usual or 0 < size < _TINY_FLOAT_MAX)
        else:
            plain = isinstance(child, _CONTAINERS) and _is_plain(child, depth - 1) and plain
    return plain


def is_text(value: object) -> bool:
    """Return whether `value` is a string that can be encoded as UTF-8 (no lone surrogates)."""
    if not isinstance(value, str):
        return False
    try:
        value.encode("utf-8")
    except UnicodeEncodeError:
        return False
    return True
