"""Ways to carry out an order: a command of this host, or a webhook. Each may be asked twice for one
decision, with the same idempotency key.

A command gets the order as JSON on its standard input and in its environment (`ACP_IDEMPOTENCY_KEY`, `ACP_PROPOSAL_ID`,
`ACP_ACTION`, `ACP_TARGET`); exit code 0 is succeeded, 75 (EX_TEMPFAIL of sysexits.h) partial, anything else failed.
What it prints is the detail of the receipt.

A webhook gets the order as JSON by POST, with the header ``Idempotency-Key``; a status of 200, 201 or 204 is succeeded,
another 2xx, such as 202 or 207, partial, anything else failed. Its body is the detail.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import urllib.error
import urllib.request
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, cast
from urllib.parse import urlsplit

import msgspec

from replication.api.messages import ExecutionOutcome
from replication.client.errors import UsageError
from replication.executor.executor import AT_ONCE, Act, Order, Result

EX_TEMPFAIL: Final = 75
MAX_OUTPUT_BYTES: Final = 64 * 1024
"""Limit on the output kept from a command or webhook; a receipt holds only its beginning."""

LAST_WORDS_SECONDS: Final = 1.0
"""How long to wait for output to close after the kill; a child that left the session may keep it open."""

_SUCCEEDED: Final = frozenset({200, 201, 204})


def run_command(command: Sequence[str], timeout_seconds: float) -> Act:
    """Run `command` for each order. Its exit ends the action, and whatever it has left running; if it does not end in
    time, it is killed. Raises UsageError if there is no such program.
    """
    if not command or shutil.which(command[0]) is None:
        raise UsageError(f"{' '.join(command)!r:.200} cannot be run: no such program is here, or nobody may run it.")

    async def act(order: Order) -> Result:
        environment = {
            **os.environ,
            "ACP_IDEMPOTENCY_KEY": order.key,
            "ACP_PROPOSAL_ID": order.proposal_id,
            "ACP_ACTION": order.action,
            "ACP_TARGET": order.target,
        }
        try:
            transport, process = await asyncio.get_running_loop().subprocess_exec(
                _Process, *command, stderr=asyncio.subprocess.STDOUT, env=environment, start_new_session=True
            )
        except (OSError, ValueError) as error:
            return Result(ExecutionOutcome.FAILED, f"{command[0]} cannot be run: {error}")
        try:
            async with asyncio.timeout(timeout_seconds):
                await process.run(msgspec.json.encode(order))
        except TimeoutError:
            return Result(ExecutionOutcome.FAILED, f"did not end within {timeout_seconds:g} s, and was killed")
        finally:
            await process.end()
        code = transport.get_returncode()
        text = process.output.decode("utf-8", "replace").strip()
        if code == 0:
            return Result(ExecutionOutcome.SUCCEEDED, text)
        if code == EX_TEMPFAIL:
            return Result(ExecutionOutcome.PARTIAL, text)
        return Result(ExecutionOutcome.FAILED, f"exit code {code}: {text}")

    return act


def send_webhook(url: str, timeout_seconds: float) -> Act:
    """POST each order to `url`, which is http or https. Redirects are not followed: a decision goes to whom the
    operator named. Raises UsageError.
    """
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise UsageError(f"{url!r:.200} is not a webhook. Give an http:// or https:// address.")
    opener = urllib.request.build_opener(_NoRedirect())
    # The loop's own pool has fewer threads on a small machine, and other uses.
    threads = ThreadPoolExecutor(AT_ONCE, "webhook")

    def post(order: Order) -> Result:
        request = urllib.request.Request(  # noqa: S310  # the scheme was checked above
            url,
            data=msgspec.json.encode(order),
            headers={"Content-Type": "application/json", "Idempotency-Key": order.key},
            method="POST",
        )
        try:
            with opener.open(request, timeout=timeout_seconds) as response:
                status, body = response.status, response.read(MAX_OUTPUT_BYTES)
        except urllib.error.HTTPError as error:
            with error:
                status, body = error.code, error.read(MAX_OUTPUT_BYTES)
        except (OSError, ValueError) as error:
            return Result(ExecutionOutcome.FAILED, f"{parts.hostname} did not answer: {error}")
        text = body.decode("utf-8", "replace").strip()
        if status in _SUCCEEDED:
            return Result(ExecutionOutcome.SUCCEEDED, text)
        outcome = ExecutionOutcome.PARTIAL if 200 <= status < 300 else ExecutionOutcome.FAILED
        return Result(outcome, f"HTTP {status}: {text}")

    async def act(order: Order) -> Result:
        return await asyncio.get_running_loop().run_in_executor(threads, post, order)

    return act


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_arguments: object) -> None:
        """Do not follow the redirect."""


class _Process(asyncio.SubprocessProtocol):
    """One run of a command. What it prints is read to its end, and the first part kept.

    A child that it leaves behind may hold its output open for ever. So the exit of the command counts, and not the end
    of its output, as for `asyncio.subprocess.Process`.
    """

    output = b""

    def __init__(self) -> None:
        self._exited = asyncio.Event()
        self._silent = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.SubprocessTransport", transport)

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        self.output = (self.output + data)[:MAX_OUTPUT_BYTES]

    def pipe_connection_lost(self, fd: int, exc: Exception | None) -> None:
        """Note when all writers have closed the command's stdout."""
        if fd == 1:
            self._silent.set()

    def process_exited(self) -> None:
        self._exited.set()

    async def run(self, order: bytes) -> None:
        """Give it the order, which it need not read, and wait until it exits."""
        pipe = cast("asyncio.WriteTransport", self._transport.get_pipe_transport(0))
        pipe.write(order)
        pipe.close()
        await self._exited.wait()

    async def end(self) -> None:
        """Kill the command's process group and collect its remaining output."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._transport.get_pid(), signal.SIGKILL)
        await self._exited.wait()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LAST_WORDS_SECONDS):
                await self._silent.wait()
        self._transport.close()
