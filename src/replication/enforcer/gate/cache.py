"""The directory in which a host keeps the status list, and the rules for when that list can be trusted.

`acp sidecar` writes the directory, and gates in any process read it. The *head file*, `head.json`, has the signatures
and refers to the other files, which are named after their digests. A valid signature is not enough for a gate, because
an old list lacks the newest holds. `require_fresh` therefore checks the list's age, and `preference` says which of two
lists a host keeps.

A cluster that restarts from a disk snapshot can also forget holds, which is called a *rollback*. A host that notices
one records it in the directory, so that its gates keep blocking all agents after a restart.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from replication._util.host.descriptors import file_version, read_regular_file, try_lock
from replication._util.paths import claim_directory, open_descriptor, require_exclusive
from replication.enforcer.errors import StatusListLockedError, StatusListUnusableError
from replication.errors import ReplicationError
from replication.protocol.schema.genesis import Genesis
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.status_list import (
    HEAD_FILE,
    IMMUTABLE_FILE,
    StatusListReport,
    check_file,
    file_name,
    max_bytes,
)

KEEP_SECONDS: Final = 3600
"""The time for which a file is kept after the head file stops referring to it.

Readers and HTTP caches may still use an older head file.
"""

MAX_RETIRED_BYTES: Final = 256 * 1024 * 1024
"""The total size of unreferenced files above which the oldest are deleted early, so that they cannot fill the disk."""

MAX_WAIT_SECONDS: Final = 900
"""The longest wait that an error recommends if the status list is dated in the future.

Beyond that, it recommends a *clock repair*, a decision that sets the cluster's time back. A short wait is better,
because a repair also ends all grants.
"""


def wall_ms() -> float:
    """Return the host's wall-clock time in milliseconds since the Unix epoch."""
    return time.time() * 1000


def age_seconds(report: StatusListReport) -> float:
    """Return the age of a verified status list in seconds, by the host's clock."""
    return (wall_ms() - report.time_ms) / 1000


def require_fresh(report: StatusListReport) -> None:
    """Check that a status list is neither older than the voting rules allow nor dated in the future.

    Raises:
        StatusListUnusableError: The status list is too old, or too far ahead of the host's clock.
    """
    rules = report.epoch.rules
    age = age_seconds(report)
    # A faulty coordinator can date a block one clock bound ahead of the voters, and this host can be one bound behind
    # them.
    if -age > 2 * rules.max_clock_skew_ms / 1000:
        raise ahead_error(-age)
    if not report.time_ms:
        raise StatusListUnusableError("stale", "a clock repair has voided the status list. Wait for the next one")
    if age > rules.max_status_list_age_ms / 1000:
        raise StatusListUnusableError(
            "stale",
            f"the status list is {age:.0f} s old, and the limit is {rules.max_status_list_age_ms / 1000:g} s. Check "
            "the log of acp sidecar, the output of acp doctor, and this host's clock",
        )


def ahead_error(seconds: float) -> StatusListUnusableError:
    """Return the error for a status list that is dated in the future. Its first sentence is followed by the fix."""
    fix = f"wait {seconds:.0f} seconds" if seconds <= MAX_WAIT_SECONDS else "run `acp admin repair-clock`"
    return StatusListUnusableError(
        "ahead",
        f"the status list is {seconds:.0f} s ahead of this host's clock. Correct the clocks of this host and of the "
        f"nodes. If the problem remains, {fix}",
    )


def rollback_error(kept: StatusListReport) -> StatusListUnusableError:
    """Return the error of a host that has seen a rollback. Its first sentence is followed by the fix."""
    if kept.epoch.n == 1:
        fix = (
            "Stop the node, and run `acp node restore BACKUP --gate DIR` with a copy of this host's status list. If "
            "the sidecar's log then names only decisions that were undone on purpose, delete that list's head.json"
        )
    else:
        fix = "Propose the lost holds again, and then run `acp admin repair-clock`"
    return StatusListUnusableError(
        "rollback",
        "the cluster was rolled back, as by a disk snapshot or an incomplete restore, and has lost decisions up to "
        f"block {kept.height}. {fix}",
    )


def preference(report: StatusListReport) -> tuple[int, int, bool, int]:
    """Return a sort key that is greater for the status list that a host should keep.

    A later block always wins. Of two lists for the same block, which have the same content, a usable one wins.
    Otherwise a list with a false time would block the agents of an idle cluster even after the nodes had forgotten it.
    """
    epoch, height, time_ms = report.rank
    try:
        require_fresh(report)
    except StatusListUnusableError:
        return epoch, height, False, time_ms
    return epoch, height, True, time_ms


