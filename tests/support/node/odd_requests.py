"""Requests with an extreme value in each field, generated from the protobuf descriptors of `api.CALLS`."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import sha256
from math import inf, nan
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor

from acp_harness.simulation.message_generator import EVIDENCE_SIZE_BYTES, EXPENSIVE_JSON
from replication.api.methods import Rpc

VALID_FIELDS: Final = {
    "action": "quarantine",
    "target": "agent-1",
    "proposal_id": "prop-0001",
    "voter_id": "node-1",
    "value": "VOTE_VALUE_APPROVE",
    "outcome": "EXECUTION_OUTCOME_FAILED",
}
"""Valid values for the fields that are not under test, so that a request passes as much validation as possible."""

LARGEST_BYTES: Final = 4_000_000

_TEXTS: Final = {"empty": "", "odd": "\0\n\u202e\U0010ffff'%s", "long": "9" * 5_000, "largest": "x" * LARGEST_BYTES}
_JSON: Final = {name: make(EVIDENCE_SIZE_BYTES) for name, make in EXPENSIVE_JSON.items()} | {
    "largest": EXPENSIVE_JSON["nested"](LARGEST_BYTES)
}
_NUMBERS: Final[dict[int, tuple[float, ...]]] = {
    FieldDescriptor.CPPTYPE_BOOL: (True,),
    FieldDescriptor.CPPTYPE_ENUM: (-1, 0, 1, 2**31 - 1),
    FieldDescriptor.CPPTYPE_INT32: (-1, 1, 2**31 - 1),
    FieldDescriptor.CPPTYPE_UINT32: (1, 2**32 - 1),
    FieldDescriptor.CPPTYPE_INT64: (-1, 1, 2**53 - 1, 2**63 - 1),
    FieldDescriptor.CPPTYPE_UINT64: (1, 2**53 - 1, 2**64 - 1),
    FieldDescriptor.CPPTYPE_DOUBLE: (-1.0, 5e-324, 1.0, inf, nan),
}


def odd_requests(call: Rpc) -> Iterator[tuple[str, bytes]]:
    """Yield the name and bytes of a valid request, and then of each variant that has one extreme field value."""
    descriptor: Any = call.request_message.DESCRIPTOR
    for name, changed in (("valid", {}), *_changes(descriptor)):
        valid = VALID_FIELDS | {"request_id": sha256(name.encode()).hexdigest()}
        fields = {
            field.name: _valid_value(field, valid[field.name]) for field in descriptor.fields if field.name in valid
        }
        yield f"{call.method}, {name}", call.request_message(**fields | changed).SerializeToString()


def _valid_value(field: FieldDescriptor, preferred: str) -> object:
    """Return the preferred value, or the first valid one if the field's enumeration lacks it."""
    if field.enum_type is not None and preferred not in field.enum_type.values_by_name:
        return 1
    return preferred


def _changes(message: Descriptor) -> Iterator[tuple[str, dict[str, Any]]]:
    for field in message.fields:
        values = _values(field)
        for name, value in values.items():
            yield f"{field.name} {name}", {field.name: [value] if field.is_repeated else value}
        if field.is_repeated:
            yield (
                f"{field.name} many",
                {field.name: [min(values.values(), key=lambda candidate: len(str(candidate)))] * 50_000},
            )


def _values(field: FieldDescriptor) -> dict[str, Any]:
    if field.message_type is not None:
        return dict(_changes(field.message_type))
    if field.type == FieldDescriptor.TYPE_BYTES:
        return _JSON
    if field.type == FieldDescriptor.TYPE_STRING:
        return {name: text.decode() for name, text in _JSON.items()} if field.name.endswith("_json") else _TEXTS
    return {str(number): number for number in _NUMBERS[field.cpp_type]}
