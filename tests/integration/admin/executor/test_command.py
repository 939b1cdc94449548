"""Tests for the handler that runs a command: its input, its result, and the end of all its processes."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.support.admin.handlers import ACTION, run
from tests.support.environment import require_programs
from tests.support.real_cluster import until

from replication._util.limits import MAX_TEXT
from replication.admin.executor.actions import ActionResult
from replication.admin.executor.command import parse_command, run_command
from replication.api.messages.voting import ExecutionOutcome
from replication.errors import OperatorError, UsageError

SUCCEEDED, FAILED, PARTIAL = ExecutionOutcome.SUCCEEDED, ExecutionOutcome.FAILED, ExecutionOutcome.PARTIAL

EXECUTOR = """
import sys
from pathlib import Path
from tests.support.admin.handlers import run
print(run(Path(sys.argv[1]), ["bash", sys.argv[2]], float(sys.argv[3])).detail)
"""

FAMILY = """
cd "$(dirname "$0")"
echo $PPID > keeper
child='echo $$ >> pids; exec sleep 600'
sh -c "$child" &
timeout 600 sh -c "$child" &
(set -m; env -i sh -c "$child" &)
setsid env -i sh -c "$child" &
setsid --fork sh -c "$child"
echo $$ >> pids
set -m
sh -c "$child"
touch went-on
"""
"""A script with children in its group, in other groups, in another session, and detached as a daemon."""

FAMILY_SIZE = 7


def pids(directory: Path) -> list[int]:
    return [*map(int, (directory / "pids").read_text().split())] if (directory / "pids").exists() else []


def living(directory: Path) -> list[int]:
    found = []
    for pid in pids(directory):
        with suppress(OSError):
            if ") Z " not in Path(f"/proc/{pid}/stat").read_text():
                found.append(pid)
    return found


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    """A directory in whose file `pids` a command lists its processes. Any that are left are killed afterward."""
    require_programs("bash", "setsid", "timeout")
    yield tmp_path
    for pid in living(tmp_path):
        os.kill(pid, signal.SIGKILL)


StartExecutor = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def start_executor(directory: Path) -> Iterator[StartExecutor]:
    """Start a process that runs a script through the handler, and wait until the script's processes exist."""
    started: list[subprocess.Popen[str]] = []

    def start(seconds: float = 600, script: str = FAMILY, size: int = FAMILY_SIZE) -> subprocess.Popen[str]:
        (directory / "act.sh").write_text(script)
        arguments = [sys.executable, "-c", EXECUTOR, directory, directory / "act.sh", str(seconds)]
        root = Path(__file__).parents[4]
        started.append(subprocess.Popen(arguments, cwd=root, stdout=subprocess.PIPE, text=True, process_group=0))
        until(lambda: len(pids(directory)) == size, "the command has started")
        return started[-1]

    yield start
    for process in started:
        with process:
            process.kill()


def test_command_receives_request_and_ends_with_the_outcome_of_its_exit_code(tmp_path: Path) -> None:
    script = (
        'echo $ACP_IDEMPOTENCY_KEY $ACP_PROPOSAL_ID $ACP_ACTION $ACP_SEQUENCE $ACP_TIMEOUT_SECONDS; eval "$ACP_TARGET"'
    )
    line = f"{ACTION.key} prop-0007 terminate 41 60"
    cases = {
        "grep -o '\"score\":1'": ActionResult(SUCCEEDED, f'{line}\n"score":1'),
        "exit 75": ActionResult(PARTIAL, line),
        "echo why >&2; exit 3": ActionResult(FAILED, f"exit code 3: {line}\nwhy"),
        "kill -TERM $$": ActionResult(FAILED, f"exit code -15: {line}"),
        "kill -KILL 0": ActionResult(FAILED, f"exit code -9: {line}"),
    }

    async def results() -> dict[str, ActionResult]:
        async with run_command(["sh", "-c", script], tmp_path / "lock") as handler:
            return {case: await handler(replace(ACTION, target=case), 60) for case in cases}

    assert asyncio.run(results()) == cases


