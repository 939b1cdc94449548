"""What all SQLite databases share: the oldest supported version, and the rule for what counts as damage.

Every module that opens a database imports this one, so a process refuses an older SQLite before it touches a file.

Only SQLite's report of corruption and our own checks of the content show damage. After any other error, nothing may
delete a file or advise an operator to do so.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from replication._util.errors import MalformedError
from replication._util.paths import require_exclusive
from replication.errors import OperatorError

if sqlite3.sqlite_version_info < (3, 34):
    raise OperatorError(
        f"This Python uses SQLite {sqlite3.sqlite_version}, but Agent Consensus needs SQLite 3.34 or newer. Upgrade "
        "the system's SQLite library, or use a Python that brings its own, such as that of uv or conda-forge."
    )

CONTENT_ERRORS: Final = (MalformedError, msgspec.DecodeError, UnicodeDecodeError)
"""The errors with which a stored value fails our checks."""

_HOST_CODES: Final = {
    sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_FULL, sqlite3.SQLITE_PERM, sqlite3.SQLITE_READONLY,
    sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_PROTOCOL, sqlite3.SQLITE_NOLFS, sqlite3.SQLITE_NOMEM,
}  # fmt: skip


def connect_existing(path: Path, mode: str = "rw", **options: Any) -> sqlite3.Connection:
    """Open a database, and fail if it is missing instead of creating an empty one."""
    return sqlite3.connect(f"{path.absolute().as_uri()}?mode={mode}", uri=True, **options)  # type: ignore[no-any-return]


def connect_private(path: Path, **options: Any) -> sqlite3.Connection:
    """Open a database. If it is missing, create it so that only its owner can read it."""
    require_exclusive(path)
    # Never open an existing file outside SQLite: closing any descriptor releases this process's POSIX locks.
    with suppress(FileExistsError):
        path.touch(0o600, exist_ok=False)
    return connect_existing(path, **options)


def sqlite_code(error: BaseException) -> int:
    """Return the primary result code of an SQLite error, or 0."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def is_host_error(error: BaseException) -> bool:
    """Return whether an error comes from the disk, a permission, a lock or a limit, and not from a file's content."""
    return isinstance(error, OSError) or sqlite_code(error) in _HOST_CODES


def reports_damage(error: BaseException) -> bool:
    """Return whether an error says that a database is damaged.

    SQLite also calls a schema corrupt if it has the syntax of a newer version.
    """
    is_corrupt = sqlite_code(error) in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
    return isinstance(error, CONTENT_ERRORS) or (is_corrupt and "syntax error" not in str(error))


def advice(error: BaseException, if_damaged: str = "") -> str:
    """Return what an operator should do after an error in the use of a database."""
    if if_damaged and reports_damage(error):
        return if_damaged
    if is_host_error(error) or reports_damage(error):  # SQLite reports a failed read as corruption too.
        return (
            "Check the disk and its free space, the file's owner, the limit on open files, and whether another process "
            "has locked the file. Do not move or delete its data."
        )
    return (
        "Do not move or delete its data. If a newer release or SQLite wrote the file, use that version. Otherwise "
        f"report this as a bug with SQLite {sqlite3.sqlite_version}."
    )
