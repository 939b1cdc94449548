"""Tests of the errors for unusable listen addresses, and of the log format."""

from __future__ import annotations

import io
import json
import logging
import shlex
import socket
from collections.abc import Iterator

import pytest

from replication._util.errors import ListenError
from replication._util.listener import listen_at
from replication.node.setup.log_lines import LineFormatter, configure_logging


@pytest.fixture
def busy_address() -> Iterator[str]:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        yield f"127.0.0.1:{listener.getsockname()[1]}"


def test_listen_on_port_in_use_raises_listen_error(busy_address: str) -> None:
    with pytest.raises(ListenError, match=f"{busy_address}: another process listens there"):
        listen_at(busy_address, "listen")


def test_listen_after_close_can_reuse_port(busy_address: str) -> None:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        free = f"127.0.0.1:{probe.getsockname()[1]}"
    listen_at(free, "listen").close()
    listen_at(free, "listen").close()


@pytest.mark.parametrize("listen", ["192.0.2.1:7001", "no-such-host.invalid:7001"])
def test_listen_on_foreign_address_raises_listen_error(listen: str) -> None:
    with pytest.raises(ListenError) as error:
        listen_at(listen, "listen")
    assert listen in str(error.value)
    assert "another process" not in str(error.value)


@pytest.fixture
def log() -> Iterator[io.StringIO]:
    """Configure the root logger as a node does, and restore it afterwards."""
    root = logging.getLogger()
    handlers = root.handlers[:]
    level = root.level
    stream = io.StringIO()
    configure_logging("info", "node-1", stream)
    yield stream
    root.handlers[:] = handlers
    root.setLevel(level)


def test_log_event_with_control_characters_is_one_printable_line(log: io.StringIO) -> None:
    logger = logging.getLogger("replication.node.runtime.peers")
    logger.info("peer %s said %s", "node-2", "\x1b[31m\x7f\nlevel=error node=node-3")
    try:
        raise ValueError("two\nlines")
    except ValueError:
        logger.exception("plain")
    logger.debug("not shown")
    first, second = log.getvalue().splitlines()
    assert first.isascii()
    assert first.isprintable()
    fields = dict(part.split("=", 1) for part in shlex.split(second, posix=False) if "=" in part)
    assert (fields["level"], fields["node"], fields["at"]) == ("error", "node-1", "node.runtime.peers")
    assert json.loads(second.split("error=", 1)[1]).endswith("\nValueError")


def test_log_timestamp_is_utc_with_milliseconds() -> None:
    record = logging.LogRecord("x", logging.INFO, "", 0, "hello", (), None)
    record.created = 1_700_000_000.25
    record.msecs = 250.0
    line = LineFormatter("n").format(record)
    assert line == "time=2023-11-14T22:13:20.250Z level=info node=n at=x msg=hello"
