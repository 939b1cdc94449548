"""TODO: describe this module (split from api.py)."""

from __future__ import annotations

import json
from collections.abc import Mapping
from enum import Enum
from functools import cache
from math import isfinite
from typing import Any, Final, NoReturn

import msgspec
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from msgspec import Raw, Struct

from replication._util.limits import MAX_PAGE_SIZE, MAX_TEXT
from replication.api.messages import MAX_DURATION_MS, T
from replication.consensus.canonical import read_integer
from replication.consensus.model import ACTION_FORM, TARGET_FORM
from replication.consensus.model import Decision as Decision
from replication.consensus.model import ProposalStatus as ProposalStatus
from replication.consensus.model import VoteValue as VoteValue

_SCALARS: Final = frozenset({str, int, bool, float, bytes})

_NAMES: Final = "1 to 64 characters of A-Z a-z 0-9 . _ -"
LEGAL: Final[Mapping[str, str]] = {
    "request_id": _NAMES,
    "voter_id": _NAMES,
    "proposal_id": "an id such as prop-0001",
    "action": ACTION_FORM,
    "target": TARGET_FORM,
    "evidence": "a JSON object in which no name stands twice",
    "salt": "32 lower-case hex digits that nobody can guess",
    "value": "approve, reject or abstain",
    "outcome": "succeeded, failed or partial",
    "status": "open, decided, executed or expired",
    "reason": f"at most {MAX_TEXT} characters",
    "detail": f"at most {MAX_TEXT} characters",
    "threshold": "above 0 and at most 1",
    "page_size": f"at most {MAX_PAGE_SIZE}",
    "window_ms": f"from 0 to {MAX_DURATION_MS}",
    "expiry_ms": f"from 0 to {MAX_DURATION_MS}",
    "seen": "the number of a proposal, such as 7 for prop-0007",
    "level": "debug, info, warning or error",
}
"""The legal values of each request field, in words, for error messages."""


class FieldError(ValueError):
    """A field of a message is invalid. `field` and `problem` together form the sentence shown to the caller."""

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field} {problem}")
        self.field = field
        self.problem = problem


# ------------------------------------------------------------------------------------------------------------- messages


def to_message(value: Struct, kind: type[Message]) -> Message:
    """Convert `value` to a protobuf message, field by field. Raises ValueError for a field that `kind` lacks."""
    return kind(**_fields(value))


def from_message(message: Message, kind: type[T]) -> T:
    """Convert a protobuf message to a validated value of `kind`. Raises FieldError."""
    return _converted(_plain(message), kind)


def _converted(found: dict[str, Any], kind: type[T]) -> T:
    try:
        return msgspec.convert(found, kind)
    except msgspec.ValidationError as error:
        text, _, place = str(error).partition(" - at `")
        field = place.removeprefix("$.").rstrip("`") or kind.__name__
        problem = f"must be {LEGAL[field]}" if field in LEGAL else f"is not legal: {text}"
        raise FieldError(field, problem) from error


def checked(value: T) -> T:
    """A copy of `value` with every field validated against its declared type. Raises FieldError."""
    found = msgspec.to_builtins(value, builtin_types=(bytes,))
    for name, item in found.items():
        _require_text(name, item)
    return _converted(found, type(value))


def _require_text(name: str, item: object) -> None:
    """Refuse lone surrogates: Python strings and JSON escapes can hold them, but UTF-8 cannot."""
    try:
        msgspec.json.encode(item)
    except UnicodeEncodeError as error:
        raise FieldError(name, "must be text that UTF-8 can write") from error


def plain(value: Any) -> Any:
    """`value` as dicts, lists and scalars, for JSON output."""
    return msgspec.to_builtins(value)


def _fields(value: Struct) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name in value.__struct_fields__:
        item = getattr(value, name)
        kind = type(item)
        if kind in _SCALARS:
            found[name] = item
        elif kind is dict or kind is Raw:
            found[f"{name}_json"] = msgspec.json.encode(item, order="sorted").decode()
        elif kind is tuple:
            found[name] = [_fields(each) if isinstance(each, Struct) else each for each in item]
        elif item is not None:
            found[name] = item.value if isinstance(item, Enum) else _fields(item)
    return found


@cache
def _layout(kind: Any) -> tuple[FieldDescriptor, ...]:
    return tuple(kind.DESCRIPTOR.fields)


def _plain(message: Message) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for field in _layout(type(message)):  # type: ignore[arg-type]  # types can be hashed
        name = field.name
        item = getattr(message, field.name)
        if name.endswith("_json"):
            found[name.removesuffix("_json")] = json_object(item, name) if item else None
        elif field.has_presence and not message.HasField(name):
            found[name] = None
        elif field.message_type is None:
            found[name] = list(item) if field.is_repeated else item
        else:
            found[name] = [_plain(each) for each in item] if field.is_repeated else _plain(item)
    return found


def json_object(text: str, name: str) -> dict[str, Any]:
    """Parse a JSON object, refusing duplicate keys and non-finite numbers. Raises FieldError for the field `name`."""
    try:
        value = json.loads(
            text, object_pairs_hook=_unique, parse_constant=_refuse, parse_float=_finite, parse_int=read_integer
        )
    except (ValueError, RecursionError) as error:
        raise FieldError(name, f"must be {LEGAL['evidence']}: {error!s:.200}") from error
    if not isinstance(value, dict):
        raise FieldError(name, f"must be {LEGAL['evidence']}")
    _require_text(name, value)
    return value


def _unique(items: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(items)
    if len(found) != len(items):
        raise ValueError("a name stands twice in one object")
    return found


def _finite(digits: str) -> float:
    number = float(digits)
    return number if isfinite(number) else _refuse(digits)


def _refuse(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")
