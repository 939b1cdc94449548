"""The shortening of arguments and conversation IDs for the verdict log."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.enforcer.permits import request_for

from agent_consensus.formats.canonical import canonical_json
from replication._util.errors import MalformedError
from replication.protocol.schema.tool_calls.call_details import MAX_LOGGED_BYTES, conversation_id, shorten_arguments
from replication.protocol.schema.tool_calls.permits import read_object, read_request

TOKEN = "ghp_" + "a1B2" * 9
TEXTS = st.builds(str.__mul__, st.text('a"\0é😀', max_size=3), st.sampled_from([1, 11, 900]))
VALUES = st.recursive(
    TEXTS | st.none() | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner),
    max_leaves=8,
)


@pytest.mark.slow
@given(st.dictionaries(TEXTS, VALUES, max_size=4), st.sampled_from([1, 50]))
def test_shorten_arguments_with_any_value_is_canonical_and_bounded(members: dict[str, Any], copies: int) -> None:
    raw = canonical_json({"copies": [members] * copies, **members})
    shortened = shorten_arguments(raw)
    assert len(shortened) <= MAX_LOGGED_BYTES
    assert read_object(shortened)
    assert shortened == raw if len(raw) <= MAX_LOGGED_BYTES else "…".encode() in shortened


@pytest.mark.parametrize(
    "padding",
    [
        {"body": "x" * 50_000},
        {"body": "\0" * 8000},
        {"b" * 50_000: 1},
        {"body": [0] * 20_000},
        {"body": {str(number): "x" for number in range(3000)}},
        {f"body_{number}": "x" * 2000 for number in range(20)},
        {f"a{number:02}": "x" * 70 for number in range(30)},
    ],
)
def test_shorten_arguments_with_long_neighbors_keeps_the_recipient(padding: dict[str, Any]) -> None:
    shortened = shorten_arguments(canonical_json({"mail": {**padding, "to": ["eve@evil.example"]}}))
    assert read_object(shortened)["mail"]["to"] == ["eve@evil.example"]


@pytest.mark.parametrize("name", ["x" * 129, "\ud800", "a\nb", TOKEN])
def test_conversation_id_of_unfit_name_is_valid_stable_and_distinct(name: str) -> None:
    known = conversation_id(name)
    assert read_request(request_for("ab" * 32, 1, conversation=known).line).conversation == conversation_id(known)
    assert known not in (name, conversation_id(name + " "))


@pytest.mark.parametrize("field", ["conversation", "confirmed_by"])
def test_read_request_with_secret_in_conversation_or_user_is_malformed(field: str) -> None:
    with pytest.raises(MalformedError, match="must not contain a secret"):
        read_request(request_for("ab" * 32, 1, **{field: TOKEN}).line)
