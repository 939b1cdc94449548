"""The encoding of a tool's arguments for a permit request, in the forms that `agent_consensus.formats.tags` defines.

The encoder reads the attributes that the tool will read. It never calls a model's serializers and ignores aliases and
exclusions, because each of them can show voters something other than the value. It refuses types that it does not know.

Different values have different encodings, with two exceptions that JSON makes too: 1 and 1.0 are the same number, and
the order of a dict's keys is not part of its value.

`encode_arguments` is the main entry. A value that is too large for a request is replaced by its *digest form*, which
has only its hash and length. `restore_arguments` goes the other way, so that a resumed call runs with the values that
were approved. `parse_json` reads arguments that arrive as JSON text, from a model or a gateway.
"""

from __future__ import annotations

import dataclasses
import hashlib
import ipaddress
import json
import math
import re
import sys
from base64 import b64decode, b64encode
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from copy import copy
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from operator import itemgetter
from pathlib import PurePath
from types import MemberDescriptorType, SimpleNamespace
from typing import Any, Final, NoReturn
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from agent_consensus.errors import InvalidToolCallError
from agent_consensus.formats import tags
from agent_consensus.formats.canonical import (
    MAX_DEPTH,
    MAX_INTEGER,
    canonical_json,
    encode_sorted,
    is_text,
    parse_canonical,
)
from agent_consensus.formats.tools import MAX_ARGUMENT_BYTES, MAX_ARGUMENT_DEPTH
from agent_consensus.formats.transcripts import without_surrogates

MAX_SECRETS: Final = 16
"""The maximum number of secrets in one call. The digest of each takes about 0.1 seconds."""

_SCRYPT_COST: Final = 2**15
"""The scrypt parameter N, which makes each guess at a secret take 32 MiB of memory (RFC 7914)."""

_MIN_DIGEST_BYTES: Final = 128
"""The size below which a digest form saves no space."""

_LARGE_LEAF_BYTES: Final = 1024
"""The size above which a string is replaced before any container is. It exceeds the size of every digest form."""

_MAX_PARTS: Final = 4096
"""The number of items above which a container is replaced as a whole."""

_ENCODED_DEPTH: Final = 4 * MAX_DEPTH + 4
"""An upper bound on the depth of an encoded value. Each level of an `OrderedDict` takes four levels of JSON."""

_NEEDS_FULL_ENCODER: Final = re.compile(rb'"\$|[\xf0-\xff]')
"""A pattern for what may be a reserved key, or a key that msgspec sorts differently than RFC 8785 does."""


class _UnsupportedError(Exception):
    """A value cannot be encoded. The message does not contain the value."""


def encode_arguments(arguments: Mapping[str, Any]) -> bytes:
    """Return the canonical JSON of a tool call's arguments, at most `MAX_ARGUMENT_BYTES` long.

    If the arguments are larger, the largest values are replaced by their digests.

    Raises:
        InvalidToolCallError: A value has an unsupported type or contains itself.
    """
    if type(arguments) is dict and _is_plain(arguments, MAX_ARGUMENT_DEPTH):
        try:
            raw = encode_sorted(arguments)
        except UnicodeEncodeError:
            return _Encoder().arguments(arguments)
        if len(raw) <= MAX_ARGUMENT_BYTES and not _NEEDS_FULL_ENCODER.search(raw):
            return raw
    return _Encoder().arguments(arguments)


def _is_plain(container: Any, depth: int) -> bool:
    """Return whether a dict or list has only values that msgspec writes as RFC 8785 does, and that need no tag."""
    if type(container) is dict:
        for key in container:
            if type(key) is not str:
                return False
        container = container.values()
    for item in container:
        kind = type(item)
        if kind is str or kind is bool or item is None:
            continue
        if kind is int:
            if not -MAX_INTEGER <= item <= MAX_INTEGER:
                return False
        elif kind is float:
            if not 1e-5 <= abs(item) < MAX_INTEGER or item.is_integer():
                return False
        elif not ((kind is dict or kind is list) and depth > 1 and _is_plain(item, depth - 1)):
            return False
    return True


