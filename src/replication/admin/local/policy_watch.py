"""Notices that the user has finished saving a policy, so that `acp dev` can reload it.

The first half of a policy file is often a valid, laxer policy, and so is an empty file. A version therefore counts as
saved only if two consecutive readings agree, no process has a file open for writing, and no file has become empty.

The files are read at intervals, because inotify reports nothing for the Windows drives of WSL 2 or for network mounts.
"""

from __future__ import annotations

import fcntl
import signal
from pathlib import Path
from typing import Final

from replication._util.paths import open_file
from replication.admin.local.node_policy import followed_source, read_source
from replication.errors import OperatorError
from replication.policy.errors import PolicyError
from replication.policy.file.loading import is_voter_file
from replication.policy.source_files import SourceFiles
from replication.policy.source_record import read_record

POLL_SECONDS: Final = 0.4
"""The interval between two readings, and so the least time for which a version must last."""


class PolicyWatch:
    """Watches the *source* of a node's policy: the user's file or directory, of which the node runs a copy.

    If `acp policy reload` selects another source, the watch moves to that one.
    """

    def __init__(self, node_dir: Path) -> None:
        self._node_dir = node_dir
        self._previous = self._read()
        is_installed = isinstance(self._previous, SourceFiles) and not read_record(node_dir).edits(self._previous)
        self._reported = self._previous if is_installed else None

    def poll(self) -> SourceFiles | None:
        """Read the source, and return it if it is a newly saved version. Each version is reported once.

        Raises:
            PolicyError: The new version cannot be read, or has a file that became empty.
        """
        reading = self._read()
        is_settled = reading == self._previous
        self._previous = reading
        if reading is None or not is_settled or reading == self._reported:
            return None
        self._reported = reading
        if isinstance(reading, str):
            raise PolicyError(reading)
        for file in read_record(self._node_dir).edits(reading):
            content = reading.contents.get(file)
            is_data = file in reading.declared and not is_voter_file(file)  # It may have no syntax for a comment.
            if content is not None and not content.strip() and file.name != "__init__.py" and not is_data:
                raise PolicyError(f"{file} is empty. If that is intended, add a comment to the file.")
        return reading

    def _read(self) -> SourceFiles | str | None:
        """Return the policy's source files, or the error message if they cannot be read.

        Return None if a program is still writing one of the files, or if the node follows no source.
        """
        try:
            path = followed_source(self._node_dir)
            source = None if path is None else read_source(path, self._node_dir)
        except OperatorError as error:
            return str(error)
        return None if source is None or any(map(_is_open_for_writing, source.contents)) else source


def _is_open_for_writing(path: Path) -> bool:
    """Return whether the kernel refuses a read lease because of a writer. Without support for leases, return False."""
    try:
        with open_file(path) as file:
            # If a writer arrives before the file is closed, the default signal would end this process.
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
