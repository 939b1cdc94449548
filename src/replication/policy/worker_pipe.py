"""The node's end of the pipes to one policy worker, from the start of the process to its exit.

The node writes batches of inputs to the worker's standard input, and reads the responses from its standard output.
`worker_main` describes these messages. An evaluation that waits for the network is first answered with a number, its
*ticket*, and gets its result later.

Several evaluations can thus be open when the worker crashes or times out, and only the one at fault should fail. A
third pipe, the *marker*, holds the ticket of the evaluation that is running, so the node can still read it after the
process has died. The other evaluations end as `INTERRUPTED`, and `PolicyProcess` tries them once more.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, TypeAlias, cast

from msgspec import DecodeError, structs
from msgspec.json import Decoder, Encoder

from replication._util.host.proc import stat_fields
from replication._util.tasks import wait_at_most
from replication.policy.engine import WorkerInput, lost_evaluation
from replication.policy.result import Evaluation
from replication.policy.transcript_pipe import TranscriptSender
from replication.policy.waiting import MARKER_BYTES, WAITING_CPU_FRACTION
from replication.policy.worker_main import RULES_CPU_SECONDS, LateResponse, Loaded, PolicySource, WorkerResponse

STOP_GRACE_SECONDS: Final = 0.5
"""The time that the worker process gets to exit before it is killed."""

MAX_LINE_BYTES: Final = 4 * 1024 * 1024

INTERRUPTED: Final = lost_evaluation("was interrupted, because another input killed its worker process")
"""The outcome of an input that is not to blame for the exit of the worker."""

Outcome: TypeAlias = "Evaluation | asyncio.Future[Evaluation]"
"""An evaluation, or the future of one that waits for the network."""

_read_message: Final = Decoder(Loaded | WorkerResponse | LateResponse).decode


class WorkerPipe(asyncio.SubprocessProtocol):
    """The node's connection to one worker process.

    `PolicyProcess` creates a pipe, awaits `open` and then `loaded`, and calls `submit` with one batch at a time. A pipe
    is never restarted. Once `is_usable` is False, the caller must create a new pipe.

    The callbacks of asyncio resolve the futures directly, which saves a task switch for each response.

    Attributes:
        loaded: The result of loading the policy, or None if the process exited first.
        is_usable: Whether the process is running and is not being stopped.
    """

    def __init__(self, source: PolicySource) -> None:
        self._loop = asyncio.get_running_loop()
        self.loaded: asyncio.Future[Loaded | None] = self._loop.create_future()
        self.is_usable = True
        self._source = source
        self._encoder = Encoder(enc_hook=TranscriptSender().encode)
        self._exited = asyncio.Event()
        self._unfinished_line = b""
        self._batch: asyncio.Future[list[Outcome]] | None = None
        self._outcomes: list[Outcome] = []
        self._timer: asyncio.TimerHandle | None = None
        self._waiting: dict[int, tuple[asyncio.Future[Evaluation], asyncio.TimerHandle]] = {}
        """The future and the timeout of each evaluation that waits for the network, by ticket."""
        self._load_cpu_seconds = 0.0
        self._reported_cpu_seconds = 0.0
        self._reported_at = 0.0
        self._timed_out: Evaluation | None = None
        """After a timeout, the failed evaluation that the input at fault gets once the process has exited."""
        self._is_stopped = False

    async def open(self) -> None:
        """Start the process and send it the policy, raising `OSError` if that fails."""
        marker = os.pipe()
        self._marker = os.fdopen(marker[0], "rb", buffering=0)
        try:
            os.set_blocking(marker[0], False)
            await self._loop.subprocess_exec(
                lambda: self,
                *(sys.executable, "-P", "-m", "replication.policy.worker_main"),
                stderr=None,
                pass_fds=marker,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
                start_new_session=True,  # Ctrl-C goes to the node, which then stops the worker
            )
        except OSError:
            self._marker.close()
            raise
        finally:
            os.close(marker[1])
        self._write(structs.replace(self._source, marker=marker))

    def submit(self, policy_inputs: Sequence[WorkerInput]) -> asyncio.Future[list[Outcome]]:
        """Send a batch, and return the future of its outcomes. The previous batch must have ended."""
        self._write(policy_inputs)
        self._batch = self._loop.create_future()
        self._outcomes = []
        self._start_timer()
        return self._batch

    @property
    def cpu_seconds(self) -> float:
        """The CPU time that the process has used so far, or 0 if it is not running."""
        ticks = stat_fields(self._transport.get_pid(), 13)[11:]  # User and system time.
        return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")

    async def stop(self) -> None:
        """End the process. The evaluations that are still running are lost."""
        self.is_usable = False
        self._is_stopped = True
        self._stdin.close()  # a healthy child exits at end of input
        try:
            await wait_at_most(STOP_GRACE_SECONDS, self._exited.wait())
        finally:
            self._kill()
        await self._exited.wait()

    def _write(self, value: object) -> None:
        try:
            self._stdin.write(self._encoder.encode(value) + b"\n")
        except BaseException:
            self._kill()  # The encoder may count transcripts as sent that the worker has not received.
            raise

    def _kill(self) -> None:
        self.is_usable = False
        if self._transport.get_returncode() is None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._transport.get_pid(), signal.SIGKILL)  # A function may hang in a program that it runs.

    # -------------------------------------------------------------------------------------------------------- responses

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.SubprocessTransport", transport)
        self._stdin = cast("asyncio.WriteTransport", self._transport.get_pipe_transport(0))
        # A pipe holds no more. With asyncio's 256 KiB, the node's allocator would map and unmap memory for each read.
        cast("Any", self._transport.get_pipe_transport(1)).max_size = 64 * 1024

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        if self._timed_out is not None:
            return
        *lines, self._unfinished_line = (self._unfinished_line + data).split(b"\n")
        try:
            for line in lines:
                self._receive(_read_message(line))
        except DecodeError:
            self._kill()
        if len(self._unfinished_line) > MAX_LINE_BYTES:
            self._kill()

    def _receive(self, message: Loaded | WorkerResponse | LateResponse) -> None:
        self._reported_cpu_seconds = message.total_cpu_seconds
        self._reported_at = time.monotonic()
        if isinstance(message, WorkerResponse):
            outcome = message.outcome
            self._outcomes.append(self._expect(outcome) if isinstance(outcome, int) else outcome)
            if message.ends_batch:
                self._end_batch()
            else:
                self._start_timer()
            return
        if isinstance(message, LateResponse):
            self._resolve(message.ticket, message.evaluation)
        elif not self.loaded.done():
            self._load_cpu_seconds = message.total_cpu_seconds
            self.loaded.set_result(message)

    def _expect(self, ticket: int) -> asyncio.Future[Evaluation]:
        # The worker enforces the time limit itself, but another input can block the worker for one more timeout.
        timer = self._loop.call_later(2 * self._source.timeout_seconds + STOP_GRACE_SECONDS, self._time_out)
        future: asyncio.Future[Evaluation] = self._loop.create_future()
        self._waiting[ticket] = future, timer
        return future

    def _resolve(self, ticket: int, evaluation: Evaluation) -> None:
        future, timer = self._waiting.pop(ticket)
        timer.cancel()
        if not future.done():
            future.set_result(evaluation)

    def _start_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(self._source.timeout_seconds, self._time_out)
        self._reported_at = time.monotonic()

    def _end_batch(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._batch is not None and not self._batch.done():
            self._batch.set_result(self._outcomes)
        self._batch = None

    # --------------------------------------------------------------------------------------------------------- failures

    def _time_out(self) -> None:
        if self.is_usable:
            # The worker's own timer may just have ended the process, and its CPU time is then not available.
            total_seconds = self.cpu_seconds or self._reported_cpu_seconds + self._source.timeout_seconds
            used_seconds = max(total_seconds - self._reported_cpu_seconds, 0.0)
            # An input that kept the CPU busy also pays for loading the policy again. One that only waited does not.
            was_waiting = used_seconds < WAITING_CPU_FRACTION * self._source.timeout_seconds
            cpu_seconds = used_seconds if was_waiting else used_seconds + self._load_cpu_seconds
            self._timed_out = replace(lost_evaluation(self._describe_exit(-signal.SIGALRM)), cpu_seconds=cpu_seconds)
        self._kill()

    def process_exited(self) -> None:
        self.is_usable = False
        self._loop.call_later(STOP_GRACE_SECONDS, self._transport.close)  # A forked child may keep the pipes open.

    def connection_lost(self, exc: Exception | None) -> None:
        """Blame the input that was running when the process ended, and report the others as interrupted."""
        self._transport.close()
        with self._marker:
            running_ticket = int.from_bytes(self._marker.read(MARKER_BYTES) or b"")
        blamed = self._timed_out or self._exit_evaluation()
        bystander = lost_evaluation("was stopped") if self._is_stopped else INTERRUPTED
        for ticket in list(self._waiting):
            self._resolve(ticket, blamed if ticket == running_ticket and not self._is_stopped else bystander)
        if self._batch is not None:
            self._outcomes.append(bystander if running_ticket or self._is_stopped else blamed)
            self._end_batch()
        if not self.loaded.done():
            self.loaded.set_result(None)
        self._exited.set()

    def _exit_evaluation(self) -> Evaluation:
        code = self._transport.get_returncode()
        # The CPU time of a process that has exited is not available.
        used_seconds = min(time.monotonic() - self._reported_at, self._source.timeout_seconds)
        return replace(lost_evaluation(self._describe_exit(code)), cpu_seconds=used_seconds + self._load_cpu_seconds)

    def _describe_exit(self, code: int | None) -> str:
        if code == -signal.SIGPROF:
            return f"exceeded the CPU time limit of {RULES_CPU_SECONDS:g} s and was killed"
        if code == -signal.SIGALRM:
            return f"did not finish within {self._source.timeout_seconds:g} s and was killed"
        return f"terminated its worker process (exit code {code})"
