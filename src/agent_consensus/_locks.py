"""A lock for objects that an application may create before it forks."""

from __future__ import annotations

import os
import threading


class ProcessLock:
    """A mutex of which each process has its own instance.

    A fork copies an ordinary lock, and if another thread held that lock, nothing in the child ever releases it.
    """

    def __init__(self) -> None:
        self._locks: dict[int, threading.Lock] = {}

    def __enter__(self) -> None:
        lock = self._locks.setdefault(os.getpid(), threading.Lock())
        lock.acquire()
        self._held = lock  # Asking for the process ID again would be a system call.

    def __exit__(self, *_: object) -> None:
        self._held.release()
