"""The JSON forms of tool arguments that JSON cannot express, and the plain view of them that policies evaluate.

Plain JSON is encoded as itself. Every other value is an object with a reserved key:

| Form | Value |
|---|---|
| `{"$int": "1311223344556677889"}` | An integer beyond ±(2^53 - 1) |
| `{"$float": "inf"}` | `inf`, `-inf`, `nan` or `-0.0` |
| `{"$decimal": "12.50"}` | A decimal number |
| `{"$bytes": "aGk="}` | Bytes, in base64 |
| `{"$text": "7aCA"}` | A string with lone surrogates, as base64 of its generalized UTF-8 |
| `{"$map": [[1, "a"]]}` | A mapping that is ordered, or whose keys are not all strings |
| `{"$class": "shop.Order", "amount": 5}` | An object with attributes. `"$unset"` lists those left at their default |
| `{"$class": "uuid.UUID", "$value": "..."}` | An object that wraps one value, such as an enum member or a tuple |
| `{"$large": {"sha256", "length", "prefix"}}` | The digest of a value that does not fit into a permit request |
| `{"$secret": "..."}` | The scrypt digest of a value whose type marks it as secret |

A key of the caller's that looks like a reserved key gets one more `$`. `replication.permits.values` has the encoder.
"""

from __future__ import annotations

import json
import math
import re
from base64 import b64decode
from collections.abc import Callable
from decimal import Decimal
from typing import Any, Final, NamedTuple

import msgspec

INT: Final = "$int"
FLOAT: Final = "$float"
DECIMAL: Final = "$decimal"
BYTES: Final = "$bytes"
TEXT: Final = "$text"
MAP: Final = "$map"
CLASS: Final = "$class"
VALUE: Final = "$value"
UNSET: Final = "$unset"
LARGE: Final = "$large"
SECRET: Final = "$secret"  # noqa: S105

RESERVED_KEYS: Final = frozenset({INT, FLOAT, DECIMAL, BYTES, TEXT, MAP, CLASS, VALUE, UNSET, LARGE, SECRET})

_LOOKS_RESERVED: Final = re.compile(rf"\$+(?:{'|'.join(sorted(key[1:] for key in RESERVED_KEYS))})")
_INT64_LIMIT: Final = 2**63
"""The magnitude from which CEL cannot represent a signed integer."""

ValuePath = tuple[str, ...]
"""The keys that lead from the arguments to a value. A path ends at the first list."""


def escape_key(key: str) -> str:
    """Return the form of a caller's key that cannot be mistaken for a reserved key."""
    return f"${key}" if _LOOKS_RESERVED.fullmatch(key) else key


def unescape_key(key: str) -> str:
    """Reverse `escape_key`."""
    return key[1:] if key.startswith("$$") and _LOOKS_RESERVED.fullmatch(key) else key


class PlainView(NamedTuple):
    """Tool arguments as a policy evaluates them.

    A rule such as `mode == "delete"` would not match a tagged object, and the call would reach a later rule that allows
    it. Policies therefore see each tagged value as the number, string, list or map that it stands for.

    Attributes:
        arguments: The arguments without tags. An opaque value keeps its tagged form.
        opaque: The paths of the values that have no exact plain form.
    """

    arguments: Any
    opaque: frozenset[ValuePath]


def plain_view(arguments: Any) -> PlainView:
    """Return the plain view of decoded JSON arguments. A malformed tag counts as opaque."""
    opaque: set[ValuePath] = set()
    return PlainView(_plain(arguments, (), opaque), frozenset(opaque))


def is_opaque(raw_arguments: bytes) -> bool:
    """Return whether the canonical JSON of tool arguments has a value that a policy cannot see exactly.

    These are the digest forms, and the values that have no plain form: NaN, numbers that CEL would round, bytes that
    are not UTF-8, strings with lone surrogates, and mappings whose keys cannot be written as distinct strings.
    """
    return b'"$' in raw_arguments and bool(plain_view(msgspec.json.decode(raw_arguments)).opaque)


def _plain(value: Any, path: ValuePath, opaque: set[ValuePath]) -> Any:
    if isinstance(value, list):
        inside: set[ValuePath] = set()
        items = [_plain(item, path, inside) for item in value]
        if inside:
            opaque.add(path)
        return items
    if not isinstance(value, dict):
        return value
    if RESERVED_KEYS.isdisjoint(value):
        return _plain_entries({unescape_key(key): item for key, item in value.items()}, path, opaque)
    try:
        return _untag(value, path, opaque)
    except (ValueError, TypeError, LookupError, ArithmeticError):
        opaque.add(path)
        return value


def _plain_entries(entries: dict[str, Any], path: ValuePath, opaque: set[ValuePath]) -> dict[str, Any]:
    return {key: _plain(item, (*path, key), opaque) for key, item in entries.items()}


def _untag(value: dict[str, Any], path: ValuePath, opaque: set[ValuePath]) -> Any:
    """Return the plain form of a tagged value, or raise an error if it has none."""
    if CLASS in value:
        attributes = {key: item for key, item in value.items() if key not in (CLASS, VALUE, UNSET)}
        if VALUE not in value:
            return _plain(attributes, path, opaque)
        if plain_view(attributes).opaque:
            opaque.add(path)
        return _plain(value[VALUE], path, opaque)
    [(tag, content)] = value.items()
    if tag == MAP:
        entries = {_plain_key(key): item for key, item in content}
        if len(entries) != len(content):
            raise ValueError("two keys have the same plain form")
        return _plain_entries(entries, path, opaque)
    if not isinstance(content, str):
        raise TypeError("the content of a scalar tag must be a string")
    return _SCALARS[tag](content)


def _plain_key(key: Any) -> str:
    """Return a mapping key as a model would write it in JSON."""
    plain, opaque = plain_view(key)
    if opaque or isinstance(plain, list | dict):
        raise ValueError("the key has no plain form")
    return plain if isinstance(plain, str) else json.dumps(plain)


def _exact_number(text: str) -> int | float:
    number = Decimal(text)
    if number.is_nan():
        raise ValueError("NaN is neither above nor below a limit")
    if -_INT64_LIMIT <= number < _INT64_LIMIT and number == number.to_integral_value():
        return int(number)
    nearest = float(number)
    if Decimal(repr(nearest)) != number or (math.isfinite(nearest) and abs(nearest) >= _INT64_LIMIT):
        raise ValueError("the number would be rounded")
    return nearest


_SCALARS: Final[dict[str, Callable[[str], Any]]] = {
    INT: _exact_number,
    FLOAT: _exact_number,
    DECIMAL: _exact_number,
    BYTES: lambda text: b64decode(text, validate=True).decode(),
}
"""The functions that return the plain form of a scalar. Digests and `TEXT` have none."""