@pytest.mark.slow
@pytest.mark.parametrize(("script", "detail"), [("wc -c", "1000"), ("echo unread", "unread"), ("exec <&- >&-", "")])
def test_command_may_read_or_ignore_a_request_that_exceeds_a_pipe(tmp_path: Path, script: str, detail: str) -> None:
    result = run(tmp_path, ["sh", "-c", script], request=replace(ACTION, certificate="x" * 1_000_000))
    assert (result.outcome, result.detail[: len(detail)]) == (SUCCEEDED, detail)


def test_command_with_large_output_keeps_its_start_and_end(tmp_path: Path) -> None:
    result = run(tmp_path, ["sh", "-c", "echo first; printf 'é\\n%.0s' $(seq 99999); echo the error; exit 1"])
    assert result.detail.startswith("exit code 1: first\né")
    assert result.detail.endswith("é\nthe error")
    assert len(result.detail) == MAX_TEXT


@pytest.mark.slow
def test_command_after_timeout_keeps_even_unflushed_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    result = run(tmp_path, [sys.executable, "-S", "-c", "import time; print('token revoked'); time.sleep(600)"], 2)
    assert result == ActionResult(FAILED, "the command timed out after 2 s and was killed: token revoked")


def test_command_whose_time_has_passed_is_not_started(tmp_path: Path) -> None:
    assert "timed out" in run(tmp_path, ["/nowhere/at-all"], 0).detail


def test_command_deleted_after_startup_reports_failure(tmp_path: Path) -> None:
    result = run(tmp_path, [str(tmp_path / "program")])
    assert result.outcome is FAILED
    assert "cannot be run" in result.detail


@pytest.mark.slow
@pytest.mark.parametrize("code", [0, 1])
def test_command_that_exits_leaves_only_a_daemon_and_only_after_success(directory: Path, code: int) -> None:
    script = f"""
        cd {directory}; child='echo $$ >> pids; exec sleep 600'; touch pids
        setsid --fork sh -c "$child"; until [ -s pids ]; do sleep 0.01; done
        sh -c "$child" & timeout 600 sh -c "$child" &
        until [ $(wc -l < pids) = 3 ]; do sleep 0.01; done; echo isolated; exit {code}
    """
    assert run(directory, ["sh", "-c", script]).detail == ("exit code 1: isolated" if code else "isolated")
    assert living(directory) == ([] if code else pids(directory)[:1])


@pytest.mark.slow
@pytest.mark.parametrize("kill", [os.kill, os.killpg])
def test_command_dies_with_its_killed_executor(
    directory: Path, start_executor: StartExecutor, kill: Callable[[int, int], None]
) -> None:
    kill(start_executor().pid, signal.SIGKILL)
    until(lambda: not living(directory), "all processes are dead")
    assert not (directory / "went-on").exists()


@pytest.mark.slow
def test_command_dies_at_its_limit_while_the_executor_is_frozen(directory: Path, start_executor: StartExecutor) -> None:
    executor = start_executor(3)
    executor.send_signal(signal.SIGSTOP)
    until(lambda: not living(directory), "all processes are dead")
    executor.send_signal(signal.SIGCONT)
    assert executor.communicate()[0] == "the command timed out after 3 s and was killed\n"
    assert not (directory / "went-on").exists()


@pytest.mark.slow
def test_restarted_executor_runs_nothing_until_the_old_commands_are_dead(
    directory: Path, start_executor: StartExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    executor, keeper = start_executor(), int((directory / "keeper").read_text())
    os.kill(keeper, signal.SIGTERM)  # As systemd does at a stop. The keeper has to outlast the commands.
    os.kill(keeper, signal.SIGSTOP)
    try:
        executor.kill()
        executor.wait()
        with monkeypatch.context() as patch, pytest.raises(OperatorError):  # noqa: PT012
            patch.setattr("replication.admin.executor.command.LOCK_SECONDS", 0.05)
            run(directory, ["true"])
    finally:
        os.kill(keeper, signal.SIGCONT)
    script = f"for pid in $(cat {directory}/pids); do test -e /proc/$pid && echo $pid; done; true"
    assert run(directory, ["sh", "-c", script]) == ActionResult(SUCCEEDED, "")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["cancellation", "killed keeper"])
