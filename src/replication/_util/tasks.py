"""Helpers that keep, share, cancel and wait for concurrent tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Hashable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")
Item = TypeVar("Item")
Key = TypeVar("Key", bound=Hashable)


def keep(tasks: set[asyncio.Task[T]], task: asyncio.Task[T]) -> asyncio.Task[T]:
    """Keep a task in `tasks` while it runs, and return it. The event loop itself has only a weak reference."""
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task


def share(tasks: dict[Key, asyncio.Task[T]], key: Key, work: Callable[[], Coroutine[Any, Any, T]]) -> asyncio.Task[T]:
    """Return the running task for `key`, or else start `work` and keep its task in `tasks` while it runs.

    Only those who await the task learn of its error.
    """
    if key not in tasks:
        tasks[key] = asyncio.create_task(work())
        tasks[key].add_done_callback(lambda _: tasks.pop(key))
        tasks[key].add_done_callback(ignore_error)
    return tasks[key]


def ignore_error(task: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging the error of a finished task whose callers have all left."""
    if not task.cancelled():
        task.exception()


async def cancel_all(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel tasks, and wait until they have ended. Their errors are ignored."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def wait_at_most(seconds: float, work: Awaitable[object]) -> None:
    """Await `work`, but cancel it and return after `seconds`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await work


async def run_together(work: Iterable[Coroutine[Any, Any, object]]) -> None:
    """Run coroutines concurrently. If one fails, cancel the others, and raise its error.

    A cancellation takes precedence over that error. `asyncio.TaskGroup` would raise the error instead, and a caller
    that retries after errors would then never stop.
    """
    tasks = [asyncio.create_task(coroutine) for coroutine in work]
    try:
        for finished in asyncio.as_completed(tasks):
            await finished
    finally:
        await cancel_all(tasks)


def map_in_threads(function: Callable[[Item], T], items: Sequence[Item]) -> list[T]:
    """Call a function on all items at once, so that a slow or faulty node cannot delay the calls to the others."""
    threads = ThreadPoolExecutor(len(items) or 1)
    try:
        return list(threads.map(function, items))
    finally:
        threads.shutdown(wait=False)  # After Ctrl-C, the calls end when their client is closed.
