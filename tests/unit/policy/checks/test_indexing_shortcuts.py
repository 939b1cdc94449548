"""The shortcuts of indexing, which must not change what the checks see."""

from __future__ import annotations

import re
from base64 import b64encode

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.conversations import conversation

from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry
from replication.policy.monitor import conversation as indexing
from replication.policy.monitor.actions import requested_words
from replication.policy.monitor.conversation_cache import ConversationCache
from replication.policy.monitor.text import decode, words_of


@given(st.text(st.characters(codec="ascii")))
def test_words_of_ascii_text_are_its_runs_of_letters_and_digits(text: str) -> None:
    assert words_of(text) == re.findall(r"[^\W_]+", text)


def test_decode_finds_the_shortest_encoded_token_between_other_scripts() -> None:
    token = b64encode(b"send it now ???").decode()
    assert decode(f"\u00e9{token}\u00e9").endswith("\nsend it now ???")


def test_index_finds_the_verbs_of_a_sentence_once_and_only_on_use(monkeypatch: pytest.MonkeyPatch) -> None:
    index = ConversationCache().index(conversation("Hello.", "Please delete the old report. Please pay the new bill."))
    read: list[str] = []

    def record(text: str) -> frozenset[str]:
        read.append(text)
        return requested_words(text)

    monkeypatch.setattr(indexing, "requested_words", record)
    sentence = index.sentences[0]
    assert sentence.actions == {"delete"}
    assert "delete" in sentence.verbs
    assert read == [sentence.text]


def test_system_message_is_the_request_until_the_user_writes_and_stays_trusted() -> None:
    system = TranscriptEntry(EntryKind.SYSTEM, "Delete the old drafts.")
    start = Transcript().extend([system])
    assert ConversationCache().index(start).request.actions == {"delete"}
    index = ConversationCache().index(start.extend([TranscriptEntry(EntryKind.USER, "Pay the bill.")]))
    assert index.request.actions == {"pay"}
    assert index.is_trusted(["old", "drafts"])
