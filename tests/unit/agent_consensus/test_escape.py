"""Tests that escaped text cannot control a terminal, hide characters, or imitate other text."""

from __future__ import annotations

import json
import unicodedata

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent_consensus.formats.escape import printable, printable_json

ANY = st.text(st.characters()) | st.text(st.sampled_from("\\nx1bu\x1b\n\x9b\u202e\u0338= aé\U000e0001\ud800"))
"""Text with arbitrary characters, including surrogates, or with characters that can form ambiguous escapes."""


@pytest.mark.parametrize(
    ("text", "escaped"),
    [
        ("agent-7", "agent-7"),
        ("Überlast ≥ 90 %, 過負荷", "Überlast ≥ 90 %, 過負荷"),
        ("two\nlines\r\tand", r"two\nlines\r\tand"),
        ("\x1b[2K\x07\x7f\x9b31m\x00", r"\x1b[2K\x07\x7f\x9b31m\x00"),
        (r"\x1b[2K", r"\\x1b[2K"),
        ("C:\\new", r"C:\\new"),
        ("a\u202eb\u202a\u2066\u2069\u200e\u200f\u061c", r"a\u202eb\u202a\u2066\u2069\u200e\u200f\u061c"),
        ("a\u200b\u200d\ufeff\u00ad\u2060b", r"a\u200b\u200d\ufeff\xad\u2060b"),
        ("a\u00a0b\u2028\u2029\u3000", r"a\xa0b\u2028\u2029\u3000"),
        ("a\u3164\u2800\ufe0f", r"a\u3164\u2800\ufe0f"),
        ("half \ud83d", r"half \ud83d"),
        ("\U000e0041", r"\U000e0041"),
        ("e\u0301 ไม่", "e\u0301 ไม่"),
        ("\u0338x", r"\u0338x"),
        ("decision=\u0338\u0338approved", r"decision=\u0338\u0338approved"),
    ],
)
def test_printable_escapes_control_and_invisible_characters(text: str, escaped: str) -> None:
    assert printable(text) == escaped


@given(ANY)
def test_printable_output_is_printable_and_reversible(text: str) -> None:
    escaped = printable(text)
    assert escaped.isprintable()
    assert not [char for char in escaped if unicodedata.category(char)[0] in "CZ" and char != " "]
    letters = escaped.encode("ascii", "backslashreplace").decode("ascii")
    assert letters.encode("ascii").decode("unicode_escape") == text, (
        "the escaping is reversible, so different texts stay different"
    )


@given(st.recursive(st.none() | ANY, lambda inner: st.lists(inner) | st.dictionaries(ANY, inner)))
def test_printable_json_is_printable_and_parses_to_same_value(value: object) -> None:
    for indent in (None, 2):
        escaped = printable_json(json.dumps(value, ensure_ascii=False, indent=indent))
        assert all(line.isprintable() for line in escaped.split("\n"))
        assert escaped.count("\n") == json.dumps(value, indent=indent).count("\n")
        # Adjacent high and low surrogates become one character, as with any JSON encoder.
        assert json.loads(escaped) == json.loads(json.dumps(value))
