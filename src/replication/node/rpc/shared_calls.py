"""Answers the requests that share one gRPC call. `AuthInterceptor.shared` counts each against the caller's quotas."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

LINGER_SECONDS: Final = 0.1
LINGER_BLOCKS: Final = 4
"""The first response waits for the others for this time, plus the latency of this many blocks."""

MAX_RESPONSES_BYTES: Final = 2 * 1024 * 1024
"""The size of all responses of a call. A request of a few bytes can ask for a proposal with large evidence."""


async def answer_together(
    answer: Callable[[bytes], Awaitable[bytes]], requests: Sequence[bytes], block_seconds: float
) -> tuple[bytes, ...]:
    """Answer requests concurrently. A response stays empty if it comes late or does not fit.

    A proposal that waits for a human therefore does not keep a stop in the same call from returning.
    """
    responses = [b""] * len(requests)
    room = MAX_RESPONSES_BYTES

    async def store(index: int) -> None:
        nonlocal room
        response = await answer(requests[index])
        if response and limit.when() is None:
            limit.reschedule(asyncio.get_running_loop().time() + LINGER_SECONDS + LINGER_BLOCKS * block_seconds)
        if len(response) <= room:
            responses[index] = response
            room -= len(response)

    with suppress(TimeoutError):
        async with asyncio.timeout(None) as limit:
            await asyncio.gather(*map(store, range(len(requests))))
    return tuple(responses)
