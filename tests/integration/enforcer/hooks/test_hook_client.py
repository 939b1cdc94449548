"""Tests of the hook command against a fake sidecar. `tests/clients` runs the same command in the real clients."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from tests.support.http_service import http_service

from replication.enforcer.hooks import hook_client
from replication.enforcer.hooks.hook_client import PERMITTED_BODY
from replication.enforcer.hooks.hook_config import hook_command


def run_hook(command: str, project: Path, event: str = "", **fields: Any) -> subprocess.CompletedProcess[str]:
    event = event or json.dumps({"cwd": str(project), "tool_input": {}, **fields})
    environment = {**os.environ, "CLAUDE_PROJECT_DIR": str(project)}
    return subprocess.run(
        command, shell=True, input=event, cwd=project, env=environment, capture_output=True, text=True, timeout=60
    )


def is_blocked(hook: subprocess.CompletedProcess[str]) -> bool:
    """Return whether all three clients block the tool: exit code 2, and text on stderr that is not JSON."""
    return hook.returncode == 2 and not hook.stdout and hook.stderr.endswith("it did not run.\n")


def test_hook_permitted_call_sends_token_event_and_resolved_paths_and_prints_nothing(tmp_path: Path) -> None:
    requests = []

    def respond(_method: str, path: str, body: bytes, headers: Mapping[str, str]) -> tuple[int, bytes]:
        requests.append((path, body.decode(), headers["Authorization"]))
        return 200, PERMITTED_BODY

    project = tmp_path / "it's $HOME"
    project.mkdir()
    (project / "link").symlink_to("/usr")
    (project / "token").write_text("acp_secret\n")
    cwd = json.dumps(str(project))
    event = f'{{"cwd": {cwd}, "tool_input": {{"file_path": "b/../link/a", "id": {10**30}, "n": 1.50}}}}'
    with http_service(respond) as port:
        command = hook_command("claude-code", f"127.0.0.1:{port}", project / "token")
        hook = run_hook(command, project, event)
    assert (hook.returncode, hook.stdout, hook.stderr) == (0, "", "")
    ((path, body, authorization),) = requests
    assert (path, authorization) == ("/v1/hooks/claude-code", "Bearer acp_secret")
    assert "acp_secret" not in command
    assert event in body
    assert (json.loads(body)["cwd"], json.loads(body)["paths"]) == (str(project), {"file_path": "/usr/a"})


@pytest.mark.parametrize(
    "response",
    [
        (200, b""),
        (200, b"{}"),
        (200, PERMITTED_BODY + b"x"),
        (200, b"\xff"),
        (200, b"[" * 70_000),
        (500, PERMITTED_BODY),
    ],
    ids=lambda response: ascii(response)[:30],
)
def test_hook_garbage_response_blocks(tmp_path: Path, response: tuple[int, bytes]) -> None:
    with http_service(lambda *_: response) as port:
        assert is_blocked(run_hook(hook_command("codex", f"127.0.0.1:{port}", None), tmp_path))


@pytest.mark.parametrize("event", [" ", "[]", "{}", '{"cwd": "/"},"project":"/x"', '{"cwd": "\\u0000"}', '{"a": ['])
def test_hook_malformed_event_blocks(tmp_path: Path, event: str) -> None:
    with http_service(lambda *_: (200, PERMITTED_BODY)) as port:
        assert is_blocked(run_hook(hook_command("codex", f"127.0.0.1:{port}", None), tmp_path, event))


def test_hook_unresolvable_path_blocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    deep = Path(*["d" * 250] * (os.pathconf(".", "PC_PATH_MAX") // 256))
    deep.mkdir(parents=True)
    Path("deep").symlink_to(deep)
    Path("deep", "l" * 250).symlink_to("/etc")  # The link works, but its absolute path exceeds PATH_MAX.
    Path("process").symlink_to("/proc/self/cwd")
    Path("loop").symlink_to("loop")
    Path("file").touch()
    Path("dangling").symlink_to("missing/../new")
    paths = (f"deep/{'l' * 250}/passwd", "/proc/self/cwd/a", "process/a", "missing/../process/a", "/dev/fd/0", "loop")
    with http_service(lambda *_: (200, PERMITTED_BODY)) as port:
        command = hook_command("codex", f"127.0.0.1:{port}", None)
        for path in ("dangling/a", "file/a.md", f"api?q={'a' * 300}/b"):
            assert run_hook(command, tmp_path, tool_input={"file_path": path}).returncode == 0, path
        ambiguous = ("deep/../a", "~/../a", " ../a")
        for path in (*paths, *ambiguous, f"deep/{'a' * 300}", "file/a/../../process", f"{'a' * 300}/../process"):
            hook = run_hook(command, tmp_path, tool_input={"file_path": path})
            assert (is_blocked(hook), "cannot be resolved" in hook.stderr) == (True, True), path


def test_hook_sidecar_down_or_token_missing_blocks(tmp_path: Path) -> None:
    assert is_blocked(run_hook(hook_command("codex", f"unix:{tmp_path}/none", None), tmp_path))
    with http_service(lambda *_: (200, PERMITTED_BODY)) as port:
        assert is_blocked(run_hook(hook_command("codex", f"127.0.0.1:{port}", tmp_path / "none"), tmp_path))


def test_hook_sidecar_that_never_responds_blocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source = Path(hook_client.__file__).read_text()
    (tmp_path / "hook.py").write_text(source.replace(f"SECONDS = {hook_client.DEADLINE_SECONDS}", "SECONDS = 1"))
    monkeypatch.setattr(hook_client, "__file__", str(tmp_path / "hook.py"))
    with socket.create_server(("127.0.0.1", 0)) as server:
        hook = run_hook(hook_command("codex", f"127.0.0.1:{server.getsockname()[1]}", None), tmp_path)
    assert is_blocked(hook)
    assert "TimeoutError" in hook.stderr


@pytest.mark.parametrize("source", [None, "", "def (", "print('{}')", "import os; os.kill(os.getpid(), 9)"])
def test_hook_missing_empty_or_crashing_script_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str | None
) -> None:
    if source is not None:
        (tmp_path / "hook.py").write_text(source)
    monkeypatch.setattr(hook_client, "__file__", str(tmp_path / "hook.py"))
    assert is_blocked(run_hook(hook_command("codex", "unix:/none", None), tmp_path))


def test_hook_missing_interpreter_blocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    assert is_blocked(run_hook(hook_command("codex", "unix:/none", None), tmp_path))


def test_hook_client_imports_no_slow_module() -> None:
    command = [sys.executable, "-I", "-S", "-X", "importtime", hook_client.__file__, "codex", "unix:/none"]
    report = subprocess.run(command, input='{"cwd": "/"}', capture_output=True, text=True).stderr
    imported = {line.rpartition("|")[2].strip() for line in report.splitlines()}
    assert "_socket" in imported
    assert not imported & {"enum", "re", "site", "typing", "replication"}
