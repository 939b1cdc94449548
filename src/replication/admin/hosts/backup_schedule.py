"""The schedule of `acp node backup --every`, which writes backups to a directory and deletes the oldest ones.

`backups` creates each file, and this module decides when. A file's name contains its creation time, as in
`node-1-20260131T120000Z.backup`. These names are the only state, so a restart neither skips a backup nor writes an
additional one.
"""

from __future__ import annotations

import datetime as dt
import logging
import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final, NoReturn

from replication._util.paths import claim_directory, remove_file
from replication.admin.errors import BackupError
from replication.errors import ReplicationError

RETRY_SECONDS: Final = 60.0
"""The longest pause after a backup that fails quickly. The schedule also checks the wall clock at this interval."""

RETRY_COST_FACTOR: Final = 20
"""The ratio of the pause to the CPU time of a failed backup, so that a full disk is not rewritten continuously."""

_STAMP: Final = "%Y%m%dT%H%M%SZ"

_log = logging.getLogger(__name__)


def next_name(name: str) -> str:
    """Return the file name for a complete backup that is created now, in the same series as the backup `name`."""
    series = re.sub(r"(-\d{8}T\d{6}Z)?(\.data|\.keys)?\.backup$", "", name)
    return f"{series}-{dt.datetime.now(dt.UTC):{_STAMP}}.backup"


@dataclass(frozen=True, slots=True)
class BackupSeries:
    """The backups of one voter and one kind in a directory. Other files are never deleted.

    Attributes:
        directory: The directory, which is created if it is missing.
        voter: The voter's ID, with which each file name begins.
        suffix: The end of each file name. It differs by kind, so that partial backups never displace complete ones.
        keep: The number of backups to keep.
        copy_archives: A function that is called after each backup, when the oldest backups have made room.
    """

    directory: Path
    voter: str
    suffix: str
    keep: int
    copy_archives: Callable[[], object] = lambda: None

    def add(self, write: Callable[[Path], int]) -> tuple[Path, int]:
        """Create a backup with `write`, and only then delete the oldest ones. Return the file and its block height.

        Raises:
            OperatorError: The backup failed, or the directory is unusable.
        """
        self.prepare()
        while (file := self.directory / f"{self.voter}-{dt.datetime.now(dt.UTC):{_STAMP}}{self.suffix}").exists():
            time.sleep(0.1)  # A backup was created within this second.
        height = write(file)
        others = [other for _, other in reversed(self._files()) if other != file]
        with self._reporting_errors():
            for old in others[self.keep - 1 :]:
                remove_file(old)
        self.copy_archives()
        return file, height

    def prepare(self) -> None:
        """Create the directory and delete the partial files of killed processes, or raise `BackupError`."""
        with self._reporting_errors():
            claim_directory(self.directory, 0o700, parents=True)
            for partial in self.directory.glob(f".{self.voter}-????????T??????Z{self.suffix}.*.tmp"):
                remove_file(partial)
            TemporaryFile(dir=self.directory).close()

    @contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise BackupError(
                f"Cannot write to {self.directory}: {error.strerror}. Specify a directory that this user can write to."
            ) from error

    def seconds_until_due(self, interval_seconds: float) -> float:
        """Return the time until the next backup. Files from the future, after the clock was set back, delay nothing."""
        now = time.time()
        return max((created + interval_seconds - now for created, _ in self._files() if created <= now), default=0.0)

    def seconds_overdue(self, interval_seconds: float, started: float) -> float:
        """Return how late the next backup is. The first backup is due at the Unix time `started`."""
        now = time.time()
        due = max((created + interval_seconds for created, _ in self._files() if created <= now), default=started)
        return max(now - due, 0.0)

    def run(self, write: Callable[[Path], int], interval_seconds: float) -> NoReturn:
        """Create backups at an interval until the process is interrupted. A failed backup is logged and retried."""
        pause = 1.0
        while True:
            if (seconds := self.seconds_until_due(interval_seconds)) > 0:
                time.sleep(min(seconds, RETRY_SECONDS))
                continue
            started = time.process_time()
            try:
                file, height = self.add(write)
            except ReplicationError as error:
                delay = max(pause, min(RETRY_COST_FACTOR * (time.process_time() - started), interval_seconds))
                _log.error("the backup failed, retrying in %.0f s: %s", delay, error)
                time.sleep(delay)
                pause = min(2 * pause, RETRY_SECONDS)
            else:
                _log.info("saved %s at height %d", file, height)
                pause = 1.0

    def _files(self) -> list[tuple[float, Path]]:
        """Return the creation time and the path of each backup, oldest first."""
        pattern = re.compile(rf"{re.escape(self.voter)}-(\d{{8}}T\d{{6}}Z){re.escape(self.suffix)}")
        files = []
        for file in self.directory.glob(f"*{self.suffix}"):
            if (match := pattern.fullmatch(file.name)) is not None:
                with suppress(ValueError):  # The digits are not a date.
                    files.append((dt.datetime.fromisoformat(match[1]).timestamp(), file))
        return sorted(files)
