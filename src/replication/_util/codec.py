"""The one form of everything that is written: typed values and their canonical JSON (RFC 8785).

A value is described once, as a dataclass or a `Form`. `encode` gives the bytes that are signed, hashed, sent, stored
and shown; `decode` reads them strictly: what does not encode to the same bytes again is refused, so there is no second
way to say a thing. `read` takes what approvers write by hand (TOML, JSON with white space), with the same types and
errors.

Hashes are 64 lower-case hex digits, keys and signatures base64, fractions text such as "2/3", times milliseconds since
the Unix epoch. Numbers with a fraction occur only in evidence, which is carried as the text that was signed (`Raw`),
and in the time of an audit entry. msgspec writes all else as RFC 8785 does; a property test holds it against an encoder
written apart.
"""

from __future__ import annotations

import functools
import re
from codecs import BOM_UTF8
from fractions import Fraction
from hashlib import sha256
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeVar

import msgspec
from msgspec import Meta, Struct

from replication._util.limits import MAX_INTEGER
from replication.errors import PeerError

T = TypeVar("T")


Digest = Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]
"""A SHA-256 in hex."""

Name = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9._-]{1,64}\Z")]
"""Of a voter, an executor or a request. ASCII, so that names that look alike are the same bytes."""

Number = Annotated[int, Meta(ge=0, le=MAX_INTEGER)]

_FRACTION: Final = re.compile(r"[0-9]{1,9}/(?!0+\Z)[0-9]{1,9}|[0-9]{1,9}(?:\.[0-9]{1,18})?", re.ASCII)


if TYPE_CHECKING:
    cached = functools.cached_property
else:

    class cached:  # noqa: N801  # as functools names it
        """`functools.cached_property` without the lock that it takes each time before Python 3.12."""

        def __init__(self, make):
            self._make = make
            self.__doc__ = make.__doc__

        def __set_name__(self, owner, name):
            self._name = name

        def __get__(self, instance, owner=None):
            if instance is None:
                return self
            value = instance.__dict__[self._name] = self._make(instance)
            return value


class MalformedError(PeerError, reason="MALFORMED"):
    """The bytes are not the canonical JSON of the expected type."""


class Part(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, dict=True):
    """A value without a ``type`` tag, nested in others. Fields that equal their default are omitted."""


class Form(Part, frozen=True, tag_field="type", tag="form"):
    """A value with a ``type`` tag. Each subclass spells out its own, so that renaming a class changes no format."""


def name_of(kind: type[Any]) -> str:
    """The ``type`` tag of a `Form` class."""
    return str(kind.__struct_config__.tag)


def _write_other(value: Any) -> Any:
    if isinstance(value, Fraction):
        return str(value)
    raise NotImplementedError(f"{type(value).__name__} has no canonical form")


def _read_other(kind: type[Any], value: Any) -> Any:
    if kind is Fraction and isinstance(value, str) and _FRACTION.fullmatch(value):
        return Fraction(value)
    raise ValueError('must be an exact fraction as text, such as "2/3" or "0.5"')


_encoder: Final = msgspec.json.Encoder(order="sorted", enc_hook=_write_other)


@functools.cache
def _decoder(kind: Any) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(kind, dec_hook=_read_other)


def encode(value: object) -> bytes:
    """The canonical JSON of a value."""
    return _encoder.encode(value)


def digest_of(value: object) -> str:
    """SHA-256 of the canonical JSON, in hex."""
    return sha256(_encoder.encode(value)).hexdigest()


def signing_input(kind: str, value: object) -> bytes:
    """What is signed: the pre-authentication encoding of DSSE (github.com/secure-systems-lab/dsse, protocol.md), with
    the kind of the value as payload type and its canonical JSON as payload.
    """
    payload_type = payload_type_of(kind).encode()
    payload = _encoder.encode(value)
    return b"DSSEv1 %d %b %d %b" % (len(payload_type), payload_type, len(payload), payload)


def payload_type_of(kind: str) -> str:
    """The DSSE payload type of a kind of value."""
    return f"application/vnd.agent-consensus.{kind}+json"


def decode(raw: bytes, kind: type[T]) -> T:
    """Read a value. Raises MalformedError unless `raw` is exactly what `encode` makes of it."""
    try:
        value = _decoder(kind).decode(raw)  # type: ignore[arg-type]  # types can be hashed
        if _encoder.encode(value) == raw:
            return value  # type: ignore[no-any-return]  # the decoder was made for `kind`
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise MalformedError(f"not a legal {_named(kind)}: {error!s:.200}") from error
    raise MalformedError(f"a {_named(kind)} must be in canonical JSON (RFC 8785), with nothing added")


def as_written(raw: bytes) -> bytes:
    """Strip what editors, mail and git add to a text file: a byte order mark, carriage returns, final newlines."""
    return raw.removeprefix(BOM_UTF8).replace(b"\r\n", b"\n").rstrip(b"\n")


def to_file(value: object) -> bytes:
    """The canonical JSON of a value, indented, for files that approvers read."""
    return msgspec.json.format(_encoder.encode(value), indent=2) + b"\n"


def from_file(raw: bytes, kind: type[T]) -> T:
    """Read a value in exactly the layout of `to_file`, apart from line endings. Raises MalformedError."""
    raw = as_written(raw)
    try:
        value = decode(msgspec.json.format(raw, indent=-1), kind)
    except (msgspec.DecodeError, RecursionError) as error:
        raise MalformedError(f"no JSON: {error!s:.200}") from error
    if to_file(value) != raw + b"\n":
        raise MalformedError("it is not laid out as this program does")
    return value


def read(value: object, kind: type[T]) -> T:
    """Convert parsed TOML or JSON to `kind`. Raises ValueError with the path of an invalid value or unknown key."""
    try:
        found = msgspec.convert(value, kind, dec_hook=_read_other)
    except msgspec.ValidationError as error:
        raise ValueError(str(error).replace("`$.", "`")) from error
    _require_known(value, msgspec.to_builtins(found, enc_hook=_write_other), "")
    return found


def _require_known(given: object, meant: object, place: str) -> None:
    if isinstance(given, dict) and isinstance(meant, dict):
        for key, value in given.items():
            if key not in meant:
                raise ValueError(f"`{place}{key}` is not known; known are {', '.join(sorted(meant))}")
            _require_known(value, meant[key], f"{place}{key}.")


def _named(kind: Any) -> str:
    return kind.__name__.lower() if isinstance(kind, type) else "record"
