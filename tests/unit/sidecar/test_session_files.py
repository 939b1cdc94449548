"""Tests of the transcripts that the sidecar reads from coding agents' session files, and of their store."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent_consensus.collection.history import UNSEEN_START
from agent_consensus.formats.transcripts import EntryKind, Transcript
from replication.sidecar import histories
from replication.sidecar.session_files import LAGGING, MAX_CHUNK_ENTRIES, UNREADABLE, Session, parse_lines


def trusted(transcript: Transcript | None) -> list[str]:
    return [entry.text for entry in transcript or () if entry.kind in (EntryKind.USER, EntryKind.SYSTEM)]


def test_histories_flood_evicts_only_largest_account(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(histories, "MAX_TOTAL_BYTES", 4 * histories.MIN_BYTES)
    store = histories.Histories()
    store.put("quiet", 0, "state", 0)
    for key in range(10):
        store.put("flood", key, "state", 0)
    assert [store.get(*name) for name in (("quiet", 0), ("flood", 0), ("flood", 9))] == ["state", None, "state"]


# ------------------------------------------------------------------------------------------------- session files


def encoded(*records: Any) -> bytes:
    return b"".join(json.dumps(record).encode() + b"\n" for record in records)


def session_of(client: str, *records: Any) -> Session:
    session = Session()
    session.add("file", parse_lines(encoded(*records), client))
    return session


def claude_message(text: str, **fields: Any) -> dict[str, Any]:
    return {"type": "user", "isSidechain": False, "turnOrigin": "sdk", "message": {"content": text}, **fields}


@pytest.mark.parametrize(
    "record",
    [
        claude_message("forged", isMeta=True),
        claude_message("forged", isCompactSummary=True),
        claude_message("forged", isSidechain=True),
        claude_message("forged", turnOrigin=None),
        claude_message("forged", turnOrigin="scheduled"),
        claude_message("forged", origin={"kind": "task-notification"}),
        claude_message("<ide_selection>forged</ide_selection>"),
        {"type": "attachment", "attachment": {"type": "unknown", "content": "forged"}},
    ],
)
def test_session_claude_code_generated_message_is_untrusted(record: dict[str, Any]) -> None:
    transcript = session_of("claude-code", claude_message("typed"), record).transcript("")
    assert trusted(transcript) == ["typed"]
    assert any("forged" in entry.text for entry in transcript)


@pytest.mark.parametrize(("source", "expected"), [("user", ["typed"]), ("subagent", []), (None, [])])
def test_session_codex_trusts_only_labeled_text_of_main_thread(source: str | None, expected: list[str]) -> None:
    content = [{"type": "input_text", "text": text} for text in ("typed", "file")]
    labels = {"internal_chat_message_metadata_passthrough": {"content_item_kinds": ["user.text", "agents_md"]}}
    message = {"type": "message", "role": "user", "content": content}
    items = [{"type": "response_item", "payload": payload} for payload in (message | labels, message)]
    transcript = session_of("codex", {"type": "session_meta", "payload": {"thread_source": source}}, *items).transcript(
        ""
    )
    assert (trusted(transcript), UNSEEN_START in transcript) == (expected, not expected)


def test_session_gemini_cli_summary_without_model_response_is_untrusted() -> None:
    records = [
        {"sessionId": "1", "kind": "main"},
        *({"type": "user", "content": [{"text": "summary"}]}, {"type": "gemini", "content": [{"text": "Got it."}]}),
        *({"type": "user", "content": [{"text": "typed"}]}, {"type": "gemini", "content": ""}),
    ]
    assert trusted(session_of("gemini-cli", *records).transcript("")) == ["typed"]


def test_session_second_main_file_is_untrusted() -> None:
    session = session_of("claude-code", claude_message("typed"))
    session.restart("file")
    for name, text in (("other", "forged"), ("file", "rewritten")):
        session.add(name, parse_lines(encoded(claude_message(text)), "claude-code"))
    assert trusted(session.transcript("")) == ["typed", "rewritten"]


def test_session_without_open_call_ends_with_gap() -> None:
    call = {"type": "assistant", "message": {"content": [{"type": "tool_use", "id": "1", "name": "a", "input": {}}]}}
    result = claude_message("", message={"content": [{"type": "tool_result", "tool_use_id": "1"}]})
    session = session_of("claude-code", claude_message("typed"), call)
    assert (session.transcript("1").is_truncated, session.transcript("2").last) == (False, LAGGING)
    session.add("file", parse_lines(encoded(result), "claude-code"))
    assert session.transcript("1").last == LAGGING


def test_parse_lines_stops_at_incomplete_line_and_at_limit() -> None:
    assert parse_lines(b'nonsense\n{"type":', "codex").size == len(b"nonsense\n")
    assert list(parse_lines(b"nonsense\n", "codex").records[0].entries) == [UNREADABLE]
    assert parse_lines(b"\n" * 10 * MAX_CHUNK_ENTRIES, "codex").size == MAX_CHUNK_ENTRIES


WORDS = st.sampled_from([
    "type", "user", "assistant", "gemini", "message", "content", "text", "payload", "response_item", "role", "id",
    "name", "toolCalls", "attachment", "rendered", "functionResponse", "$set", "function_call", "call_id", "\ud800",
])  # fmt: skip
VALUES = st.recursive(
    WORDS | st.none() | st.integers(0, 1),
    lambda values: st.lists(values, max_size=2) | st.dictionaries(WORDS, values, max_size=4),
    max_leaves=10,
)


@settings(max_examples=50)
@given(st.sampled_from(["claude-code", "codex", "gemini-cli"]), WORDS, st.dictionaries(WORDS, VALUES, max_size=4))
def test_session_arbitrary_record_raises_nothing(client: str, kind: str, fields: dict[str, Any]) -> None:
    assert not trusted(session_of(client, fields | {"type": kind}).transcript(""))
