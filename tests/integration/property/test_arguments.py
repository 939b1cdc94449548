"""What the rules see of a tool's arguments, against what the tool gets."""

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

from replication.integrations._common import as_declared
from replication.schema.permits import PermitDeniedError

Mode = StrEnum("Mode", ["yes", "all"])


def in_a_model(kind: Any) -> Any:
    return create_model("Inner", key=(kind, ...))


NESTINGS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any], Callable[[Any], Any]]] = {
    "bare": (lambda kind: kind, lambda value: value, lambda got: got),
    "list": (lambda kind: GenericAlias(list, kind), lambda value: [value], itemgetter(0)),
    "tuple": (lambda kind: GenericAlias(tuple, (kind, ...)), lambda value: [value], itemgetter(0)),
    "map": (lambda kind: GenericAlias(dict, (str, kind)), lambda value: {"key": value}, itemgetter("key")),
    "model": (in_a_model, lambda value: {"key": value}, attrgetter("key")),
}
"""How a type and a value stand in a branch of the union, and how the value is got out again."""


@pytest.mark.parametrize("nesting", NESTINGS)
def test_pydantic_makes_no_number_or_boolean_of_anything_else_that_passes(nesting: str) -> None:
    """Every pair of these types as a union, with every value, against the library that most frameworks convert by."""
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
                got = inner(vars(model(**as_declared("a", "pay", {"x": nested(value)}, schema)))["x"])
                passed += 1
                got, sent = (got[0], value[0]) if isinstance(value, list) else (got, value)
                if isinstance(got, int | float):
                    assert (got, isinstance(got, bool)) == (sent, isinstance(sent, bool)), pair
    assert passed > 500
