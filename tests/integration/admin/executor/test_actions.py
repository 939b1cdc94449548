"""Tests for the command and webhook action handlers: the input that they pass, and how they interpret results."""

from __future__ import annotations

import asyncio
import json
import os
import select
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from replication.admin.executor.actions import run_command, send_webhook
from replication.admin.executor.executor import MAX_CONCURRENT_ACTIONS, ActionHandler, ActionRequest, ActionResult
from replication.api.messages.voting import ExecutionOutcome
from replication.errors import UsageError

pytestmark = pytest.mark.slow

REQUEST = ActionRequest("ab" * 32, "prop-0007", "quarantine", "agent-7", {"score": 1}, 9, 5, "{}")
SUCCEEDED = ExecutionOutcome.SUCCEEDED
FAILED = ExecutionOutcome.FAILED
PARTIAL = ExecutionOutcome.PARTIAL


def run(program: str, seconds: float = 60.0) -> ActionResult:
    return asyncio.run(_act(run_command([sys.executable, "-c", program], seconds)))


async def _act(act: ActionHandler) -> ActionResult:
    return await act(REQUEST)


def test_command_receives_request_on_stdin_and_in_environment() -> None:
    result = run(
        "import json, os, sys; order = json.load(sys.stdin);"
        "print(order['target'], order['idempotency_key'] == os.environ['ACP_IDEMPOTENCY_KEY'],"
        "os.environ['ACP_ACTION'], os.environ['ACP_PROPOSAL_ID'])"
    )
    assert result == ActionResult(SUCCEEDED, "agent-7 True quarantine prop-0007")


def test_command_exit_code_determines_outcome() -> None:
    assert run("print('half'); raise SystemExit(75)") == ActionResult(PARTIAL, "half")
    assert run("import sys; sys.stderr.write('why'); raise SystemExit(3)") == ActionResult(FAILED, "exit code 3: why")


@pytest.mark.parametrize("command", [["/nowhere/at-all"], [__file__], []])
def test_run_command_with_missing_program_raises_usage_error(command: list[str]) -> None:
    with pytest.raises(UsageError, match="does not exist or is not executable"):
        run_command(command, 5)


def test_command_deleted_after_startup_reports_failure(tmp_path: Path) -> None:
    program = tmp_path / "program"
    program.symlink_to(sys.executable)
    act = run_command([str(program)], 5)
    program.unlink()
    result = asyncio.run(_act(act))
    assert result.outcome is FAILED
    assert "cannot be run" in result.detail


def test_command_after_timeout_is_killed_with_its_children() -> None:
    child = "import subprocess, sys; subprocess.run([sys.executable, '-c', 'import time; time.sleep(60)'])"
    result = run(child, 1.0)
    assert result == ActionResult(FAILED, "the command timed out after 1 s and was killed")


def test_command_with_leftover_child_returns_promptly_and_kills_child(tmp_path: Path) -> None:
    """A child process that keeps the command's output open must not delay the result.

    The child also holds a FIFO, which reaches end-of-file when the child dies.
    """
    os.mkfifo(tmp_path / "alive")
    alive = os.open(tmp_path / "alive", os.O_RDONLY | os.O_NONBLOCK)
    script = f"exec 3>{tmp_path}/alive; sleep 600 & echo isolated"
    assert asyncio.run(_act(run_command(["sh", "-c", script], 60))) == ActionResult(SUCCEEDED, "isolated")
    assert select.select([alive], [], [], 60)[0], "the child process is still alive"
    assert os.read(alive, 1) == b""
    os.close(alive)


def test_command_with_large_output_has_output_truncated() -> None:
    result = run("for _ in range(300000): print('x' * 9)")
    assert result.outcome is SUCCEEDED
    assert len(result.detail) <= 64 * 1024


class Hook(BaseHTTPRequestHandler):
    """A webhook that responds with the status code in the request path.

    The path `/together` returns 200 once `MAX_CONCURRENT_ACTIONS` requests are waiting, or 500 after a timeout.
    """

    seen: list[tuple[str, Any]] = []  # noqa: RUF012  # reset by the fixture
    together = threading.Barrier(MAX_CONCURRENT_ACTIONS)

    def do_POST(self) -> None:  # http.server requires this name.
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.seen.append((self.headers["Idempotency-Key"], body))
        self.send_response(self.status())
        self.send_header("Location", "/200")
        self.end_headers()
        self.wfile.write(b"noted")

    def status(self) -> int:
        if self.path != "/together":
            return int(self.path.strip("/"))
        try:
            self.together.wait(50)
        except threading.BrokenBarrierError:
            return 500
        return 200

    def log_message(self, *_arguments: object) -> None:
        """Suppress the request log."""


@pytest.fixture
def hook() -> Iterator[str]:
    Hook.seen = []
    server = ThreadingHTTPServer(("127.0.0.1", 0), Hook)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.mark.parametrize(
    ("status", "result"),
    [
        (200, ActionResult(SUCCEEDED, "noted")),
        (202, ActionResult(PARTIAL, "HTTP 202: noted")),
        (302, ActionResult(FAILED, "HTTP 302: noted")),
        (500, ActionResult(FAILED, "HTTP 500: noted")),
    ],
)
def test_webhook_status_code_determines_outcome(hook: str, status: int, result: ActionResult) -> None:
    assert asyncio.run(_act(send_webhook(f"{hook}/{status}", 60))) == result
    ((key, body),) = Hook.seen
    assert (key, body["target"], body["certificate"]) == (REQUEST.key, "agent-7", "{}")


def test_webhook_concurrency_is_not_limited_by_cpu_count(hook: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.cpu_count", lambda: 1)
    act = send_webhook(f"{hook}/together", 60)

    async def all_at_once() -> list[ActionResult]:
        return list(await asyncio.gather(*(act(REQUEST) for _ in range(MAX_CONCURRENT_ACTIONS))))

    assert asyncio.run(all_at_once()) == [ActionResult(SUCCEEDED, "noted")] * MAX_CONCURRENT_ACTIONS


def test_webhook_with_unreachable_host_reports_failure() -> None:
    result = asyncio.run(_act(send_webhook("http://127.0.0.1:9/", 5)))
    assert result.outcome is FAILED
    assert "the request to 127.0.0.1 failed" in result.detail


@pytest.mark.parametrize("url", ["ftp://x/", "file:///etc/passwd", "agent", "http://"])
def test_send_webhook_with_invalid_url_raises_usage_error(url: str) -> None:
    with pytest.raises(UsageError, match="is not a webhook"):
        send_webhook(url, 5)
