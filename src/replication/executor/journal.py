"""An executor's journal of attempts: append-only JSON lines, each synced before the next step.

A last line cut off by a crash is dropped; damage elsewhere is an error. Opening the journal compacts it by removing
successes whose receipts are on record.
"""

from __future__ import annotations

import fcntl
import os
from contextlib import ExitStack
from pathlib import Path
from typing import Literal, Self

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from replication._util.files import write_private
from replication.api.messages import ExecutionOutcome
from replication.errors import OperatorError, StorageError


class ActionLogError(OperatorError, reason="ACTION_LOG_REFUSED"):
    """The log of an executor cannot be used: it is damaged, or another executor has it."""


class Attempt(Struct, frozen=True):
    """One attempt on one decision. `ended_ms` is 0 while it is under way, or when a crash ended it."""

    outcome: ExecutionOutcome = ExecutionOutcome.FAILED
    detail: str = ""
    ended_ms: int = 0
    is_delivered: bool = False

    @property
    def is_undelivered(self) -> bool:
        """Whether its receipt has yet to reach the record."""
        return self.ended_ms > 0 and not self.is_delivered


class _LogLine(Struct, frozen=True):
    """One step of an attempt. `again` discards earlier attempts; the last three fields belong to `ended`."""

    digest: str
    state: Literal["begun", "ended", "delivered", "again"]
    outcome: ExecutionOutcome = ExecutionOutcome.FAILED
    detail: str = ""
    ended_ms: int = 0


class ActionLog:
    """The attempts on each decision, by the hex digest of its proposal. Use as a context manager.

    Raises ActionLogError when the file is damaged or in use, StorageError when the disk refuses.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._attempts: dict[str, list[Attempt]] = {}
        with ExitStack() as opened:
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                # A separate lock file, because compaction replaces the journal.
                lock = os.open(path.with_name(f"{path.name}.lock"), os.O_RDWR | os.O_CREAT, 0o600)
                opened.callback(os.close, lock)
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                write_private(path, self._replayed(path.read_bytes() if path.exists() else b""))
                self._descriptor = os.open(path, os.O_WRONLY | os.O_APPEND)
                opened.callback(os.close, self._descriptor)
            except BlockingIOError as error:
                raise ActionLogError(f"{path} is in use by another executor. Give each a file of its own.") from error
            except OSError as error:
                raise StorageError(f"{path} cannot be opened: {error.strerror}. Check the directory.") from error
            self._opened = opened.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._opened.close()

    def attempts(self, digest: str) -> tuple[Attempt, ...]:
        """The finished attempts on a decision, oldest first. Those interrupted by a crash do not count."""
        return tuple(attempt for attempt in self._attempts.get(digest, ()) if attempt.ended_ms)

    def undelivered(self) -> list[tuple[str, Attempt]]:
        """The last attempts whose receipts have yet to reach the record, each with its decision."""
        return [(digest, found[-1]) for digest, found in self._attempts.items() if found[-1].is_undelivered]

    def begin(self, digest: str) -> None:
        self._note(_LogLine(digest, "begun"))

    def end(self, digest: str, outcome: ExecutionOutcome, detail: str, ended_ms: int) -> None:
        self._note(_LogLine(digest, "ended", outcome, detail, ended_ms))

    def delivered(self, digest: str) -> None:
        """Note that the receipt of the last attempt is on record."""
        self._note(_LogLine(digest, "delivered"))

    def again(self, digest: str) -> None:
        """Discard the attempts on a decision, so that it is tried again."""
        self._note(_LogLine(digest, "again"))

    def _note(self, step: _LogLine) -> None:
        line = msgspec.json.encode(step) + b"\n"
        try:
            if os.write(self._descriptor, line) != len(line):
                raise OSError(0, "short write")
            os.fsync(self._descriptor)
        except OSError as error:
            raise StorageError(f"{self._path} cannot be written: {error.strerror}. Check the disk.") from error
        self._apply(step)

    def _apply(self, step: _LogLine) -> None:
        attempts = self._attempts.setdefault(step.digest, [])
        if step.state == "begun":
            attempts.append(Attempt())
        elif step.state == "ended":
            attempts[-1] = Attempt(step.outcome, step.detail, step.ended_ms)
        elif step.state == "delivered":
            attempts[-1] = replace(attempts[-1], is_delivered=True)
        is_over = step.state == "delivered" and attempts[-1].outcome is ExecutionOutcome.SUCCEEDED
        if is_over or step.state == "again":
            del self._attempts[step.digest]

    def _replayed(self, data: bytes) -> bytes:
        """Apply a journal's lines, and return those that are still needed."""
        lines = []
        for number, line in enumerate(data.rpartition(b"\n")[0].splitlines(), 1):  # the last one was cut off by a crash
            try:
                step = msgspec.json.decode(line, type=_LogLine)
                self._apply(step)
            except (msgspec.DecodeError, IndexError) as error:
                raise ActionLogError(
                    f"{self._path}, line {number}, is damaged. Check the disk; what was done may be done again if you "
                    "move the file away."
                ) from error
            lines.append((step.digest, line))
        return b"".join(line + b"\n" for digest, line in lines if digest in self._attempts)
