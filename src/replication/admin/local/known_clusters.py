"""The per-user list of the cluster directories that a command may use without --dir.

A cluster directory selects credentials and a policy, and a policy can run code. A repository or an archive can supply
such a directory with any contents and modes, so the evidence of trust is kept outside the directory, as in direnv.
Each entry is a file that is named after the directory's real path and contains the digest of its genesis file.
"""

from __future__ import annotations

import hashlib
import os
import stat
from contextlib import suppress
from pathlib import Path

from agent_consensus._discovery import state_directory
from replication._util.files import read_file, write_private
from replication._util.limits import MAX_GENESIS_BYTES
from replication._util.paths import make_directory, read_bytes
from replication.errors import CallerError, OperatorError


def remember(directory: Path) -> None:
    """Record that the user created or selected the cluster in `directory`.

    If the list cannot be written, as in a container without a home directory, later commands ask for --dir.
    """
    with suppress(OSError, CallerError, OperatorError):
        entry = _entry(directory)
        make_directory(entry.parent, 0o700, parents=True)
        write_private(entry, _genesis_digest(directory))


def is_known(directory: Path) -> bool:
    """Return whether `directory` is private, is not a link, and contains the cluster that `remember` recorded there."""
    try:
        if directory.is_symlink() or not is_private(directory):
            return False
        return read_bytes(_entry(directory)) == _genesis_digest(directory)
    except (OSError, CallerError, OperatorError):
        return False


def is_private(directory: Path) -> bool:
    """Return whether `directory` belongs to this user and grants no permission to other users."""
    status = directory.stat()
    return status.st_uid == os.geteuid() and not status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)


def _entry(directory: Path) -> Path:
    name = hashlib.sha256(os.fsencode(directory.resolve())).hexdigest()
    return state_directory() / "clusters" / name


def _genesis_digest(directory: Path) -> bytes:
    return hashlib.sha256(read_file(directory / "genesis.json", MAX_GENESIS_BYTES)).hexdigest().encode()
