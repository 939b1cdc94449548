"""What `acp run` adds to the sandbox for a program that it knows. There is one preset, for Claude Code.

A preset opens no directory and no host, and the sandbox does not depend on it: a program that evades its hook is
still contained.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from replication._util.files import read_file
from replication.sidecar import hook_client
from replication.sidecar.hook_config import MAX_SETTINGS_BYTES, configuration, hook_command

CLAUDE_MANAGED_DIR: Final = Path("/etc/claude-code")

_HOOK_SCRIPT: Final = Path("/run/acp/hook.py")
_HOOK_SETTINGS: Final = "managed-settings.d/zz-acp.json"
"""Claude Code merges these files in alphabetical order, and the last value wins."""

_CLAUDE_VARIABLES: Final = (
    "ANTHROPIC_API_KEY",
    "ANTHROPIC_AUTH_TOKEN",
    "CLAUDE_CODE_OAUTH_TOKEN",
    "ANTHROPIC_BASE_URL",  # Without it, the key of a gateway would go to the default host.
)

_CLAUDE_ENVIRONMENT: Final = {
    # Telemetry, updates and the plugin marketplace would each open a review at every start.
    "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
    "CLAUDE_CODE_DISABLE_OFFICIAL_MARKETPLACE_AUTOINSTALL": "1",
}

_CLAUDE_SETTINGS: Final = {
    "allowManagedHooksOnly": True,  # Another hook could rewrite a call after the voters have judged it.
    # The agent can write its user settings, and Claude Code would run this prefix in place of the hook.
    "env": {"CLAUDE_CODE_SHELL_PREFIX": ""},
}


@dataclass(frozen=True)
class Preset:
    """The additions for one program. Its hook stops nothing in shadow mode, so a preset needs an enforcing policy.

    Attributes:
        name: The program's name in messages.
        command: The command to run in place of the user's.
        files: The contents of read-only files, by their paths in the sandbox.
        environment: The variables to set.
        variables: The names of the user's variables to pass, if they are set.
    """

    name: str
    command: tuple[str, ...]
    files: Mapping[Path, bytes]
    environment: Mapping[str, str]
    variables: tuple[str, ...]


def preset_for(command: Sequence[str], sidecar: str) -> Preset | None:
    """Return the preset that the name of a command's program selects, if any.

    Args:
        command: The program and its arguments.
        sidecar: The address of the sidecar in the sandbox.

    Raises:
        OperatorError: This host has managed settings that cannot be read.
    """
    if Path(command[0]).name != "claude":
        return None
    # The sandbox always contains this interpreter, but not the virtual environment that links to it.
    interpreter = Path(sys.executable).resolve()
    hook = hook_command("claude-code", sidecar, None, interpreter=str(interpreter), script=str(_HOOK_SCRIPT))
    settings = configuration("claude-code", hook) | _CLAUDE_SETTINGS
    files = {
        **_managed_files(),
        CLAUDE_MANAGED_DIR / _HOOK_SETTINGS: json.dumps(settings).encode(),
        _HOOK_SCRIPT: Path(hook_client.__file__).read_bytes(),
    }
    # Claude Code ignores the managed files if an organization supplies settings from a server.
    option = f"--settings={CLAUDE_MANAGED_DIR / _HOOK_SETTINGS}"
    return Preset("Claude Code", (command[0], option, *command[1:]), files, _CLAUDE_ENVIRONMENT, _CLAUDE_VARIABLES)


def _managed_files() -> dict[Path, bytes]:
    """Return the files that an administrator installed on this host, so that their rules also apply in the sandbox."""
    return {path: read_file(path, MAX_SETTINGS_BYTES) for path in CLAUDE_MANAGED_DIR.rglob("*") if path.is_file()}
