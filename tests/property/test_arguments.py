"""What the rules see of a tool's arguments, against what the tool gets."""

from __future__ import annotations

from contextlib import suppress
from datetime import date
from functools import reduce
from itertools import combinations
from operator import or_
from typing import Annotated, Any, Literal
from uuid import UUID

from pydantic import Field, ValidationError, create_model

from replication.agents.frameworks.asking import as_declared
from replication.permits import PermitRefusedError


def test_pydantic_makes_no_number_or_boolean_of_anything_else_that_passes() -> None:
    """Every pair of these types as a union, with every value, against the library that most frameworks convert by."""
    constrained = [(str, Field(pattern="^all$")), (str, Field(max_length=1)), (int, Field(ge=5)), (float, Field(lt=0))]
    kinds: list[Any] = [bool, int, float, str, None, date, UUID, Literal["on", 7], Literal[True], list[int]]
    kinds += [Annotated[kind, field] for kind, field in constrained]
    values = [True, False, 0, 1, 1.0, 7, -2.5, None, [1], ["1"], "all", "2026-01-01", "a", ""]
    values += ["yes", "ON", "on", "t", "0", "1", "7", " 7 ", "7.0", "1_000", "-1e3", "inf", "-Infinity", "nan"]
    passed = 0
    for pair in combinations(kinds, 2):
        model = create_model("Tool", x=(reduce(or_, pair), ...))
        schema = model.model_json_schema()
        for value in values:
            with suppress(PermitRefusedError, ValidationError):
                got = vars(model(**as_declared("a", "pay", {"x": value}, schema)))["x"]
                passed += 1
                if isinstance(got, int | float):
                    assert (got, isinstance(got, bool)) == (value, isinstance(value, bool)), pair
    assert passed > 500
