"""Tests of the copy that a proposal keeps of its evidence."""

from __future__ import annotations

import enum
import json
from typing import Any

import pytest

from agent_consensus.formats.canonical import canonical_json
from replication._util.limits import MAX_EVIDENCE_DEPTH
from replication.consensus.evidence import copy_evidence
from replication.errors import InvalidEvidenceError


class Color(enum.StrEnum):
    RED = "red"


class Level(enum.IntEnum):
    HIGH = 3


def _nested(depth: int, kind: type) -> Any:
    value: Any = 1.0 if depth % 2 else "leaf"
    for _ in range(depth):
        value = {"k": value} if kind is dict else kind([value])
    return value


def test_copy_evidence_returns_deep_copy_with_plain_types() -> None:
    inner = {"tuple": (1, 2.5), "color": Color.RED, "level": Level.HIGH, "flag": True, "none": None}
    evidence = {"list": [inner], Color.RED: 1e20}
    copy = copy_evidence(evidence)
    assert copy == {
        "list": [{"tuple": [1, 2.5], "color": "red", "level": 3, "flag": True, "none": None}],
        "red": 1e20,
    }
    assert canonical_json(copy) == canonical_json(evidence)
    assert copy["list"][0] is not inner
    assert type(copy["list"][0]["color"]) is str
    assert type(copy["list"][0]["level"]) is int
    assert copy["list"][0]["flag"] is True
    assert {type(key) for key in copy} == {str}
    assert json.loads(canonical_json(copy))


@pytest.mark.parametrize("value", ["text", 2**53 - 1, 0.5])
def test_copy_evidence_with_subclass_of_scalar_returns_the_built_in_type(value: object) -> None:
    """Libraries such as numpy return such subclasses, whose `str` need not be their value."""
    subclass = type("Scalar", (type(value),), {"__str__": lambda _: "other"})
    copied = copy_evidence({"score": subclass(value)})["score"]
    assert (copied, type(copied)) == (value, type(value))


@pytest.mark.parametrize("value", [[1], "text", 5, b"x", {"a": float("nan")}, {"a": {1: 2}}, {"a": {1, 2}}])
def test_copy_evidence_with_invalid_json_object_raises(value: object) -> None:
    with pytest.raises(InvalidEvidenceError, match="evidence must be a JSON object"):
        copy_evidence(value)


@pytest.mark.parametrize("kind", [dict, list])
def test_copy_evidence_beyond_max_evidence_depth_raises(kind: type) -> None:
    fits = {"k": _nested(MAX_EVIDENCE_DEPTH - 1, kind)}
    assert copy_evidence(fits) == fits
    with pytest.raises(InvalidEvidenceError, match="deep"):
        copy_evidence({"k": _nested(MAX_EVIDENCE_DEPTH, kind)})
