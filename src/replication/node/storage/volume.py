"""The division of a node's volume, and the distinction between a full volume, a failed disk and a damaged file.

A node that cannot write its audit log must stop, so the audit log gets its space first, and the files that the node can
do without get what is left. If a write fails anyway, the cause matters, because an operator should replace only a
damaged file (`is_damage`, `reporting_full_disk`).

| Use | Size |
|---|---|
| The audit log | The voting rule `audit_log_mib`, which is kept free from the start |
| The write-ahead log, the hard state, pruning and `node.log` | `headroom_bytes` |
| The archives, unless they have another volume | The setting `archive_mib`, which is also kept free |
| The verdict log and the recordings | The rest, up to their settings |

`Volume` only calculates, so the simulator can supply its own sizes.
"""

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final, NamedTuple

from replication._util.paths import open_file
from replication._util.sqlite import connect_existing, is_host_error, reports_damage, sqlite_code
from replication.node.errors import DiskFullError

MIB: Final = 2**20

MIN_VERDICT_LOG_BYTES: Final = 4 * MIB
"""The space that the verdict log gets on any volume, because a node must log a verdict before it signs it."""

_DATABASE_SUFFIXES: Final = ("", "-wal", "-shm", "-tail")

_AMBIGUOUS_CODES: Final = (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN)
"""The errors with which SQLite reports a failed disk, but also a lack of space in any operation other than a write."""


def headroom_bytes(audit_log_mib: int) -> int:
    """Return the working space that a node keeps free in addition to the size of its audit log."""
    return min(8 * MIB + audit_log_mib * MIB // 8, 512 * MIB)


class Volume(NamedTuple):
    """The space on a node's volume at one moment.

    Attributes:
        free_bytes: The free space that the node's user may take.
        ledger_bytes: The size of the node's database, with its write-ahead log.
        verdict_bytes: The size of the verdict log's files.
        audit_log_mib: The voting rule that limits the audit log.
        archive_bytes: The space that further archives may take on this volume.
    """

    free_bytes: int
    ledger_bytes: int
    verdict_bytes: int
    audit_log_mib: int
    archive_bytes: int = 0

    @classmethod
    def measure(cls, ledger: Path, verdict_log: Path, audit_log_mib: int, archive_bytes: int = 0) -> Volume:
        """Measure the volume that holds the two databases."""
        free_bytes = shutil.disk_usage(ledger.parent).free
        return cls(free_bytes, _database_bytes(ledger), _database_bytes(verdict_log), audit_log_mib, archive_bytes)

    @property
    def spare_bytes(self) -> int:
        """The space beyond what the quotas need, which expendable files may take. It is negative if space lacks."""
        headroom = headroom_bytes(self.audit_log_mib)
        # An audit log that exceeds a lowered rule still needs working space.
        reserved = max(self.audit_log_mib * MIB + headroom - self.ledger_bytes, headroom // 2)
        return self.free_bytes + self.verdict_bytes - reserved - self.archive_bytes - MIN_VERDICT_LOG_BYTES

    @property
    def verdict_limit(self) -> int:
        """The number of bytes that the verdict log's files may take."""
        return MIN_VERDICT_LOG_BYTES + max(self.spare_bytes, 0)

    @property
    def shortfall(self) -> int:
        """The number of bytes by which the volume is too small for the quotas, or 0."""
        return max(-self.spare_bytes, 0)


def file_bytes(path: Path) -> int:
    """Return the size of a file, or 0 if the file does not exist."""
    with suppress(FileNotFoundError):
        return path.stat().st_size
    return 0


def _database_bytes(path: Path) -> int:
    return sum(file_bytes(Path(f"{path}{suffix}")) for suffix in _DATABASE_SUFFIXES)


def delete_database(path: Path) -> None:
    """Delete all files of a database that the node can do without."""
    for suffix in _DATABASE_SUFFIXES:
        Path(f"{path}{suffix}").unlink(missing_ok=True)


@contextmanager
def reporting_full_disk(directory: Path) -> Iterator[None]:
    """Convert any error that a lack of space in `directory` has caused into `DiskFullError`."""
    try:
        yield
    except DiskFullError:
        raise
    except Exception as error:
        if not _is_due_to_space(error, directory):
            raise
        raise DiskFullError(
            f"The volume of {directory} is full. The node's data is intact: do not move or delete it. Delete other "
            "files or enlarge the volume, and start the node again."
        ) from error


def is_damage(
    error: Exception, path: Path, checks: tuple[type[Exception], ...], connection: sqlite3.Connection | None = None
) -> bool:
    """Return whether a database whose use has failed is proven to be damaged, so that no restart helps.

    `checks` are the errors with which the caller has rejected stored content. Any other error could have another
    cause. SQLite even reports a read that failed with EIO as corruption. Such an error therefore counts only if the
    files can be read, and then fail an integrity check. An exclusively locked database needs its `connection` for that.
    """
    if isinstance(error, checks) or str(error).startswith("Could not decode to UTF-8 column"):
        return True
    if is_host_error(error):
        return False
    try:
        for file in filter(Path.exists, (path, Path(f"{path}-wal"))):
            with open_file(file) as stream:
                offset = 0
                while data := os.pread(stream.fileno(), MIB, offset):  # A read can end before a bad sector.
                    offset += len(data)
        with nullcontext(connection) if connection else closing(connect_existing(path)) as database:
            return bool(database.execute("PRAGMA integrity_check(1)").fetchone() != ("ok",))
    except (OSError, sqlite3.Error) as repeated:
        return reports_damage(repeated)


def _is_due_to_space(error: BaseException, directory: Path) -> bool:
    code = sqlite_code(error)
    if code == sqlite3.SQLITE_FULL or getattr(error, "errno", 0) in (errno.ENOSPC, errno.EDQUOT):
        return True
    if code in _AMBIGUOUS_CODES:
        with suppress(OSError):
            space = os.statvfs(directory)
            lacks_inodes = space.f_files > 0 and space.f_favail == 0
            return lacks_inodes or space.f_bavail * space.f_frsize < MIB
    return error.__cause__ is not None and _is_due_to_space(error.__cause__, directory)
