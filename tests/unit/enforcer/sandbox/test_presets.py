"""Tests of the preset for Claude Code and of its policy file. `tests/clients` runs both with the real client."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import pytest

from replication.admin.local.default_policy import SHIPPED_DIRECTORY
from replication.enforcer.sandbox import presets
from replication.enforcer.sandbox.planning.safeguards import Safeguards
from replication.enforcer.sandbox.presets import Preset, preset_for

SIDECAR = "unix:/run/acp/sidecar.sock"


@pytest.fixture(autouse=True)
def managed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(presets, "CLAUDE_MANAGED_DIR", tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path


def preset_of(*command: str) -> Preset | None:
    return preset_for(command, SIDECAR, Safeguards(Path.home() / "project", False, []))


def files() -> dict[Path, bytes]:
    preset = preset_of("/opt/bin/claude", "-p")
    assert preset is not None
    return dict(preset.files)


@pytest.mark.parametrize("command", [["codex"], ["echo", "claude"], ["claude-helper"], ["claude/run"]])
def test_preset_other_program_gets_no_key(command: list[str]) -> None:
    assert preset_of(*command) is None


@pytest.mark.parametrize("program", ["codex", "gemini"])
def test_preset_other_coding_agent_reports_its_missing_settings(program: str) -> None:
    (Path.home() / f".{program}").mkdir()
    safeguards = Safeguards(Path.home() / "project", False, [])
    preset_for([program], SIDECAR, safeguards)
    assert f"~/.{program}" in safeguards.notes[0]


def test_preset_keeps_the_managed_settings_of_the_host(managed: Path) -> None:
    (managed / "managed-settings.d").mkdir()
    installed = {managed / "managed-settings.json": b"{}", managed / "managed-settings.d/rules.json": b"{ }"}
    for path, content in installed.items():
        path.write_bytes(content)
    assert installed.items() < files().items()
    (managed / "CLAUDE.md").write_text("Company rules.")
    assert files()[managed / "CLAUDE.md"].startswith(b"Company rules.\n")


def test_preset_overrides_the_settings_that_replace_its_hook() -> None:
    both = [json.loads(content) for path, content in files().items() if path.suffix == ".json"]
    assert [(one["disableAllHooks"], one["env"]["CLAUDE_CODE_SHELL_PREFIX"]) for one in both] == [(False, "")] * 2


def test_preset_also_names_its_settings_on_the_command_line() -> None:
    preset = preset_of("claude", "--", "go")
    assert preset is not None
    path = min(path for path in preset.files if path.suffix == ".json")
    assert preset.command == ("claude", f"--settings={path}", "--", "go")


def test_shipped_files_differ_for_claude_only_in_its_hosts() -> None:
    shipped = {path.stem: tomllib.loads(path.read_text()) for path in SHIPPED_DIRECTORY.glob("*.toml")}
    assert [name for name, file in shipped.items() if "hosts" in file] == ["claude"]
    hooked, sandboxed = shipped["coding-agents"], shipped["claude"]
    # The other clients name their tools in lowercase.
    tools = {name: table for name, table in hooked["tools"].items() if not name.islower()}
    assert sandboxed == hooked | {"agents": ["claude"], "hosts": sandboxed["hosts"], "tools": tools}


def test_shipped_file_for_claude_lists_only_the_model_and_the_login() -> None:
    shipped = tomllib.loads((SHIPPED_DIRECTORY / "claude.toml").read_text())
    assert shipped["hosts"] == ["api.anthropic.com:443", "platform.claude.com:443"]
