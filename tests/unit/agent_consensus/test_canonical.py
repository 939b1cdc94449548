"""Tests of canonical JSON encoding and of values that have no canonical form."""

from __future__ import annotations

import enum
from collections import OrderedDict
from typing import Any

import pytest

from agent_consensus.errors import CanonicalJSONError
from agent_consensus.formats.canonical import MAX_DEPTH, canonical_json, is_text, parse_canonical


class Color(enum.StrEnum):
    RED = "red"


class Level(enum.IntEnum):
    HIGH = 3


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, "null"),
        (True, "true"),
        (0, "0"),
        (-(2**53) + 1, "-9007199254740991"),
        (2**53 - 1, "9007199254740991"),
        (1.0, "1"),
        (-0.0, "0"),
        (0.5, "0.5"),
        (0.0001, "0.0001"),
        (0.00001, "0.00001"),
        (1e-7, "1e-7"),
        (1e16, "10000000000000000"),
        (1e21, "1e+21"),
        (333333333.33333329, "333333333.3333333"),
        ("é\u20ac\U0001f600", '"é\u20ac\U0001f600"'),
        ('"\\\b\f\n\r\t\x00\x1f\x7f/', '"\\"\\\\\\b\\f\\n\\r\\t\\u0000\\u001f\x7f/"'),
        ([], "[]"),
        ((1, (2,)), "[1,[2]]"),
        ({}, "{}"),
        ({"b": 1, "a": {"d": None, "c": [1.5]}}, '{"a":{"c":[1.5],"d":null},"b":1}'),
        ({"\ufb33": 1, "\U0001f600": 2}, '{"\U0001f600":2,"\ufb33":1}'),
        (OrderedDict(b=1, a=2), '{"a":2,"b":1}'),
        ({Color.RED: Color.RED, "level": Level.HIGH}, '{"level":3,"red":"red"}'),
    ],
)
def test_canonical_json_produces_known_encodings(value: object, text: str) -> None:
    assert canonical_json(value) == text.encode()


@pytest.mark.parametrize("wrap", [lambda value: value, lambda value: {"a": [value, 1.0]}])
@pytest.mark.parametrize(
    "value",
    [
        float("nan"),
        float("inf"),
        -float("inf"),
        2**53,
        -(2**53),
        pytest.param(10**5000, id="huge"),
        "\ud800",
        {"\udfff": 1},
        {1: 2},
        {None: 2},
        {True: 2},
        b"bytes",
        {1, 2},
        object(),
        complex(1, 2),
    ],
)
def test_canonical_json_with_unsupported_value_raises(value: object, wrap: Any) -> None:
    with pytest.raises(CanonicalJSONError):
        canonical_json(wrap(value))


def _nested(depth: int, kind: type) -> Any:
    value: Any = 1.0 if depth % 2 else "leaf"
    for _ in range(depth):
        value = {"k": value} if kind is dict else kind([value])
    return value


@pytest.mark.parametrize("kind", [dict, list, tuple])
def test_canonical_json_beyond_max_depth_raises(kind: type) -> None:
    for depth in (MAX_DEPTH - 1, MAX_DEPTH):
        assert canonical_json(_nested(depth, kind))
    for depth in (MAX_DEPTH + 1, MAX_DEPTH + 2, 100_000):
        with pytest.raises(CanonicalJSONError, match="deep"):
            canonical_json(_nested(depth, kind))


def test_canonical_json_with_self_referencing_container_raises() -> None:
    loop: list[Any] = []
    loop += [loop, loop]
    with pytest.raises(CanonicalJSONError, match="contains itself"):
        canonical_json(loop)


def test_is_text_accepts_only_strings_encodable_as_utf8() -> None:
    assert is_text("é\U0001f600")
    assert is_text("")
    assert not is_text("\ud800")
    assert not is_text(b"x")
    assert not is_text(None)


def test_canonical_json_parser_rejects_integers_that_lose_precision() -> None:
    """Silent rounding would make the audit log differ from the client's request."""
    for number in (2.0**53, 1.7e18, 2.0**60, -(2.0**64)):
        assert parse_canonical(canonical_json({"n": number})) == {"n": number}
    for text in (b'{"n":9007199254740993}', b'{"n":1152921504606846976}', b'{"n":1%s}' % (b"0" * 400)):
        with pytest.raises(CanonicalJSONError):
            parse_canonical(text)
