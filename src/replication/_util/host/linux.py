"""Features of Linux that `os` lacks if Python was built for an old C library, as conda's builds are."""

from __future__ import annotations

import os
from typing import Final

O_PATH: Final[int] = getattr(os, "O_PATH", 0o10000000)
"""The flag that opens a file only as a location, which needs no permission to read it."""

PR_SET_PDEATHSIG: Final = 1
"""The option of prctl(2) that sends a process a signal when its parent ends."""

_MFD_CLOEXEC: Final = 1


def memory_file(data: bytes) -> int:
    """Return the descriptor of a file that holds `data`, and that has no name and no place on a disk.

    Raises:
        OSError: The file cannot be created.
    """
    import ctypes

    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"acp", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    os.pwrite(descriptor, data, 0)
    return descriptor
