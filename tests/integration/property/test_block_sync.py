"""Whom to ask for blocks: whatever faulty peers do, they cost no more than their share of the time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from itertools import cycle

from hypothesis import assume, given
from hypothesis import strategies as st

from replication.ordering.block_sync import ALONE_PATIENCE_MS, MAX_PATIENCE_MS, BlockSync

HEARTBEAT_MS = 200

Answer = tuple[int, bool]
"""How long a peer takes, if it may, and whether it gives something."""

faulty_answers = st.lists(st.tuples(st.sampled_from([10, 50, 999, 1_999, 10**9]), st.booleans()), min_size=1)


def spend(answers: dict[str, Callable[[], Answer]], pages: int) -> tuple[Counter[str], int]:
    """Ask until the honest ones have given so many pages. Returns the time spent on each, and in all."""
    sources = BlockSync()
    now_ms = 0
    height = 0
    spent: Counter[str] = Counter()
    given: Counter[str] = Counter()
    while sum(given[peer] for peer in answers if peer.startswith("good")) < pages:
        for name in answers:
            sources.ahead(name, 10**9)
        assert now_ms < 10**7, "it does not end"
        peer = sources.choose(height, answers, now_ms)
        if peer is None:
            now_ms += HEARTBEAT_MS
            continue
        took_ms, helped = answers[peer]()
        patience_ms = sources.patience_ms(peer, height, answers)
        if took_ms >= patience_ms:
            took_ms = patience_ms
            helped = False
        now_ms += took_ms
        spent[peer] += took_ms
        given[peer] += helped
        height += helped
        sources.answered(peer, height - helped, took_ms, now_ms, helped=helped)
    return spent, now_ms


@given(faulty=st.lists(faulty_answers, min_size=1, max_size=3), page_ms=st.integers(1, 900))
def test_faulty_peers_cost_their_share(faulty: list[list[Answer]], page_ms: int) -> None:
    """f faulty ones beside 2f that are up to date, as in a cluster of 3f + 1."""

    answers = {f"bad {number}": cycle(moves).__next__ for number, moves in enumerate(faulty)}
    answers |= {f"good {number}": lambda: (page_ms, True) for number in range(2 * len(faulty))}
    spent, took_ms = spend(answers, 60)
    least = min(spent[peer] for peer in answers if peer.startswith("good"))
    # One that is given up doubles the patience for the next, who may be faulty too.
    patience_ms = max(1_000, 2 * page_ms) * 2 ** (len(faulty) - 1)
    for number in range(len(faulty)):
        assert spent[f"bad {number}"] <= least + len(answers) + patience_ms
    assert took_ms == sum(spent.values()), "the others are always there to ask"


@given(page_ms=st.integers(1_000, MAX_PATIENCE_MS - 1), peers=st.integers(1, 6))
def test_a_narrow_line_is_no_reason_to_give_up(page_ms: int, peers: int) -> None:
    """All pages are slow: patience grows until they come through, and stays."""
    assume(peers > 1 or page_ms < ALONE_PATIENCE_MS)
    answers = {f"good {number}": lambda: (page_ms, True) for number in range(peers)}
    _, took_ms = spend(answers, 50)
    assert took_ms <= 50 * page_ms + 2 * page_ms + 6 * HEARTBEAT_MS