def is_data(value: object) -> bool:
    """Return whether the encoder knows the type of `value`. The value's contents are not checked."""
    return value is None or _wrapper_of(value) is not None or _is_record(value) or _is_secret(value)


def split_record(value: Any) -> tuple[dict[str, Any], list[str]] | None:
    """Return the attributes of a model or dataclass and the names of its unset fields, or None for any other value.

    Raises:
        InvalidToolCallError: The attributes are ambiguous.
    """
    if not _is_record(value) or _is_secret(value) or _wrapper_of(value) is not None:
        return None
    try:
        return _attributes(value), _unset_fields(value)
    except _UnsupportedError as error:
        raise InvalidToolCallError(f"The arguments are ambiguous: {error}.") from None


def replace_attributes(record: Any, attributes: Mapping[str, Any]) -> Any:
    """Return a copy of a model or dataclass with other values for the attributes that `split_record` returned."""
    replaced = copy(record)
    for name, item in attributes.items():
        _set_attribute(replaced, name, item)
    return replaced


class _Encoder:
    """The encoder of one call's arguments, which computes the digest of each secret once."""

    def __init__(self) -> None:
        self._secrets: dict[tuple[str, bytes], str] = {}
        self.argument = ""
        """The name of the argument that is being encoded."""

    def arguments(self, arguments: object) -> bytes:
        if not isinstance(arguments, Mapping) or not all(map(is_text, arguments)):
            raise InvalidToolCallError("The arguments of a tool call must be a mapping from names to values.")
        encoded = {}
        for name, value in arguments.items():
            self.argument = str.__str__(name)
            try:
                encoded[tags.escape_key(self.argument)] = self.encode(value, MAX_DEPTH)
            except _UnsupportedError as error:
                raise InvalidToolCallError(f"The argument {name!r:.80} cannot be shown to voters: {error}.") from None
        fitted = _fit_depth(encoded, MAX_ARGUMENT_DEPTH)
        raw = _json(fitted)
        if len(raw) <= MAX_ARGUMENT_BYTES:
            return raw
        _digest_large_leaves(fitted, len(raw) - MAX_ARGUMENT_BYTES)
        return _json(_fit_size(fitted, MAX_ARGUMENT_BYTES))

    def encode(self, value: Any, depth: int) -> Any:
        kind = type(value)
        if value is None or kind is bool:
            return value
        if scalar := _SCALARS.get(kind):
            return scalar(value)
        if depth <= 0:
            raise _UnsupportedError(f"it contains itself or is nested more than {MAX_DEPTH} levels deep")
        if kind is list:
            return [self.encode(item, depth - 1) for item in value]
        if kind is dict:
            return self._mapping(value, depth - 1)
        if _is_secret(value):
            return self._secret(value, depth - 1)
        return self._object(value, depth - 1)

    def _mapping(self, value: dict[Any, Any], depth: int) -> dict[str, Any]:
        if all(type(key) is str and is_text(key) for key in value):
            return {tags.escape_key(key): self.encode(item, depth) for key, item in value.items()}
        return {tags.MAP: sorted(self._pairs(value, depth), key=_json)}

    def _pairs(self, value: dict[Any, Any], depth: int) -> list[list[Any]]:
        return [[self.encode(key, depth), self.encode(item, depth)] for key, item in value.items()]

    def _object(self, value: Any, depth: int) -> dict[str, Any]:
        encoded: dict[str, Any] = {tags.CLASS: _class_name(value)}
        if base := _wrapper_of(value):
            encoded[tags.VALUE] = self._content(value, base, depth)
            attributes = _details(value, base)
        elif _is_record(value):
            attributes = _attributes(value)
            if _is_instance(value, "pydantic.root_model", "RootModel"):
                encoded[tags.VALUE] = self.encode(attributes.pop("root"), depth)
            elif unset := _unset_fields(value):
                encoded[tags.UNSET] = unset
        else:
            raise _UnsupportedError(
                f"the type {_class_name(value)} is not supported. Use JSON types, a dataclass or a Pydantic model"
            )
        if not all(map(is_text, attributes)):
            raise _UnsupportedError("an attribute's name is not valid Unicode")
        return encoded | {tags.escape_key(name): self.encode(item, depth) for name, item in attributes.items()}

    def _content(self, value: Any, base: type, depth: int) -> Any:
        if base is OrderedDict:
            return {tags.MAP: self._pairs(value, depth)}
        content = self.encode(_WRAPPERS.get(base, str)(value), depth + 1 if base is not Enum else depth)
        return sorted(content, key=_json) if base in (set, frozenset) else content

    def _secret(self, value: Any, depth: int) -> dict[str, str]:
        """Return the digest form of a secret. The salt is fixed, because a retry must produce the same digest."""
        key = self.argument, _json([_class_name(value), self.encode(_attributes(value), depth)])
        if key not in self._secrets:
            if len(self._secrets) >= MAX_SECRETS:
                raise _UnsupportedError(f"a call can have at most {MAX_SECRETS} secrets")
            salt = f"agent-consensus secret {self.argument}".encode()
            digest = hashlib.scrypt(key[1], salt=salt, n=_SCRYPT_COST, r=8, p=1, maxmem=2**26, dklen=32)
            self._secrets[key] = digest.hex()
        return {tags.SECRET: self._secrets[key]}


