"""The accounts among which the sidecar shares its memory and the voters' queues.

An account belongs to the name that a listener or a token fixes, so new sub-agent names evade no quota. CPU time has no
quota. The server serves the accounts in turn, so one account can slow the others, but cannot lock them out.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Final, TypeVar

from agent_consensus.protocol import MAX_BODY_BYTES
from replication._util.limits import MAX_EVALUATING_BYTES, MAX_EVALUATING_CALLS

T = TypeVar("T")

DEFAULT_OPEN_REQUESTS: Final = 1024
"""The default quota of one account's unanswered requests, including those that wait for approvers."""

MAX_OPEN_BYTES: Final = 4 * MAX_BODY_BYTES
"""The maximum total size of the bodies of one account's unanswered requests and unread responses."""


class Account:
    """The resources that one caller is using.

    The server creates an account on demand, and counts the caller's unanswered requests in `open_requests` and
    `open_bytes`. A request parses a large body through `in_thread`, and awaits `take_slot` before it asks the voters.
    It must free the slot when the call is decided or becomes pending. Use an account only on the event loop.
    """

    def __init__(self) -> None:
        self.open_requests = 0
        self.open_bytes = 0
        self._parsing = asyncio.Lock()
        self._slot_queue = asyncio.Lock()
        self._slots: dict[object, int] = {}
        """The size of each call that waits for verdicts."""
        self._slot_freed = asyncio.Event()

    async def take_slot(self, size: int = 0) -> Callable[[], None]:
        """Wait until the account may send another call of `size` bytes to the voters. Calls continue in order.

        Returns:
            The function that frees the slot. Calling it again has no effect.
        """
        slot = object()  # As its own key, `release` would be a cycle that only the garbage collector frees.

        def release() -> None:
            self._slots.pop(slot, None)
            self._slot_freed.set()

        async with self._slot_queue:
            while not self._voters_have_room(size):
                self._slot_freed.clear()
                await self._slot_freed.wait()
            self._slots[slot] = size
        return release

    def _voters_have_room(self, size: int) -> bool:
        sizes = self._slots.values()
        return not sizes or (len(sizes) < MAX_EVALUATING_CALLS and sum(sizes) + size <= MAX_EVALUATING_BYTES)

    async def in_thread(self, threads: Executor, function: Callable[..., T], *arguments: object) -> T:
        """Call a function in a thread. The account uses one thread at a time, even if its request is canceled."""

        def release(job: asyncio.Future[T]) -> None:
            job.exception()  # Otherwise asyncio logs the error of a canceled request.
            self._parsing.release()

        await self._parsing.acquire()
        job = asyncio.get_running_loop().run_in_executor(threads, function, *arguments)
        job.add_done_callback(release)
        await asyncio.wait([job])
        return job.result()
