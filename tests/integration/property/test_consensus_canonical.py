"""Tests that canonical JSON is byte-for-byte identical to the output of the `rfc8785` reference package."""

from __future__ import annotations

import rfc8785
from hypothesis import given
from hypothesis import strategies as st

from agent_consensus.formats.canonical import MAX_INTEGER, canonical_json

# These characters lie around the surrogate range, where UTF-16 order and code point order differ.
letters = st.sampled_from("aZ\x00\x7f\u00e9\ud7ff\ue000\ufffd\uffff\U00010000\U0010ffff")
texts = st.one_of(st.text(letters, max_size=3), st.text(st.characters(codec="utf-8")))
numbers = st.one_of(st.integers(-MAX_INTEGER, MAX_INTEGER), st.floats(allow_nan=False, allow_infinity=False))
values = st.recursive(
    st.one_of(st.none(), st.booleans(), numbers, texts),
    lambda inner: st.one_of(st.lists(inner, max_size=4), st.dictionaries(texts, inner, max_size=6)),
    max_leaves=20,
)


@given(values)
def test_canonical_json_matches_rfc8785_reference_package(value: object) -> None:
    # The package checks the type at run time.
    assert canonical_json(value) == rfc8785.dumps(value)  # type: ignore[arg-type]
