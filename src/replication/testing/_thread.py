"""Runs the node and the sidecar of an `InProcessClient` on an event loop in a thread of their own.

They need a running loop, while the test may be synchronous or may use a loop itself. The thread also has its own clock
offset (`_util.times.clock_offset`), so `InProcessClient.advance` leaves the time of other threads unchanged.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import AsyncExitStack
from typing import Any, Final, TypeVar

from replication.errors import CallerError

T = TypeVar("T")

_CLOSED: Final = "The InProcessClient is closed. Create a new client for each test."


class _Loop(asyncio.SelectorEventLoop):
    """An event loop that hands no work to other threads, because only its own thread has the advanced clock."""

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        async def call() -> T:
            return func(*args)

        return self.create_task(call())


class LoopThread:
    """An event loop in a thread of its own, so that a test and its application can block or run other loops.

    Attributes:
        cleanup: What the thread stops when it closes, after it has canceled the callers' work.
    """

    def __init__(self) -> None:
        self.cleanup = AsyncExitStack()
        self._loop = _Loop()
        self._running: set[Future[Any]] = set()
        self._stop_requested = asyncio.Event()
        self._lock = threading.Lock()
        self._is_closed = False
        self._thread = threading.Thread(target=self._serve, name="replication.testing", daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._stop_requested.wait())
            runner.run(self.cleanup.aclose())

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the thread, and block until it returns. Raise `CallerError` if the thread closes."""
        future = self._submit(work)
        try:
            return future.result()
        except CancelledError:
            raise CallerError(_CLOSED) from None
        finally:
            future.cancel()  # The caller may have been interrupted.

    async def arun(self, work: Coroutine[Any, Any, T]) -> T:
        """Like `run`, without blocking the caller's event loop. Closing the thread cancels a caller that waits."""
        return await asyncio.wrap_future(self._submit(work))

    def _submit(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        with self._lock:
            if self._is_closed:
                work.close()
                raise CallerError(_CLOSED)
            future = asyncio.run_coroutine_threadsafe(work, self._loop)
            self._running.add(future)
        future.add_done_callback(self._running.discard)
        return future

    def close(self) -> None:
        """Cancel all work, and wait for the thread to end."""
        with self._lock:
            self._is_closed = True
        for future in self._running.copy():
            future.cancel()
        self._loop.call_soon_threadsafe(self._stop_requested.set)
        self._thread.join()