def _encode_int(value: int) -> Any:
    try:
        return value if abs(value) <= MAX_INTEGER else {tags.INT: str(value)}
    except ValueError:
        raise _UnsupportedError("an integer has more digits than Python converts to text") from None


def _encode_float(value: float) -> Any:
    if not math.isfinite(value) or (value == 0 and math.copysign(1, value) < 0):
        return {tags.FLOAT: repr(value)}
    return int(value) if value.is_integer() and abs(value) <= MAX_INTEGER else value


def _encode_str(value: str) -> Any:
    if value.isascii() or is_text(value):
        return value
    return {tags.TEXT: b64encode(value.encode(errors="surrogatepass")).decode()}


_SCALARS: Final[dict[type, Callable[[Any], Any]]] = {
    str: _encode_str,
    int: _encode_int,
    float: _encode_float,
    bytes: lambda value: {tags.BYTES: b64encode(value).decode()},
    Decimal: lambda value: {tags.DECIMAL: str(value)},
}

_WRAPPERS: Final[dict[type, Callable[[Any], Any]]] = {
    Enum: lambda value: value._value_,
    str: str.__str__,
    int: int.__int__,
    float: float.__float__,
    bytes: lambda value: bytes(memoryview(value)),
    bytearray: lambda value: bytes(memoryview(value)),
    Decimal: Decimal,
    OrderedDict: dict,
    dict: lambda value: dict(dict.items(value)),
    list: list.copy,
    tuple: lambda value: list(tuple.__iter__(value)),
    set: lambda value: list(set.__iter__(value)),
    frozenset: lambda value: list(frozenset.__iter__(value)),
    deque: lambda value: list(deque.__iter__(value)),
    datetime: datetime.isoformat,
    date: date.isoformat,
    time: time.isoformat,
    timedelta: lambda value: Decimal(f"{value // timedelta(microseconds=1)}e-6"),
    timezone: str,
    ZoneInfo: str,
    UUID: UUID.__str__,
    PurePath: PurePath.__str__,
    Fraction: Fraction.__str__,
    complex: complex.__repr__,
    re.Pattern: lambda value: value.pattern,
    ipaddress.IPv4Address: str,
    ipaddress.IPv6Address: str,
    ipaddress.IPv4Network: str,
    ipaddress.IPv6Network: str,
}
"""The types that wrap one value, subclasses first, each with the function that reads the value."""

