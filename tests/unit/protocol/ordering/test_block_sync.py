"""Tests of the choice of a peer for block sync. The property tests check the worst-case bounds."""

from __future__ import annotations

import pytest

from replication.protocol.ordering.block_sync import BlockSync

PEERS = ("bad", "good")


@pytest.fixture
def sync() -> BlockSync:
    return BlockSync()


def test_block_sync_spends_equal_time_on_slow_and_fast_peers(sync: BlockSync) -> None:
    turns = []
    for height in range(12):
        for peer in PEERS:
            sync.record_height(peer, 100)
        chosen = sync.choose(height, PEERS, 0)
        assert chosen is not None
        turns.append(chosen)
        sync.record_response(chosen, height, 500 if chosen == "bad" else 100, 0, helped=True)
    assert turns == ["bad", *["good"] * 5, "bad", *["good"] * 5]


def test_block_sync_gives_idle_peer_no_extra_time(sync: BlockSync) -> None:
    """Otherwise a peer that was idle for a month could stall a node for a month."""
    sync.record_height("good", 10_000)
    for height in range(1_000):
        sync.record_response("good", height, 100, 0, helped=True)
    sync.record_height("bad", 10_000)
    turns = []
    for height in range(1_000, 1_020):
        peer = sync.choose(height, PEERS, 0)
        assert peer is not None
        turns.append(peer)
        sync.record_response(peer, height, 900 if peer == "bad" else 100, 0, helped=True)
    assert turns.count("bad") <= 3


def test_block_sync_backs_off_from_failed_peer(sync: BlockSync) -> None:
    sync.record_height("bad", 9)
    assert sync.record_response("bad", 5, 1, 0, helped=False) == 250
    assert sync.choose(5, PEERS, 60_000) is None
    sync.record_height("bad", 9)
    assert sync.choose(5, PEERS, 249) is None
    assert sync.choose(5, PEERS, 250) == "bad"


def test_block_sync_timeout_is_short_only_when_another_peer_has_blocks(sync: BlockSync) -> None:
    sync.record_height("bad", 9)
    assert sync.timeout_ms("bad", 5, PEERS) == 5_000
    sync.record_height("good", 9)
    assert sync.timeout_ms("bad", 5, PEERS) == 1_000
    assert sync.timeout_ms("bad", 5, ("bad",)) == 5_000, "an unreachable peer is not an alternative"
