"""The list on a host: the directory that a follower writes and gates read, and the clock by which both judge its age."""

from __future__ import annotations

import fcntl
import math
import os
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Final

from replication.errors import OperatorError
from replication.verify.status_list import HEAD_FILE, IMMUTABLE_FILE, StatusListReport, check_file, max_bytes

KEEP_SECONDS: Final = 3600
"""How long a file stays after no head names it: readers and caches may still have an older head."""

MAX_RETIRED_BYTES: Final = 256 * 1024 * 1024
"""Beyond this the oldest of such files go sooner, so that a storm of decisions cannot fill the disk."""

CLOCK_FILE: Final = ".clock"
"""The follower's `StatusListClock`, for gates in processes that have just started. It means nothing on another host."""

_STEADY_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)  # the first counts suspended time too


class StatusListUnusableError(OperatorError, reason="LIST_UNUSABLE"):
    """The list closes every gate of this host. `cause` is one of `CAUSES`."""

    CAUSES: Final = ("missing", "stale", "ahead", "unwritable")

    def __init__(self, cause: str, message: str) -> None:
        super().__init__(message)
        self.cause = cause


def wall_ms() -> float:
    return time.time() * 1000


def steady_ms() -> float:
    """A clock that nobody sets. Slowed by 0.1 %, more than any drift, so that it never gains on the cluster's."""
    return time.clock_gettime(_STEADY_CLOCK) * 999


class StatusListClock:
    """Measures the age of a list by the host's clock or by the time that has provably passed, whichever says more.

    Each list proves that its time has come, and a steady clock says how much has passed since. So setting the host's
    clock back helps neither a mirror that stands still nor one that replays old lists in order. A reboot forgets this.
    """

    def __init__(self) -> None:
        self._offset_ms = -math.inf
        """By how much the cluster's time is at least ahead of `steady_ms`."""

    def witness(self, report: StatusListReport) -> None:
        """Take note of the time of a verified list."""
        self._offset_ms = max(self._offset_ms, report.time_ms - steady_ms())

    def age_seconds(self, report: StatusListReport) -> float:
        return (max(wall_ms(), steady_ms() + self._offset_ms) - report.time_ms) / 1000

    def require_fresh(self, report: StatusListReport) -> None:
        """Raise StatusListUnusableError if a list is older than the rules allow, or ahead of the host's clock."""
        rules = report.epoch.rules
        age = self.age_seconds(report)
        ahead_ms = report.time_ms - wall_ms()
        # A faulty coordinator may date a block one bound ahead of the voters, and this host may be one behind them.
        if ahead_ms > 2 * rules.clock_bound_ms:
            raise StatusListUnusableError(
                "ahead", f"the list is {ahead_ms / 1000:.0f} s ahead of this host's clock. Set it"
            )
        if age * 1000 > rules.max_status_list_age_ms:
            raise StatusListUnusableError(
                "stale",
                f"the list is {age:.0f} s old, and may be {rules.max_status_list_age_ms / 1000:g} s. Look at the log of "
                "acp status-list, at acp doctor, and at this host's clock",
            )

    def load(self, directory: StatusListCache) -> None:
        """Take over what the follower has witnessed since the host booted. That can only make a list older."""
        with suppress(OSError, ValueError):
            boot, offset_ms = (directory.path / CLOCK_FILE).read_text("ascii").split()
            if boot == _boot():
                self._offset_ms = max(self._offset_ms, float(offset_ms))

    @property
    def text(self) -> bytes:
        """What `load` reads."""
        return f"{_boot()} {self._offset_ms}".encode()


@cache
def _boot() -> str:
    """Names this boot of this host; empty where the system does not tell, and then no `CLOCK_FILE` is believed."""
    with suppress(OSError):
        return sha256(Path("/proc/sys/kernel/random/boot_id").read_bytes()).hexdigest()
    return ""


