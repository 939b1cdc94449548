"""Tells a user of macOS or Windows how to run `acp dev` in a container, when a command cannot run on their system.

`main` asks `is_supported` before it imports a command. The commands that start or stop nodes or agents need Linux. The
others also run on macOS, and none runs on Windows.
"""

from __future__ import annotations

import sys
from typing import Final

from replication._util.version import VERSION

# The command is one line with only double quotes, so that bash, zsh and PowerShell all accept it. PowerShell has no
# UID, which selects the image's user. Docker Desktop lets any user write to a mounted directory of Windows.
CONTAINER_COMMAND: Final = (
    'docker run --rm -it --init --no-healthcheck --name acp-dev "--user=${UID}" '
    '-p 127.0.0.1:8090-8091:8090-8091 -v "${PWD}:/project" -w /project -v acp-dev:/state -e XDG_STATE_HOME=/state '
    f"agent-consensus:{VERSION} acp dev --listen 0.0.0.0:8090 --port 8091"
)

CONTAINER_PREFIX: Final = "docker exec -it acp-dev"

CONTAINER_ADVICE: Final = (
    "error: This command needs Linux. On macOS and Windows, run acp dev in a container.",
    "In your clone of the repository, build the image with make image, or with:",
    f"  docker build -f deploy/container/Dockerfile -t agent-consensus:{VERSION} .",
    "Then run this in your project's directory, in bash, zsh or PowerShell:",
    f"  {CONTAINER_COMMAND}",
    "Run other commands in that container, for example:",
    f"  {CONTAINER_PREFIX} acp dev --sample",
)

_NEED_LINUX: Final = (
    ".local.dev:",
    ".local.up:",
    ".local.down:",
    ".operations.node_process:run",
    ".agents.supervise:",
    "acp_harness.",
)
"""The locations of the commands that start or stop nodes or agents."""


def is_supported(location: str) -> bool:
    """Return whether this system can run the command at ``module:function``. Windows cannot even import a command."""
    return sys.platform == "linux" if location.startswith(_NEED_LINUX) else sys.platform != "win32"