def test_handler_after_a_fault_ends_only_once_the_command_is_dead_and_then_works(directory: Path, fault: str) -> None:
    script = f"""
        cd {directory}; [ -e pids ] && exit
        echo $PPID > keeper; timeout 600 sh -c 'echo $$ >> pids; exec sleep 600' & echo $$ >> pids; wait
    """

    async def scenario() -> None:
        async with run_command(["sh", "-c", script], directory / "lock") as handler:
            attempt = asyncio.ensure_future(handler(ACTION, 600))
            await asyncio.to_thread(until, lambda: len(pids(directory)) == 2)
            if fault == "cancellation":
                attempt.cancel()
            else:
                os.kill(int((directory / "keeper").read_text()), signal.SIGKILL)
            await asyncio.wait([attempt])
            assert not living(directory)
            assert attempt.cancelled() if fault == "cancellation" else attempt.result().outcome is FAILED
            assert await handler(ACTION, 60) == ActionResult(SUCCEEDED, "")

    asyncio.run(scenario())


@pytest.mark.slow
def test_512_commands_run_at_once_and_inherit_nothing_new(tmp_path: Path) -> None:
    """The limit of open files is that of macOS, and each command waits until all have started."""
    inherited = "ls /proc/self/fd; ulimit -Sn; ulimit -Hn; umask; pwd; grep -E '^Sig(Ign|Blk)' /proc/self/status"
    os.mkfifo(tmp_path / "go")
    go = os.open(tmp_path / "go", os.O_RDWR)
    script = f"echo >> {tmp_path}/started; read line < {tmp_path}/go; {inherited}"
    request, started = replace(ACTION, certificate="x" * 70_000), tmp_path / "started"

    async def all_at_once() -> list[ActionResult]:
        async with run_command(["sh", "-c", script], tmp_path / "lock") as handler:
            threads = threading.active_count()
            results = asyncio.gather(*(handler(request, 120) for _ in range(512)))
            while not results.done() and not (started.exists() and started.stat().st_size == 512):
                await asyncio.sleep(0.02)
            assert threading.active_count() <= threads
            os.write(go, b"\n" * 512)
            return await results

    limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, limit[1]))
    try:
        expected = subprocess.run(["sh", "-c", inherited], input="", capture_output=True, text=True, check=True).stdout
        assert set(asyncio.run(all_at_once())) == {ActionResult(SUCCEEDED, expected.strip())}
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limit)
        os.close(go)


@pytest.mark.slow
def test_512_commands_are_killed_together_without_noise(directory: Path, capfd: pytest.CaptureFixture[str]) -> None:
    script = f"timeout 600 sh -c 'echo $$ >> {directory}/pids; exec sleep 600'; exit"

    async def start_and_leave() -> None:
        async with run_command(["sh", "-c", script], directory / "lock") as handler:
            results = asyncio.gather(*(handler(ACTION, 600) for _ in range(512)))
            await asyncio.to_thread(until, lambda: len(pids(directory)) == 512)
        assert {result.outcome for result in await results} == {FAILED}

    asyncio.run(start_and_leave())
    assert (living(directory), capfd.readouterr().err) == ([], "")


@pytest.mark.parametrize(
    "text", ["", "/nowhere/at-all", __file__, "sh -c 'exit", "true \\", "true && false", "true > log", "true | true"]
)
def test_parse_command_with_unusable_line_raises_usage_error(text: str) -> None:
    with pytest.raises(UsageError):
        parse_command(text)


def test_parse_command_keeps_quoted_operators() -> None:
    assert parse_command(r"""sh -c 'a && b' "c \" | d" \; '>'""") == ["sh", "-c", "a && b", 'c " | d', ";", ">"]


@pytest.mark.parametrize("head", [b"true", b"#!/nowhere/sh", b"#!/usr/bin/env sh\r", b"\xef\xbb\xbf#!/bin/sh"])
def test_parse_command_with_script_that_cannot_start_raises_usage_error(tmp_path: Path, head: bytes) -> None:
    script = tmp_path / "act"
    script.write_bytes(b"#! /bin/sh -e\ntrue\n")
    script.chmod(0o700)
    assert parse_command(str(script)) == [str(script)]
    script.write_bytes(head + b"\ntrue\n")
    with pytest.raises(UsageError):
        parse_command(str(script))


def test_command_output_is_masked_before_its_middle_is_cut(tmp_path: Path) -> None:
    output = f"{'x' * 180} ghp_{'hunter2':036} {'y' * 2000}"
    assert run(tmp_path, ["echo", output]).detail.startswith(f"{'x' * 180} [masked:github-toke…")
