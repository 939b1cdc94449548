"""A simulated process: an asyncio event loop whose callbacks are events of the simulator's engine.

The product's asyncio code runs unchanged on this loop, but in virtual time and in an order that the seed determines.

All processes share one thread. The running loop identifies the current process, and thereby its clock and its random
numbers. Code outside a task can block, in which case it runs the engine until its wait is over.
"""

from __future__ import annotations

import asyncio
import math
import random
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextvars import Context
from itertools import count
from typing import Any, Final, TypeVar

from acp_harness.simulation.engine import Engine
from acp_harness.simulation.host import START_MS

T = TypeVar("T")

STEP_US: Final = 2
"""The delay of each callback. Without it, a task that yields until a certain time would stop the clock."""

THREAD_US: Final = 300
"""The duration of work in another thread. It is constant, so that the jobs of a thread stay in order."""

MAX_WAIT_SECONDS: Final = 1_800
MAX_EVENTS: Final = 20_000_000


class RunEnded(BaseException):
    """An invariant was violated. Like `KeyboardInterrupt`, this exception passes through the product's handlers."""


class _Numbered:
    """A future that hashes by its number and not by its address, so that a set of futures has a repeatable order."""

    def __init__(self, number: int, *arguments: Any, **options: Any) -> None:
        self._number = number
        super().__init__(*arguments, **options)

    def __hash__(self) -> int:
        return self._number


class _Future(_Numbered, asyncio.Future[Any]):
    pass


class _Task(_Numbered, asyncio.Task[Any]):
    pass


class Process(asyncio.BaseEventLoop):
    """The event loop of one simulated process, which can be killed and used again.

    Attributes:
        clock_error_ms: How far the wall clock is ahead of the true time.
        rng: The source of `os.urandom`.
        is_dying: Whether the process was killed and its tasks are still unwinding.
    """

    def __init__(self, engine: Engine, name: str, seed: int) -> None:
        super().__init__()
        self.engine = engine
        self.name = name
        self.rng = random.Random(f"process/{seed}/{name}")
        self.clock_error_ms = 0
        self.is_dying = False
        self._numbers = count()
        self._tasks: set[asyncio.Task[Any]] = set()

    def wall_ns(self) -> int:
        return (START_MS + self.clock_error_ms) * 1_000_000 + self.monotonic_ns()

    def monotonic_ns(self) -> int:
        return self.engine.now_us * 1000

    def execute(self, function: Callable[[], T]) -> T:
        """Call a function with this process as the current one."""
        outer = asyncio._get_running_loop()
        hooks = sys.get_asyncgen_hooks()
        asyncio._set_running_loop(self)
        sys.set_asyncgen_hooks(None, self._close_generator)
        try:
            return function()
        finally:
            sys.set_asyncgen_hooks(*hooks)
            asyncio._set_running_loop(outer)

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine in the background. An exception is a violation."""

        def check(task: asyncio.Task[T]) -> None:
            if not task.cancelled() and task.exception():
                self.call_exception_handler({"exception": task.exception()})

        task = self.create_task(work, context=Context())
        task.add_done_callback(check)
        return task

    def finish(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine, and block until it returns."""
        task = self.create_task(work)
        self.block_until(task.done)
        return task.result()

    def block(self, seconds: float) -> None:
        elapsed = self.create_future()
        self.call_later(seconds, elapsed.set_result, None)
        self.block_until(elapsed.done)

    def block_until(self, is_done: Callable[[], bool]) -> None:
        """Run all processes until a condition holds, or raise `RunEnded`."""
        engine = self.engine
        if not engine.violations and not is_done():
            engine.run(engine.now_us + MAX_WAIT_SECONDS * 1_000_000, max_events=MAX_EVENTS, stop=is_done)
        if not engine.violations and not is_done():
            engine.violate("progress", f"{self.name} waits forever")
        if engine.violations:
            raise RunEnded

    def kill(self) -> None:
        """Cancel all tasks, and block until they have ended."""
        self.is_dying = True
        while self._tasks:
            for task in list(self._tasks):
                task.cancel()
            self.block(0.01)
        self.is_dying = False

    # The interface of an event loop.

    def time(self) -> float:
        return self.engine.now_us / 1e6

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> asyncio.Handle:  # type: ignore[override]
        handle = asyncio.Handle(callback, args, self, context)
        self.engine.after(STEP_US, self._run, handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_at(self, when: float, callback: Any, *args: Any, context: Context | None = None) -> asyncio.TimerHandle:  # type: ignore[override]
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        if when < math.inf:
            self.engine.after(max(STEP_US, math.ceil(when * 1e6) - self.engine.now_us), self._run, handle)
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        return _Future(next(self._numbers), loop=self)

    def create_task(self, coro: Coroutine[Any, Any, T], **options: Any) -> asyncio.Task[T]:  # type: ignore[override]
        task = _Task(next(self._numbers), coro, loop=self, **options)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        future = self.create_future()

        def work() -> None:
            try:
                result = func(*args)
            except (Exception, asyncio.CancelledError, RunEnded) as error:
                if not future.done():
                    future.set_exception(error)
            else:
                if not future.done():
                    future.set_result(result)

        self.engine.after(THREAD_US, self._run, asyncio.Handle(work, (), self))
        return future

    def add_signal_handler(self, *_handler: Any) -> None:  # type: ignore[override]
        """Ignore the handler. A simulated process gets no signal that it could handle."""

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        # The context has a future if no task awaited that future's error, which asyncio only logs.
        if not self.is_dying and "future" not in context:
            self.engine.violate("crash", f"{self.name}: {context.get('exception') or context['message']!r:.500}")

    def _run(self, handle: asyncio.Handle) -> None:
        if not handle.cancelled():
            self.execute(handle._run)

    def _close_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        if not self.is_closed():
            self.create_task(generator.aclose())


def current_process() -> Process:
    """Return the process whose code is running."""
    loop = asyncio.get_running_loop()
    if not isinstance(loop, Process):
        raise TypeError("This code must run in a simulated process")
    return loop
