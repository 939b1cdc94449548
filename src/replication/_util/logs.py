"""The log of a node or executor: one line an event, in key=value form or as a JSON object, on stderr.

A message may hold text of strangers (a target, a peer's words). Every value is quoted as JSON where it holds
anything but plain characters, so that nobody can forge a line or drive a terminal.

What is logged while a call is answered has the id of the call, ``call=…``: it is in the error that the client
got.
"""

from __future__ import annotations

import json
import logging
import re
import sys
import time
from contextvars import ContextVar
from typing import Final, TextIO

CALL_ID: Final[ContextVar[str]] = ContextVar("call_id", default="")
"""The call that this task answers; empty in all others."""

_PLAIN: Final = re.compile(r"[A-Za-z0-9._:/@-]+", re.ASCII)
_PACKAGE: Final = "replication."


class LineFormatter(logging.Formatter):
    """``time=… level=… node=… at=… msg="…"``, with ``call=…`` before the last where there is a call, and
    ``error="…"`` with the traceback where there is one; or the same keys as a JSON object of strings.
    """

    def __init__(self, node: str, form: str = "text") -> None:
        super().__init__()
        self._node = node
        self._form = form

    def format(self, record: logging.LogRecord) -> str:
        """The record in one line."""
        stamp = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        parts = {
            "time": f"{stamp}.{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "node": self._node,
            "at": record.name.removeprefix(_PACKAGE),
        }
        if call_id := CALL_ID.get():
            parts["call"] = call_id
        parts["msg"] = record.getMessage()
        if record.exc_info:
            parts["error"] = self.formatException(record.exc_info)
        if self._form == "json":
            return json.dumps(parts)
        plain = _PLAIN.fullmatch
        return " ".join(f"{key}={value if plain(value) else json.dumps(value)}" for key, value in parts.items())


def configure_logging(level: str, node: str, stream: TextIO | None = None, form: str = "text") -> None:
    """Send the log of this process to `stream` (default: stderr). `level` is one of `config.LOG_LEVELS`,
    `form` one of `config.LOG_FORMATS`.
    """
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.setFormatter(LineFormatter(node, form))
    # gRPC logs an error with a traceback when a caller leaves just as it is answered, which any caller can repeat.
    handler.addFilter(lambda record: not str(record.msg).startswith("ExecuteBatchError raised in core"))
    logging.basicConfig(handlers=[handler], force=True)
    set_log_level(level)


def log_level() -> str:
    """The level at which this process logs."""
    return logging.getLevelName(logging.getLogger().level).lower()


def set_log_level(level: str) -> None:
    """Log at `level`, one of `config.LOG_LEVELS`, from now on; a restart reads the configuration again."""
    root = logging.getLogger()
    root.setLevel(level.upper())
    # Below warning level, these libraries log only what their own developers need.
    for noisy in ("asyncio", "grpc"):
        logging.getLogger(noisy).setLevel(max(logging.WARNING, root.level))
