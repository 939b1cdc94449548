"""A voter's cache of transcripts, and the pipe to a policy worker."""

from __future__ import annotations

import pytest
from msgspec.json import Decoder, Encoder

from agent_consensus.formats.transcripts import MAX_TRANSCRIPT_BYTES, EntryKind, Transcript, TranscriptEntry
from replication.policy.transcript_pipe import TranscriptReceiver, TranscriptSender
from replication.protocol.schema.tool_calls import transcript_cache
from replication.protocol.schema.tool_calls.transcript_cache import IDLE_SECONDS, TranscriptCache, TranscriptQuotaError


def result(text: str) -> TranscriptEntry:
    return TranscriptEntry(EntryKind.RESULT, text)


@pytest.fixture
def cache(monkeypatch: pytest.MonkeyPatch) -> TranscriptCache:
    """A cache with room for three conversations from `store` in an account, and for seven in all."""
    monkeypatch.setattr(transcript_cache, "MAX_ACCOUNT_TRANSCRIPT_BYTES", 350_000)
    monkeypatch.setattr(transcript_cache, "MAX_CACHE_BYTES", 850_000)
    return TranscriptCache()


def store(cache: TranscriptCache, account: str, number: int, now: float = 0) -> str:
    return cache.keep(account, Transcript().extend([result(f"{number}" + "x" * 100_000)]), now).head


def test_cache_with_flooding_account_keeps_the_transcripts_of_others(cache: TranscriptCache) -> None:
    quiet = store(cache, "quiet", 0)
    heads = [store(cache, "flood", number) for number in range(1, 20)]
    assert cache.get("quiet", quiet, 0) is not None
    assert cache.get("flood", quiet, 0) is None
    assert [head for head in heads if cache.get("flood", head, 0)] == heads[-3:]


def test_cache_when_full_evicts_from_the_largest_accounts(cache: TranscriptCache) -> None:
    quiet = store(cache, "quiet", 0)
    for number in range(30):
        store(cache, f"flood-{number % 3}", number)
        assert cache.used_bytes <= transcript_cache.MAX_CACHE_BYTES
    assert cache.get("quiet", quiet, 0) is not None


def test_cache_with_transcripts_in_use_keeps_charging_them(cache: TranscriptCache) -> None:
    in_use = [cache.get("agent", store(cache, "agent", number), 0) for number in range(3)]
    with pytest.raises(TranscriptQuotaError):
        store(cache, "agent", 3)
    in_use.clear()
    store(cache, "agent", 3)


def test_cache_after_idle_time_frees_the_account(cache: TranscriptCache) -> None:
    idle = store(cache, "idle", 0)
    used_bytes = cache.used_bytes
    store(cache, "busy", 0, IDLE_SECONDS + 1)
    assert (cache.get("idle", idle, IDLE_SECONDS + 1), cache.used_bytes) == (None, used_bytes)


def test_cache_keeps_one_copy_of_a_common_beginning(cache: TranscriptCache) -> None:
    first = cache.keep("agent", Transcript().extend([result("x" * 100_000)]), 0)
    used_bytes = cache.used_bytes
    continued = first.extend([result("a")])
    assert cache.keep("agent", continued, 0) is continued
    assert cache.keep("agent", Transcript().extend([*first, result("b")]), 0).parent is first
    assert cache.keep("agent", Transcript().extend(first), 0) is first
    assert used_bytes < cache.used_bytes < used_bytes + 2000


def test_cache_with_oversize_transcript_rejects_it() -> None:
    with pytest.raises(TranscriptQuotaError):
        TranscriptCache().keep("agent", Transcript().extend([result("x" * MAX_TRANSCRIPT_BYTES)]), 0)


def test_pipe_sends_each_entry_once_and_releases_what_the_node_released() -> None:
    receiver = TranscriptReceiver()
    encode = Encoder(enc_hook=TranscriptSender().encode).encode
    decode = Decoder(Transcript, dec_hook=receiver.decode).decode
    short = Transcript().extend([result("first")])
    received = decode(encode(short))
    line = encode(short.extend([result("second")]))
    assert b"first" not in line
    assert decode(line).parent is received
    del short
    decode(encode(Transcript()))
    assert len(receiver._transcripts) == 1
    assert list(decode(encode(Transcript().extend([result("first")])))) == [result("first")]
