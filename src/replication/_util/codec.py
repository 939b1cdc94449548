"""Canonical JSON (RFC 8785) for typed values.

Each format is declared once, as a dataclass or a `TaggedStruct`. `encode` returns the bytes that are signed, hashed,
sent and stored. `decode` rejects any input that does not encode back to the same bytes, so every value has exactly one
encoding. `from_builtins` converts hand-written TOML or JSON to the same types.

Hashes are 64 lowercase hex digits, keys and signatures are base64, fractions are strings such as "2/3", and times are
milliseconds since the Unix epoch. Non-integer numbers occur only in the timestamp of an audit entry and in evidence,
which is passed through as the signed text (`Raw`). For all other values, the output of msgspec conforms to RFC 8785. A
property test compares it with an independent encoder.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from fractions import Fraction
from hashlib import sha256
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeVar

import msgspec
from msgspec import Meta, Struct

from agent_consensus.formats.canonical import MAX_INTEGER
from replication._util.errors import MalformedError
from replication._util.text import trim

T = TypeVar("T")


Digest = Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]
"""A SHA-256 digest in lowercase hex."""

Name = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9._-]{1,64}\Z")]
"""The ID of a voter, an executor or a request. IDs are ASCII to rule out look-alike Unicode characters."""

Number = Annotated[int, Meta(ge=0, le=MAX_INTEGER)]

_FRACTION: Final = re.compile(r"[0-9]{1,9}/(?!0+\Z)[0-9]{1,9}|[0-9]{1,9}(?:\.[0-9]{1,18})?", re.ASCII)


if TYPE_CHECKING:
    cached = functools.cached_property
    """A decorator that caches a property's value, like `functools.cached_property` but without locking.

    Before Python 3.12, `functools.cached_property` acquires a lock.
    """
else:

    class cached:  # noqa: N801  # lowercase like other decorators
        """A `functools.cached_property` without the lock that Python versions before 3.12 acquire."""

        def __init__(self, compute):
            self._compute = compute
            self.__doc__ = compute.__doc__

        def __set_name__(self, owner, name):
            self._name = name

        def __get__(self, instance, owner=None):
            if instance is None:
                return self
            value = instance.__dict__[self._name] = self._compute(instance)
            return value


class CanonicalStruct(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, dict=True):
    """The base class of immutable values whose JSON encoding has no ``type`` field.

    Fields with their default value are not encoded.
    """


class TaggedStruct(CanonicalStruct, frozen=True, tag_field="type", tag="form"):
    """The base class of values whose JSON encoding identifies their class with a tag in the ``type`` field.

    Each subclass declares its tag explicitly, so that renaming a class does not change the wire format.
    """


type_tag: Callable[..., str] = functools.cache(lambda kind: str(kind.__struct_config__.tag))
"""Return the ``type`` tag of a `TaggedStruct` subclass."""


def _encode_hook(value: Any) -> Any:
    if isinstance(value, Fraction):
        return str(value)
    raise NotImplementedError(f"cannot encode a value of type {type(value).__name__} as canonical JSON")


def _decode_hook(kind: type[Any], value: Any) -> Any:
    if kind is Fraction and isinstance(value, str) and _FRACTION.fullmatch(value):
        return Fraction(value)
    raise ValueError('must be a fraction written as a string, such as "2/3" or "0.5"')


_encoder: Final = msgspec.json.Encoder(order="sorted", enc_hook=_encode_hook)


@functools.cache
def _decoder(kind: Any) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(kind, dec_hook=_decode_hook)


def encode(value: object) -> bytes:
    """Return the canonical JSON encoding of a value."""
    return _encoder.encode(value)


def digest_of(value: object) -> str:
    """Return the SHA-256 of a value's canonical JSON, in hex."""
    return sha256(_encoder.encode(value)).hexdigest()


def signing_input(kind: str, value: object) -> bytes:
    """Return the bytes to sign for a value.

    The format is the pre-authentication encoding of DSSE (Dead Simple Signing Envelope).

    The payload type is derived from `kind`, and the payload is the canonical JSON of `value`. See protocol.md in
    github.com/secure-systems-lab/dsse.
    """
    payload_type = payload_type_of(kind).encode()
    payload = _encoder.encode(value)
    return b"DSSEv1 %d %b %d %b" % (len(payload_type), payload_type, len(payload), payload)


