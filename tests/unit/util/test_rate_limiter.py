"""Tests of the rate limiter: a free burst, then a fixed rate, separately for each key."""

from __future__ import annotations

import pytest

from replication._util import ratelimit
from replication._util.ratelimit import RateLimiter


def test_rate_limiter_spaces_requests_evenly_once_burst_is_used_up() -> None:
    limiter = RateLimiter(10, 5, 60.0)
    assert [limiter.reserve("a", 100.0) for _ in range(5)] == [0.0] * 5
    assert [round(limiter.reserve("a", 100.0), 6) for _ in range(3)] == [0.1, 0.2, 0.3]
    assert limiter.reserve("b", 100.0) == 0.0
    assert round(limiter.reserve("a", 100.35), 6) == 0.05, "the debt shrinks over time"
    assert round(limiter.reserve("a", 100.35, count=4), 6) == 0.45
    assert [limiter.reserve("a", 200.0) for _ in range(5)] == [0.0] * 5, "at most one burst accumulates"
    assert limiter.reserve("a", 200.0) > 0


def test_rate_limiter_under_flood_caps_the_delay() -> None:
    limiter = RateLimiter(10, 1, 2.0)
    assert max(limiter.reserve("a", 0.0) for _ in range(1_000)) == 2.0
    assert limiter.reserve("a", 3.0) == 0.0


def test_rate_limiter_does_not_charge_for_denied_attempts() -> None:
    limiter = RateLimiter(1, 2)
    assert [limiter.try_acquire("a", 100.0) for _ in range(4)] == [True, True, False, False]
    assert limiter.try_acquire("b", 100.0)
    assert [limiter.try_acquire("a", 101.0) for _ in range(2)] == [True, False], (
        "a flood does not block the key forever"
    )


def test_refunded_requests_do_not_count_toward_rate_limit() -> None:
    limiter = RateLimiter(1, 2)
    for _ in range(5):
        assert limiter.try_acquire("a", 100.0)
        limiter.refund("a")
    assert [limiter.try_acquire("a", 100.0) for _ in range(3)] == [True, True, False]
    limiter.refund("b")


def test_rate_limiter_with_many_keys_keeps_a_bounded_number(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ratelimit, "MAX_TRACKED_NAMES", 3)
    limiter = RateLimiter(1, 1, 60.0)
    for name in "abcdefgh":
        limiter.reserve(name, 0.0)
        limiter.reserve(name, 0.0)
    assert len(vars(limiter)["_due"]) <= 3
    assert limiter.reserve("h", 0.0) > 0
