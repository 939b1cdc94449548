"""Tests of TOML parsing and its error messages."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replication._util.toml import TomlError, parse_toml, read_toml
from replication.errors import OperatorError


@pytest.mark.parametrize(
    "text",
    [
        *("a = ", "a = 1\na = 2", "a = " + "[" * 100_000, "a = " + "{b = " * 5_000),
        *("a = " + "9" * 9_000, "a = [-0x" + "f" * 9_000 + "]", f"a.b = {2**63}"),
    ],
    ids=lambda text: text[:20],
)
def test_parse_toml_with_invalid_document_raises_toml_error(text: str) -> None:
    with pytest.raises(TomlError):
        parse_toml(text)
    with pytest.raises(OperatorError, match="rules is not valid TOML: "):
        read_toml(text, dict[str, int], "rules")


def test_read_toml_with_invalid_value_names_file_in_error() -> None:
    assert read_toml(b"a = 1", dict[str, int], "x") == {"a": 1}
    with pytest.raises(OperatorError, match="rules: Expected `int`, got `str`"):
        read_toml("a = 'b'", dict[str, int], "rules")
    with pytest.raises(OperatorError, match=r"rules is not UTF-8 text \(byte 5\)"):
        read_toml(b'a = "\xe9"', dict[str, str], "rules")


@given(st.text(st.sampled_from("\"'[]{}#\\\na=., "), max_size=60))
def test_parse_toml_with_arbitrary_text_raises_only_toml_error(text: str) -> None:
    with contextlib.suppress(TomlError):
        assert isinstance(parse_toml(text), dict)
