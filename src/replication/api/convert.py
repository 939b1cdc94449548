"""Conversion between the typed API values of `replication.api.messages` and their protobuf messages.

Protobuf accepts any value of the right type, such as an ID of any length. Clients and nodes therefore work with msgspec
structs, whose fields declare their allowed values, and `from_message` validates each message while converting it.

A struct and its message have the same field names, with these exceptions:

* Only a client sets `verified`, so no message has that field. Only the message `ProposalInfo` has `proof`.
* A dictionary field `x` is sent as JSON text in the message field `x_json`.
* A string enum value is sent as the protobuf enum value with the same name. For example, "no_quorum" is
  `DECISION_NO_QUORUM`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import cache
from math import isfinite
from typing import Any, Final, NamedTuple, NoReturn

import msgspec
from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message
from msgspec import Raw, Struct
from msgspec.structs import astuple

from agent_consensus.formats.canonical import encode_sorted, read_integer
from agent_consensus.formats.names import TARGET_FORM
from replication._util.codec import unique_keys
from replication._util.limits import MAX_COOLDOWN_MS, MAX_PAGE_SIZE, MAX_TEXT, MIN_COOLDOWN_MS
from replication.api.evidence import read_evidence
from replication.api.messages.common import MAX_DURATION_MS, T
from replication.consensus.model import ACTION_FORM
from replication.errors import UsageError

_ID_FORMAT: Final = "1 to 64 characters of A-Z a-z 0-9 . _ -"
_ALLOWED_VALUES: Final[Mapping[str, str]] = {
    "request_id": _ID_FORMAT,
    "voter_id": _ID_FORMAT,
    "proposal_id": "an id such as prop-0001",
    "action": ACTION_FORM,
    "target": TARGET_FORM,
    "evidence": "a JSON object without duplicate keys",
    "salt": "32 random lowercase hex digits",
    "value": "approve, reject or abstain",
    "outcome": "succeeded, failed, partial or superseded",
    "status": "open, decided, executed or expired",
    "reason": f"at most {MAX_TEXT} characters",
    "detail": f"at most {MAX_TEXT} characters",
    "threshold": "above 0 and at most 1",
    "page_size": f"at most {MAX_PAGE_SIZE}",
    "window_ms": f"from 0 to {MAX_DURATION_MS}",
    "expiry_ms": f"from 0 to {MAX_DURATION_MS}",
    "incident": "1 to 256 characters",
    "cooldown_ms": f"from {MIN_COOLDOWN_MS} (one second) to {MAX_COOLDOWN_MS} (one week)",
    "seen": "the number of a proposal, such as 7 for prop-0007",
    "level": "debug, info, warning or error",
}
"""A description of the allowed values of each request field, for error messages."""


class FieldError(ValueError):
    """A field of an API message is invalid.

    `field` is the name of the field, and `problem` completes the sentence that is shown to the caller.
    """

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field} {problem}")
        self.field = field
        self.problem = problem


def to_message(value: Struct, message_class: type[Message]) -> Message:
    """Convert a struct to a protobuf message, field by field.

    Raises:
        ValueError: The message has no field or enum value that corresponds to one in the struct.
    """
    return message_class(**_message_fields(value, message_class.DESCRIPTOR))


def from_message(message: Message, struct_class: type[T]) -> T:
    """Convert a protobuf message to a validated struct.

    Raises:
        FieldError: A field is invalid. This includes enum values that are unspecified or unknown.
    """
    return _validate(_struct_fields(message), struct_class)


def _validate(fields: dict[str, Any], struct_class: type[T]) -> T:
    try:
        return msgspec.convert(fields, struct_class)
    except msgspec.ValidationError as error:
        text, _, path = str(error).partition(" - at `")
        field = path.removeprefix("$.").rstrip("`") or struct_class.__name__
        problem = f"must be {_ALLOWED_VALUES[field]}" if field in _ALLOWED_VALUES else f"is invalid: {text}"
        raise FieldError(field, problem) from error


def checked(value: T) -> T:
    """Return a copy of a struct with every field validated against its declared type.

    Raises:
        FieldError: A field is invalid.
    """
    fields = msgspec.to_builtins(value, builtin_types=(bytes,))
    for name, item in fields.items():
        _require_text(name, item)
    return _validate(fields, type(value))


def _require_text(name: str, item: object) -> None:
    """Reject text with lone surrogates, which Python strings and JSON escapes can contain but UTF-8 cannot encode."""
    try:
        msgspec.json.encode(item)
    except UnicodeEncodeError as error:
        raise FieldError(name, "must be valid UTF-8 text") from error


def plain(value: Any) -> Any:
    """Convert a struct to dictionaries, lists and scalars for JSON output."""
    return msgspec.to_builtins(value)


class _Field(NamedTuple):
    """The facts about a protobuf field that a conversion needs, because reading them from its descriptor is slow.

    Attributes:
        numbers: The numbers of an enum's values by their lowercase names without the enum's prefix, or None for another
            type. The UNSPECIFIED value is omitted, so that it is neither sent nor accepted.
        names: The inverse of `numbers`.
    """

    is_json: bool
    is_repeated: bool
    has_presence: bool
    message_type: Descriptor | None
    numbers: dict[str, int] | None
    names: dict[int, str]

    @classmethod
    def of(cls, field: Any) -> _Field:
        numbers = None
        if field.enum_type is not None:
            unspecified, *values = field.enum_type.values
            prefix = unspecified.name.removesuffix("UNSPECIFIED")
            numbers = {value.name.removeprefix(prefix).lower(): value.number for value in values}
        names = {number: name for name, number in (numbers or {}).items()}
        return cls(
            field.name.endswith("_json"), field.is_repeated, field.has_presence, field.message_type, numbers, names
        )


@cache
def _layout(descriptor: Descriptor) -> dict[str, _Field]:
    """Return the fields of a protobuf message type, by name."""
    return {field.name: _Field.of(field) for field in descriptor.fields}


@cache
def _unset_fields(descriptor: Descriptor) -> dict[str, Any]:
    """Return the struct field values of an empty message. An enum's is a number, which fails validation."""
    return {
        field.name.removesuffix("_json"): (
            None
            if field.has_presence or field.name.endswith("_json")
            else ()
            if field.is_repeated
            else field.default_value
        )
        for field in descriptor.fields
    }


