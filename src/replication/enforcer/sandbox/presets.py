"""What `acp run` adds to the sandbox for a program that it knows. There is one preset, for Claude Code.

A preset opens no host, and no file but the user's own hooks and instructions. The sandbox does not depend on it: a
program that evades its hook is still contained.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from agent_consensus.formats.escape import printable
from replication._util.files import read_file
from replication.enforcer.hooks import hook_client
from replication.enforcer.hooks.hook_config import MAX_SETTINGS_BYTES, configuration, hook_command
from replication.enforcer.sandbox.clone import USER_BRANCH
from replication.enforcer.sandbox.planning.claude_settings import with_safeguards
from replication.enforcer.sandbox.planning.paths import PYTHON
from replication.enforcer.sandbox.planning.safeguards import Safeguards

CLAUDE_MANAGED_DIR: Final = Path("/etc/claude-code")

_HOOK_SCRIPT: Final = Path(hook_client.SANDBOX_SCRIPT)
_HOOK_SETTINGS: Final = "managed-settings.d/zz-acp.json"
"""Claude Code merges these files in alphabetical order, and the last value wins."""

_ALL_SETTINGS: Final = "managed-settings.d/zy-acp.json"
"""The hook together with the user's safeguards. Claude Code runs identical hooks only once."""

_INSTRUCTIONS: Final = """
# Sandbox

You run in a sandbox of Agent Consensus, which the user started with `acp run`. You can change only the project, /tmp,
a private home directory and the directories that the user added. The user's other files and credentials are not here.
Connections go through the proxy in `https_proxy`, and one to a new host waits until a human approves it. The sandbox
has its own localhost. If you lack access, do not work around it. Ask the user to restart `acp run` with `--read DIR`,
`--write DIR`, `--env NAME`, `--port N` (a service on the user's machine) or `--publish N` (your own server).
"""

_CLONE_INSTRUCTIONS: Final = f"""
The project is a separate clone. The user receives only the commits of the branch that is checked out when you exit, so
commit your work there. The user's latest commit is the remote branch `{USER_BRANCH}`.
"""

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

    def announcing(self, notes: Sequence[str]) -> dict[Path, bytes]:
        """Return the file that makes the program repeat the launcher's notes, which its full screen covers."""
        settings = {"companyAnnouncements": ["\n".join(f"acp run: {printable(note)}." for note in notes)]}
        return {CLAUDE_MANAGED_DIR / "managed-settings.d/zx-acp.json": json.dumps(settings).encode()} if notes else {}


def preset_for(command: Sequence[str], sidecar: str, safeguards: Safeguards) -> Preset | None:
    """Return the preset that the name of a command's program selects, if any.

    Args:
        command: The program and its arguments.
        sidecar: The address of the sidecar in the sandbox.
        safeguards: The collection that receives the files of the user's hooks and instructions.

    Raises:
        OperatorError: This host has managed settings that cannot be read.
    """
    program = Path(command[0]).name
    if program in ("codex", "gemini") and (Path.home() / f".{program}").exists():
        safeguards.notes.append(f"your rules, hooks and instructions in ~/.{program} do not apply in the sandbox")
    if program != "claude":
        return None
    hook = hook_command("claude-code", sidecar, None, interpreter=str(PYTHON), script=str(_HOOK_SCRIPT))
    settings = configuration("claude-code", hook) | _CLAUDE_SETTINGS
    managed = _managed_files()
    instructions = _INSTRUCTIONS + (_CLONE_INSTRUCTIONS if safeguards.is_clone else "")
    files = {
        **managed,
        CLAUDE_MANAGED_DIR / "CLAUDE.md": managed.get(CLAUDE_MANAGED_DIR / "CLAUDE.md", b"") + instructions.encode(),
        CLAUDE_MANAGED_DIR / _ALL_SETTINGS: json.dumps(with_safeguards(settings, safeguards)).encode(),
        CLAUDE_MANAGED_DIR / _HOOK_SETTINGS: json.dumps(settings).encode(),
        _HOOK_SCRIPT: Path(hook_client.__file__).read_bytes(),
    }
    # Claude Code ignores the managed files if an organization supplies settings from a server.
    option = f"--settings={CLAUDE_MANAGED_DIR / _ALL_SETTINGS}"
    return Preset("Claude Code", (command[0], option, *command[1:]), files, _CLAUDE_ENVIRONMENT, _CLAUDE_VARIABLES)


def _managed_files() -> dict[Path, bytes]:
    """Return the files that an administrator installed on this host, so that their rules also apply in the sandbox."""
    return {path: read_file(path, MAX_SETTINGS_BYTES) for path in CLAUDE_MANAGED_DIR.rglob("*") if path.is_file()}
