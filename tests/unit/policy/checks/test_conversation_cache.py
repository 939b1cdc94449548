"""Tests that the origin check's cache saves work, is bounded and is fair."""

from __future__ import annotations

import gc
import tracemalloc

import pytest
from tests.support.policy.conversations import TRUSTING, Entries, declared, labeling, ran, transcript_of, user

from replication.policy.checks.origin import conversation_cache
from replication.policy.checks.origin.conversation import Conversation
from replication.policy.checks.origin.conversation_cache import MIN_CHARGE_BYTES, ConversationCache, Owner

POLICY = labeling(TRUSTING + "tools.lookup = { reads = true, trusted = true }")
WORDS = [f"w{number}" for number in range(2000)]


def read(cache: ConversationCache, entries: Entries, owner: Owner = ("host", "a"), fact: bytes = b"") -> Conversation:
    return cache.read(POLICY, frozenset({fact}), transcript_of(entries), owner)


def test_cache_with_longer_transcript_and_unrelated_context_continues_its_work() -> None:
    cache = ConversationCache()
    first = read(cache, user("Hello"))
    assert read(cache, user("Hello"), ("host", "b")) is not first
    assert read(cache, user("Hello") + ran("web", ""), fact=b"new") is first


@pytest.mark.parametrize("owners", [[("host", "b")] * 30, [("other", word) for word in WORDS[:30]]])
def test_cache_with_flood_keeps_the_neighbors_conversation(owners: list[Owner]) -> None:
    cache = ConversationCache(8 * MIN_CHARGE_BYTES)
    first = read(cache, user("Hello"))
    for number, owner in enumerate(owners):
        read(cache, user(str(number)), owner)
        assert cache.size <= cache.max_bytes
    assert read(cache, user("Hello")) is first


def test_full_cache_drops_finished_conversations_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(conversation_cache, "IDLE_CALLS", 2)
    cache = ConversationCache(2 * MIN_CHARGE_BYTES)
    read(cache, user("Finished"), ("host", "b"))
    first = read(cache, user("One"))
    read(cache, user("Two"))
    assert read(cache, user("One")) is first


@pytest.mark.slow
@pytest.mark.parametrize(
    "entries",
    [
        user(" ".join(WORDS)),
        user("Hi") + ran("lookup", WORDS),
        [entry for word in WORDS[:300] for entry in ran("lookup", "", word, key=word)],
        [entry for word in WORDS[:300] for entry in declared(word, to={"default": word})],
    ],
)
def test_charge_of_a_conversation_covers_its_memory(entries: Entries) -> None:
    cache = ConversationCache()
    tracemalloc.start()
    try:
        read(cache, entries)
        gc.collect()
        assert tracemalloc.get_traced_memory()[0] <= cache.size
    finally:
        tracemalloc.stop()
