"""Orderly handling of Ctrl-C and SIGTERM.

By default `KeyboardInterrupt` is raised at an arbitrary point. In a gRPC callback it is swallowed or aborts the
process; while nodes are being started or stopped, it leaves some running.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Coroutine
from typing import Any, Self, TypeVar

T = TypeVar("T")


class StoppableRunner:
    """Runs coroutines one at a time. A signal cancels the current one and makes this and every later `run` raise
    `KeyboardInterrupt`. Code between two runs is never interrupted.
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
        """Run `work` and return its result. Raises `KeyboardInterrupt` after a signal."""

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
    """Run one coroutine to its end, or until a signal."""
    with StoppableRunner() as runner:
        return runner.run(work)
