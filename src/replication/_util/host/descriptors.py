"""File descriptors, their locks, and the versions of files. Unlike `files`, this module loads no cryptography."""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Final

from replication._util.paths import open_descriptor

DIRECTORY: Final = os.O_RDONLY | os.O_DIRECTORY
"""The flags that open a directory."""


@contextmanager
def opened(path: Path, flags: int) -> Iterator[int]:
    """Yield a file descriptor, and close it afterward. Other programs do not inherit it."""
    descriptor = open_descriptor(path, flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def read_regular_file(path: Path, limit: int) -> bytes:
    """Return up to `limit` bytes of a file. A FIFO, a device or a leased file raises OSError and never blocks."""
    with opened(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY) as descriptor:
        metadata = os.fstat(descriptor)
        if not stat.S_ISREG(metadata.st_mode):
            raise OSError(errno.EINVAL, "Not a regular file")
        with os.fdopen(descriptor, "rb", closefd=False) as file:
            return file.read(min(metadata.st_size, limit))


def try_lock(file: int | BinaryIO) -> bool:
    """Take the exclusive lock of an open file or directory if it is free, and return whether it was."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def lock_within(file: int | BinaryIO, seconds: float, retry_seconds: float) -> bool:
    """Repeat `try_lock` for up to `seconds`. The wait is limited, because the holder of the lock may be stopped."""
    deadline = time.monotonic() + seconds
    while not try_lock(file):
        if time.monotonic() > deadline:
            return False
        time.sleep(retry_seconds)
    return True


def file_version(path: str | Path) -> tuple[int, int, int] | None:
    """Return a value that changes whenever a file is replaced or modified, or None if the file does not exist."""
    try:
        metadata = os.stat(path)  # noqa: PTH116  # Runs before every agent step, and Path.stat is slower.
    except OSError:
        return None
    return metadata.st_ino, metadata.st_size, metadata.st_ctime_ns