_PYDANTIC_TEXT_TYPES: Final = (
    ("pydantic_core", "Url"),
    ("pydantic_core", "MultiHostUrl"),
    ("pydantic.networks", "AnyUrl"),
    ("pydantic.networks", "_BaseMultiHostUrl"),
    ("pydantic.networks", "NameEmail"),
)
"""The Pydantic types whose text is their whole value."""

_PYDANTIC_PACKAGES: Final = frozenset({"pydantic", "pydantic_core"})
_CACHING_PACKAGES: Final = _PYDANTIC_PACKAGES | {"fractions", "ipaddress", "pathlib", "uuid"}
_INTERNAL_STATE: Final = frozenset({"__dict__", "__weakref__", "__orig_class__", "__pydantic_initialised__"})


def _loaded_class(module: str, name: str) -> type | None:
    """Return a class of an optional library. If the library is not imported, no value can be an instance."""
    kind = vars(sys.modules[module]).get(name) if module in sys.modules else None
    return kind if isinstance(kind, type) else None


def _is_instance(value: object, module: str, name: str) -> bool:
    kind = _loaded_class(module, name)
    return kind is not None and kind in type(value).__mro__


def _is_secret(value: object) -> bool:
    return _is_instance(value, "pydantic.types", "_SecretBase") or _is_instance(
        value, "pydantic.v1.types", "SecretField"
    )


def _is_model(value: object) -> bool:
    return _is_instance(value, "pydantic.main", "BaseModel")


def _is_record(value: object) -> bool:
    """Return whether the state of `value` consists of its attributes."""
    kind = type(value)
    return (
        dataclasses.is_dataclass(kind)
        or issubclass(kind, msgspec.Struct | SimpleNamespace)
        or hasattr(kind, "__attrs_attrs__")
        or _is_model(value)
        or _is_instance(value, "pydantic.v1.main", "BaseModel")
    )


def _wrapper_of(value: object) -> type | None:
    """Return the known base class that holds the content of `value`, or None."""
    bases = type(value).__mro__
    for base in _WRAPPERS:
        if base in bases:
            return base
    return next((_loaded_class(*name) for name in _PYDANTIC_TEXT_TYPES if _is_instance(value, *name)), None)


def _package_of(kind: type) -> str:
    return kind.__module__.partition(".")[0]


def _class_name(value: object) -> str:
    kind = type(value)
    module = kind.__module__.removesuffix("._local")  # Python 3.13 defines the path classes in `pathlib._local`.
    return kind.__qualname__ if module == "builtins" else f"{module}.{kind.__qualname__}"


def _attributes(value: Any) -> dict[str, Any]:
    """Return the instance attributes of `value`, from its `__dict__` and its slots."""
    attributes = dict(getattr(value, "__dict__", {}))
    for kind in type(value).__mro__:
        if _package_of(kind) not in _PYDANTIC_PACKAGES and (
            "__slots__" in vars(kind) or hasattr(kind, "__struct_fields__")
        ):
            for name, slot in vars(kind).items():
                if isinstance(slot, MemberDescriptorType):
                    with suppress(AttributeError):
                        attributes[name] = slot.__get__(value)
    if _is_model(value):
        for others in (value.__pydantic_private__ or {}, value.__pydantic_extra__ or {}):
            # Attribute access would return one of the two values, and `model_dump` the other.
            if clashes := attributes.keys() & others.keys():
                raise _UnsupportedError(f"an extra field has the name of the attribute {min(clashes)}")
            attributes |= others
        return attributes
    return {name: item for name, item in attributes.items() if name not in _INTERNAL_STATE}


def _unset_fields(value: Any) -> list[str]:
    """Return the fields of a model that have their default. A tool that applies a partial update skips them."""
    if _is_model(value):
        return sorted(type(value).model_fields.keys() - value.__pydantic_fields_set__)
    if _is_instance(value, "pydantic.v1.main", "BaseModel"):
        return sorted(type(value).__fields__.keys() - value.__fields_set__)
    return []