def _message_fields(value: Struct, descriptor: Any) -> dict[str, Any]:
    """Return the constructor arguments of the protobuf message that corresponds to a struct."""
    fields: dict[str, Any] = {}
    layout = _layout(descriptor)
    for name, item in zip(value.__struct_fields__, astuple(value), strict=True):
        if item is None or name == "verified":
            continue
        if (field := layout.get(name)) is None:
            if not isinstance(item, dict | Raw):
                raise ValueError(f"protobuf message {descriptor.name} has no field {name!r}")
            fields[f"{name}_json"] = encode_sorted(item).decode()
        elif field.numbers is not None:
            # For an unknown name, protobuf raises the ValueError.
            fields[name] = field.numbers.get(item, item)
        elif not item and not field.has_presence:
            continue
        elif field.message_type is None:
            fields[name] = item
        elif field.is_repeated:
            fields[name] = [_message_fields(element, field.message_type) for element in item]
        else:
            fields[name] = _message_fields(item, field.message_type)
    return fields


def _struct_fields(message: Message) -> dict[str, Any]:
    """Convert a protobuf message to a dictionary of struct field values, without validating them."""
    descriptor = message.DESCRIPTOR
    layout = _layout(descriptor)
    fields = _unset_fields(descriptor).copy()
    for present, item in message.ListFields():
        name = present.name
        is_json, is_repeated, _, message_type, _, names = layout[name]
        if is_json:
            parse = _new_evidence if descriptor.name == "ProposeRequest" else json_object
            fields[name.removesuffix("_json")] = parse(item, name) if item else None
        elif names:
            # An unknown value stays a number, which fails validation against a string enum.
            fields[name] = names.get(item, item)
        elif message_type is None:
            fields[name] = item[:] if is_repeated else item
        else:
            # Iterating over a repeated field ends with an exception, which costs more than a copy.
            fields[name] = list(map(_struct_fields, item[:])) if is_repeated else _struct_fields(item)
    return fields


def _new_evidence(text: str, name: str) -> dict[str, Any]:
    """Read the evidence of a new proposal as a client does. All other JSON fields hold stored values."""
    try:
        return read_evidence(text)
    except UsageError as error:
        raise FieldError(name, f"is invalid. {error}") from error


def json_object(text: str, name: str) -> dict[str, Any]:
    """Parse a stored JSON object, rejecting duplicate keys and non-finite numbers.

    Raises:
        FieldError: The text is not such an object. The error names the field `name`.
    """
    try:
        value = json.loads(
            text,
            object_pairs_hook=unique_keys,
            parse_constant=_reject_constant,
            parse_float=_parse_finite_float,
            parse_int=read_integer,
        )
    except (ValueError, RecursionError) as error:
        raise FieldError(name, f"must be {_ALLOWED_VALUES['evidence']}: {error!s:.200}") from error
    if not isinstance(value, dict):
        raise FieldError(name, f"must be {_ALLOWED_VALUES['evidence']}")
    _require_text(name, value)
    return value


def _parse_finite_float(digits: str) -> float:
    number = float(digits)
    return number if isfinite(number) else _reject_constant(digits)


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a valid JSON number")
