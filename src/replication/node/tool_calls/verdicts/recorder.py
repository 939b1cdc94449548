"""Saves tool calls and their transcripts, so that `acp eval` can try a policy on real traffic.

A node records only if `permits.record` is set. `protocol.schema.tool_calls.recordings` defines the format.

One thread encodes, writes and deletes, so a slow or full disk never delays a verdict. Each account, which is one agent
with its sub-agents, has its own files, so that an agent that floods the node displaces only its own recordings.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import secrets
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Final

from agent_consensus.formats.transcripts import Transcript
from replication._util.logs import LimitedLog
from replication._util.paths import claim_directory, open_descriptor
from replication.api.messages.tool_calls.permits import Problem
from replication.node.tool_calls.permit_quotas import REQUEST_OVERHEAD_BYTES, ProblemCounter
from replication.protocol.schema.tool_calls.permits import PermitRequest
from replication.protocol.schema.tool_calls.recordings import RecordingEncoder

MAX_RECORDING_BYTES: Final = 2**30
"""The size limit of all recordings of a node."""

FILE_FRACTION: Final = 16
"""An account starts a new file once its current file has grown by the size limit divided by this number."""

FILE_OVERHEAD_BYTES: Final = 4096
"""The space that each file is charged in addition to its content."""

MAX_OPEN_FILES: Final = 256

MAX_ACCOUNT_BACKLOG_BYTES: Final = 64 * 2**20
MAX_ENFORCER_BACKLOG_BYTES: Final = 128 * 2**20
"""The size of the calls and their transcripts that may wait for the disk. Further calls are not recorded."""

WARNING_INTERVAL_SECONDS: Final = 600.0

_FILE_NAME: Final = re.compile(r"[0-9]+-([0-9a-f]{16})-([0-9a-f]{16})\.jsonl")
"""The name of a recording: its time, and the digests of its enforcement point and its account."""

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _OpenFile:
    """The recording to which one account's calls are appended, until its size reaches `max_size` bytes."""

    path: Path
    encoder: RecordingEncoder
    size: int = 0
    max_size: int = 0