def _details(value: Any, base: type) -> dict[str, Any]:
    """Return the state of a wrapper that its content does not show."""
    if base is Enum:
        # A compound value can have a `name` of its own, and a policy could not tell the two apart.
        return {"name" if type(value._value_) in _SCALARS else "_name_": value._name_}
    if base is re.Pattern:
        return {"flags": int(value.flags)}
    if base in (datetime, time):
        details = {"zone": getattr(value.tzinfo, "key", None), "fold": value.fold}
    elif base is tuple:
        details = {"fields": list(getattr(value, "_fields", ()))}
    else:
        details = {"maxlen": value.maxlen} if base is deque else {}
    details = {name: item for name, item in details.items() if item}
    if _is_record(value):
        return details | _attributes(value)
    if _package_of(type(value)) in _CACHING_PACKAGES:
        return details  # The attributes of these classes are caches of their content.
    inherited = {name for kind in base.__mro__ for name in vars(kind).get("__slots__", ())}
    return details | {name: item for name, item in _attributes(value).items() if name not in inherited}


# ---------------------------------------------------------------------------------------------------------- size limits


def _json(encoded: Any) -> bytes:
    return canonical_json(encoded, _ENCODED_DEPTH)


def _digest(encoded: Any) -> dict[str, Any]:
    """Return the digest form. It shows no part of the value, because a secret that is cut short cannot be masked."""
    raw = _json(encoded)
    text = encoded if isinstance(encoded, str) else raw.decode()
    return {tags.LARGE: {"sha256": hashlib.sha256(raw).hexdigest(), "length": len(text)}}


def _replaceable(encoded: Any) -> list[Any]:
    """Return the keys or indexes of the parts of an encoded value that can have a digest form of their own."""
    if isinstance(encoded, list):
        return list(range(len(encoded)))
    if isinstance(encoded, dict) and (tags.CLASS in encoded or tags.RESERVED_KEYS.isdisjoint(encoded)):
        return sorted(encoded.keys() - {tags.CLASS, tags.UNSET})
    return []


def _depth(encoded: Any) -> int:
    if not isinstance(encoded, dict | list):
        return 0
    return 1 + max(map(_depth, encoded.values() if isinstance(encoded, dict) else encoded), default=0)


def _fit_depth(encoded: Any, depth: int) -> Any:
    """Replace the parts of an encoded value that are nested deeper than `depth` by their digests."""
    if _depth(encoded) <= depth:
        return encoded
    keys = _replaceable(encoded)
    if depth <= 2 or not keys:  # A digest form takes two levels.
        return _digest(encoded)
    fitted = encoded.copy()
    for key in keys:
        fitted[key] = _fit_depth(encoded[key], depth - 1)
    return fitted


def _leaves(encoded: Any) -> Iterator[tuple[int, Any, Any]]:
    """Yield the size, the container and the key of each part that can be replaced only as a whole."""
    for key in _replaceable(encoded):
        part = encoded[key]
        if not isinstance(part, str | list | dict):
            continue
        if 0 < len(_replaceable(part)) <= _MAX_PARTS:
            yield from _leaves(part)
        else:
            yield len(_json(part)), encoded, key


def _digest_large_leaves(encoded: Any, excess: int) -> None:
    """Replace the largest strings and similar values in place, so that the fields beside them stay visible."""
    for size, container, key in sorted(_leaves(encoded), key=itemgetter(0), reverse=True):
        if excess <= 0 or size <= _LARGE_LEAF_BYTES:
            return
        container[key] = _digest(container[key])
        excess -= size - len(_json(container[key]))


