"""Tests of graceful Ctrl-C and SIGTERM handling."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from replication.cli.common.main import ExitCode
from replication.cli.common.signals import StoppableRunner, interruptible

SIGNALS = (signal.SIGINT, signal.SIGTERM)


@pytest.mark.parametrize("number", SIGNALS)
def test_signal_interrupts_async_runner_even_if_coroutine_suppresses_exceptions(number: signal.Signals) -> None:
    """Check a coroutine that swallows every exception, as gRPC callbacks do."""

    async def work() -> None:
        with suppress(BaseException):
            signal.raise_signal(number)
        await asyncio.Event().wait()

    with StoppableRunner() as runner, pytest.raises(KeyboardInterrupt):
        runner.run(work())


@pytest.mark.parametrize("number", SIGNALS)
def test_signal_between_async_runs_interrupts_later_runs(number: signal.Signals) -> None:
    with StoppableRunner() as runner:
        runner.run(asyncio.sleep(0))
        signal.raise_signal(number)
        for _ in range(2):
            with pytest.raises(KeyboardInterrupt):
                runner.run(asyncio.Event().wait())


def test_sigint_during_import_exits_without_traceback(tmp_path: Path) -> None:
    (tmp_path / "typer.py").write_text("import signal\nsignal.raise_signal(signal.SIGINT)\n", encoding="utf-8")
    path = os.pathsep.join((str(tmp_path), *sys.path))
    command = [sys.executable, "-m", "replication.cli", "status"]
    ended = subprocess.run(command, env={**os.environ, "PYTHONPATH": path}, capture_output=True, check=False)
    assert (ended.returncode, ended.stderr) == (ExitCode.INTERRUPTED, b"")


@pytest.mark.parametrize("replacement", [None, ValueError])
def test_interruptible_block_whose_library_hides_the_signal_still_raises(replacement: type[Exception] | None) -> None:
    def library() -> None:
        with suppress(KeyboardInterrupt):
            signal.raise_signal(signal.SIGTERM)
        if replacement:
            raise replacement

    with pytest.raises(KeyboardInterrupt), interruptible():
        library()
