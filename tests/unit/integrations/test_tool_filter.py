"""Tests for selecting the tools that need a permit, and for normalizing their arguments."""

from __future__ import annotations

import tracemalloc
from contextlib import nullcontext
from functools import reduce
from itertools import count
from typing import Any

import pytest

from replication.errors import PermitDeniedError
from replication.integrations import _common
from replication.integrations._common import ToolFilter, normalize_arguments
from replication.permits.client import PermitClient

PAYEE = {"type": "object", "properties": {"kind": {"const": "bank"}, "fee": {"type": "number", "default": 2.5}}}
LOOK, WIPE = ({"properties": {"path": {}, "dry": {"default": dry}}} for dry in (True, False))
COPY = {"properties": {"path": {}, "to": {}, "deep": {"default": True}}, "required": ["to"]}
TEXT = {"type": "string"}
SCHEMA = {
    "$defs": {"Payee": PAYEE},
    "properties": {
        "amount": {"type": "integer", "default": 9000},
        "to": {"anyOf": [{"type": "array", "items": {"$ref": "#/$defs/Payee"}}, {"type": "null"}]},
        "flags": {"type": "object", "additionalProperties": {"type": ["boolean", "null"]}},
        "pair": {"allOf": [{"prefixItems": [{"type": "string"}, {"enum": [1, 2]}]}]},
        "anything": {},
        "named": {"patternProperties": {"^[a-z]+$": {"type": "boolean"}}},
        "mixed": {"properties": {"force": {}}, "patternProperties": {"^is_": {"type": "boolean"}, "^to_": TEXT}},
        "when": {"anyOf": [{"type": "boolean"}, {**TEXT, "format": "date"}]},
        "limit": {"anyOf": [{"type": "integer"}, {**TEXT, "pattern": "^all$"}]},
        "tries": {"anyOf": [{"type": "boolean"}, {"type": "integer", "minimum": 5}]},
        "name": {"anyOf": [{"type": "integer"}, {**TEXT, "title": "Name"}]},
        "force": {"enum": [True, False, "ask"]},
        "step": {"anyOf": [{"anyOf": [LOOK, WIPE, COPY]}, {"type": "object"}]},
        "plain": {"anyOf": [LOOK, COPY]},
        "retry": {"anyOf": [{"const": False, "type": "boolean"}, {"type": "integer"}]},
        "mail": {"anyOf": [{"properties": {"text": TEXT}}, {"properties": {"text": TEXT, "to": {"items": TEXT}}}]},
    },
}


def test_normalize_arguments_fills_in_nested_defaults() -> None:
    sent = {"to": [{"kind": "bank"}], "flags": {"x": None}, "pair": ["a", 2.0], "anything": {"a": ["1"]}}
    assert normalize_arguments("a", "pay", sent, SCHEMA) == {
        **sent,
        "amount": 9000,
        "to": [{"kind": "bank", "fee": 2.5}],
    }


def test_normalize_arguments_accepts_unambiguous_union_values() -> None:
    sent = {
        "step": {"path": "/etc", "dry": False},
        "plain": {"path": "a"},
        "mixed": {"is_dry": True, "to_bank": "ours"},
        "when": "2026-01-01",
        "limit": "all",
        "tries": 7,
        "name": "9000",
        "retry": False,
        "mail": {"text": "hello", "to": ["anna"]},
        "anything": {"sNaN": 1, "3.1": 2, "3.10": 3},
    }
    assert normalize_arguments("a", "pay", sent, SCHEMA) == {
        **sent,
        "amount": 9000,
        "plain": {"path": "a", "dry": True},
    }


