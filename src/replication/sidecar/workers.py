"""The worker processes that parse large request bodies.

A thread would not do, because JSON parsers hold the global interpreter lock and so would still stall the event loop.
`concurrent.futures` would leave its processes behind if the sidecar is killed. These workers exit when their stdin is
closed. Only the sidecar and its own children can write to the pipes, so `pickle` reads no untrusted data.
"""

from __future__ import annotations

import asyncio
import pickle
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, TypeVar

from replication.errors import InvalidToolCallError, PermitUnavailableError
from replication.sidecar.accounts import Account

T = TypeVar("T")

WORKERS: Final = 2
"""The number of worker processes. An account uses one at a time, so another is free during one agent's flood."""

MAX_JOB_SECONDS: Final = 20.0
"""The time after which a worker that has not finished a body is killed."""

_LENGTH_BYTES: Final = 8


class Workers:
    """A pool of worker processes, which start on first use."""

    def __init__(self) -> None:
        self._idle: asyncio.LifoQueue[Process | None] = asyncio.LifoQueue()
        self._jobs: set[asyncio.Task[Any]] = set()
        for _ in range(WORKERS):
            self._idle.put_nowait(None)

    async def run(self, account: Account, function: Callable[..., T], *arguments: object) -> T:
        """Call a module-level function in a worker process, and charge its CPU time to an account.

        Raises:
            InvalidToolCallError: The function raised this error.
            PermitUnavailableError: The worker failed.
        """
        await account.parsing.acquire()
        try:
            await account.turn()
        except BaseException:
            account.parsing.release()
            raise
        # The job outlives a canceled request. Otherwise a caller could avoid the charge by disconnecting.
        job = asyncio.create_task(self._run_job(account, (function, arguments)))
        self._jobs.add(job)
        job.add_done_callback(self._jobs.discard)
        job.add_done_callback(lambda _: account.parsing.release())
        outcome: T | Exception = await asyncio.shield(job)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    async def close(self) -> None:
        """Stop all worker processes."""
        for job in self._jobs:
            job.cancel()
        await asyncio.gather(*self._jobs, return_exceptions=True)
        while not self._idle.empty():
            await _stop(self._idle.get_nowait())

    async def _run_job(self, account: Account, job: object) -> Any:
        process = await self._idle.get()
        started = time.monotonic()
        try:
            if process is None or process.returncode is not None:
                process = await asyncio.create_subprocess_exec(
                    sys.executable, "-P", "-m", __name__, stdin=PIPE, stdout=PIPE, start_new_session=True
                )
            async with asyncio.timeout(MAX_JOB_SECONDS):
                cpu_seconds, outcome = await _exchange(process, job)
        except (OSError, EOFError, asyncio.CancelledError) as error:
            await _stop(process)
            cpu_seconds = time.monotonic() - started
            outcome = PermitUnavailableError(f"the sidecar's parser process failed ({type(error).__name__})")
        finally:
            self._idle.put_nowait(process)
        account.charge(cpu_seconds)
        return outcome


async def _exchange(process: Process, job: object) -> Any:
    if process.stdin is None or process.stdout is None:
        raise EOFError
    process.stdin.write(pickle.dumps(job))
    await process.stdin.drain()
    length = int.from_bytes(await process.stdout.readexactly(_LENGTH_BYTES))
    return pickle.loads(await process.stdout.readexactly(length))  # noqa: S301  # See the module's docstring.


async def _stop(process: Process | None) -> None:
    if process is not None:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def _serve() -> None:
    """Run the jobs from stdin until it is closed."""
    with suppress(EOFError, BrokenPipeError, pickle.UnpicklingError):
        while True:
            function, arguments = pickle.load(sys.stdin.buffer)  # noqa: S301  # See the module's docstring.
            started = time.process_time()
            try:
                outcome = function(*arguments)
            except InvalidToolCallError as error:
                outcome = InvalidToolCallError(str(error))
            except Exception as error:  # The text of an unexpected error could contain argument values.
                outcome = PermitUnavailableError(f"the sidecar failed to parse the body ({type(error).__name__})")
            reply = pickle.dumps((time.process_time() - started, outcome))
            sys.stdout.buffer.write(len(reply).to_bytes(_LENGTH_BYTES) + reply)
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    _serve()
