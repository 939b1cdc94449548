"""Installs the pre-tool hook in a coding agent's settings, and removes it.

Each client skips hooks silently under some conditions. An installation either removes those conditions or fails.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal

from replication.enforcer.hooks.codex_server import TIMEOUT_SECONDS, CodexServer, codex_server
from replication.enforcer.hooks.hook_config import (
    CODEX_FEATURES,
    EVENTS,
    HOOK_NAME,
    ClientName,
    SettingsFile,
    hook_group,
    is_own_hook,
)
from replication.enforcer.hooks.hook_journal import HookJournal
from replication.errors import OperatorError

Scope = Literal["user", "project"]

_IS_MACOS: Final = sys.platform == "darwin"
CLAUDE_MANAGED_DIR = Path("/Library/Application Support/ClaudeCode" if _IS_MACOS else "/etc/claude-code")
GEMINI_SYSTEM_DIR = Path("/Library/Application Support/GeminiCli" if _IS_MACOS else "/etc/gemini-cli")


@dataclass
class Installation:
    """The outcome of `install_hook` or `uninstall_hook`.

    Attributes:
        file: The settings file that contains the hook.
        changed: Whether that file was modified.
        notes: Other settings that were changed, and warnings.
    """

    file: Path
    changed: bool = False
    notes: list[str] = field(default_factory=list)


def install_hook(client: ClientName, command: str, scope: Scope, project: Path) -> Installation:
    """Merge the hook into the settings of the user or of `project`, and make the client run it in `project`.

    Raises:
        OperatorError: A settings file is malformed, or the client would not run the hook.
    """
    installers = {"claude-code": _install_claude_code, "codex": _install_codex, "gemini-cli": _install_gemini_cli}
    return installers[client](command, scope, project, HookJournal(client, _settings_path(client, scope, project)))


def uninstall_hook(client: ClientName, scope: Scope, project: Path) -> Installation:
    """Revert what `install_hook` changed with the same arguments, and keep all later edits.

    Raises:
        OperatorError: A settings file is malformed or cannot be written.
    """
    path = _settings_path(client, scope, project)
    restored = HookJournal(client, path).undo()
    file = SettingsFile(path)
    file.remove(EVENTS[client])  # The list of hooks may have been edited, or the hook added by hand.
    notes = [f"Reverted the installation's changes in {other}." for other in restored if other != path.resolve()]
    return Installation(path, file.save() or path.resolve() in restored, notes)


def _settings_path(client: ClientName, scope: Scope, project: Path) -> Path:
    """Return the file that receives the hook."""
    if client == "claude-code":
        user = _path_from("CLAUDE_CONFIG_DIR", Path.home() / ".claude") / "settings.json"
        return user if scope == "user" else project / ".claude/settings.local.json"  # That file is not committed.
    if client == "codex":
        return (_codex_config().parent if scope == "user" else project / ".codex") / "hooks.json"
    return (_path_from("GEMINI_CLI_HOME", Path.home()) if scope == "user" else project) / ".gemini/settings.json"


def _codex_config() -> Path:
    return _path_from("CODEX_HOME", Path.home() / ".codex") / "config.toml"


def _install_claude_code(command: str, scope: Scope, project: Path, journal: HookJournal) -> Installation:
    user = SettingsFile(_settings_path("claude-code", "user", project))
    shared = SettingsFile(project / ".claude/settings.json")
    local = SettingsFile(_settings_path("claude-code", "project", project))
    managed = [CLAUDE_MANAGED_DIR / "managed-settings.json", *CLAUDE_MANAGED_DIR.glob("managed-settings.d/*.json")]
    files = [user, shared, local, *map(SettingsFile, managed)]
    for file in files:
        for key in ("disableAllHooks", "allowManagedHooksOnly"):
            if file.values.get(key):
                raise _inactive(f"{file.path} sets {key}", "Remove that setting, or use managed settings")
    target = user if scope == "user" else local
    program = shutil.which("claude")
    if program is not None and target.path.exists():
        _require_valid_for_claude_code(program, target.path, project)
    installation = _merge("claude-code", command, target, files, journal)
    if program is None:
        installation.notes.append(
            "Warning: `claude` is not on PATH, so the file was not validated. Run `claude doctor`, because Claude Code "
            "ignores a settings file that contains an invalid value."
        )
    return installation


def _require_valid_for_claude_code(program: str, path: Path, project: Path) -> None:
    """Ask Claude Code whether it accepts a settings file. It ignores the whole file if one value has a wrong type."""
    offline = {**os.environ, "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1"}
    try:
        report = subprocess.run(  # noqa: S603
            [program, "doctor"], cwd=project, env=offline, input=b"", capture_output=True, timeout=TIMEOUT_SECONDS
        ).stdout.decode(errors="replace")
    except (OSError, subprocess.TimeoutExpired) as error:
        raise OperatorError(f"`claude doctor` failed to check {path}: {error}. Check that it starts.") from error
    problems = report.partition("Invalid settings\n")[2].partition("\n\n")[0]
    if problem := re.search(f"{re.escape(str(path))}.*", problems):
        raise _inactive(f"`claude doctor` reports invalid settings: {problem[0]}", "Correct the file")


def _install_gemini_cli(command: str, scope: Scope, project: Path, journal: HookJournal) -> Installation:
    user = SettingsFile(_settings_path("gemini-cli", "user", project))
    local = SettingsFile(_settings_path("gemini-cli", "project", project))
    system = SettingsFile(_path_from("GEMINI_CLI_SYSTEM_SETTINGS_PATH", GEMINI_SYSTEM_DIR / "settings.json"))
    defaults = _path_from("GEMINI_CLI_SYSTEM_DEFAULTS_PATH", system.path.with_name("system-defaults.json"))
    files = [user, local, system, SettingsFile(defaults)]
    for file in files:
        match file.values.get("hooksConfig"):
            case {"enabled": False}:
                raise _inactive(f"{file.path} sets hooksConfig.enabled to false", "Remove that setting")
            case {"disabled": [*names]} if HOOK_NAME in names:
                raise _inactive(f"{file.path} lists {HOOK_NAME} in hooksConfig.disabled", "Remove that entry")
    trust = SettingsFile(_path_from("GEMINI_CLI_TRUSTED_FOLDERS_PATH", user.path.with_name("trustedFolders.json")))
    if scope == "project" and trust.values.setdefault(str(project), "TRUST_FOLDER") == "DO_NOT_TRUST":
        raise _inactive(f"{trust.path} marks {project} as untrusted", "Run /permissions in Gemini CLI to trust it")
    installation = _merge("gemini-cli", command, user if scope == "user" else local, files, journal)
    with journal.recording(trust.path):
        is_newly_trusted = trust.save()
    if is_newly_trusted:
        installation.notes.append(f"Marked {project} as trusted in {trust.path}, which Gemini CLI requires for hooks.")
    if scope == "user":
        installation.notes.append(
            "Warning: Gemini CLI runs no hooks in a directory that you have not trusted. Trust each project when "
            "Gemini CLI asks, or run this command there with --scope project."
        )
    return installation


def _install_codex(command: str, scope: Scope, project: Path, journal: HookJournal) -> Installation:
    file = SettingsFile(_settings_path("codex", scope, project))
    file.merge(EVENTS["codex"], hook_group("codex", command))
    with codex_server() as server:
        with journal.recording(_codex_config()):
            notes = _trust_codex_project(server, project) if scope == "project" else []
        with journal.recording(_codex_config(), is_shared=True):
            notes += _set_codex_features(server, project)
    with journal.recording(file.path):
        installation = Installation(file.path, file.save(), notes)
    # A server reads the feature flags only when it starts.
    with codex_server() as server, journal.recording(_codex_config()):
        _trust_codex_hook(server, installation, command, project)
    return installation


def _trust_codex_project(server: CodexServer, project: Path) -> list[str]:
    level = (server.read_config(project).get("projects") or {}).get(str(project), {}).get("trust_level")
    if level == "untrusted":
        raise _inactive(f"the Codex configuration marks {project} as untrusted", "Use --scope user")
    if level == "trusted":
        return []
    server.write_config("projects", {str(project): {"trust_level": "trusted"}})
    return [f"Marked {project} as trusted in config.toml, which Codex requires for project hooks."]


def _set_codex_features(server: CodexServer, project: Path) -> list[str]:
    def missing() -> dict[str, bool]:
        features = server.read_config(project).get("features") or {}
        return {name: value for name, value in CODEX_FEATURES.items() if features.get(name) != value}

    changes = missing()
    if not changes:
        return []
    server.write_config("features", changes)
    if overridden := missing():
        names = " and ".join(f"features.{name}" for name in overridden)
        raise _inactive(f"a project or system configuration overrides {names}", "Remove that setting")
    return [f"Set features.{name} = {str(value).lower()} in config.toml." for name, value in changes.items()]


def _trust_codex_hook(server: CodexServer, installation: Installation, command: str, project: Path) -> None:
    """Trust the installed hook and no other, and confirm that Codex now runs it."""
    for attempt in ("trust", "confirm"):
        hooks = server.pre_tool_hooks(project)
        own = [hook for hook in hooks if hook.get("command") == command]
        own = [hook for hook in own if Path(hook["sourcePath"]).resolve() == installation.file.resolve()]
        if any(hook["enabled"] and hook["trustStatus"] == "trusted" for hook in own):
            break
        if not own or attempt == "confirm":
            raise _inactive(
                f"Codex does not load it from {installation.file}",
                "Run /hooks in Codex to see why. An administrator may allow only managed hooks",
            )
        server.write_config("hooks.state", {own[0]["key"]: {"trusted_hash": own[0]["currentHash"], "enabled": True}})
        installation.notes.append("Marked the hook as trusted in config.toml.")
    installation.notes += _conflicts(installation.file, ((Path(hook["sourcePath"]), hook) for hook in hooks))


def _merge(
    client: ClientName, command: str, target: SettingsFile, files: list[SettingsFile], journal: HookJournal
) -> Installation:
    event = EVENTS[client]
    target.merge(event, hook_group(client, command))
    notes = _conflicts(target.path, ((file.path, handler) for file in files for handler in file.handlers(event)))
    with journal.recording(target.path):
        return Installation(target.path, target.save(), notes)


def _conflicts(target: Path, handlers: Iterable[tuple[Path, dict[str, object]]]) -> list[str]:
    """Return a warning for each file with another pre-tool hook."""
    warnings = []
    for path, handler in handlers:
        if not is_own_hook(handler):
            warnings.append(
                f"Warning: {path} has another pre-tool hook. If that hook rewrites a call, the tool can run with "
                "arguments that the voters did not see."
            )
        elif path.resolve() != target.resolve():
            warnings.append(
                f"Warning: {path} also contains this hook, so a call can need two permits and two approvals. "
                "Remove one of the two entries."
            )
    return list(dict.fromkeys(warnings))


def _path_from(variable: str, default: Path) -> Path:
    return Path(os.environ.get(variable) or default).absolute()


def _inactive(cause: str, fix: str) -> OperatorError:
    return OperatorError(f"The hook would not protect the agent, because {cause}. {fix}, then run this command again.")