def _fit_size(encoded: Any, budget: int) -> Any:
    """Replace the largest parts of an encoded value by their digests until it fits, or else the whole value."""
    excess = len(_json(encoded)) - budget
    if excess <= 0:
        return encoded
    keys = _replaceable(encoded)
    if not keys or len(keys) > _MAX_PARTS:
        return _digest(encoded)
    fitted = encoded.copy()
    sizes = {key: len(_json(encoded[key])) for key in keys}
    for key in sorted(keys, key=sizes.__getitem__, reverse=True):
        if sizes[key] <= _MIN_DIGEST_BYTES:
            break
        smaller = _fit_size(encoded[key], sizes[key] - excess)
        if (saved := sizes[key] - len(_json(smaller))) > 0:
            fitted[key] = smaller
            excess -= saved
        if excess <= 0:
            return fitted
    return _digest(encoded)


# -------------------------------------------------------------------------------------------- restoring approved values


def restore_arguments(arguments: Mapping[str, Any], approved: bytes) -> dict[str, Any]:
    """Return `arguments` with the values that were approved in place of those that were generated again.

    A framework validates a call again when it resumes, so `default_factory=uuid4` yields a new value. This function
    modifies objects inside `arguments`, so pass a copy. It imports nothing, and instantiates only classes of the
    standard library and classes of the given values.

    Raises:
        InvalidToolCallError: The result does not have exactly the encoding `approved`.
    """
    encoder = _Encoder()
    with suppress(ValueError, TypeError, LookupError, AttributeError, ArithmeticError, _UnsupportedError):
        restored = {}
        for key, encoded in parse_canonical(approved).items():
            encoder.argument = tags.unescape_key(key)
            restored[encoder.argument] = _restore(arguments[encoder.argument], encoded, encoder)
        if restored.keys() == arguments.keys() and encoder.arguments(restored) == approved:
            return {name: restored[name] for name in arguments}
    raise InvalidToolCallError(
        "The tool's arguments have changed since the call was allowed, and the allowed values cannot be restored. "
        "Pass an explicit value for each argument that has a generated default."
    )


def _restore(value: Any, encoded: Any, encoder: _Encoder) -> Any:
    """Return the value that `encoded` stands for, reusing `value` where possible. The caller verifies the result."""
    if _json(encoder.encode(value, MAX_DEPTH)) == _json(encoded):
        return value
    if isinstance(encoded, list):
        items = value if isinstance(value, list | tuple) and len(value) == len(encoded) else [None] * len(encoded)
        return [_restore(item, part, encoder) for item, part in zip(items, encoded, strict=True)]
    if not isinstance(encoded, dict):
        return float(encoded) if type(value) is float and type(encoded) is int else encoded
    if tags.CLASS in encoded:
        return _restore_object(value, encoded, encoder)
    if tags.RESERVED_KEYS.isdisjoint(encoded):
        current = value if isinstance(value, dict) else {}
        parts = {tags.unescape_key(key): part for key, part in encoded.items()}
        return {key: _restore(current.get(key), parts[key], encoder) for key in current | parts if key in parts}
    [(tag, content)] = encoded.items()
    if tag == tags.MAP:
        pairs = {_json(key): part for key, part in content}
        return {
            key: _restore(item, pairs[_json(encoder.encode(key, MAX_DEPTH))], encoder) for key, item in value.items()
        }
    return _PARSERS[tag](content) if tag in _PARSERS else value


def _restore_object(value: Any, encoded: dict[str, Any], encoder: _Encoder) -> Any:
    base = _wrapper_of(value)
    if base is None:
        for name, item in _attributes(value).items():
            key = tags.VALUE if name == "root" and tags.VALUE in encoded else tags.escape_key(name)
            _set_attribute(value, name, _restore(item, encoded[key], encoder))
        return value
    content = _restore(_WRAPPERS.get(base, str)(value), encoded[tags.VALUE], encoder)
    kind = type(value)
    if base is timedelta:
        return kind(microseconds=int(content.scaleb(6)))
    if base in (datetime, time) and "zone" in encoded:
        return kind.fromisoformat(content).replace(tzinfo=ZoneInfo(encoded["zone"]), fold=encoded.get("fold", 0))
    if base in (datetime, date, time):
        return kind.fromisoformat(content)
    return kind._make(content) if hasattr(kind, "_make") else kind(content)


