"""A node's archive directory: writing and verifying an archive, and the state that `acp doctor` reports.

Before a node deletes old blocks from its database, `LogKeeper` saves them here. It calls `survey` to measure the room,
`append` for each part of the archive, and then `finish`. It does so in a worker thread, because these methods block.

An archive gets its name only after it has been synced and verified, so a node can be killed at any point. The file
consists of several gzip streams in a row, each with a timestamp in its header. The first timestamp is the time of the
first block, and the others are the time of the last block, because a copy can change the file's own times.
"""

from __future__ import annotations

import gzip
import os
import shutil
import threading
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Final, NamedTuple

from replication._util.files import read_if_present, sync_directory, write_file
from replication._util.limits import DAY_MS
from replication._util.paths import claim_directory, open_descriptor, open_file
from replication.api.messages.health import MAX_LISTED_ARCHIVES, ArchiveGap, ArchiveHealth
from replication.errors import OperatorError, VerificationError
from replication.node.storage.archives import Archive, archive_name, find_gaps, list_archives, parse_archives
from replication.node.storage.volume import MIB, headroom_bytes
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.export import ExportChain

RATE_WINDOW_MS: Final = 30 * DAY_MS
"""The time over which the growth of the directory is averaged."""


class ArchiveContents(NamedTuple):
    """The size of an intact archive, and the times of its first and last block."""

    size: int
    first_ms: int
    last_ms: int


def read_contents(path: Path, is_wanted: Callable[[], bool] = lambda: True) -> ArchiveContents | None:
    """Read a whole archive, and return None if it fails its checksums. Reading ends early once `is_wanted` is false.

    Raises:
        OSError: The file cannot be read.
    """
    with suppress(gzip.BadGzipFile, EOFError, zlib.error), open_file(path) as file, gzip.open(file) as stream:
        if stream.read(1):
            first_seconds = stream.mtime
            while is_wanted() and stream.read(MIB):
                pass
            status = path.stat()
            times = (int(1000 * (seconds or status.st_mtime)) for seconds in (first_seconds, stream.mtime))
            return ArchiveContents(status.st_size, *times)
    return None


def is_same_volume(first: Path, second: Path) -> bool:
    """Return whether two directories share their free space."""
    return first.stat().st_dev == second.stat().st_dev


