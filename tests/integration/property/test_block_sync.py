"""Property tests for choosing block sync peers: faulty peers cannot waste more than their share of the time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from itertools import cycle

from hypothesis import assume, given
from hypothesis import strategies as st

from replication.protocol.ordering.block_sync import MAX_TIMEOUT_MS, ONLY_SOURCE_TIMEOUT_MS, BlockSync

HEARTBEAT_MS = 200

Response = tuple[int, bool]
"""A peer's response time in milliseconds, and whether the response contains blocks."""

faulty_responses = st.lists(st.tuples(st.sampled_from([10, 50, 999, 1_999, 10**9]), st.booleans()), min_size=1)


def simulate_sync(responses: dict[str, Callable[[], Response]], pages: int) -> tuple[Counter[str], int]:
    """Request blocks until the correct peers have served `pages` pages. Return the time per peer and the total time."""
    block_sync = BlockSync()
    now_ms = 0
    height = 0
    spent: Counter[str] = Counter()
    served: Counter[str] = Counter()
    while sum(served[peer] for peer in responses if peer.startswith("good")) < pages:
        for name in responses:
            block_sync.record_height(name, 10**9)
        assert now_ms < 10**7, "block sync does not finish"
        peer = block_sync.choose(height, responses, now_ms)
        if peer is None:
            now_ms += HEARTBEAT_MS
            continue
        took_ms, helped = responses[peer]()
        timeout_ms = block_sync.timeout_ms(peer, height, responses)
        if took_ms >= timeout_ms:
            took_ms = timeout_ms
            helped = False
        now_ms += took_ms
        spent[peer] += took_ms
        served[peer] += helped
        height += helped
        block_sync.record_response(peer, height - helped, took_ms, now_ms, helped=helped)
    return spent, now_ms


@given(faulty=st.lists(faulty_responses, min_size=1, max_size=3), page_ms=st.integers(1, 900))
def test_faulty_peer_cannot_monopolize_block_sync(faulty: list[list[Response]], page_ms: int) -> None:
    """The peers are f faulty nodes and 2f up-to-date nodes, as in a cluster of 3f + 1."""

    responses = {f"bad {number}": cycle(moves).__next__ for number, moves in enumerate(faulty)}
    responses |= {f"good {number}": lambda: (page_ms, True) for number in range(2 * len(faulty))}
    spent, took_ms = simulate_sync(responses, 60)
    least = min(spent[peer] for peer in responses if peer.startswith("good"))
    # Each timeout doubles the timeout for the next peer, which may also be faulty.
    timeout_ms = max(1_000, 2 * page_ms) * 2 ** (len(faulty) - 1)
    for number in range(len(faulty)):
        assert spent[f"bad {number}"] <= least + len(responses) + timeout_ms
    assert took_ms == sum(spent.values()), "block sync waited although a peer was available"


@given(page_ms=st.integers(1_000, MAX_TIMEOUT_MS - 1), peers=st.integers(1, 6))
def test_block_sync_increases_its_timeout_and_completes_on_slow_network(page_ms: int, peers: int) -> None:
    """When every response is slow, the block sync timeout grows until responses arrive and then stays at that level."""
    assume(peers > 1 or page_ms < ONLY_SOURCE_TIMEOUT_MS)
    responses = {f"good {number}": lambda: (page_ms, True) for number in range(peers)}
    _, took_ms = simulate_sync(responses, 50)
    assert took_ms <= 50 * page_ms + 2 * page_ms + 6 * HEARTBEAT_MS
