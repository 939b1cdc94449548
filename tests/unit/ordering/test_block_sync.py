"""Whom to ask for blocks: turns by time, and words that are used up. (Bounds are in the property tests.)"""

from __future__ import annotations

import pytest

from replication.ordering.block_sync import BlockSync

PEERS = ("bad", "good")


@pytest.fixture
def sources() -> BlockSync:
    return BlockSync()


def test_turns_are_by_time_and_not_by_pages(sources: BlockSync) -> None:
    turns = []
    for height in range(12):
        for peer in PEERS:
            sources.ahead(peer, 100)
        chosen = sources.choose(height, PEERS, 0)
        assert chosen is not None
        turns.append(chosen)
        sources.answered(chosen, height, 500 if chosen == "bad" else 100, 0, helped=True)
    assert turns == ["bad", *["good"] * 5, "bad", *["good"] * 5]


def test_who_comes_late_has_no_claim_to_the_time_before(sources: BlockSync) -> None:
    """Else a peer that kept quiet for a month could then hold a node for as long."""
    sources.ahead("good", 10_000)
    for height in range(1_000):
        sources.answered("good", height, 100, 0, helped=True)
    sources.ahead("bad", 10_000)
    turns = []
    for height in range(1_000, 1_020):
        peer = sources.choose(height, PEERS, 0)
        assert peer is not None
        turns.append(peer)
        sources.answered(peer, height, 900 if peer == "bad" else 100, 0, helped=True)
    assert turns.count("bad") <= 3


def test_a_word_that_came_to_nothing_has_to_be_said_again(sources: BlockSync) -> None:
    sources.ahead("bad", 9)
    assert sources.answered("bad", 5, 1, 0, helped=False) == 250
    assert sources.choose(5, PEERS, 60_000) is None
    sources.ahead("bad", 9)
    assert sources.choose(5, PEERS, 249) is None
    assert sources.choose(5, PEERS, 250) == "bad"


def test_patience_is_short_only_while_somebody_else_offers_help(sources: BlockSync) -> None:
    sources.ahead("bad", 9)
    assert sources.patience_ms("bad", 5, PEERS) == 5_000
    sources.ahead("good", 9)
    assert sources.patience_ms("bad", 5, PEERS) == 1_000
    assert sources.patience_ms("bad", 5, ("bad",)) == 5_000, "it cannot be asked now"
