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
| `{"$large": {"sha256", "length"}}` | The digest of a value that does not fit into a permit request |
| `{"$secret": "..."}` | The scrypt digest of a value whose type marks it as secret |

A value is *opaque* if a policy cannot see exactly what it stands for. That includes any use of a reserved key that the
table does not show, and a reserved key among the names of the arguments. If the caller's own data has a key that looks
reserved, the encoder adds a `$`, so that `$int` becomes `$$int`. `agent_consensus.values` has the encoder.
"""

from __future__ import annotations

import json
import math
import re
from base64 import b64decode, b64encode
from collections.abc import Callable
from decimal import Decimal
from typing import Any, Final, NamedTuple

import msgspec

from agent_consensus.formats.canonical import MAX_INTEGER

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

_DETAILS: Final = frozenset({"name", "_name_", "flags", "zone", "fold", "fields", "maxlen"})
"""The attributes that describe the `$value` of a standard type. The plain view can omit only these."""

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
    """Return the plain view of decoded JSON arguments. A tag that the encoder does not produce counts as opaque."""
    if arguments == {}:  # Most calls have an empty context and an empty request.
        return PlainView({}, frozenset())
    if isinstance(arguments, dict) and not RESERVED_KEYS.isdisjoint(arguments):
        return PlainView(arguments, frozenset({()}))
    return _view_of(arguments)


def _view_of(value: Any) -> PlainView:
    opaque: set[ValuePath] = set()
    return PlainView(_plain(value, (), opaque), frozenset(opaque))


def is_opaque(raw_arguments: bytes) -> bool:
    """Return whether the canonical JSON of tool arguments has a value that a policy cannot see exactly.

    These are the digest forms, and the values that have no plain form: NaN, numbers that CEL would round, bytes that
    are not UTF-8, strings with lone surrogates, mappings whose keys cannot be written as distinct strings, and
    objects that have both a wrapped value and attributes of their own.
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
        return _untag_object(value, path, opaque)
    [(tag, content)] = value.items()
    if tag == MAP:
        if all(isinstance(key, str) for key, _ in content):
            raise ValueError("an unordered mapping with string keys has no tag")
        return _untag_map(content, path, opaque)
    if not isinstance(content, str) or not _IS_ENCODED[tag](content):
        raise ValueError("the encoder does not write this scalar")
    return _SCALARS[tag](content)


def _untag_object(value: dict[str, Any], path: ValuePath, opaque: set[ValuePath]) -> Any:
    attributes = {key: item for key, item in value.items() if key not in (CLASS, VALUE, UNSET)}
    unset = value.get(UNSET, [])
    if not isinstance(unset, list) or not all(isinstance(name, str) for name in (value[CLASS], *unset)):
        raise TypeError("the names of a class and its fields must be strings")
    if not RESERVED_KEYS.isdisjoint(attributes) or (UNSET in value and (VALUE in value or not unset)):
        raise ValueError("the encoder does not combine these tags")
    if VALUE not in value:
        return _plain(attributes, path, opaque)
    content = value[VALUE]
    is_map = isinstance(content, dict) and content.keys() == {MAP}
    plain = _untag_map(content[MAP], path, opaque) if is_map else _plain(content, path, opaque)
    is_ambiguous = isinstance(plain, dict) and not plain.keys().isdisjoint(attributes)
    if is_ambiguous or not _DETAILS.issuperset(attributes) or _view_of(attributes).opaque:
        opaque.add(path)
    return plain


def _untag_map(pairs: Any, path: ValuePath, opaque: set[ValuePath]) -> dict[str, Any]:
    if not isinstance(pairs, list) or not all(isinstance(pair, list) for pair in pairs):
        raise TypeError("a mapping must be a list of pairs")
    entries = {_plain_key(key): item for key, item in pairs}
    if len(entries) != len(pairs):
        raise ValueError("two keys have the same plain form")
    return _plain_entries(entries, path, opaque)


def _plain_key(key: Any) -> str:
    """Return a mapping key as a model would write it in JSON."""
    plain, opaque = _view_of(key)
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


_IS_ENCODED: Final[dict[str, Callable[[str], bool]]] = {
    INT: lambda text: str(int(text)) == text and abs(int(text)) > MAX_INTEGER,
    FLOAT: lambda text: text in ("inf", "-inf", "nan", "-0.0"),
    DECIMAL: lambda text: str(Decimal(text)) == text,
    BYTES: lambda text: b64encode(b64decode(text)).decode() == text,
}
"""The functions that return whether a text is the encoder's only spelling of a scalar."""

_SCALARS: Final[dict[str, Callable[[str], Any]]] = {
    INT: _exact_number,
    FLOAT: _exact_number,
    DECIMAL: _exact_number,
    BYTES: lambda text: b64decode(text, validate=True).decode(),
}
"""The functions that return the plain form of a scalar. Digests and `TEXT` have none."""
