"""Runs the operator's async functions inside a policy worker, so that one slow request holds up no other input.

A voter function or a custom check may ask a service, such as a language model. The worker then gives the evaluation a
number, called its *ticket*, goes on to the next input, and sends the result with that ticket later.

The worker has one thread. It runs synchronous evaluations outside any event loop, and runs the loop of this module
while it waits for the node's next line. Policies therefore need no locks, and one evaluation runs at any moment, so the
worker can always attribute CPU time, a hang or a crash to the right input. A *step* is the code that an async
evaluation runs from one suspension to the next.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass, replace
from typing import Any, Final

from replication._util.listener import connection_limit
from replication._util.tasks import keep
from replication.policy.engine import lost_evaluation, raised_evaluation
from replication.policy.result import Evaluation

WAITING_CPU_FRACTION: Final = 0.05
"""The CPU use below which a timeout is attributed to a slow service, and not to the input."""

MARKER_BYTES: Final = 8
"""The size of a ticket in the marker pipe, which tells the node whose step was running when the worker died."""

MAX_CATCH_UP_ITERATIONS: Final = 64
"""The maximum number of loop iterations that run while a message from the node waits to be read.

An HTTP request takes dozens of short steps. If a slow synchronous evaluation ran after each step, the request would
time out.
"""


@dataclass(slots=True)
class _Waiting:
    ticket: int
    cpu_seconds: float
    is_answered: bool = False


_current: ContextVar[_Waiting] = ContextVar("waiting")
"""The evaluation to which a task belongs. The tasks that it creates inherit the value."""


class WaitingLoop(asyncio.SelectorEventLoop):
    """An event loop that runs evaluations concurrently, and meters each of their steps.

    A worker creates the loop when its policy first returns an awaitable, and passes every such awaitable to `add`. The
    evaluations advance only while the worker is in `run_until_readable`, which it calls between batches.

    Args:
        timeout_seconds: The time after which an evaluation is cancelled. A step that takes as long kills the process.
        marker: The two ends of a pipe that holds an evaluation's ticket while one of its steps runs. After the process
            has died, the node reads the pipe to learn which input was at fault.
        respond: A function that receives the ticket and the outcome of each evaluation, exactly once.
    """

    def __init__(
        self, timeout_seconds: float, marker: tuple[int, int], respond: Callable[[int, Evaluation], None]
    ) -> None:
        super().__init__()
        connection_limit()  # Each evaluation can hold a connection, so raise the open-file limit.
        self._timeout_seconds = timeout_seconds
        self._marker = marker
        self._respond = respond
        self._tasks: set[asyncio.Task[None]] = set()
        self._has_new_steps = False

    def add(self, ticket: int, pending: Awaitable[Evaluation], cpu_seconds: float) -> None:
        """Schedule an evaluation that has used `cpu_seconds` so far."""
        waiting = _Waiting(ticket, cpu_seconds)
        context = copy_context()
        context.run(_current.set, waiting)
        task = keep(self._tasks, self.create_task(self._finish(waiting, pending), context=context))
        timer = self.call_later(self._timeout_seconds, self._expire, waiting, task)
        task.add_done_callback(lambda _: timer.cancel())

    def run_until_readable(self, descriptor: int) -> None:
        """Run the evaluations until a file has data and no step is ready, or the data has waited long enough."""
        iterations = 0

        def on_readable() -> None:
            nonlocal iterations
            iterations += 1
            if not self._has_new_steps or iterations > MAX_CATCH_UP_ITERATIONS:
                self.stop()
            self._has_new_steps = False

        self._has_new_steps = bool(self._tasks)
        self.add_reader(descriptor, on_readable)
        self.run_forever()
        self.remove_reader(descriptor)

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback. Every step of a task passes through this method with the task's context."""
        waiting = None if context is None else context.get(_current)
        if waiting is None:
            return super().call_soon(callback, *args, context=context)
        self._has_new_steps = True
        return super().call_soon(self._step, waiting, callback, args, context=context)

    def _step(self, waiting: _Waiting, callback: Callable[..., object], args: tuple[object, ...]) -> None:
        os.write(self._marker[1], waiting.ticket.to_bytes(MARKER_BYTES))
        signal.setitimer(signal.ITIMER_REAL, self._timeout_seconds)  # kills the process even inside native code
        started = time.monotonic()
        cpu_started = time.process_time()
        try:
            with suppress(SystemExit, KeyboardInterrupt):  # The task keeps the exception for those that await it.
                callback(*args)
        finally:
            # Some kernels count CPU time in ticks that are longer than a step.
            waiting.cpu_seconds += min(time.process_time() - cpu_started, time.monotonic() - started)
            signal.setitimer(signal.ITIMER_REAL, 0)
            os.read(self._marker[0], MARKER_BYTES)

    async def _finish(self, waiting: _Waiting, pending: Awaitable[Evaluation]) -> None:
        try:
            evaluation = await pending
        except BaseException as error:  # including SystemExit, and the cancellation after `_expire`
            evaluation = raised_evaluation(error)
        self.call_soon(self._answer, waiting, evaluation)  # after this step has been metered

    def _expire(self, waiting: _Waiting, task: asyncio.Task[None]) -> None:
        """Answer at once, because the policy may ignore the cancellation."""
        self._answer(waiting, lost_evaluation(f"did not answer within {self._timeout_seconds:g} s"))
        task.cancel()

    def _answer(self, waiting: _Waiting, evaluation: Evaluation) -> None:
        if not waiting.is_answered:
            waiting.is_answered = True
            # The enforcement point pays for this CPU time, but is not to blame for an outage.
            free_seconds = WAITING_CPU_FRACTION * self._timeout_seconds if evaluation.is_lost else 0.0
            cpu_seconds = max(waiting.cpu_seconds - free_seconds, 0.0)
            self._respond(waiting.ticket, replace(evaluation, cpu_seconds=cpu_seconds))
