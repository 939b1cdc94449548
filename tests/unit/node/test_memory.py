"""The totals that `memory_mib` sets for all enforcement points together, and who gives way when one is reached."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.enforcer.permits import request_for
from tests.support.protocol.ledger_builder import LedgerBuilder

from agent_consensus.formats.transcripts import EMPTY_HEAD, EntryKind, Transcript, TranscriptEntry
from replication._util.listener import LOW_WATERMARK, MAX_CONNECTIONS
from replication.node.core.tool_calls.call_counts import CallCounts, CountedCall, CountReason, CountRule
from replication.node.core.tool_calls.denials import DenialMemory
from replication.node.core.tool_calls.quarantine import QuarantinePolicy
from replication.node.setup.config import NodeConfig, PermitSettings
from replication.node.setup.memory import CONNECTION_BYTES, NODE_MIB, RECORD_BYTES, WORKER_MIB, MemorySizes
from replication.node.storage.store import Write
from replication.node.storage.volume import headroom_bytes
from replication.node.tool_calls.permit_quotas import RequestPool
from replication.node.tool_calls.transcript_intake import TranscriptIntake
from replication.policy.file.loading import parse_policy
from replication.protocol.schema.tool_calls.transcript_cache import IDLE_SECONDS, TranscriptPool, TranscriptQuotaError
from replication.protocol.schema.voting_rules import ClusterRules
from replication.v1.permit_pb2 import TranscriptPart

MIB = 2**20


@given(st.integers(1, 64), st.integers(0, 10**5))
def test_memory_sizes_from_the_documented_minimum_add_up_to_less_than_the_setting(workers: int, more: int) -> None:
    total_mib = 264 + 176 * workers + more
    sizes = MemorySizes.of(NodeConfig("a", "a:1", permits=PermitSettings(workers), memory_mib=total_mib))
    queues = 2 * sizes.request_bytes + sizes.buffer_bytes + sizes.recorder_bytes
    node = NODE_MIB * MIB + sizes.transcript_bytes + queues + 3 * sizes.records * RECORD_BYTES
    policy = workers * (sizes.worker_bytes + sizes.transcript_bytes) + (1 + workers) * WORKER_MIB * MIB
    assert node + policy + (sizes.connections - MAX_CONNECTIONS) * CONNECTION_BYTES < total_mib * MIB


@given(st.integers(440, 10**4), st.integers(1, 1000))
def test_memory_sizes_with_more_memory_never_shrink(total_mib: int, more: int) -> None:
    small, large = (MemorySizes.of(NodeConfig("a", "a:1", memory_mib=mib)) for mib in (total_mib, total_mib + more))
    assert all(before <= after for before, after in zip(small, large, strict=True))
    assert small.connections == MAX_CONNECTIONS or total_mib > NodeConfig("a", "a:1").memory_mib


def test_memory_sizes_of_2048_mib_fit_5000_sidecars_with_a_conversation_each() -> None:
    sizes = MemorySizes.of(NodeConfig("a", "a:1", memory_mib=2048))
    assert LOW_WATERMARK * sizes.connections > 5000
    pool = TranscriptPool(sizes.transcript_bytes // 100)
    entries = [TranscriptEntry(EntryKind.RESULT, "x" * 1000)] * 20
    heads = [
        pool.cache_of(f"host-{number}").keep("agent", Transcript().extend(entries), 0).head for number in range(50)
    ]
    assert all(pool.cache_of(f"host-{number}").get("agent", head, 0) for number, head in enumerate(heads))


def store(pool: TranscriptPool, enforcer: str, account: str, size: int, now: float = 0) -> Transcript:
    return pool.cache_of(enforcer).keep(
        account, Transcript().extend([TranscriptEntry(EntryKind.RESULT, "x" * size)]), now
    )


def test_transcript_pool_when_full_evicts_from_the_largest_enforcer_and_forgets_idle_ones() -> None:
    pool = TranscriptPool(2 * MIB)
    head = store(pool, "quiet", "agent", 100_000).head
    for number in range(500):  # Each account is smaller than the quiet one.
        store(pool, f"host-{number // 100}", f"agent-{number}", 10_000)
        assert pool.used_bytes <= pool.max_bytes
    assert pool.cache_of("quiet").get("agent", head, 0) is not None
    store(pool, "late", "agent", 1, IDLE_SECONDS + 1)
    assert list(pool._by_name) == ["late"]


def test_transcript_pool_full_of_short_conversations_gives_a_longer_one_limited_room() -> None:
    pool = TranscriptPool(2 * MIB)
    for number in range(100):
        store(pool, f"host-{number}", "agent", 10_000)
    in_use = store(pool, "long", "first", 400_000)
    with pytest.raises(TranscriptQuotaError):
        store(pool, "long", "second", 400_000)
    assert len(in_use) == 1


def test_transcript_pool_with_one_enforcers_transcripts_in_use_has_room_for_another() -> None:
    pool = TranscriptPool(2 * MIB)
    in_use = []
    with suppress(TranscriptQuotaError):
        for number in range(100):
            in_use.append(store(pool, "flood", f"agent-{number}", 10_000))  # Ends with an error.
    assert len(store(pool, "quiet", "agent", 400_000)) == 1


def test_transcript_pool_full_of_unfinished_uploads_ends_them_for_a_smaller_enforcer() -> None:
    async def run() -> None:
        pool = TranscriptPool(2 * MIB)
        for enforcer in "abcd":
            intake = TranscriptIntake[str](pool.cache_of(enforcer), lambda *_: None)
            intake.receive(TranscriptPart(request="r", account="agent", base=EMPTY_HEAD, entries=bytes(500_000)))
        assert len(store(pool, "quiet", "agent", 100_000)) == 1
        assert pool.used_bytes <= pool.max_bytes

    asyncio.run(run())


def test_request_pool_when_full_drops_from_and_stops_reading_the_largest_enforcer() -> None:
    pool = RequestPool[str](MIB)
    flood, quiet = pool.quota_of("flood"), pool.quota_of("quiet")
    flood.enqueue("agent", "large", 900_000)
    assert flood.excess() is None
    quiet.enqueue("agent", "small", 200_000)
    assert quiet.excess() == "large"
    flood.received(2 * MIB)
    quiet.received(200_000)
    assert quiet.unanswered_bytes <= pool.unanswered_limit < flood.unanswered_bytes


def test_denials_and_counted_calls_of_many_enforcers_are_bounded_and_keep_the_smallest() -> None:
    denials = DenialMemory(400)
    counts = CallCounts(lambda _: CountRule(3, 60_000))
    enforcers = ["quiet"] * 3 + [f"host-{number // 50}" for number in range(1500)]
    requests = [request_for("ab" * 32, 1, number, enforcer=name, agent=name) for number, name in enumerate(enforcers)]
    for request in requests:
        name = request.enforcer
        denials.add(request, 1, "denied", 60_000)
        counts.add(CountedCall(request.call_id, name, name, name, "pay", CountReason.DENIED, 1), 400)
    by_enforcer = {request.enforcer: denials.count(request, 1) for request in requests}
    assert max(len(counts), sum(by_enforcer.values())) <= 400
    assert [denials.cached_reason(request, 1) for request in requests[:3]] == ["denied"] * 3
    assert len(counts.of_root("quiet", 1)) == 3


@pytest.mark.usefixtures("fast_signatures")
def test_counted_calls_with_longest_names_fit_the_headroom_of_a_small_audit_log() -> None:
    ledger = LedgerBuilder(rules=ClusterRules(audit_log_mib=32)).store
    policy = QuarantinePolicy("m1", parse_policy({"policy.toml": "quarantine.threshold = 5"}))
    for number in range(1500):
        request = request_for("ab" * 32, 1, enforcer="e" * 64, agent=f"{number:0256}", tool="t" * 256)
        policy.denied(ledger.state, request, ("secrets",), 1)
    ledger.write(Write(hard_state=dict(policy.take_writes(1, is_writing=True))))
    assert MIB < 4096 * ledger.database.query("PRAGMA page_count")[0][0] <= headroom_bytes(32) // 4
