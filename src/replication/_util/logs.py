"""Logging for nodes and executors: one line per event on stderr, as key=value pairs or as a JSON object.

A message can contain untrusted text, such as a target or an error from a peer. Every value with special characters is
quoted as JSON, so that an attacker cannot forge a log line or control a terminal.

A traceback has the types of its exceptions, but not their text, which can quote the arguments of a tool call.

Events that are logged during an RPC include its ID as ``call=…``. The error that the client receives contains the same
ID.
"""

from __future__ import annotations

import json
import logging
import os
import re
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Final, TextIO

from replication._util.paths import open_file
from replication._util.ratelimit import RateLimiter

CALL_ID: Final[ContextVar[str]] = ContextVar("call_id", default="")
"""The ID of the RPC that the current task is handling, or an empty string."""

_PLAIN: Final = re.compile(r"[A-Za-z0-9._:/@-]+", re.ASCII)
_PACKAGE: Final = "replication."


class LineFormatter(logging.Formatter):
    """A log formatter that writes each event as one line of key=value pairs or JSON.

    The keys are ``time``, ``level``, ``node``, ``at`` (the logger), ``call`` (during an RPC), ``msg``, and ``error``
    (the traceback, if there is one). All JSON values are strings. `mask` removes the secrets from a message.
    """

    def __init__(self, node: str, log_format: str = "text", mask: Callable[[str], str] = str) -> None:
        super().__init__()
        self._node = node
        self._mask = mask
        self._log_format = log_format

    def format(self, record: logging.LogRecord) -> str:
        """Format a log record as one line."""
        stamp = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        parts = {
            "time": f"{stamp}.{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "node": self._node,
            "at": record.name.removeprefix(_PACKAGE),
        }
        if call_id := CALL_ID.get():
            parts["call"] = call_id
        parts["msg"] = self._mask(record.getMessage())
        if record.exc_info and record.exc_info[1] is not None:
            parts["error"] = _traceback_without_text(record.exc_info[1])
            if record.name == "asyncio":  # Its messages quote the exception and the arguments of callbacks.
                parts["msg"] = re.split(r"[(\n]", parts["msg"])[0]
        if self._log_format == "json":
            return json.dumps(parts)
        return " ".join(
            f"{key}={value if _PLAIN.fullmatch(value) else json.dumps(value)}" for key, value in parts.items()
        )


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


def _traceback_without_text(error: BaseException) -> str:
    """Format an exception and its causes like Python does, with the types of the exceptions but not their text."""
    chain: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and cause not in chain:
        chain.append(cause)
        cause = cause.__cause__ or cause.__context__
    return "\n".join(
        f"Traceback (most recent call last):\n{''.join(traceback.format_tb(item.__traceback__))}{_type_of(item)}"
        for item in reversed(chain)
    )


def _type_of(error: BaseException) -> str:
    if isinstance(error, OSError) and isinstance(error.errno, int):
        return f"{type(error).__name__}: {os.strerror(error.errno)}"
    return type(error).__name__


def configure_logging(
    level: str, node: str, stream: TextIO | None = None, log_format: str = "text", mask: Callable[[str], str] = str
) -> None:
    """Send the log of this process to `stream`, which defaults to stderr.

    `level` is one of `config.LOG_LEVELS`, and `log_format` is one of `config.LOG_FORMATS`.
    """
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.setFormatter(LineFormatter(node, log_format, mask))
    # gRPC logs a traceback when a client disconnects just as the response is sent. Drop that message, because any
    # client could flood the log with it.
    handler.addFilter(lambda record: not str(record.msg).startswith("ExecuteBatchError raised in core"))
    logging.basicConfig(handlers=[handler], force=True)
    set_log_level(level)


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
