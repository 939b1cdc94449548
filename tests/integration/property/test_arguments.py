"""Tests that policies evaluate the same argument values that a tool receives after pydantic's conversions."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import date
from enum import StrEnum
from functools import reduce
from itertools import combinations
from operator import attrgetter, itemgetter, or_
from types import GenericAlias
from typing import Annotated, Any, Literal
from uuid import UUID

import pytest
from pydantic import Field, ValidationError, create_model

from replication.errors import PermitDeniedError
from replication.integrations._common import normalize_arguments

Mode = StrEnum("Mode", ["yes", "all"])


def in_a_model(kind: Any) -> Any:
    return create_model("Inner", key=(kind, ...))


NESTINGS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any], Callable[[Any], Any]]] = {
    "bare": (lambda kind: kind, lambda value: value, lambda converted: converted),
    "list": (lambda kind: GenericAlias(list, kind), lambda value: [value], itemgetter(0)),
    "tuple": (lambda kind: GenericAlias(tuple, (kind, ...)), lambda value: [value], itemgetter(0)),
    "map": (lambda kind: GenericAlias(dict, (str, kind)), lambda value: {"key": value}, itemgetter("key")),
    "model": (in_a_model, lambda value: {"key": value}, attrgetter("key")),
}
"""For each kind of container: functions that wrap a type, wrap a value, and unwrap the converted value."""


@pytest.mark.parametrize("nesting", NESTINGS)
def test_argument_normalization_preserves_numbers_and_booleans(nesting: str) -> None:
    """Try each value against the union of each pair of types, using pydantic as most agent frameworks do."""
    constrained = [(str, Field(pattern="^all$")), (str, Field(max_length=1)), (int, Field(ge=5)), (float, Field(lt=0))]
    kinds: list[Any] = [bool, int, float, str, None, date, UUID, Literal["on", 7], Literal[True], list[int]]
    kinds += [Mode, StrEnum("Only", ["yes"]), list[bool], tuple[str, ...], tuple[str]]
    kinds += [Annotated[kind, field] for kind, field in constrained]
    values = [True, False, 0, 1, 1.0, 7, -2.5, None, [1], ["1"], ["yes"], "all", "2026-01-01", "a", ""]
    values += ["yes", "ON", "on", "t", "0", "1", "7", " 7 ", "7.0", "1_000", "-1e3", "inf", "-Infinity", "nan"]
    passed = 0
    (nested_type, nested, inner) = NESTINGS[nesting]
    for pair in combinations(kinds, 2):
        model = create_model("Tool", x=(reduce(or_, map(nested_type, pair)), ...))
        schema = model.model_json_schema()
        for value in values:
            with suppress(PermitDeniedError, ValidationError):
                received = inner(vars(model(**normalize_arguments("a", "pay", {"x": nested(value)}, schema)))["x"])
                passed += 1
                received, sent = (received[0], value[0]) if isinstance(value, list) else (received, value)
                if isinstance(received, int | float):
                    assert (received, isinstance(received, bool)) == (sent, isinstance(sent, bool)), pair
    assert passed > 500
