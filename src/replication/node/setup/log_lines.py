"""The log of a node or a service: one line per event on stderr, as key=value pairs or as a JSON object.

A message can contain untrusted text, such as a target or an error from a peer. Every value with special characters is
quoted as JSON, so that an attacker cannot forge a log line or control a terminal. Credentials are masked.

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
from typing import Final, TextIO

from replication._util.logs import CALL_ID, set_log_level
from replication.protocol.schema.masks import mask_text

_PLAIN: Final = re.compile(r"[A-Za-z0-9._:/@-]+", re.ASCII)
_PACKAGE: Final = "replication."


class LineFormatter(logging.Formatter):
    """A log formatter that writes each event as one line of key=value pairs or JSON.

    The keys are ``time``, ``level``, ``node``, ``at`` (the logger), ``call`` (during an RPC), ``msg``, and ``error``
    (the traceback, if there is one). All JSON values are strings.
    """

    def __init__(self, node: str, log_format: str = "text") -> None:
        super().__init__()
        self._node = node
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
        parts["msg"] = mask_text(record.getMessage())
        if record.exc_info and record.exc_info[1] is not None:
            parts["error"] = _traceback_without_text(record.exc_info[1])
            if record.name == "asyncio":  # Its messages quote the exception and the arguments of callbacks.
                parts["msg"] = re.split(r"[(\n]", parts["msg"])[0]
        if self._log_format == "json":
            return json.dumps(parts)
        return " ".join(
            f"{key}={value if _PLAIN.fullmatch(value) else json.dumps(value)}" for key, value in parts.items()
        )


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


def configure_logging(level: str, node: str, stream: TextIO | None = None, log_format: str = "text") -> None:
    """Send the log of this process to `stream`, which defaults to stderr.

    `level` is one of `config.LOG_LEVELS`, and `log_format` is one of `config.LOG_FORMATS`.
    """
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.setFormatter(LineFormatter(node, log_format))
    # gRPC logs a traceback when a client disconnects just as the response is sent. Drop that message, because any
    # client could flood the log with it.
    handler.addFilter(lambda record: not str(record.msg).startswith("ExecuteBatchError raised in core"))
    logging.basicConfig(handlers=[handler], force=True)
    set_log_level(level)