def file_version(path: str) -> tuple[int, int, int] | None:
    """What tells a file from the one that was there before it; None if there is none."""
    try:
        found = os.stat(path)  # noqa: PTH116  # agents ask before each step, and Path.stat takes twice as long
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_ctime_ns


class StatusListCache:
    """A directory with the files of `verify.listing`, readable by every user whatever the umask."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._written: dict[str, object] = {}
        """The version of each file that the head names."""
        self._retired: dict[str, tuple[float, int]] = {}
        """Since when no head names a file, and its size; the oldest first."""
        self._retired_bytes = 0

    def read(self, name: str) -> bytes:
        """A file, checked against its digest if its name has one. Raises StatusListUnusableError, VerificationError."""
        try:
            with (self.path / name).open("rb") as file:
                raw = file.read(min(os.fstat(file.fileno()).st_size, max_bytes(name)))
        except OSError as error:
            advice = "Look whether acp status-list (or acp up) runs for this directory, and at its log"
            raise StatusListUnusableError("missing", f"{self.path / name}: {error.strerror}. {advice}") from error
        return raw if name == HEAD_FILE else check_file(name, raw)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Make the directory if need be, and be its only writer. Raises OperatorError, OSError."""
        for directory in reversed((self.path, *self.path.parents)):
            if not directory.exists():
                directory.mkdir(exist_ok=True)
                directory.chmod(0o755)
        # Not the directory itself: any agent could open that, and keep the follower from starting.
        with os.fdopen(os.open(self.path / ".lock", os.O_WRONLY | os.O_CREAT, 0o600), "wb") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise OperatorError(f"Another process keeps {self.path}. Give all addresses to one of them.") from None
            self._written = {path.name: () for path in self.path.iterdir() if IMMUTABLE_FILE.fullmatch(path.name)}
            yield

    def write(self, head: bytes, files: Mapping[str, bytes], clock: StatusListClock) -> None:
        """Write what is missing or was changed of `files`, then the head that names them. Raises StatusListUnusableError."""
        try:
            for name, raw in files.items():
                if self._written.get(name, ()) != file_version(f"{self.path}/{name}"):
                    self._replace(name, raw)
                    self._written[name] = file_version(f"{self.path}/{name}")
            self._replace(CLOCK_FILE, clock.text)
            self._replace(HEAD_FILE, head)
            self._retire(files, KEEP_SECONDS)
        except OSError as error:
            with suppress(OSError):  # the list that could not be written may close a gate that the old one leaves open
                (self.path / HEAD_FILE).unlink(missing_ok=True)
                self._retire({*files, *(name for name in self._written if name.startswith("epochs"))}, 0)
            raise StatusListUnusableError("unwritable", f"{self.path} cannot be written: {error.strerror}") from error

    def _replace(self, name: str, raw: bytes) -> None:
        draft = self.path / ".draft"
        draft.unlink(missing_ok=True)  # never written through: it may be a link that somebody put there beforehand
        with draft.open("xb") as file:
            os.fchmod(file.fileno(), 0o644)
            file.write(raw)
            # Which keys are retired must outlast a power cut. All else is verified when read, and fetched again.
            if name.startswith("epochs"):
                file.flush()
                os.fsync(file.fileno())
        draft.replace(self.path / name)

    def _retire(self, named: Collection[str], keep_seconds: float) -> None:
        now_ms = steady_ms()
        for name in self._written:
            self._retired_bytes -= self._retired.pop(name, (0, 0))[1]
        for name in self._written.keys() - named:
            del self._written[name]
            if version := file_version(f"{self.path}/{name}"):
                self._retired[name] = now_ms, version[1]
                self._retired_bytes += version[1]
        while self._retired:
            name, (since_ms, size) = next(iter(self._retired.items()))
            if now_ms - since_ms < 1000 * keep_seconds and self._retired_bytes <= MAX_RETIRED_BYTES:
                break
            (self.path / name).unlink(missing_ok=True)
            del self._retired[name]
            self._retired_bytes -= size
