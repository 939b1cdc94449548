"""File descriptors, their locks, and the versions of files. Unlike `files`, this module loads no cryptography."""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, Final

DIRECTORY: Final = os.O_RDONLY | os.O_DIRECTORY
"""The flags that open a directory."""


@contextmanager
def opened(path: Path, flags: int) -> Iterator[int]:
    """Yield a file descriptor, and close it afterward. Other programs do not inherit it."""
    descriptor = os.open(path, flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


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