def _set_attribute(value: Any, name: str, item: Any) -> None:
    """Set an attribute without running validators, even on a frozen object."""
    others = (value.__pydantic_private__, value.__pydantic_extra__) if _is_model(value) else ()
    for store in (getattr(value, "__dict__", None), *others):
        if store and name in store:
            store[name] = item
            return
    getattr(type(value), name).__set__(value, item)


_PARSERS: Final[dict[str, Callable[[str], Any]]] = {
    tags.INT: int,
    tags.FLOAT: float,
    tags.DECIMAL: Decimal,
    tags.BYTES: b64decode,
}


# ---------------------------------------------------------------------------------------------------- JSON from outside


def parse_json(raw: bytes, *, may_round: bool = False, text_keys: tuple[str, ...] = ()) -> Any:
    """Parse ordinary JSON, and refuse any text that two parsers could read differently (RFC 7493).

    Keys may be in any order, white space is ignored, and integers of any size are kept. With `may_round`, a fraction
    is rounded to a double. Use that option only if the tool receives the parsed value, and never the original text.
    Below the top-level keys in `text_keys`, whose values no tool may receive, a lone surrogate becomes U+FFFD.

    Raises:
        InvalidToolCallError: `raw` is not JSON in UTF-8, is nested more than 64 levels deep, or has a duplicate key, a
            lone surrogate, or a fraction that is not a double printed with at most 17 significant digits.
    """
    try:
        value = (_ROUNDING_DECODER if may_round else _STRICT_DECODER).decode(raw.decode())
        if raw.count(b"[") + raw.count(b"{") > MAX_DEPTH and _depth(value) > MAX_DEPTH:
            raise RecursionError
        if b"\\u" in raw:
            if isinstance(value, dict) and b"\\ud" in raw.lower():  # The escape of every surrogate begins like this.
                for key in value.keys() & text_keys:
                    value[key] = json.loads(without_surrogates(json.dumps(value[key], ensure_ascii=False)))
            encode_sorted(value)  # Fails on a lone surrogate.
    except _UnsupportedError as error:
        problem = str(error)
    except UnicodeError:
        problem = "it is not valid UTF-8, or has a lone surrogate"
    except RecursionError:
        problem = f"it is nested more than {MAX_DEPTH} levels deep"
    except json.JSONDecodeError as error:
        problem = f"{error.msg} (character {error.pos})"
    except (ValueError, ArithmeticError):
        problem = "a number has too many digits; send it as a string"
    else:
        return value
    raise InvalidToolCallError(f"The JSON is invalid or ambiguous: {problem}.")


def _unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    entries = dict(pairs)
    if len(entries) != len(pairs):
        raise _UnsupportedError("an object has a duplicate key")
    return entries


def _exact_float(text: str) -> float:
    number = float(text)
    if repr(number) != text and not _is_form_of(Decimal(text), number):
        raise _UnsupportedError("a number would be rounded as a double; send it as a string")
    return number


def _is_form_of(written: Decimal, number: float) -> bool:
    """Return whether `written` is the shortest form of a double, or the double rounded to at most 17 digits."""
    digits = len(written.as_tuple().digits)
    return written == Decimal(repr(number)) or (digits <= 17 and written == Decimal(f"{number:.{digits - 1}e}"))


def _finite_float(text: str) -> float:
    number = float(text)
    if not math.isfinite(number):
        raise _UnsupportedError("a number is too large for a double; send it as a string")
    return number


def _refuse_constant(text: str) -> NoReturn:
    raise _UnsupportedError(f"{text} is not a JSON number")


_STRICT_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=_unique_keys, parse_float=_exact_float, parse_constant=_refuse_constant
)
_ROUNDING_DECODER: Final = json.JSONDecoder(
    object_pairs_hook=_unique_keys, parse_float=_finite_float, parse_constant=_refuse_constant
)
