"""Tests of the JSON log format, and of changing the log level at runtime."""

from __future__ import annotations

import io
import json
import logging
from collections.abc import Iterator

import pytest

from replication._util.logs import set_log_level
from replication.node.setup.log_lines import configure_logging


@pytest.fixture
def stream() -> Iterator[io.StringIO]:
    root = logging.getLogger()
    handlers = root.handlers[:]
    level = root.level
    noisy = {name: logging.getLogger(name).level for name in ("asyncio", "grpc")}
    yield io.StringIO()
    root.handlers[:] = handlers
    root.setLevel(level)
    for name, old in noisy.items():
        logging.getLogger(name).setLevel(old)


def test_json_log_with_control_characters_writes_one_object_per_line(stream: io.StringIO) -> None:
    configure_logging("info", "node-1", stream, "json")
    log = logging.getLogger("replication.node.server")
    log.info('evil "target"\n{"level": "critical"}\x1b[2J\x7f')
    try:
        raise ValueError("bad")
    except ValueError:
        log.exception("a step failed")
    first, second = stream.getvalue().splitlines()
    assert json.loads(first)["msg"] == 'evil "target"\n{"level": "critical"}\x1b[2J\x7f'
    assert json.loads(first)["node"] == "node-1"
    assert json.loads(first)["at"] == "node.server"
    assert first.isprintable()
    assert json.loads(second)["error"].endswith("\nValueError")


def test_set_log_level_takes_effect_at_runtime(stream: io.StringIO) -> None:
    configure_logging("warning", "node-1", stream)
    log = logging.getLogger("replication.node.server")
    log.debug("hidden")
    set_log_level("debug")
    log.debug("shown")
    assert "hidden" not in stream.getvalue()
    assert "shown" in stream.getvalue()
    set_log_level("error")
    log.warning("quiet")
    assert "quiet" not in stream.getvalue()


def test_log_masks_credentials_without_being_asked(stream: io.StringIO) -> None:
    configure_logging("info", "executor", stream)
    logging.getLogger("replication.x").warning("cannot reach %s", "postgres://app:hunter2@db")
    assert "postgres://app:[masked:password]@db" in stream.getvalue()
