"""The location of the cluster that `acp dev` keeps for a project.

The cluster is in the user's state directory, and is named after the project's path. Nothing inside a project selects a
cluster, because a repository, an archive or an agent can supply any file there.
"""

from __future__ import annotations

import os
from hashlib import sha256
from pathlib import Path
from typing import Final

from agent_consensus.errors import CallerError

SOCKET_FILE: Final = "agent.sock"
"""The sidecar's socket in the directory of a local cluster."""

_DIGEST_LENGTH: Final = 16
"""The number of hex digits that name a project. The path of a Unix socket can have only about 100 bytes."""


def state_directory() -> Path:
    """Return the directory for this user's state, which may not exist yet.

    Raises:
        CallerError: The user has no home directory.
    """
    for state in (os.environ.get("XDG_STATE_HOME", ""), os.path.expanduser("~/.local/state")):  # noqa: PTH111
        if Path(state).is_absolute():  # A relative path would let the working directory supply the state.
            return Path(state, "acp")
    raise CallerError("This user has no home directory. Set XDG_STATE_HOME to an absolute path.")


def dev_directory(project: Path) -> Path:
    """Return the directory of a project's development cluster, which may not exist yet.

    Raises:
        CallerError: The user has no home directory.
    """
    return state_directory() / "dev" / project_key(project)


def project_key(project: Path) -> str:
    """Return the name under which a project's state is stored."""
    return sha256(os.fsencode(project.resolve())).hexdigest()[:_DIGEST_LENGTH]


def find_dev_directory(start: Path) -> Path | None:
    """Return the development cluster of `start` or of its nearest parent that has one, or None.

    A stopped cluster is returned too, so that its calls fail instead of going to the policy of a parent's cluster.
    """
    try:
        start = start.resolve()
        return next(filter(Path.is_dir, map(dev_directory, (start, *start.parents))), None)
    except (OSError, CallerError):
        return None
