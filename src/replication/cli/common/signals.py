"""Lets a command stop cleanly on Ctrl-C, SIGTERM and SIGHUP.

By default, Python raises `KeyboardInterrupt` at an arbitrary point. Inside a gRPC callback, the exception is swallowed
or aborts the process. While nodes are starting or stopping, it leaves some of them running.

Asynchronous code therefore runs in a `StoppableRunner`, usually through `until_stopped` or `run_service`, which turns a
signal into the cancellation of a task. Blocking code uses `interruptible`, and a parent that only waits for its child
uses `forwarding_signals`.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Self, TypeVar

from replication._util.tasks import cancel_all
from replication.cli.common.output import note
from replication.errors import OperatorError

T = TypeVar("T")


def _stop_signals() -> list[signal.Signals]:
    """Return the signals that stop a command. Under nohup, SIGHUP stays ignored."""
    survives_hangup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    return [signal.SIGINT, signal.SIGTERM, *(() if survives_hangup else (signal.SIGHUP,))]


@contextmanager
def handling(numbers: Iterable[signal.Signals], handler: Callable[..., object] | signal.Handlers) -> Iterator[None]:
    """Give signals another handler within a `with` statement."""
    previous = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, restored in previous.items():
            signal.signal(number, restored)


@contextmanager
def forwarding_signals(child: int) -> Iterator[None]:
    """Leave the stop signals to a child process. The terminal sends Ctrl-C to the child too, so that one is ignored."""
    with (
        handling([signal.SIGINT], signal.SIG_IGN),
        handling(set(_stop_signals()) - {signal.SIGINT}, lambda *_: os.kill(child, signal.SIGTERM)),
    ):
        yield


def exit_code_of(child: int, user: str) -> int:
    """Wait for a child process that runs as `user`, and return its exit code. Raise `OperatorError` if it is killed."""
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if status < 0:
        raise OperatorError(f"The process of {user} was killed by signal {-status}. Repeat the command.")
    return status


@contextmanager
def interruptible() -> Iterator[None]:
    """Raise `KeyboardInterrupt` on every stop signal, so that blocking code can remove the files that it has begun.

    Native libraries can discard the exception, or replace it with their own. The end of the block raises it again.
    """
    received: list[int] = []

    def interrupt(number: int, _frame: object) -> None:
        received.append(number)
        raise KeyboardInterrupt

    try:
        with handling(_stop_signals(), interrupt):
            yield
    finally:
        if received:
            raise KeyboardInterrupt


def exiting_on_sigterm() -> AbstractContextManager[None]:
    """Exit with code 0 on SIGTERM. The first process of a container would otherwise ignore the signal."""
    return handling([signal.SIGTERM], lambda *_: sys.exit(0))


def ignoring_job_control() -> AbstractContextManager[None]:
    """Keep running when this process's shell job stops, as after Ctrl-Z."""
    return handling([signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU], signal.SIG_IGN)


class StoppableRunner:
    """An asyncio runner that cancels its current coroutine on SIGINT, SIGTERM or SIGHUP.

    After a signal, the current and every later call to `run` raise `KeyboardInterrupt`. Code between two calls is never
    interrupted.
    """

    def __init__(self) -> None:
        self._runner = asyncio.Runner()
        self._task: asyncio.Task[Any] | None = None
        self._is_stopped = False

    def __enter__(self) -> Self:
        for number in _stop_signals():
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
    """Run a coroutine until it completes or the process receives SIGINT, SIGTERM or SIGHUP."""
    with StoppableRunner() as runner:
        return runner.run(work)


def run_service(work: Coroutine[Any, Any, object], *last_lines: str) -> None:
    """Run a coroutine whose normal end is a stop signal. After that signal, print `last_lines`."""
    try:
        until_stopped(work)
    except KeyboardInterrupt:
        note(*last_lines)


async def until_first_ends(*coroutines: Coroutine[Any, Any, None]) -> None:
    """Run coroutines until one returns or raises, and then cancel the others and wait for them."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        ended.pop().result()
    finally:
        await cancel_all(tasks)