class ArchiveDirectory:
    """The directory in which one node keeps its archives.

    Args:
        path: The directory, which is created whenever it is missing.
        voter: The node's voter ID.
        history: The file that lists every archive that the directory has had, so that an archive which the operator has
            moved away is not reported as missing. It is on the volume of the audit log.
        limit_mib: The setting `archive_mib`.
        deletes_old: The setting `delete_old_archives`.

    Attributes:
        health: The result of the latest `survey`.
        claimed_bytes: The space that further archives may take on the volume of the audit log.
        closed: An event that makes a long read end early.
    """

    def __init__(self, path: Path, voter: str, history: Path, limit_mib: int, *, deletes_old: bool) -> None:
        self.path = path.absolute()
        self.health = ArchiveHealth(str(self.path))
        self.claimed_bytes = 0
        self.closed = threading.Event()
        self._voter = voter
        self._history = history
        self._limit = limit_mib * MIB
        self._deletes_old = deletes_old
        self._draft = self.path / f".{voter}.partial"
        self._room = 0
        self._needed = 1
        """The size at which the last archive did not fit. The directory is full until it has that much room."""
        self._read: dict[tuple[Archive, int, int], ArchiveContents | None] = {}
        """The result of `read_contents` by archive, size and change time, so that each file is read only once."""

    def survey(self, height: int, rules: ClusterRules, now_ms: int) -> None:
        """Update `health`. `height` is that of the node's latest checkpoint."""
        try:
            with self._reporting_errors():
                claim_directory(self.path, 0o700, parents=True)
                if not os.access(self.path, os.R_OK | os.W_OK | os.X_OK):
                    raise PermissionError("it is not readable or not writable")
                self._draft.unlink(missing_ok=True)
                self._survey(height, rules, now_ms)
        except OperatorError as error:
            self.health = ArchiveHealth(str(self.path), str(error))

    def _survey(self, height: int, rules: ClusterRules, now_ms: int) -> None:
        found = self._read_all()
        intact = {archive: contents for archive, contents in found.items() if contents is not None}
        used = sum(contents.size for contents in intact.values())
        free = shutil.disk_usage(self.path).free
        is_shared = is_same_volume(self.path, self._history.parent)
        self.claimed_bytes = max(0, self._limit - used) if is_shared else 0
        # Pruning needs working space, and is the only way in which the audit log can shrink.
        free -= headroom_bytes(rules.audit_log_mib) // 2 if is_shared else 0
        self._room = max(0, min(free, self._limit - (0 if self._deletes_old else used)))
        oldest_ms = now_ms - rules.evidence_retention_days * DAY_MS
        self.health = ArchiveHealth(
            directory=str(self.path),
            problem=self._full_message() if self._room < self._needed else "",
            used_bytes=used,
            room_bytes=self._room,
            days_left=None if self._deletes_old else days_until_full(list(intact.values()), self._room, now_ms),
            files=tuple(archive.path.name for archive in intact)[-MAX_LISTED_ARCHIVES:],
            gaps=tuple(ArchiveGap(*gap) for gap in find_gaps(self._remember(intact), height))[:MAX_LISTED_ARCHIVES],
            damaged=tuple(archive.path.name for archive in found if archive not in intact)[:MAX_LISTED_ARCHIVES],
            expired=sum(contents.first_ms < oldest_ms for contents in intact.values()),
        )

    def _read_all(self) -> dict[Archive, ArchiveContents | None]:
        earlier, self._read = self._read, {}
        for archive in list_archives(self.path):
            try:
                status = archive.path.stat()
                key = archive, status.st_size, status.st_ctime_ns
                self._read[key] = earlier[key] if key in earlier else read_contents(archive.path, self._is_open)
            except FileNotFoundError:
                continue
            except OSError:
                self._read[archive, 0, 0] = None  # No file has this key, so the next survey tries again.
        return {archive: contents for (archive, _, _), contents in self._read.items()}

    def _remember(self, archives: Iterable[Archive]) -> list[Archive]:
        """Add archives to the history, and return all archives that the history lists."""
        earlier = set((read_if_present(self._history) or b"").decode(errors="replace").splitlines())
        names = earlier | {archive.path.name for archive in archives}
        if names != earlier:
            write_file(self._history, "\n".join(sorted(names)).encode(errors="replace"))
        return parse_archives(map(Path, names))

    def append(self, lines: bytes, time_ms: int) -> None:
        """Compress lines of an export, and add them to the draft that the latest `survey` has emptied.

        Raises:
            OperatorError: The directory is full or cannot be written.
        """
        member = gzip.compress(lines, 6, mtime=time_ms // 1000 % 2**32)
        with self._reporting_errors(), open(self._draft, "ab", opener=partial(open_descriptor, mode=0o600)) as draft:
            if (size := draft.tell() + len(member)) > self._room:
                self._needed = size
                raise OperatorError(self._full_message())
            draft.write(member)

    def finish(self, first: int, last: int, genesis: Genesis) -> Path:
        """Sync the draft, verify it as it is on the disk, and only then give it its name.

        Raises:
            OperatorError: The directory cannot be written, or the draft fails verification.
        """
        file = self.path / archive_name(self._voter, first, last)
        with self._reporting_errors():
            with self._draft.open("rb") as draft, gzip.open(draft) as lines:
                os.fsync(draft.fileno())
                # The node has committed these blocks, so they may end in an epoch that the cluster has outgrown.
                ExportChain(EpochChain(genesis)).add(takewhile(lambda _: self._is_open(), lines))
            self._draft.replace(file)
            sync_directory(self.path)
            sync_directory(self.path.parent)  # The directory itself may be new.
            self._needed = 1
            archives = list_archives(self.path)
            self._remember([*archives, *parse_archives([file])])
            if self._deletes_old:
                self._delete_oldest([archive.path for archive in archives if archive.path != file], file)
        return file

    def _delete_oldest(self, others: list[Path], newest: Path) -> None:
        size = newest.stat().st_size
        for path in reversed(others):
            size += path.stat().st_size
            if size > self._limit:
                path.unlink()

    def _is_open(self) -> bool:
        return not self.closed.is_set()

    def _full_message(self) -> str:
        return (
            f"The archive directory {self.path} is full: it has room for only {self._room / MIB:.1f} MiB of "
            f"archive_mib = {self._limit // MIB}. Move archives to other storage, free space on the volume, or raise "
            "archive_mib and restart the node."
        )

    @contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except (VerificationError, gzip.BadGzipFile, EOFError, zlib.error) as error:
            raise OperatorError(
                f"The new archive in {self.path} failed verification: {error}. Run acp audit verify."
            ) from error
        except OSError as error:
            raise OperatorError(
                f"The archive directory {self.path} cannot be used: {error}. Make it a directory that the node's user "
                "can read and write and that has free space, or set archive_dir."
            ) from error


def days_until_full(archives: list[ArchiveContents], room_bytes: int, now_ms: int) -> int | None:
    """Return a low estimate of the days until the next archive no longer fits, or None without archives.

    `archives` are in the order of their blocks. They cover a time span, and the node still has the later blocks. A
    checkpoint covers half of the blocks, so a longer time since the span shows that the rate has fallen.
    """
    recent = [contents for contents in archives if contents.last_ms >= now_ms - RATE_WINDOW_MS] or archives[-1:]
    if not recent:
        return None
    span_ms = max(recent[-1].last_ms - recent[0].first_ms, (now_ms - recent[0].first_ms) // 4)
    # The blocks that are still on the node already need a part of the room.
    left_ms = span_ms * (room_bytes - recent[-1].size) // sum(contents.size for contents in recent)
    return max(0, left_ms - max(0, now_ms - recent[-1].last_ms)) // DAY_MS
