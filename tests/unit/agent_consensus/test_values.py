"""The encoding of tool arguments, the plain view that policies see, and strict JSON parsing."""

from __future__ import annotations

import hashlib
import json
import sys
from copy import deepcopy
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field, SecretStr
from tests.support.enforcer.tool_arguments import (
    DIFFERENT_VALUES,
    LARGE_VALUES,
    OPAQUE_VALUES,
    Label,
    Mode,
    Order,
    Point,
    Refund,
    Region,
    Shadowed,
    Slotted,
    Structured,
)

from agent_consensus.errors import InvalidToolCallError
from agent_consensus.formats.canonical import canonical_json, parse_canonical
from agent_consensus.formats.tags import is_opaque, plain_view
from agent_consensus.formats.tools import MAX_ARGUMENT_BYTES
from agent_consensus.values import MAX_SECRETS, encode_arguments, parse_json, restore_arguments


def seen(value: Any) -> Any:
    return plain_view(parse_canonical(encode_arguments({"value": value}))).arguments["value"]


@pytest.fixture(autouse=True)
def cheap_scrypt(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    if "scrypt" not in request.node.name:
        monkeypatch.setattr("agent_consensus.values._SCRYPT_COST", 2)


def test_encode_arguments_with_different_values_returns_different_canonical_encodings() -> None:
    encodings: dict[bytes, int] = {}
    for index, value in enumerate(DIFFERENT_VALUES):
        raw = encode_arguments({"value": value})
        parse_canonical(raw)
        assert encodings.setdefault(raw, index) == index, raw
        assert encode_arguments({"value": deepcopy(value)}) == raw


JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**53) + 1, 2**53 - 1) | st.floats(1e-9, 1e30) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text() | st.just("$ref"), inner, max_size=3),
    max_leaves=8,
)


@given(st.dictionaries(st.text(), JSON_VALUES, max_size=3))
def test_encode_arguments_with_plain_json_returns_its_canonical_form(arguments: dict[str, Any]) -> None:
    assert encode_arguments(arguments) == canonical_json(arguments)
    assert parse_json(json.dumps(arguments, indent=1).encode()) == arguments


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (Order.model_validate({"dry_run": False, "a": 2}), {"amount": 1, "dry_run": False, "a": 2, "_checked": False}),
        ([Mode.DELETE, Label("delete"), b"delete", PurePosixPath("delete")], ["delete"] * 4),
        (list(Region), [{"name": "eu"}, {"name": "us"}]),
        ([1311223344556677889, sys.maxsize, float("inf")], [1311223344556677889, sys.maxsize, float("inf")]),
        ([Decimal("12.50"), timedelta(minutes=1), date(2030, 1, 2)], [12.5, 60, "2030-01-02"]),
        ({1: {3, 2}, "$int": Point(1), None: Structured(1)}, {"1": [2, 3], "$int": [1], "null": {"amount": 1}}),
        ({"$secret": "text", "$$large": 1}, {"$secret": "text", "$$large": 1}),
    ],
)
def test_plain_view_with_tagged_values_shows_what_they_stand_for(value: Any, expected: Any) -> None:
    assert seen(value) == expected
    assert not is_opaque(encode_arguments({"value": value}))


@pytest.mark.parametrize("index", range(len(OPAQUE_VALUES)))
def test_is_opaque_with_value_that_policy_cannot_see_exactly_returns_true(index: int) -> None:
    for value in (OPAQUE_VALUES[index], Slotted([OPAQUE_VALUES[index]])):
        assert is_opaque(encode_arguments({"value": value}))


def test_plain_view_with_tag_in_place_of_arguments_is_opaque_and_hides_nothing() -> None:
    for forged in ({"$class": "x", "$value": {"amount": 5}, "amount": 900_000}, {"$class": "x", "amount": 5}):
        assert plain_view(forged) == (forged, frozenset({()}))


@pytest.mark.parametrize(
    "forged",
    [
        *({"$int": []}, {"$int": "x"}, {"$int": "1", "a": 1}, {"$int": "5"}, {"$int": f"0{2**60}"}, {"$value": 1}),
        *({"$float": "5"}, {"$decimal": "1_0"}, {"$bytes": "aGl="}, {"$map": 1}, {"$map": [["a", 1]]}),
        *({"$class": {"amount": 9}}, {"$class": "x", "$unset": {"amount": 9}}, {"$class": "x", "$float": "inf"}),
        {"$class": "x", "$value": {"$map": ["ab"]}},
        {"$class": "x", "$value": 5, "$unset": ["a"]},
        {"$class": "x", "$value": 5, "amount": 900_000},
        {"$class": "x", "$value": {"name": "a"}, "name": "b"},
    ],
    ids=str,
)
def test_is_opaque_with_malformed_tag_returns_true(forged: Any) -> None:
    assert is_opaque(canonical_json({"value": forged}))


