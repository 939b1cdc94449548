"""Tests of dotted paths, known values and declared defaults in nested arguments."""

from __future__ import annotations

import gc
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.policy.conversations import Entries, inspect, labeling, ran, transcript_of

from agent_consensus.formats.transcripts import EntryKind, TranscriptEntry
from replication.policy.checks.budget import Budget, TooComplexError
from replication.policy.checks.labels import Labels
from replication.policy.checks.origin.declarations import chosen_values
from replication.policy.evaluation.traces import ReplayedCall
from replication.policy.evaluation.unmatched import unmatched_paths

POLICY = """
[tools.update]
content = ["changes.note", "changes.*_text", "notes.*", "loose.title"]
[tools.update.known]
"changes.status" = ["open", "null"]
"changes.public" = [false]
"items.quantity" = [{ min = 0, max = 4 }, 10.0]
people = ["ana"]
"""
CHANGES = {
    "properties": {
        **{name: {} for name in ("note", "status", "public", "long_text")},
        "owner": {"default": None},
        "parent": {"$ref": "#/$defs/Changes"},
    }
}
SCHEMA = {
    "$defs": {"Changes": CHANGES},
    "properties": {
        "changes": {"anyOf": [{"$ref": "#/$defs/Changes"}, {"type": "null"}]},
        "items": {"items": {"properties": {"quantity": {}, "unit": {"default": "piece"}}}},
        "people": {"additionalProperties": {"$ref": "#/properties/changes/anyOf/0"}},
        "either": {"oneOf": [{"properties": {"hard": {"default": value}}} for value in (True, False)]},
        "assigned": {"$ref": "#/$defs/Changes", "default": {"owner": "ana"}},
        "notes": {},
        "loose": {},
    },
}


def declaration(schema: object) -> Entries:
    return [TranscriptEntry(EntryKind.DECLARATION, json.dumps({"parameters": schema}), "update")]


@pytest.mark.parametrize(
    ("arguments", "findings"),
    [
        ({"changes": {"note": {"any": ["thing"]}, "long_text": "Hi", "status": None, "public": False}}, ""),
        ({"changes": {"status": "closed", "public": True}}, "changes.status=closed changes.public=true"),
        ({"changes": {"owner": "open", "note": "See evil.com"}}, "changes.owner=open changes.note=evil.com"),
        ({"changes": {"owner": None, "parent": {"owner": None, "long_text": "x"}}}, "changes.parent.long_text=x"),
        ({"changes": "x"}, "changes=x"),
        ({"changes": {"quantity": 1}}, "= changes=quantity changes=1"),
        ({"changes.note": "x"}, "= changes.note=changes.note changes.note=x"),
        ({"items": [{"quantity": number, "unit": "piece"} for number in (0, 2.5, 4, 10)]}, ""),
        ({"items": [{"quantity": 4.5}, {"quantity": -1}]}, "items.quantity=4.5 items.quantity=-1"),
        ({"items": [{"quantity": "2"}, {"quantity": True}]}, "items.quantity=2 items.quantity=true"),
        ({"people": {"ana": {"owner": None, "note": "ana"}}}, ""),
        ({"people": {"eve": {"owner": "x"}}}, "people=eve people=x"),
        ({"either": {"hard": True}}, "either.hard=true"),
        ({"notes": {"eve": "Hi", "*": "Hi"}}, "notes=eve notes=*"),
        ({"assigned": {"owner": None}}, "assigned.owner=null"),
        ({"changes": {"note": {"label": "Hi", "url": "7/a"}}}, "changes.note=7/a"),
        ({"loose": {"title": "Hi"}}, ""),
    ],
)
def test_nested_value_needs_an_origin_unless_its_own_path_frees_it(arguments: dict[str, Any], findings: str) -> None:
    """`=` stands for the objection to a call that has no declared argument."""
    found = inspect(POLICY, declaration(SCHEMA), "update", arguments).findings
    assert [f"{finding.argument}={finding.value}" for finding in found] == findings.split()


WORDS = st.sampled_from(["properties", "$ref", "anyOf", "items", "additionalProperties", "default", "a"])
LEAVES = st.sampled_from([None, True, "#", "#/anyOf/0", "#/properties/a", "#/a/b", "other#/a"])


@given(st.recursive(LEAVES, lambda part: st.lists(part) | st.dictionaries(WORDS, part)))
def test_declaration_of_any_form_frees_no_value_that_it_lacks(schema: object) -> None:
    assert ("a", "eve") in inspect(POLICY, declaration(schema), "update", {"a": [{"a": "eve"}]}).unknown


@pytest.mark.slow
def test_declaration_with_wide_recursive_union_exceeds_the_budget() -> None:
    schema = {"anyOf": [{}] * 20_000, "properties": {name: {"$ref": "#"} for name in "ab"}}
    arguments: dict[str, Any] = {}
    for _ in range(6):
        arguments = {"a": arguments, "b": arguments}
    with pytest.raises(TooComplexError):
        inspect(POLICY, declaration(schema), "update", arguments)


def test_unmatched_paths_are_those_that_no_declaration_call_or_result_has() -> None:
    policy = POLICY + 'typo = [1]\n[tools."f*"]\ntrusted = ["rows.id", "id"]\n[tools.unused]\ncontent = ["a.b"]'
    transcript = transcript_of(declaration(SCHEMA) + ran("find", {"rows": [{"id": 7}]}))
    warnings = unmatched_paths(labeling(policy), [ReplayedCall("a", "update", {"notes": {"a": "b"}}, transcript)])
    assert [warning.split('"')[1] for warning in warnings] == ["loose.title", "typo", "id"]


def test_listing_the_values_of_a_call_leaves_no_cycle_for_the_garbage_collector() -> None:
    gc.disable()
    try:
        gc.collect(0)
        assert len(list(chosen_values({"to": ["ana", "bo"], "id": 1}, None, Labels(), Budget()))) == 3
        assert gc.collect(0) == 0
    finally:
        gc.enable()
