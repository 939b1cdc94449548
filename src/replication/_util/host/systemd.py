"""Support for systemd: the paths that our units use, and the readiness notification of sd_notify(3)."""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import Final

STATE_DIR: Final = Path("/var/lib")
"""The parent of the services' state directories, each of which has the name of its user."""

TMPFILES: Final = Path("/etc/tmpfiles.d/acp.conf")
"""A file that exists only on a host that `deploy/systemd/install.sh` has prepared."""

UNCONFINED: Final = "ACP_UNCONFINED"
"""The variable that marks a command of root which runs as a service's user, but can write more than the service."""


def notify_ready() -> None:
    """Tell systemd that this service has started, so that `systemctl start` returns. Without systemd, do nothing."""
    address = os.environ.pop("NOTIFY_SOCKET", "")
    if address.startswith("@"):
        address = f"\0{address[1:]}"
    if address:
        # An inherited variable can name a socket that this process cannot reach, for example in a container.
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.sendto(b"READY=1", address)


async def notify_unless_start_fails() -> None:
    """Call `notify_ready` after the tasks that started before this one have bound their addresses.

    Run this coroutine as the last task of a group. If another task fails at once, the group cancels the notification.
    """
    await asyncio.sleep(0.1)
    notify_ready()
