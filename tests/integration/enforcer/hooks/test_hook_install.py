"""Tests of `acp sidecar hook` without the coding agents. `tests/clients` covers the steps that run them."""

from __future__ import annotations

import json
import socket
import stat
import tomllib
from pathlib import Path
from typing import Any

import pytest

from agent_consensus._discovery import dev_directory
from replication._util.addresses import unix_socket_path
from replication.cli.common.main import ExitCode, main
from replication.enforcer.hooks import hook_install

OTHER = {"matcher": "Bash", "hooks": [{"type": "command", "command": "lint"}]}


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setattr("os.environ", {"HOME": str(tmp_path), "PATH": str(tmp_path / "none")})
    monkeypatch.setattr(hook_install, "CLAUDE_MANAGED_DIR", tmp_path / "managed")
    monkeypatch.setattr(hook_install, "GEMINI_SYSTEM_DIR", tmp_path / "managed")
    return tmp_path


def hook(client: str, *options: str, address: str = "unix:/a.sock") -> int:
    return main(["sidecar", "hook", client, "--sidecar", address, *options])


def write(path: Path, content: Any) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return path


@pytest.mark.parametrize(
    ("client", "name", "event"),
    [("claude-code", ".claude/settings.json", "PreToolUse"), ("gemini-cli", ".gemini/settings.json", "BeforeTool")],
)
def test_install_repeated_keeps_other_settings_link_and_mode_and_one_hook(
    home: Path, capsys: pytest.CaptureFixture[str], client: str, name: str, event: str
) -> None:
    original: dict[str, Any] = {"theme": "é\ud800", "big": 10**30, "hooks": {"Stop": [OTHER], event: [OTHER]}}
    real = write(home / "dotfiles/settings.json", original)
    real.chmod(0o640)
    (home / name).parent.mkdir()
    (home / name).symlink_to(real)
    assert hook(client, "--install", address="unix:/old.sock") == 0
    assert "another pre-tool hook" in capsys.readouterr().err
    assert hook(client, "--install") == 0
    installed = real.stat().st_ino
    assert hook(client, "--install") == 0
    assert real.stat().st_ino == installed
    assert stat.S_IMODE(real.stat().st_mode) == 0o640
    settings = json.loads(real.read_text())
    assert settings["hooks"][event].pop()["hooks"][0]["command"].endswith(" unix:/a.sock")
    assert settings == original


@pytest.mark.parametrize(
    "content",
    [
        "{",
        "[]",
        "// comment\n{}",
        '{"a": 1, "a": 2}',
        '{"a": 1e999}',
        '{"hooks": []}',
        '{"hooks": {"PreToolUse": {}}}',
        '{"hooks": {"PreToolUse": [{"hooks": [1]}]}}',
    ],
)
def test_install_malformed_file_fails_and_keeps_file(
    home: Path, capsys: pytest.CaptureFixture[str], content: str
) -> None:
    file = write(home / ".claude/settings.json", content)
    assert hook("claude-code", "--install") == ExitCode.OPERATOR
    assert str(file) in capsys.readouterr().err
    assert file.read_text() == content


@pytest.mark.parametrize(
    ("client", "name", "content"),
    [
        ("claude-code", ".claude/settings.json", {"disableAllHooks": True}),
        ("claude-code", "project/.claude/settings.local.json", {"disableAllHooks": True}),
        ("claude-code", "managed/managed-settings.d/a.json", {"allowManagedHooksOnly": True}),
        ("gemini-cli", "project/.gemini/settings.json", {"hooksConfig": {"enabled": False}}),
        ("gemini-cli", "managed/settings.json", {"hooksConfig": {"disabled": ["acp-hook"]}}),
        ("codex", "codex-is-not-on-path", {}),
    ],
)
def test_install_client_would_skip_hook_fails_and_writes_nothing(
    home: Path, client: str, name: str, content: Any
) -> None:
    file = write(home / name, content)
    assert hook(client, "--install") == ExitCode.OPERATOR
    assert {path: json.loads(path.read_text()) for path in home.rglob("*") if path.is_file()} == {file: content}


def test_install_gemini_project_is_trusted_unless_user_distrusts_it(home: Path) -> None:
    project = str(home / "project")
    trust = write(home / ".gemini/trustedFolders.json", {project: "DO_NOT_TRUST"})
    assert hook("gemini-cli", "--install", "--scope", "project") == ExitCode.OPERATOR
    write(trust, {"/other": "DO_NOT_TRUST"})
    assert hook("gemini-cli", "--install", "--scope", "project") == 0
    assert json.loads(trust.read_text()) == {"/other": "DO_NOT_TRUST", project: "TRUST_FOLDER"}


def test_install_in_both_scopes_warns(capsys: pytest.CaptureFixture[str]) -> None:
    assert hook("claude-code", "--install") == 0
    assert hook("claude-code", "--install", "--scope", "project") == 0
    assert "also contains this hook" in capsys.readouterr().err