def payload_type_of(kind: str) -> str:
    """Return the `payloadType` string that identifies a kind of message in a DSSE signature envelope."""
    return f"application/vnd.agent-consensus.{kind}+json"


def decode(raw: bytes, kind: type[T]) -> T:
    """Decode canonical JSON as a value of type `kind`.

    Raises:
        MalformedError: `raw` is not exactly the result of `encode` for a value of that type.
    """
    try:
        value = _decoder(kind).decode(raw)  # type: ignore[arg-type]  # types are hashable
        if _encoder.encode(value) == raw:
            return value  # type: ignore[no-any-return]  # the decoder was made for `kind`
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise MalformedError(f"invalid {_type_name(kind)}: {error!s:.200}") from error
    raise MalformedError(
        f"the {_type_name(kind)} is not in canonical JSON (RFC 8785); it may have been edited or reformatted"
    )


def unique_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build an object for `json.loads`. Raise `ValueError` for a duplicate key, which parsers read differently."""
    values: dict[str, Any] = {}
    for key, value in pairs:
        if key in values:
            raise ValueError(f"an object has a duplicate key {key!r:.80}")
        values[key] = value
    return values


def encode_pretty(value: object) -> bytes:
    """Return the canonical JSON of a value with indentation, for human-readable files."""
    return msgspec.json.format(_encoder.encode(value), indent=2) + b"\n"


def decode_pretty(raw: bytes, kind: type[T]) -> T:
    """Decode the output of `encode_pretty`, allowing only line endings and blank lines to differ.

    Raises:
        MalformedError: The JSON is invalid, has the wrong type, or has been reformatted.
    """
    raw = b"\n".join(filter(None, map(bytes.rstrip, trim(raw).splitlines())))
    try:
        value = decode(msgspec.json.format(raw, indent=-1), kind)
    except (msgspec.DecodeError, RecursionError) as error:
        raise MalformedError(f"invalid JSON: {error!s:.200}") from error
    if encode_pretty(value) != raw + b"\n":
        raise MalformedError("the JSON has been reformatted; use the file exactly as acp wrote it")
    return value


def from_builtins(value: object, kind: type[T]) -> T:
    """Convert parsed TOML or JSON to a value of type `kind`.

    Raises:
        ValueError: A value is invalid or a key is unknown. The message contains the path of the key.
    """
    try:
        converted = msgspec.convert(value, kind, dec_hook=_decode_hook)
    except msgspec.ValidationError as error:
        message = str(error).replace("`$.", "`")
        raise ValueError(message + _enum_hint(kind, message.rpartition(" - at ")[2].strip("`"))) from error
    _reject_unknown_keys(value, msgspec.to_builtins(converted, enc_hook=_encode_hook), "")
    return converted


def _enum_hint(kind: Any, path: str) -> str:
    """Return the part of an error message that lists the valid values of an enum field.

    `path` is the dotted path of the field in `kind`. The result is empty if the field accepts no enum or literal.
    """
    field_type = msgspec.inspect.type_info(kind)
    for key in path.split("."):
        fields = {field.encode_name: field.type for field in getattr(field_type, "fields", ())}
        field_type = fields.get(key, msgspec.inspect.AnyType())
    for option in getattr(field_type, "types", (field_type,)):
        if isinstance(option, msgspec.inspect.EnumType):
            return f"; it must be one of {', '.join(str(member.value) for member in option.cls)}"
        if isinstance(option, msgspec.inspect.LiteralType):
            return f"; it must be one of {', '.join(map(str, option.values))}"
    return ""


def _reject_unknown_keys(given: object, known: object, prefix: str) -> None:
    if isinstance(given, dict) and isinstance(known, dict):
        for key, value in given.items():
            if key not in known:
                raise ValueError(f"unknown key `{prefix}{key}`; valid keys are {', '.join(sorted(known))}")
            _reject_unknown_keys(value, known[key], f"{prefix}{key}.")
    elif isinstance(given, list) and isinstance(known, list | tuple):
        for index, (item, known_item) in enumerate(zip(given, known, strict=False)):
            _reject_unknown_keys(item, known_item, f"{prefix.removesuffix('.')}[{index}].")


def _type_name(kind: Any) -> str:
    return re.sub(r"(?<=[a-z])(?=[A-Z])", " ", kind.__name__).lower() if isinstance(kind, type) else "record"
