"""The `acp sidecar hook` command, which prints, installs or removes the pre-tool hook of a coding agent."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated, Final, Literal

import typer

from agent_consensus._discovery import SOCKET_FILE, find_dev_directory
from replication._util.addresses import is_address, unix_socket_path
from replication._util.shell import shell_quote
from replication.cli.common.options import JsonOption
from replication.cli.common.output import CommandResult, print_verbatim
from replication.errors import CallerError

ClientArgument = Annotated[
    Literal["claude-code", "codex", "gemini-cli"],
    typer.Argument(help="Coding agent: claude-code, codex or gemini-cli.", metavar="CLIENT"),
]

NO_BOUNDARY_WARNING: Final = (
    "Warning: a hook alone is no security boundary. An agent that runs as your user can switch the hook off, approve "
    "its own calls and read the cluster's keys. See deploy/docs/integrations/coding-agents.md."
)


def hook(
    coding_agent: ClientArgument,
    sidecar: Annotated[
        str | None,
        "Address of the sidecar: unix:PATH or HOST:PORT. Default: ACP_SIDECAR, or that of `acp dev`.",
        "ADDRESS",
    ] = None,
    token_file: Annotated[Path | None, "Private file with the agent's token. Default: no token."] = None,
    install: Annotated[bool, "Merge the hook into the settings of the coding agent instead of printing it."] = False,
    uninstall: Annotated[bool, "Remove the hook, and revert the other changes of --install."] = False,
    scope: Annotated[
        Literal["user", "project"] | None,
        "Settings to change: the user's, or those of the project in this directory. Default: user.",
    ] = None,
    as_json: JsonOption = False,
) -> CommandResult:
    """Print, install or remove the hook that requests a permit for each tool call of a coding agent.

    The hook blocks the call unless the sidecar permits it. The installation keeps all other settings, and replaces an
    earlier installation. It also sets the feature flags and trust entries without which the coding agent would skip
    the hook, and reports each of them.

    A hook alone is no security boundary, because an agent that runs as your user can switch the hook off.

    Examples:
        acp sidecar hook claude-code --install --scope project
        acp sidecar hook claude-code --uninstall --scope project
        acp sidecar hook codex --sidecar 127.0.0.1:8090 --token-file codex.token
    """
    from replication._util.listener import is_listening
    from replication.enforcer.hooks.hook_config import configuration, configuration_lines, hook_command
    from replication.enforcer.hooks.hook_install import install_hook

    if uninstall:
        if install:
            raise CallerError("--install and --uninstall exclude each other. Omit one of them.")
        if sidecar or token_file:
            raise CallerError("--uninstall removes the hook for any sidecar. Omit --sidecar and --token-file.")
        return _uninstall(coding_agent, scope or "user")
    if scope is not None and not install:
        raise CallerError(f"--scope {scope} has no effect without --install. Add --install, or omit --scope.")
    sidecar = sidecar if sidecar is not None else _default_address()
    address = _absolute_address(sidecar)
    token_file = token_file and _checked_token_file(token_file)
    command = hook_command(coding_agent, address, token_file)
    if not install:
        advice = "A coding agent can skip a hook that you add by hand. Use --install, or managed settings."
        if not as_json:
            print_verbatim(configuration_lines(coding_agent, command))  # `show` would escape the backslashes again.
        return CommandResult(configuration(coding_agent, command), messages=(advice, NO_BOUNDARY_WARNING))
    installation = install_hook(coding_agent, command, scope or "user", Path.cwd())
    summary = "Installed the hook in" if installation.changed else "The hook is already installed in"
    next_step = f"Restart the coding agent. The hook blocks its tool calls unless the sidecar listens on {sidecar}."
    messages = [f"{summary} {installation.file}.", *installation.notes, next_step, NO_BOUNDARY_WARNING]
    if not is_listening(address):
        messages.append(
            f"Warning: nothing listens on {address} yet, so the hook blocks every tool call. Check the address, or "
            f"start `acp dev` or `acp sidecar --listen {shell_quote(address)} --agent {coding_agent}`."
        )
    return CommandResult(installation, messages=messages)


def _uninstall(coding_agent: ClientArgument, scope: Literal["user", "project"]) -> CommandResult:
    from replication.enforcer.hooks.hook_install import uninstall_hook

    removal = uninstall_hook(coding_agent, scope, Path.cwd())
    summary = f"Removed the hook from {removal.file}. Restart the coding agent."
    if not removal.changed:
        summary = f"The hook is not installed in {removal.file}. Use the --scope and the directory of the installation."
    return CommandResult(removal, messages=[summary, *removal.notes])


def _default_address() -> str:
    if address := os.environ.get("ACP_SIDECAR"):
        return address
    if directory := find_dev_directory(Path.cwd()):
        return f"unix:{directory / SOCKET_FILE}"
    raise CallerError("No sidecar was found. Run `acp dev` in this project, or pass --sidecar ADDRESS.")


def _absolute_address(address: str) -> str:
    path = address.removeprefix("unix:")
    if path == address and is_address(address):
        return address
    if path in (address, ""):
        raise CallerError(f"--sidecar {address!r:.200} is not a valid address. Use unix:PATH or HOST:PORT.")
    absolute = Path(unix_socket_path(address)).absolute()
    if sys.platform != "linux" and len(bytes(absolute)) > 103:  # the limit of macOS
        raise CallerError(f"The socket path {absolute} is longer than 103 bytes. Use a shorter path for the sidecar.")
    return f"unix:{absolute}"


def _checked_token_file(path: Path) -> Path:
    from replication._util.errors import KeyFileError
    from replication._util.files import MAX_PEM_BYTES, read_file
    from replication.enforcer.sidecar.tokens import TOKEN_PREFIX

    token = read_file(path, MAX_PEM_BYTES, KeyFileError).strip()
    if path.stat().st_mode & 0o077:
        raise KeyFileError(f"Other users can access the token in {path}. Run: chmod 600 {shell_quote(path)}")
    if not token.startswith(TOKEN_PREFIX.encode()) or not token.removeprefix(TOKEN_PREFIX.encode()).isalnum():
        raise KeyFileError(f"{path} does not contain a token. Write the output of `acp sidecar token AGENT` to it.")
    return path.absolute()
