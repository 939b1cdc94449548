"""Calls and their values: the same names on both sides, and errors that name the field."""

from __future__ import annotations

import math
import types
import typing
from collections.abc import Iterable
from typing import Any

import pytest
from google.protobuf.message import Message
from msgspec import Struct
from msgspec.structs import fields
from tests.support.bad_names import BAD_ACTIONS, BAD_TARGETS

from replication.api import messages
from replication.api.convert import FieldError, checked, from_message, plain, to_message
from replication.api.methods import CALLS
from replication.crypto.roles import Role

KINDS = sorted(
    {kind for call in CALLS.values() for kind in (call.request, call.answer)}, key=lambda kind: kind.__name__
)
SAMPLES: dict[str, Any] = {
    "id": "prop-0001",
    "proposal_id": "prop-0001",
    "action": "quarantine",
    "status": "decided",
    "decision": "approved",
    "value": "approve",
    "outcome": "succeeded",
    "level": "debug",
    "salt": "5a" * 16,
    "threshold": 0.5,
}


def sample(kind: Any, name: str = "") -> Any:
    """Some value of a type."""
    origin = typing.get_origin(kind)
    arguments = typing.get_args(kind)
    if origin is typing.Annotated:
        return sample(arguments[0], name) if name in SAMPLES or arguments[0] is not str else "ab" * 32
    if origin in (typing.Union, types.UnionType):
        return sample(arguments[0], name)
    if origin is tuple:
        return (sample(arguments[0], name.rstrip("s")),) * 2
    if origin is dict:
        return {"a": [1, {"b": "ä"}]}
    if isinstance(kind, type) and issubclass(kind, Struct):
        return kind(**{field.name: sample(field.type, field.name) for field in fields(kind)})
    if name in SAMPLES:
        return kind(SAMPLES[name]) if isinstance(kind, type) else SAMPLES[name]
    return {bool: True, int: 7, float: 0.25, str: "text", bytes: b"\x01\xff"}[kind]


def message_of(kind: type[Any]) -> type[Message]:
    """What carries a value."""
    return next(
        call.request_message if call.request is kind else call.answer_message
        for call in CALLS.values()
        if kind in (call.request, call.answer)
    )


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_every_value_crosses_the_wire(kind: type[Any]) -> None:
    hints = typing.get_type_hints(kind, include_extras=True)
    value = kind(**{field.name: sample(hints[field.name], field.name) for field in fields(kind)})
    message = message_of(kind)
    there = message.FromString(to_message(value, message).SerializeToString())
    assert from_message(there, kind) == value
    assert checked(value) == value


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_a_message_has_the_fields_of_its_value_and_no_others(kind: type[Any]) -> None:
    own = {field.name for field in fields(kind)}
    carried = {field.name.removesuffix("_json") for field in message_of(kind).DESCRIPTOR.fields}
    assert carried == own


def test_what_is_left_out_has_its_default() -> None:
    found = from_message(message_of(messages.ListProposalsRequest)(), messages.ListProposalsRequest)
    assert found == messages.ListProposalsRequest()
    asked = from_message(message_of(messages.ProposeRequest)(request_id="r", action="release"), messages.ProposeRequest)
    assert (asked.window_ms, asked.evidence, asked.target) == (None, None, "")


RIGHT = {"request_id": "a", "action": "release", "proposal_id": "prop-0001", "value": "approve", "outcome": "failed"}
BAD: list[tuple[type[Any], str, str, Iterable[Any]]] = [
    (messages.ProposeRequest, "request_id", "1 to 64 characters", ("", "a b", "a" * 65)),
    (messages.ProposeRequest, "action", "a-z 0-9", BAD_ACTIONS),
    (messages.ProposeRequest, "target", "ASCII", BAD_TARGETS),
    (messages.ProposeRequest, "window_ms", "from 0 to", (2**60, 2**63)),
    (messages.ProposeRequest, "expiry_ms", "from 0 to", (2**64 - 1,)),
    (messages.ProposeRequest, "evidence_json", "JSON object", ("{", "[1]", '"text"', '{"a":1e999}', "[" * 60_000)),
    (messages.ProposeRequest, "evidence_json", "stands twice|stand twice", ('{"a":1,"a":2}',)),
    (messages.ProposeRequest, "evidence_json", "NaN", ('{"a":NaN}',)),
    (messages.ProposeRequest, "evidence_json", "UTF-8", ('{"a":"\\ud800"}',)),
    (messages.CastVoteRequest, "proposal_id", "prop-0001", ("", "0001", "prop-1", "prop-00001")),
    (messages.CastVoteRequest, "value", "approve, reject", ("", "yes", "pending")),
    (messages.CastVoteRequest, "reason", "at most 1024", ("ä" * 1025,)),
    (messages.RecordExecutionRequest, "outcome", "succeeded, failed", ("", "done")),
    (messages.RecordExecutionRequest, "detail", "at most 1024", ("x" * 1025,)),
    (messages.GetHistoryRequest, "voter_id", "1 to 64 characters", ("../x",)),
    (messages.ListProposalsRequest, "status", "open, decided", ("closed",)),
    (messages.ListProposalsRequest, "after", "is not legal", (2**64 - 1,)),
    (messages.ListProposalsRequest, "page_size", "at most 500", (501,)),
    (messages.ListEntriesRequest, "page_size", "at most 500", (10**6,)),
    (messages.GetBlocsRequest, "threshold", "at most 1", (1.5, math.nan)),
    (messages.SetLogLevelRequest, "level", "debug, info", ("loud",)),
]


@pytest.mark.parametrize(
    ("kind", "field", "problem", "values"), BAD, ids=lambda value: getattr(value, "__name__", None)
)
def test_what_is_wrong_is_named(kind: type[Any], field: str, problem: str, values: Iterable[Any]) -> None:
    message = message_of(kind)
    for value in values:
        given = {name: right for name, right in RIGHT.items() if name in message.DESCRIPTOR.fields_by_name}
        with pytest.raises(FieldError, match=problem) as caught:
            from_message(message(**{**given, field: value}), kind)
        assert caught.value.field == field


def test_every_call_says_who_may_make_it() -> None:
    for call in CALLS.values():
        assert call.roles
        writes = call.method.startswith(("Propose", "Cast", "Close", "Record", "Report", "Set", "Refer"))
        assert (Role.ENFORCER in call.roles) == (call.method == "Refer")
        assert writes != (call.roles == set(Role) - {Role.ENFORCER}), (
            f"{call.method}: all others may read, and some write"
        )


def test_approvers_get_plain_json() -> None:
    assert plain(messages.Bloc(("a", "b"))) == {"voter_ids": ("a", "b")}