@pytest.mark.parametrize("client", ["claude-code", "codex", "gemini-cli"])
def test_print_is_valid_configuration_without_token(
    home: Path, capsys: pytest.CaptureFixture[str], client: str
) -> None:
    token_file = write(home / "agent.token", "acp_0123\n")
    token_file.chmod(0o600)
    assert hook(client, "--token-file", str(token_file)) == 0
    printed = capsys.readouterr().out
    assert hook(client, "--token-file", str(token_file), "--json") == 0
    assert (tomllib.loads if client == "codex" else json.loads)(printed) == json.loads(capsys.readouterr().out)
    assert str(token_file) in printed
    assert "acp_0123" not in printed


@pytest.mark.parametrize(("content", "mode"), [("acp_0123", 0o644), ("acp_01\r\nX-Agent-Id: a", 0o600), ("", 0o600)])
def test_token_file_readable_by_others_or_malformed_is_refused(home: Path, content: str, mode: int) -> None:
    write(home / "agent.token", content).chmod(mode)
    assert hook("codex", "--token-file", str(home / "agent.token")) == ExitCode.OPERATOR


@pytest.mark.parametrize("address", ["unix:", "a.sock", "http://localhost:80"])
def test_invalid_address_is_refused(address: str) -> None:
    assert hook("codex", address=address) == ExitCode.USAGE


@pytest.mark.parametrize("options", [(), ("--install",)])
def test_hook_command_warns_that_a_hook_is_no_boundary(
    options: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    assert hook("claude-code", *options) == 0
    assert "no security boundary" in capsys.readouterr().err


def test_install_without_listener_warns(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert hook("claude-code", "--install", address=f"127.0.0.1:{listener.getsockname()[1]}") == 0
    assert "nothing listens" not in capsys.readouterr().err
    assert hook("claude-code", "--install") == 0
    assert "nothing listens" in capsys.readouterr().err


def test_unix_socket_path_with_tilde_is_in_home_directory(home: Path) -> None:
    assert unix_socket_path("unix:~/a.sock") == str(home / "a.sock")


def test_scope_without_install_is_refused() -> None:
    assert hook("codex", "--scope", "project") == ExitCode.USAGE


def test_hook_without_address_uses_development_cluster_or_fails(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sidecar", "hook", "codex"]) == ExitCode.USAGE
    dev_directory(Path.cwd()).mkdir(parents=True)
    assert main(["sidecar", "hook", "codex"]) == 0
    assert f"unix:{dev_directory(Path.cwd())}/agent.sock" in capsys.readouterr().out


def uninstall(client: str, scope: str) -> int:
    return main(["sidecar", "hook", client, "--uninstall", "--scope", scope])


def snapshot(directory: Path) -> dict[Path, tuple[int, bytes]]:
    return {path: (path.lstat().st_mode, path.read_bytes() if path.is_file() else b"") for path in directory.rglob("*")}


@pytest.mark.parametrize("content", [None, "", '{ "a":1.50,\t"hooks": {} }'])
@pytest.mark.parametrize("scope", ["user", "project"])
@pytest.mark.parametrize("client", ["claude-code", "gemini-cli"])
def test_uninstall_restores_every_file_exactly(home: Path, client: str, scope: str, content: str | None) -> None:
    if content is not None:
        for name in (".claude/settings", "project/.claude/settings.local", ".gemini/trustedFolders", "dotfiles/gemini"):
            write(home / f"{name}.json", content)
        (home / ".gemini/settings.json").symlink_to(home / "dotfiles/gemini.json")
    before = snapshot(home)
    for address in ("unix:/old.sock", "unix:/new.sock"):
        assert hook(client, "--install", "--scope", scope, address=address) == 0
    for _ in range(2):
        assert uninstall(client, scope) == 0
        assert snapshot(home) == before


@pytest.mark.parametrize("event", ["BeforeTool", "AfterTool"])
def test_uninstall_keeps_later_edits_and_other_installations(home: Path, event: str) -> None:
    for scope in ("project", "user"):
        assert hook("gemini-cli", "--install", "--scope", scope) == 0
    file = home / "project/.gemini/settings.json"
    settings = json.loads(file.read_text())
    settings["hooks"].setdefault(event, []).append(OTHER)
    write(file, settings)
    trust = home / ".gemini/trustedFolders.json"
    write(trust, json.loads(trust.read_text()) | {"/other": "TRUST_FOLDER"})
    assert uninstall("gemini-cli", "project") == 0
    assert json.loads(file.read_text()) == {"hooks": {event: [OTHER]}}
    assert json.loads(trust.read_text()) == {"/other": "TRUST_FOLDER"}
    assert "acp-hook" in (home / ".gemini/settings.json").read_text()
    assert stat.S_IMODE((home / ".local/state/acp/hooks.json").stat().st_mode) == 0o600
