"""What the code of any layer needs for logging. `node.setup.log_lines` formats and masks the lines."""

from __future__ import annotations

import logging
import os
import time
import traceback
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Final

from replication._util.paths import open_file
from replication._util.ratelimit import RateLimiter

CALL_ID: Final[ContextVar[str]] = ContextVar("call_id", default="")
"""The ID of the RPC that the current task is handling, or an empty string."""


class LimitedLog:
    """A log of warnings that another party can cause. Each topic gets `burst` lines at once, then one per interval."""

    def __init__(self, logger: logging.Logger, interval_seconds: float, burst: int = 1) -> None:
        self._logger = logger
        self._limiter = RateLimiter(1 / interval_seconds, burst)

    def warning(self, message: str, *arguments: object, topic: str = "") -> None:
        """Log a warning, unless its topic has exceeded the rate."""
        if self._limiter.try_acquire(topic, time.monotonic()):
            self._logger.warning(message, *arguments)

    def error(self, message: str, *arguments: object, topic: str = "") -> None:
        """Log an error, unless its topic has exceeded the rate."""
        if self._limiter.try_acquire(topic, time.monotonic()):
            self._logger.error(message, *arguments)


def describe(error: BaseException) -> str:
    """Return the type of an exception and the place that raised it, but not its text, which can quote any value."""
    frames = traceback.extract_tb(error.__traceback__, limit=-1)
    return type(error).__name__ + "".join(f" at {frame.filename}:{frame.lineno} in {frame.name}" for frame in frames)


def rotate(file: Path, max_bytes: int) -> None:
    """If a log file exceeds `max_bytes`, save that much of its end as `FILE.1`, and empty the file.

    The file is not renamed, because child processes append to it too. A missing file or a full disk is no error.
    """
    with suppress(OSError):
        if (excess := file.stat().st_size - max_bytes) > 0:
            with suppress(OSError), open_file(file) as source, open_file(f"{file}.1", "wb") as previous:
                os.sendfile(previous.fileno(), source.fileno(), excess, max_bytes)
            open_file(file, "wb").close()


def set_log_level(level: str) -> None:
    """Set the log level of this process to one of `config.LOG_LEVELS`."""
    root = logging.getLogger()
    root.setLevel(level.upper())
    # Below the warning level, these libraries log only their own internals, or headers that may hold a secret.
    for noisy in ("asyncio", "grpc", "httpcore2"):
        logging.getLogger(noisy).setLevel(max(logging.WARNING, root.level))