class StatusListCache:
    """A directory of status list files that every user can read, regardless of the umask.

    `StatusListSync` is the only writer, and calls `write` while it is inside `locked`. Gates in any process call
    `read`, which needs no lock. `read` checks no signature, so the caller must verify the head file.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._written: dict[str, object] = {}
        """The version of each file that the head file refers to."""
        self._retired: dict[str, tuple[float, int]] = {}
        """The time at which each unreferenced file was retired, and its size, oldest first."""
        self._retired_bytes = 0

    def read(self, name: str) -> bytes:
        """Return the content of a cached status list file.

        If the file's name contains a digest, the content is checked against that digest.

        Raises:
            StatusListUnusableError: The file is missing or unreadable.
            VerificationError: The content does not match the digest.
        """
        try:
            raw = read_regular_file(self.path / name, max_bytes(name))
        except OSError as error:
            advice = "Check that acp sidecar (or acp up) is running for this directory, and read its log"
            raise StatusListUnusableError(
                "missing", f"cannot read {self.path / name}: {error.strerror}. {advice}"
            ) from error
        return raw if name == HEAD_FILE else check_file(name, raw)

    def epoch_chains(self, genesis: Genesis) -> Iterator[EpochChain]:
        """Yield the epochs of each cached file that verifies, even if the head file is lost or names another."""
        for path in self.path.glob(file_name("epochs", "*")):
            with suppress(ReplicationError):  # The file can be damaged, or the writer may be deleting it.
                yield EpochChain.read(self.read(path.name), genesis)

    def is_rolled_back(self, report: StatusListReport) -> bool:
        """Return whether this host has recorded a rollback of the history to which a status list belongs."""
        return os.path.lexists(self.path / file_name("rollback", report.history))

    def record_rollback(self, report: StatusListReport, evidence: bytes) -> None:
        """Keep the file that proves a rollback, which closes the gates until the cluster begins a new history.

        Raises:
            OSError: A write failed.
        """
        self._replace(file_name("rollback", report.history), evidence)
        self._replace(HEAD_FILE, self.read(HEAD_FILE))  # Gates watch only this file.

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Create the directory if necessary, and hold its writer lock.

        Raises:
            StatusListLockedError: Another process holds the lock.
            OSError: The directory cannot be created or locked.
        """
        require_exclusive(self.path)
        for directory in reversed((self.path, *self.path.parents)):
            if not directory.exists():
                claim_directory(directory)
                directory.chmod(0o755)
        # Lock a private file. Any agent could lock the directory itself, and so prevent the writer from starting.
        with os.fdopen(open_descriptor(self.path / ".lock", os.O_WRONLY | os.O_CREAT, 0o600), "wb") as lock:
            if not try_lock(lock):
                raise StatusListLockedError(
                    f"Another process is already writing the status list to {self.path}. Run one process, and "
                    "give it all the source addresses."
                )
            self._written = {path.name: () for path in self.path.iterdir() if IMMUTABLE_FILE.fullmatch(path.name)}
            yield

    def write(self, head: bytes, files: Mapping[str, bytes]) -> None:
        """Write a status list to the cache directory.

        Only missing or modified files are written. The head file, which refers to the other files, is written last.

        Raises:
            StatusListUnusableError: A write failed. The head file is then removed, so that gates block all agents.
        """
        try:
            for name, raw in files.items():
                if self._written.get(name, ()) != file_version(f"{self.path}/{name}"):
                    self._replace(name, raw)
                    self._written[name] = file_version(f"{self.path}/{name}")
            self._replace(HEAD_FILE, head)
            self._retire(files, KEEP_SECONDS)
        except OSError as error:
            with suppress(OSError):  # The new status list may block an agent that the old one allows.
                (self.path / HEAD_FILE).unlink(missing_ok=True)
                self._retire({*files, *(name for name in self._written if name.startswith("epochs"))}, 0)
            raise StatusListUnusableError(
                "unwritable", f"cannot write the status list to {self.path}: {error.strerror}"
            ) from error

    def _replace(self, name: str, raw: bytes) -> None:
        draft = self.path / ".draft"
        draft.unlink(missing_ok=True)  # An attacker may have left a symbolic link here.
        with draft.open("xb") as file:
            os.fchmod(file.fileno(), 0o644)
            file.write(raw)
            # The records of retired keys and of a rollback must survive a power failure. All other files are verified
            # when they are read, and can be fetched again.
            if name.startswith(("epochs", "rollback")):
                file.flush()
                os.fsync(file.fileno())
        draft.replace(self.path / name)

    def _retire(self, referenced: Collection[str], keep_seconds: float) -> None:
        """Retire the files that are no longer referenced, and delete those that were retired long enough ago."""
        now_ms = 1000 * time.monotonic()
        for name in self._written:
            self._retired_bytes -= self._retired.pop(name, (0, 0))[1]
        for name in self._written.keys() - referenced:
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
