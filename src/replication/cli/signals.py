"""Graceful handling of Ctrl-C and SIGTERM.

By default, Python raises `KeyboardInterrupt` at an arbitrary point. Inside a gRPC callback, the exception is swallowed
or aborts the process. While nodes are starting or stopping, it leaves some of them running.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Coroutine
from typing import Any, Self, TypeVar

T = TypeVar("T")


class StoppableRunner:
    """An asyncio runner that cancels its current coroutine on SIGINT or SIGTERM.

    After a signal, the current and every later call to `run` raise `KeyboardInterrupt`. Code between two calls is never
    interrupted.
    """

    def __init__(self) -> None:
        self._runner = asyncio.Runner()
        self._task: asyncio.Task[Any] | None = None
        self._is_stopped = False

    def __enter__(self) -> Self:
        for number in (signal.SIGINT, signal.SIGTERM):
            self._runner.get_loop().add_signal_handler(number, self._stop)
        return self

    def __exit__(self, *_: object) -> None:
        self._runner.close()

    def _stop(self) -> None:
        self._is_stopped = True
        if self._task is not None:
            self._task.cancel()

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine and return its result.

        Raises:
            KeyboardInterrupt: A signal arrived before or during the call.
        """

        async def stoppable() -> T:
            self._task = asyncio.current_task()
            if self._is_stopped:
                self._stop()
            return await work

        try:
            return self._runner.run(stoppable())
        except asyncio.CancelledError:
            raise KeyboardInterrupt from None


def until_stopped(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine until it completes or the process receives SIGINT or SIGTERM."""
    with StoppableRunner() as runner:
        return runner.run(work)
