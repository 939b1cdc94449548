"""Request ids: what happens once, what is joined, and what is forgotten."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from replication.node import quotas
from replication.node.rpc.client_service import IdempotencyCache
from replication.node.rpc.status import RefusedError


class Work:
    """Something that takes until it is told, and counts how often it is done."""

    def __init__(self) -> None:
        self.begun = 0
        self.go = asyncio.Event()

    async def __call__(self) -> int:
        self.begun += 1
        number = self.begun
        await self.go.wait()
        return number


def knows(retries: IdempotencyCache[int], request_id: str) -> bool:
    """Whether a request with this id is under way or remembered."""
    request = retries._callers[quotas.CALLER.get().name].get(request_id)
    return request is not None and not request.has_failed


def test_a_repetition_joins_and_later_gets_the_first_result() -> None:
    async def run() -> None:
        retries = IdempotencyCache[int]()
        work = Work()
        calls = [asyncio.ensure_future(retries.once("a", ("x", 1), work)) for _ in range(3)]
        await asyncio.sleep(0)
        work.go.set()
        assert await asyncio.gather(*calls) == [1, 1, 1]
        assert await retries.once("a", ("x", 1), work) == 1
        assert await retries.once("b", ("x", 1), work) == 2
        with pytest.raises(RefusedError) as reused:
            await retries.once("a", ("x", 2), work)
        assert reused.value.reason == "REQUEST_ID_REUSED"
        assert work.begun == 2

    asyncio.run(run())


def test_content_is_told_apart_by_every_part() -> None:
    async def run() -> None:
        retries = IdempotencyCache[int]()
        work = Work()
        work.go.set()
        await retries.once("a", ("x", "yz"), work)
        with pytest.raises(RefusedError):
            await retries.once("a", ("xy", "z"), work)

    asyncio.run(run())


def test_a_caller_that_leaves_stops_nothing() -> None:
    async def run() -> None:
        retries = IdempotencyCache[int]()
        work = Work()
        call = asyncio.ensure_future(retries.once("a", (), work))
        await asyncio.sleep(0)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        work.go.set()
        assert await retries.once("a", (), work) == 1
        assert work.begun == 1

    asyncio.run(run())


def test_a_failure_may_be_tried_again() -> None:
    async def run() -> None:
        retries = IdempotencyCache[int]()
        results: list[Any] = [ValueError("first"), 7]

        async def work() -> int:
            result = results.pop(0)
            if isinstance(result, Exception):
                raise result
            return int(result)

        with pytest.raises(ValueError, match="first"):
            await retries.once("a", (), work)
        assert not knows(retries, "a")
        assert await retries.once("a", (), work) == 7
        assert knows(retries, "a")

    asyncio.run(run())


def test_memory_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quotas, "WRITES_REMEMBERED", 6)
    monkeypatch.setattr(quotas, "WRITES_UNDER_WAY", 2)

    async def run() -> None:
        retries = IdempotencyCache[int]()
        done = Work()
        slow = Work()
        done.go.set()
        first = asyncio.ensure_future(retries.once("slow", (), slow))
        for number in range(10):
            await retries.once(str(number), (), done)
            known = [old for old in range(number + 1) if knows(retries, str(old))]
            assert known == list(range(max(0, number - 5), number + 1))
        assert knows(retries, "slow"), "what is under way is never forgotten"
        second = asyncio.ensure_future(retries.once("slow-2", (), slow))
        await asyncio.sleep(0)
        with pytest.raises(RefusedError) as refused:
            await retries.once("slow-3", (), slow)
        assert refused.value.reason == "TOO_MANY_PENDING"
        slow.go.set()
        await asyncio.gather(first, second)

    asyncio.run(run())


def test_callers_have_ids_and_room_of_their_own(monkeypatch: pytest.MonkeyPatch) -> None:
    """One operator kept all others from writing, and had what they sent forgotten."""
    monkeypatch.setattr(quotas, "WRITES_REMEMBERED", 3)
    monkeypatch.setattr(quotas, "WRITE_BYTES_UNDER_WAY", 100)

    async def run() -> None:
        retries = IdempotencyCache[int]()
        done = Work()
        slow = Work()
        done.go.set()

        def called_by(name: str, request_id: str, content: str, work: Work) -> asyncio.Task[int]:
            async def call() -> int:
                quotas.CALLER.set(quotas.Account(name))
                return await retries.once(request_id, (content,), work)

            return asyncio.ensure_future(call())

        first = await called_by("honest", "a", "x", done)
        for number in range(10):
            await called_by("greedy", str(number), "y", done)
        large = called_by("greedy", "large", 100 * "y", slow)
        with pytest.raises(RefusedError) as refused:
            await called_by("greedy", "more", "y", done)
        assert refused.value.reason == "TOO_MANY_PENDING"
        assert await called_by("honest", "b", "x", done) > first
        assert await called_by("honest", "a", "x", done) == first, "the first result is still known"
        slow.go.set()
        await large
        assert await called_by("greedy", "a", "other", done) != first, "an id is its caller's own"

    asyncio.run(run())
