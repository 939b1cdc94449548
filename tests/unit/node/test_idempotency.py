"""Tests of the cache that deduplicates writes by request ID."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from replication.node.errors import RequestRejectedError
from replication.node.rpc.idempotency import IdempotencyCache
from replication.node.runtime import quotas


class Work:
    """A fake write that counts its runs and finishes when `go` is set."""

    def __init__(self) -> None:
        self.started = 0
        self.go = asyncio.Event()

    async def __call__(self) -> int:
        self.started += 1
        number = self.started
        await self.go.wait()
        return number


def is_cached(cache: IdempotencyCache[int], request_id: str) -> bool:
    """Return whether a request with the given ID is pending or cached."""
    request = cache._callers[quotas.CALLER.get().name].get(request_id)
    return request is not None and not request.has_failed


def test_retry_with_same_request_id_returns_the_first_result() -> None:
    async def run() -> None:
        cache = IdempotencyCache[int]()
        work = Work()
        calls = [asyncio.ensure_future(cache.run_once("a", ("x", 1), work)) for _ in range(3)]
        await asyncio.sleep(0)
        work.go.set()
        assert await asyncio.gather(*calls) == [1, 1, 1]
        assert await cache.run_once("a", ("x", 1), work) == 1
        assert await cache.run_once("b", ("x", 1), work) == 2
        with pytest.raises(RequestRejectedError) as reused:
            await cache.run_once("a", ("x", 2), work)
        assert reused.value.reason == "REQUEST_ID_REUSED"
        assert work.started == 2

    asyncio.run(run())


def test_idempotency_check_distinguishes_field_boundaries() -> None:
    async def run() -> None:
        cache = IdempotencyCache[int]()
        work = Work()
        work.go.set()
        await cache.run_once("a", ("x", "yz"), work)
        with pytest.raises(RequestRejectedError):
            await cache.run_once("a", ("xy", "z"), work)

    asyncio.run(run())


def test_canceled_call_does_not_cancel_the_write() -> None:
    async def run() -> None:
        cache = IdempotencyCache[int]()
        work = Work()
        call = asyncio.ensure_future(cache.run_once("a", (), work))
        await asyncio.sleep(0)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        work.go.set()
        assert await cache.run_once("a", (), work) == 1
        assert work.started == 1

    asyncio.run(run())


def test_failed_write_can_be_retried_with_the_same_request_id() -> None:
    async def run() -> None:
        cache = IdempotencyCache[int]()
        results: list[Any] = [ValueError("first"), 7]

        async def work() -> int:
            result = results.pop(0)
            if isinstance(result, Exception):
                raise result
            return int(result)

        with pytest.raises(ValueError, match="first"):
            await cache.run_once("a", (), work)
        assert not is_cached(cache, "a")
        assert await cache.run_once("a", (), work) == 7
        assert is_cached(cache, "a")

    asyncio.run(run())


def test_idempotency_cache_limits_finished_and_pending_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quotas, "MAX_CACHED_WRITES", 6)
    monkeypatch.setattr(quotas, "MAX_PENDING_WRITES", 2)

    async def run() -> None:
        cache = IdempotencyCache[int]()
        done = Work()
        slow = Work()
        done.go.set()
        first = asyncio.ensure_future(cache.run_once("slow", (), slow))
        for number in range(10):
            await cache.run_once(str(number), (), done)
            known = [old for old in range(number + 1) if is_cached(cache, str(old))]
            assert known == list(range(max(0, number - 5), number + 1))
        assert is_cached(cache, "slow"), "a pending request is never evicted"
        second = asyncio.ensure_future(cache.run_once("slow-2", (), slow))
        await asyncio.sleep(0)
        with pytest.raises(RequestRejectedError) as caught:
            await cache.run_once("slow-3", (), slow)
        assert caught.value.reason == "TOO_MANY_PENDING"
        slow.go.set()
        await asyncio.gather(first, second)

    asyncio.run(run())


def test_idempotency_cache_keeps_ids_and_limits_separate_per_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    """One operator must not be able to block other callers' writes or evict their results."""
    monkeypatch.setattr(quotas, "MAX_CACHED_WRITES", 3)
    monkeypatch.setattr(quotas, "MAX_PENDING_WRITE_BYTES", 100)

    async def run() -> None:
        cache = IdempotencyCache[int]()
        done = Work()
        slow = Work()
        done.go.set()

        def called_by(name: str, request_id: str, content: str, work: Work) -> asyncio.Task[int]:
            async def call() -> int:
                quotas.CALLER.set(quotas.CallerUsage(name))
                return await cache.run_once(request_id, (content,), work)

            return asyncio.ensure_future(call())

        first = await called_by("honest", "a", "x", done)
        for number in range(10):
            await called_by("greedy", str(number), "y", done)
        large = called_by("greedy", "large", 100 * "y", slow)
        with pytest.raises(RequestRejectedError) as caught:
            await called_by("greedy", "more", "y", done)
        assert caught.value.reason == "TOO_MANY_PENDING"
        assert await called_by("honest", "b", "x", done) > first
        assert await called_by("honest", "a", "x", done) == first, "the first result is still known"
        slow.go.set()
        await large
        assert await called_by("greedy", "a", "other", done) != first, "request IDs are scoped to the caller"

    asyncio.run(run())
