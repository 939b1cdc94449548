"""The hook configuration of each coding agent, and its merge into an existing settings file."""

from __future__ import annotations

import json
import shlex
import stat
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, Literal

from replication._util.codec import unique_keys
from replication._util.files import atomic_write, read_file
from replication.enforcer.hooks import hook_client
from replication.errors import OperatorError

ClientName = Literal["claude-code", "codex", "gemini-cli"]

EVENTS: Final[dict[ClientName, str]] = {"claude-code": "PreToolUse", "codex": "PreToolUse", "gemini-cli": "BeforeTool"}
"""The name of each client's pre-tool event."""

HOOK_NAME: Final = "acp-hook"
"""The word that identifies the hook in a settings file."""

WRAPPER: Final = (
    f'"$@" >&2; [ $? = {hook_client.PERMITTED_EXIT_CODE} ] || '
    '{ echo "Agent Consensus did not permit this call, so it did not run." >&2; exit 2; }'
)
"""The shell script around the hook client.

All three clients block a call if the hook exits with code 2 and writes plain text to stderr. The script does that for
every outcome but one, so a missing, empty or killed program blocks the call. It has no named variables, because Gemini
CLI substitutes those from the environment.
"""

CODEX_FEATURES: Final = {"hooks": True, "unified_exec_tty": False}
"""The required feature flags of Codex. With a TTY, the model can type into a running shell, and no hook fires."""

MAX_SETTINGS_BYTES: Final = 16 << 20

_TIMEOUT_SECONDS: Final = 30 * hook_client.DEADLINE_SECONDS
"""The coding agent's time limit for a hook. The hook's own deadline must come first, because it blocks the call."""
_GEMINI_TIMEOUT_MS: Final = 2**31 - 1
"""The longest timer of Node.js, about 25 days. Gemini CLI runs the tool when a hook times out."""


def hook_command(
    client: ClientName, address: str, token_file: Path | None, *, interpreter: str = "", script: str = ""
) -> str:
    """Return the shell command of the hook. It contains the path of the token file, never the token.

    `interpreter` and `script` default to the paths in this installation.
    """
    program = [interpreter or sys.executable, "-I", "-S", script or hook_client.__file__]
    arguments = [client, address, *([str(token_file)] if token_file else [])]
    return shlex.join(["/bin/sh", "-c", WRAPPER, HOOK_NAME, *program, *arguments])


def hook_group(client: ClientName, command: str) -> dict[str, Any]:
    """Return the entry that runs `command` before every tool."""
    handler = {"type": "command", "command": command}
    if client == "gemini-cli":
        # With `sequential`, the hook receives the arguments as earlier hooks have rewritten them.
        return {"sequential": True, "hooks": [{"name": HOOK_NAME, **handler, "timeout": _GEMINI_TIMEOUT_MS}]}
    return {"hooks": [{**handler, "timeout": _TIMEOUT_SECONDS, "onFailure": "block"}]}


def configuration(client: ClientName, command: str) -> dict[str, Any]:
    """Return the complete settings that activate the hook."""
    hooks = {"hooks": {EVENTS[client]: [hook_group(client, command)]}}
    if client == "codex":
        return {"features": CODEX_FEATURES, **hooks}
    if client == "gemini-cli":
        return {"hooksConfig": {"enabled": True}, **hooks}
    return {"disableAllHooks": False, **hooks}


def configuration_lines(client: ClientName, command: str) -> list[str]:
    """Return `configuration` in the client's file format: TOML for Codex, and JSON for the others."""
    if client != "codex":
        return json.dumps(configuration(client, command), indent=2).splitlines()
    (handler,) = hook_group(client, command)["hooks"]
    tables = {"[features]": CODEX_FEATURES, "[[hooks.PreToolUse]]": {}, "[[hooks.PreToolUse.hooks]]": handler}
    lines = []
    for header, table in tables.items():
        lines += ["", header, *(f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in table.items())]
    return lines[1:]