@pytest.mark.parametrize("large", LARGE_VALUES, ids=type)
def test_encode_arguments_with_oversized_call_fits_limit_and_keeps_small_arguments(large: Any) -> None:
    raw = encode_arguments({"path": "/srv/" + "a" * 300, "content": large})
    assert len(raw) <= MAX_ARGUMENT_BYTES
    assert parse_canonical(raw)["path"] == "/srv/" + "a" * 300
    assert is_opaque(raw)


def test_encode_arguments_with_several_large_objects_keeps_their_small_fields() -> None:
    files = seen([{"path": name, "content": name * 70_000, "lines": [0] * 30_000} for name in "ab"])
    assert [file["path"] for file in files] == ["a", "b"]


def test_encode_arguments_with_too_many_arguments_digests_all_of_them() -> None:
    assert list(parse_canonical(encode_arguments({f"key{index}": index for index in range(20_000)}))) == ["$large"]


def test_encode_arguments_with_secret_uses_memory_hard_scrypt() -> None:
    content = b'["pydantic.types.SecretStr",{"_secret_value":"1234"}]'
    digest = hashlib.scrypt(content, salt=b"agent-consensus secret pin", n=2**15, r=8, p=1, maxmem=2**26, dklen=32)
    assert parse_canonical(encode_arguments({"pin": SecretStr("1234")})) == {"pin": {"$secret": digest.hex()}}


def cyclic() -> list[Any]:
    items: list[Any] = []
    items += [items, items]
    return items


@pytest.mark.parametrize(
    "value",
    [
        object(),
        iter([1]),
        Order,
        cyclic(),
        [10**5000],
        Shadowed.model_validate({"dry_run": False}),
        [SecretStr(f"private{index}") for index in range(MAX_SECRETS + 1)],
    ],
    ids=type,
)
def test_encode_arguments_with_unrepresentable_value_raises_error_that_names_argument(value: Any) -> None:
    with pytest.raises(InvalidToolCallError, match="'culprit'") as raised:
        encode_arguments({"fine": 1, "culprit": value})
    assert "private" not in str(raised.value)


class Generated(BaseModel):
    model_config = ConfigDict(frozen=True)
    content: str = "x" * 70_000
    token: SecretStr = SecretStr("fixed")
    key: UUID = Field(default_factory=uuid4)
    text: str = Field(default_factory=lambda: uuid4().hex)
    number: int = Field(default_factory=lambda: uuid4().int)
    created: datetime = Field(default_factory=lambda: datetime.now(UTC))
    local: datetime = Field(default_factory=lambda: datetime.now(ZoneInfo("Europe/Berlin")))
    parts: tuple[Any, ...] = Field(default_factory=lambda: (Slotted(uuid4()), Structured(uuid4().bytes), {1: uuid4()}))


def test_restore_arguments_with_generated_defaults_returns_approved_values() -> None:
    first = {"order": Generated(), "key": uuid4()}
    assert restore_arguments({"order": Generated(), "key": uuid4()}, encode_arguments(first)) == first


@pytest.mark.parametrize(
    ("first", "second"), [(SecretStr("a"), SecretStr("b")), ("x" * 70_000, "y" * 70_000), (Order(), Refund())], ids=type
)
def test_restore_arguments_with_unrecoverable_difference_refuses_call(first: Any, second: Any) -> None:
    with pytest.raises(InvalidToolCallError):
        restore_arguments({"value": second}, encode_arguments({"value": first}))


@pytest.mark.parametrize(
    "raw",
    [
        *(
            b'{"a":1,"\\u0061":2}',
            b"9007199254740993.0",
            b"0.30000000000000001",
            b"0.100000000000000006",
            b"1e400",
            b"1e-400",
            b"NaN",
            b'"\xff"',
            b'"\\ud800"',
            b"{",
            b"",
        ),
        *(b"[" * 65 + b"]" * 65, b"[" * 100_000, b"1" * 5000, b"1e" + b"9" * 30, b"\xef\xbb\xbf{}", b"{} {}"),
    ],
    ids=lambda raw: repr(raw[:20]),
)
def test_parse_json_with_ambiguous_text_raises_invalid_tool_call(raw: bytes) -> None:
    with pytest.raises(InvalidToolCallError):
        parse_json(raw)


@given(st.floats(allow_nan=False, allow_infinity=False))
def test_parse_json_with_double_printed_with_17_digits_returns_the_double(number: float) -> None:
    assert parse_json(b"[%.16e, 0.10000000000000001, 19.989999999999998]" % number) == [number, 0.1, 19.99]


def test_parse_json_with_large_integer_keeps_it() -> None:
    assert parse_json(b' {"b": 1311223344556677889, "a": 1.50}') == {"a": 1.5, "b": 1311223344556677889}
