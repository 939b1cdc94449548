"""How a command finds the service of an installed host, so that `sudo acp status` needs no option.

A command first starts as its caller. If it turns out to need a service's directory, it raises `RunAsService`, and
starts again as that service's user (see `service_user`). A command that needs no cluster stays with its caller.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from replication._util.host.systemd import STATE_DIR, TMPFILES, UNCONFINED
from replication.errors import CallerError

NODE_USER: Final = "acp"
SIDECAR_USER: Final = "acp-sidecar"

SIGNING_USERS: Final = (NODE_USER, "acp-executor")
"""The users whose directories --node-dir selects. The others have client directories, which --dir selects."""

USERS: Final = (*SIGNING_USERS, "acp-console", "acp-publish", "acp-notify", "acp-intake", SIDECAR_USER)
"""The users of the services that can call the cluster. A host's default service is the first that it runs."""

POLICY_COMMANDS: Final = ("doctor", "join", "node run", "policy reload", "policy test")
"""The commands that can load a policy's Python code as a service's user."""


class RunAsService(Exception):  # noqa: N818  # It is no error.
    """Root's command has to start again as `user`, with that service's `directory`."""

    def __init__(self, user: str, directory: Path) -> None:
        super().__init__(user, directory)
        self.user = user
        self.directory = directory


def switch_to_owner(directory: Path) -> None:
    """Raise `RunAsService` if root has named a directory of an installed service, which only its user may touch."""
    path = Path(os.path.abspath(directory))  # noqa: PTH100  # Unlike `resolve`, it follows no link of the service.
    for user in (*USERS, "acp-issuer"):
        if path.is_relative_to(STATE_DIR / user) and TMPFILES.exists() and os.geteuid() == 0:
            raise RunAsService(user, path)


def confine_command() -> None:
    """Prepare root's process for a service's user, whose directory can have the code of a compromised service.

    A command that loads policies can then write only to the services' state and to temporary files, like a unit. Any
    other command, such as a backup, may write elsewhere, and therefore refuses to load a policy's Python code.
    """
    from tempfile import gettempdir

    from typer.main import get_current_context  # type: ignore[attr-defined]

    from replication._util.host.privileges import confine

    context = get_current_context(silent=True)
    command = context.command_path.removeprefix(f"{context.find_root().command_path} ") if context else ""
    writable = [*STATE_DIR.glob("acp*"), Path(gettempdir()), *Path("/dev").glob("shm")]
    if command not in POLICY_COMMANDS or not confine(writable):
        os.environ[UNCONFINED] = "1"


def switch_to_service(*users: str) -> None:
    """Select this host's service for a command that lacks a directory. Return if none of `users` runs a service.

    Raises:
        RunAsService: The caller is root.
        CallerError: The caller is not root, or the host has several services of the same kind.
    """
    if not TMPFILES.exists():
        return
    from replication.admin.hosts.host_services import enabled_services

    for user in users:
        services = enabled_services(user)
        if len(services) > 1:
            choices = " or ".join(f"--node-dir {service.directory}" for service in services)
            raise CallerError(f"This host runs several services as {user}. Select one with {choices}.")
        if services:
            switch_to_owner(services[0].directory)
            raise CallerError(
                f"No cluster is specified. To use this host's {services[0].unit}, run the command with sudo. To use a "
                "directory of your own, specify --dir DIR."
            )