def is_own_hook(handler: dict[str, Any]) -> bool:
    """Return whether a handler in a settings file was written by `acp sidecar hook`."""
    command = str(handler.get("command"))
    return command.startswith("/bin/sh -c ") and f"' {HOOK_NAME} " in command


def read_settings(path: Path) -> bytes | None:
    """Return the content of a file, or None if the file does not exist."""
    return read_file(path, MAX_SETTINGS_BYTES) if path.exists() else None


def write_settings(path: Path, content: bytes | None) -> None:
    """Replace a file, or delete it if `content` is None. Links and permissions are kept, and a new file is private."""
    target = path.resolve()
    try:
        if content is None:
            target.unlink(missing_ok=True)
            return
        target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        mode = stat.S_IMODE(target.stat().st_mode) if target.exists() else 0o600
        with atomic_write(target, private=True) as file:
            file.write(content)
        target.chmod(mode)
    except OSError as error:
        raise OperatorError(f"{target} could not be written: {error.strerror}. Check its directory.") from error


class SettingsFile:
    """A JSON settings file of a coding agent. A missing or empty file has no settings.

    Raises:
        OperatorError: The file is unreadable, or rewriting it would lose content.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        raw = read_settings(path) or b""
        try:
            self.values: dict[str, Any] = json.loads(raw.strip() or b"{}", object_pairs_hook=unique_keys)
            self._original = self._encode()
        except (ValueError, RecursionError) as error:
            raise self._malformed(f"it is not plain JSON ({error})") from None
        if not isinstance(self.values, dict):
            raise self._malformed("it does not contain a JSON object")

    def handlers(self, event: str) -> Iterator[dict[str, Any]]:
        """Yield the handlers of an event."""
        for group in self._groups(event):
            yield from group["hooks"]

    def merge(self, event: str, new_group: dict[str, Any]) -> None:
        """Add the hook, or replace an earlier installation of it.

        Other groups keep their positions where possible, because Codex trusts a hook by its position.
        """
        groups = []
        for group in self._groups(event):
            others = [handler for handler in group["hooks"] if not is_own_hook(handler)]
            if others or not group["hooks"]:
                groups.append({**group, "hooks": others})
            elif new_group not in groups:
                groups.append(new_group)
        if new_group not in groups:
            groups.append(new_group)
        self.values.setdefault("hooks", {})[event] = groups

    def remove(self, event: str) -> None:
        """Remove the hook, and each group that contains nothing else."""
        for group in self._groups(event):
            others = [handler for handler in group["hooks"] if not is_own_hook(handler)]
            if group["hooks"] and not others:
                self.values["hooks"][event].remove(group)
            group["hooks"] = others

    def set(self, keys: Sequence[str], value: object) -> None:
        """Replace an existing setting, or remove it if `value` is None."""
        table = self.values
        for key in keys[:-1]:
            table = table[key]
        if value is None:
            del table[keys[-1]]
        else:
            table[keys[-1]] = value

    def save(self) -> bool:
        """Write the file if its settings changed, and return whether they did."""
        encoded = self._encode()
        if encoded == self._original:
            return False
        write_settings(self.path, encoded)
        return True

    def _groups(self, event: str) -> list[dict[str, Any]]:
        hooks = self.values.get("hooks", {})
        groups: Any = hooks.get(event, []) if isinstance(hooks, dict) else None
        if not _is_object_list(groups) or not all(_is_object_list(group.get("hooks")) for group in groups):
            raise self._malformed(f'hooks.{event} is not a list of objects that each have a "hooks" list')
        return list(groups)

    def _encode(self) -> bytes:
        text = json.dumps(self.values, indent=2, ensure_ascii=False, allow_nan=False)
        return f"{text}\n".encode(errors="backslashreplace")  # A lone surrogate becomes its JSON escape again.

    def _malformed(self, problem: str) -> OperatorError:
        return OperatorError(
            f"{self.path} cannot be used: {problem}. "
            "Correct the file, or edit the hook by hand. Without options, this command prints its configuration."
        )


def _is_object_list(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(item, dict) for item in value)
