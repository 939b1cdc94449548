"""The bytes of an SQLite database. `Connection.serialize` is missing from most builds before SQLite 3.36."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from tempfile import NamedTemporaryFile


def database_bytes(connection: sqlite3.Connection) -> bytes:
    """Return every page of a database, including the unused ones."""
    with NamedTemporaryFile() as file:
        with closing(sqlite3.connect(file.name)) as copy:
            copy.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
            connection.backup(copy)
        return file.read()