@pytest.mark.parametrize("leaf", [{"op": "and", "args": []}, {"op": "xor"}])
def test_normalize_arguments_checks_recursive_union_in_linear_time(leaf: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def terms() -> dict[str, Any]:
        return {"items": {"oneOf": [{"$ref": f"#/$defs/{op}"} for op in ops]}}

    ops = ("and", "or", "not")
    steps = count()
    kinds = {op: {"properties": {"args": terms(), "op": {"const": op}}} for op in ops}
    value = reduce(lambda inner, _: {"args": [inner], "op": "and"}, range(7), leaf)
    monkeypatch.setattr(_common, "_check_type", lambda *it, real=_common._check_type: (next(steps), real(*it)))
    with pytest.raises(PermitDeniedError, match="may not call") if leaf["op"] == "xor" else nullcontext():
        assert normalize_arguments("a", "find", value, {**kinds["and"], "$defs": kinds}) == value
    assert next(steps) < 8 * 40


def test_normalize_arguments_with_long_key_uses_bounded_memory() -> None:
    schema = {"additionalProperties": {"items": {"anyOf": [{"type": "integer"}, {"type": "null"}]}}}
    tracemalloc.start()
    try:
        normalize_arguments("a", "find", {"k" * 30_000: [7] * 1000}, schema)
        assert tracemalloc.get_traced_memory()[1] < 3_000_000
    finally:
        tracemalloc.stop()


def test_normalize_arguments_bounds_work_on_pathological_schemas() -> None:
    """A naive check of either schema would double the work at each nesting level."""
    again = {"$ref": "#/$defs/node"}
    value = reduce(lambda inner, _: {"a": inner}, range(40), dict[str, Any]())
    patterns = {"patternProperties": {"^a": again, "^b": again}}
    assert normalize_arguments("a", "find", value, {**patterns, "$defs": {"node": patterns}}) == value
    twice = {"properties": {"a": again}, "anyOf": [{"properties": {"a": again}}, {"type": "null"}]}
    with pytest.raises(PermitDeniedError, match="too many steps"):
        normalize_arguments("a", "find", value, {**twice, "$defs": {"node": twice}})


@pytest.mark.parametrize(
    ("sent", "fragment"),
    [
        *(({"amount": amount}, "amount must be of type integer") for amount in ("900", True, 0.5, None)),
        ({"Amount": 1}, "arguments has no field Amount"),
        ({"to": [{"fee": "9"}]}, r"to\[0\].fee must be of type number"),
        ({"to": [{"kind": "Bank"}]}, "must be one of"),
        ({"to": '[{"fee": 9}]'}, "of type array, or"),
        ({"flags": {"force": "yes"}}, "force must be of type boolean"),
        ({"pair": ["a", "2"]}, "must be one of"),
        ({"named": {"force": "yes"}}, "force must be of type boolean"),
        ({"mixed": {"is_forced": "yes"}}, "could be converted"),
        ({"mixed": {"Force": True}}, "Force for force"),
        *(({"when": word}, "could be converted") for word in ("yes", "Off", "1")),
        *(({"limit": number}, "could be converted") for number in ("9000", " 9_000 ", "9000.0")),
        ({"tries": 1}, "could be converted"),
        ({"force": 1}, "must be one of"),
        ({"step": {"path": "/etc"}}, "fits several types"),
        *(({"anything": {"1": 5, same: 9000}}, "the same number") for same in ("1.0", "01", " 1", "+1")),
        ([["amount", 1]], "of type object"),
    ],
)
def test_normalize_arguments_rejects_values_that_an_agent_framework_would_coerce(sent: Any, fragment: str) -> None:
    with pytest.raises(PermitDeniedError, match=f"a may not call pay: .*{fragment}"):
        normalize_arguments("a", "pay", sent, SCHEMA)


def test_tool_filter_ignores_case_and_mcp_server_prefix() -> None:
    with PermitClient.from_socket("nowhere") as permits:
        tool_filter = ToolFilter(permits, {"bash", "Pay"})
        assert all(map(tool_filter.client_for, ("Bash", "pay", "mcp__bank__pay")))
        assert not any(map(tool_filter.client_for, ("repay", "mcp__pay__read")))
