"""Pacing: a burst is free, then there is a rate, and no name pays for another."""

from __future__ import annotations

import pytest

from replication._util.ratelimit import RateLimiter
from replication.node import quotas


def test_a_burst_then_a_rate() -> None:
    pacer = RateLimiter(10, 5, 60.0)
    assert [pacer.reserve("a", 100.0) for _ in range(5)] == [0.0] * 5
    assert [round(pacer.reserve("a", 100.0), 6) for _ in range(3)] == [0.1, 0.2, 0.3]
    assert pacer.reserve("b", 100.0) == 0.0
    assert round(pacer.reserve("a", 100.35), 6) == 0.05, "time pays it off"
    assert round(pacer.reserve("a", 100.35, count=4), 6) == 0.45
    assert [pacer.reserve("a", 200.0) for _ in range(5)] == [0.0] * 5, "and no more than a burst is saved"
    assert pacer.reserve("a", 200.0) > 0


def test_nobody_owes_more_than_the_longest_wait() -> None:
    pacer = RateLimiter(10, 1, 2.0)
    assert max(pacer.reserve("a", 0.0) for _ in range(1_000)) == 2.0
    assert pacer.reserve("a", 3.0) == 0.0


def test_what_is_not_allowed_does_not_count() -> None:
    pacer = RateLimiter(1, 2)
    assert [pacer.try_acquire("a", 100.0) for _ in range(4)] == [True, True, False, False]
    assert pacer.try_acquire("b", 100.0)
    assert [pacer.try_acquire("a", 101.0) for _ in range(2)] == [True, False], "a flood does not silence for ever"


def test_what_is_forgiven_was_never_counted() -> None:
    pacer = RateLimiter(1, 2)
    for _ in range(5):
        assert pacer.try_acquire("a", 100.0)
        pacer.forgive("a")
    assert [pacer.try_acquire("a", 100.0) for _ in range(3)] == [True, True, False]
    pacer.forgive("b")


def test_names_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quotas, "MAX_REMEMBERED", 3)
    pacer = RateLimiter(1, 1, 60.0)
    for name in "abcdefgh":
        pacer.reserve(name, 0.0)
        pacer.reserve(name, 0.0)
    assert len(vars(pacer)["_due"]) <= 3
    assert pacer.reserve("h", 0.0) > 0