class RecordingFiles:
    """The recordings in one directory, which only the node's user can read.

    `PermitPipeline` creates an instance for its `Recorder`, which calls `write` and then `close_excess` for each call.
    The methods block, and only one thread may call them.

    The recordings take at most `max_bytes`, and at most half of the space that the audit log does not need.
    `spare_bytes` returns how much of that space is still free, so the whole space is that result plus the size of the
    recordings.
    """

    def __init__(self, directory: Path, max_bytes: int, spare_bytes: Callable[[], int]) -> None:
        self._directory = directory
        self._max_bytes = max_bytes
        self._configured_bytes = max_bytes
        self._spare_bytes = spare_bytes
        self._used_bytes = 0
        self._id_key = secrets.token_hex(16)
        self._files: dict[str, _OpenFile] = {}
        """The file to which each account's calls are appended, least recently used first."""

    def write(self, request: PermitRequest, transcript: Transcript | None) -> None:
        """Append a call to its account's file, and delete old files to keep the size limit.

        Raises:
            OSError: The directory cannot be written.
            ValueError: The call is too large for the size limit.
        """
        self._resize()
        if len(request.line) + (0 if transcript is None else transcript.size) > self._max_bytes // 4:
            raise ValueError("the call is too large for the space that the recordings may use")
        owner = "-".join(sha256(name.encode()).hexdigest()[:16] for name in (request.enforcer, request.account))
        file = self._files.pop(owner, None)  # After a failure, the account's next call starts a new file.
        if file is None or file.size >= file.max_size or not file.path.exists():
            encoder = RecordingEncoder(secrets.token_hex(16), self._id_key)
            file = _OpenFile(self._directory / f"{time.time_ns()}-{owner}.jsonl", encoder)
        try:
            self._append(file, file.encoder.line(request, transcript))
        finally:
            if self._used_bytes > self._max_bytes:
                self._trim()
        self._files[owner] = file

    def _resize(self) -> None:
        if not self._used_bytes and self._directory.exists():
            self._max_bytes = self._configured_bytes
            self._trim()  # Measures the files of earlier runs.
        self._max_bytes = min(self._configured_bytes, max(self._used_bytes + self._spare_bytes(), 0) // 2)
        if self._used_bytes > self._max_bytes:
            self._trim()

    def _append(self, file: _OpenFile, line: bytes) -> None:
        is_new = not file.size
        if is_new:
            claim_directory(self._directory, 0o700)
            file.max_size = len(line) + self._max_bytes // FILE_FRACTION
        file.size += len(line)
        self._used_bytes += len(line) + FILE_OVERHEAD_BYTES * is_new
        flags = os.O_WRONLY | os.O_APPEND | (os.O_CREAT | os.O_EXCL if is_new else 0)
        with os.fdopen(open_descriptor(file.path, flags, 0o600), "ab") as stream:
            stream.write(line)

    def close_excess(self, memory_bytes: int) -> None:
        """Close files until the open ones take at most `memory_bytes` of memory."""
        if len(self._files) > MAX_OPEN_FILES:
            del self._files[next(iter(self._files))]
        while sum(file.encoder.memory_bytes for file in self._files.values()) > memory_bytes:
            del self._files[max(self._files, key=lambda owner: self._files[owner].encoder.memory_bytes)]

    def _trim(self) -> None:
        """Measure the directory. If it is too large, delete the oldest files of the largest accounts."""
        files = defaultdict[tuple[str, str], deque[tuple[Path, int]]](deque)
        usage = defaultdict[str, Counter[str]](Counter)
        for path in sorted(self._directory.iterdir()):
            with suppress(FileNotFoundError):
                if name := _FILE_NAME.fullmatch(path.name):
                    size = path.stat().st_size + FILE_OVERHEAD_BYTES
                    files[name[1], name[2]].append((path, size))
                    usage[name[1]][name[2]] += size
        totals = Counter({enforcer: accounts.total() for enforcer, accounts in usage.items()})
        is_full = totals.total() > self._max_bytes
        while is_full and totals.total() > self._max_bytes - self._max_bytes // FILE_FRACTION:
            [(enforcer, _)] = totals.most_common(1)
            [(account, _)] = usage[enforcer].most_common(1)
            path, size = files[enforcer, account].popleft()
            path.unlink(missing_ok=True)
            usage[enforcer][account] -= size
            totals[enforcer] -= size
        self._used_bytes = totals.total()


class Recorder:
    """The queue of tool calls that wait to be recorded.

    `PermitPipeline` creates a recorder if `permits.record` is set. It calls `add` on the event loop before the policy
    evaluates a call, and `close` at shutdown. `add` never waits for the disk.
    """

    def __init__(self, files: RecordingFiles, problems: ProblemCounter, memory_bytes: int) -> None:
        self._memory_bytes = memory_bytes
        self._requests = Counter[str]()
        """The size of each enforcement point's waiting calls. The node's cache is charged for their transcripts."""
        self._files = files
        self._problems = problems
        self._thread = ThreadPoolExecutor(1, "recorder")
        self._writes: set[asyncio.Future[None]] = set()
        self._backlog = Counter[tuple[str, ...]]()
        """The size of the waiting calls of each enforcement point and each account."""
        self._warnings = LimitedLog(_log, WARNING_INTERVAL_SECONDS)

    def add(self, request: PermitRequest, transcript: Transcript | None) -> None:
        """Queue a call, or count it as not recorded if its owner's backlog is full."""
        size = len(request.line) + REQUEST_OVERHEAD_BYTES + (0 if transcript is None else transcript.size)
        charge = Counter[tuple[str, ...]]({(request.enforcer,): size, (request.enforcer, request.account): size})
        limits = zip(charge, (MAX_ENFORCER_BACKLOG_BYTES, MAX_ACCOUNT_BACKLOG_BYTES), strict=True)
        # Refuse an enforcement point that already uses as much memory as is still free, to leave room for others.
        is_full = self._requests[request.enforcer] >= self._memory_bytes // 2 - self._requests.total()
        if is_full or any(self._backlog[owner] + size > limit for owner, limit in limits):
            self._fail(request, "calls arrive faster than the disk can store them")
            return
        self._backlog += charge
        self._requests += _memory_of(request)
        writing = asyncio.get_running_loop().run_in_executor(self._thread, self._write, request, transcript)
        self._writes.add(writing)
        writing.add_done_callback(partial(self._on_written, request, charge))

    def _write(self, request: PermitRequest, transcript: Transcript | None) -> None:
        self._files.write(request, transcript)
        self._files.close_excess(self._memory_bytes // 2)

    async def close(self) -> None:
        """Wait until the queued calls are written, or counted as not recorded."""
        while self._writes:
            await asyncio.wait(self._writes)
        self._thread.shutdown()

    def _on_written(
        self, request: PermitRequest, charge: Counter[tuple[str, ...]], writing: asyncio.Future[None]
    ) -> None:
        self._writes.remove(writing)
        self._backlog -= charge
        self._requests -= _memory_of(request)
        if (error := writing.exception()) is not None:
            self._fail(request, str(error))

    def _fail(self, request: PermitRequest, cause: str) -> None:
        self._problems.add(Problem.RECORDING_FAILED, request.enforcer, request.account)
        self._warnings.warning("a tool call of %s at %s was not recorded: %s", request.account, request.enforcer, cause)


def _memory_of(request: PermitRequest) -> Counter[str]:
    return Counter({request.enforcer: len(request.line) + REQUEST_OVERHEAD_BYTES})
