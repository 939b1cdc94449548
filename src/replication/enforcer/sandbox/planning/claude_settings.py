"""Takes the user's deny rules, hooks and instructions from the settings of Claude Code, and nothing else."""

from __future__ import annotations

import copy
import json
import os
import re
from pathlib import Path
from typing import Any, Final

from replication.enforcer.hooks.hook_config import is_own_hook
from replication.enforcer.sandbox.planning.environment import HOME
from replication.enforcer.sandbox.planning.git import locate
from replication.enforcer.sandbox.planning.paths import ResolvedPath
from replication.enforcer.sandbox.planning.safeguards import Safeguards

_RULES: Final = ("rules/*.md", "rules/*/**/*.md")  # Unlike `*`, `**` follows no link to a shared directory.
_INSTRUCTIONS: Final = ("CLAUDE.md", "CLAUDE.local.md", ".claude/CLAUDE.md", *(f".claude/{rules}" for rules in _RULES))

_MAX_INSTRUCTION_FILES: Final = 200
"""Ends a flood of imports."""

_LOCAL_HOOKS: Final = ("command", "prompt", "agent")
"""The types of hook that need no server of the user. The settings of the other types can hold tokens."""

_REPORTED: Final = ("enabledPlugins", "sandbox", "autoMode", "deniedMcpServers", "disabledMcpjsonServers")
"""The settings that can hold safeguards, but are not copied."""


def with_safeguards(settings: dict[str, Any], safeguards: Safeguards) -> dict[str, Any]:
    """Return `settings` with the user's restrictions and hooks, and add the files that they need to `safeguards`."""
    project = safeguards.project
    directory = project / (os.environ.get("CLAUDE_CONFIG_DIR") or Path.home() / ".claude")
    safeguards.aliases[directory] = HOME / ".claude"
    safeguards.ignored += ["CLAUDE.md", "CLAUDE.local.md", ".claude/CLAUDE.md", ".claude/rules", ".claude/hooks"]
    safeguards.add_hooks(directory / "hooks")
    _add_instructions(directory, safeguards)
    for base, name in (
        (directory, "settings.json"),
        (project, ".claude/settings.json"),
        (project, ".claude/settings.local.json"),
    ):
        merged = copy.deepcopy(settings)
        try:
            omitted = _merge(base / name, base, merged, safeguards)
        except (ValueError, TypeError, LookupError, AttributeError, RecursionError):
            safeguards.notes.append(f"{base / name} is not valid, so its rules and hooks may not apply in the sandbox")
            continue
        if base == directory or safeguards.is_clone:  # Otherwise Claude Code reads the file itself.
            settings = merged
            safeguards.notes += [f"{part} in {base / name} is not copied to the sandbox" for part in omitted]
    return settings


def _merge(file: Path, base: Path, merged: dict[str, Any], safeguards: Safeguards) -> list[str]:
    """Add the safeguards of one file to `merged`, and return a description of each that was omitted."""
    own = json.loads(safeguards.read(file).removeprefix("\ufeff").strip() or "{}", parse_constant=str)
    omitted = [name for name in _REPORTED if own.get(name)]
    permissions = merged.setdefault("permissions", {})
    for name, value in (own.get("permissions") or {}).items():
        if name in ("deny", "ask"):
            rules = [form for rule in _valid(value, str) for form in (rule, _with_absolute_path(rule, base))]
            permissions[name] = list(dict.fromkeys([*permissions.get(name, []), *rules]))
        elif name.startswith(("block", "deny", "disable")) and value:
            permissions[name] = value
        elif name == "defaultMode" and value in ("default", "plan", "dontAsk"):
            omitted.append(name)
    for event, groups in ({} if own.get("disableAllHooks") else own.get("hooks") or {}).items():
        for group in _valid(groups, dict):
            listed = _valid(group.get("hooks"), dict)
            hooks = [hook for hook in listed if _can_copy(group, hook) and not is_own_hook(hook)]
            omitted += [f"a {event} hook of type {hook.get('type')}" for hook in listed if not _can_copy(group, hook)]
            omitted += ["env, which hooks may need,"] if hooks and own.get("env") else []
            merged["hooks"].setdefault(event, []).extend([group | {"hooks": hooks}] if hooks else [])
            for hook in hooks:
                safeguards.add_command(" ".join([str(hook.get("command")), *_valid(hook.get("args"), str)]), file)
                safeguards.notes.append("your hooks have only the sandbox's files. If one crashes, the call still runs")
    return omitted


def _can_copy(group: dict[str, Any], hook: dict[str, Any]) -> bool:
    """Return whether a hook is local and well-formed. A malformed one would make Claude Code reject the whole file."""
    texts = group.get("matcher", ""), hook.get("command" if hook.get("type") == "command" else "prompt")
    has_timeout = type(timeout := hook.get("timeout", 1)) in (int, float) and timeout > 0
    return hook.get("type") in _LOCAL_HOOKS and has_timeout and all(isinstance(text, str) for text in texts)


def _valid(entries: object, kind: type) -> list[Any]:
    """Return the entries of a list that have the right type. Claude Code skips the others too."""
    return [entry for entry in entries if isinstance(entry, kind)] if isinstance(entries, list) else []


def _with_absolute_path(rule: str, base: Path) -> str:
    """Rewrite a rule whose path starts at the home directory (`~/`) or at the `base` of its settings file (`/`)."""
    pattern = r"^(Read|Edit|Write)\((~?)/(?!/)"
    return re.sub(pattern, lambda match: f"{match[1]}(/{(Path.home() if match[2] else base).resolve()}/", rule)


def _add_instructions(directory: Path, safeguards: Safeguards) -> None:
    """Add the instructions of the user and of the project's parent directories, and the files that those import.

    A parent directory can belong to a hostile repository or to another user. Its links and imports therefore select
    only files below that directory. Whatever a link's name is, its target must be a Markdown file.
    """

    def add(path: Path, top: Path, source: Path | None = None) -> None:
        route = ResolvedPath.to(path)
        is_markdown = route.target.suffix == ".md" and os.path.isfile(route.target)  # noqa: PTH113  # It never fails.
        safeguards.add(path, source, may_be_secret=not (is_markdown and top in route.target.parents), route=route)

    project = safeguards.project
    files = [(file, Path("/")) for pattern in ("CLAUDE.md", *_RULES) for file in directory.glob(pattern)]
    files += [(file, top) for top in project.parents for pattern in _INSTRUCTIONS for file in top.glob(pattern)]
    for file, top in files:
        add(file, top)
    files += [(project / name, project) for name in _INSTRUCTIONS]
    for file, top in files:  # The list grows with each import.
        for name in re.findall(r"(?<!\S)@([^\s#\0]*\w)", safeguards.read(file)):
            path = Path(os.path.normpath(locate(name, ResolvedPath.to(file).target.parent)))
            add(path, top, file)
            if path in safeguards.selected and (path, top) not in files and len(files) < _MAX_INSTRUCTION_FILES:
                files.append((path, top))
