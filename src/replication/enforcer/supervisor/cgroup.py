"""A cgroup (version 2) for one supervised program.

The kernel freezes or kills all processes of a cgroup in one step, so a fork cannot outrun it, and no signal thaws a
frozen process. Version 1 is not used, because a process in its freezer does not die until it is thawed.
"""

from __future__ import annotations

import os
import re
import secrets
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from replication.enforcer.errors import CgroupUnavailableError

ABANDONED_SECONDS: Final = 60
"""The age at which an empty cgroup of another supervisor is removed. A killed supervisor leaves its cgroup behind."""

_NAME: Final = re.compile(r"acp-agent-([0-9]+)-[0-9a-f]+")


class Cgroup:
    """A new cgroup below the cgroup of this process.

    The control files stay open, so a later change of their permissions has no effect.

    Raises:
        CgroupUnavailableError: The cgroup cannot be created, or processes cannot be moved into it.
    """

    def __init__(self) -> None:
        try:
            parent = _own_cgroup()
            _remove_abandoned(parent)
            self.path = parent / f"acp-agent-{int(time.time())}-{secrets.token_hex(8)}"
            self._create()
        except OSError as error:
            raise CgroupUnavailableError(
                f"cannot create a cgroup: {error}. Run the supervisor as root or in a systemd unit with Delegate=yes, "
                "on Linux 5.14 or later"
            ) from error

    def _create(self) -> None:
        with ExitStack() as undo:
            self.path.mkdir(0o755)
            undo.callback(self.remove)
            self._freeze = os.open(self.path / "cgroup.freeze", os.O_RDWR)
            undo.callback(os.close, self._freeze)
            self._kill = os.open(self.path / "cgroup.kill", os.O_WRONLY)
            undo.callback(os.close, self._kill)
            # Moving a process needs more permissions than creating the cgroup, so try it before the program starts.
            self.join()
            (self.path.parent / "cgroup.procs").write_text("0")
            undo.pop_all()

    def join(self) -> None:
        """Move the calling process into the cgroup."""
        (self.path / "cgroup.procs").write_text("0")

    def contains(self, pid: int) -> bool:
        """Return whether a process is in the cgroup or below it. A process that has exited counts as contained."""
        try:
            return self.path.name in _cgroup_of(str(pid)).parts
        except (FileNotFoundError, ProcessLookupError):
            return True

    def set_frozen(self, is_frozen: bool) -> None:
        """Freeze or thaw every process in the cgroup."""
        with suppress(OSError):  # A program with the supervisor's privileges can leave the cgroup and remove it.
            os.pwrite(self._freeze, b"1" if is_frozen else b"0", 0)

    def is_frozen(self) -> bool:
        """Return whether the cgroup is still set to be frozen."""
        try:
            return os.pread(self._freeze, 1, 0) == b"1"
        except OSError:
            return False

    def kill(self) -> None:
        """Send SIGKILL to every process in the cgroup, including frozen processes and those of other users."""
        with suppress(OSError):
            os.pwrite(self._kill, b"1", 0)

    def remove(self) -> None:
        """Remove the cgroup and the cgroups below it, unless they contain processes."""
        _remove(self.path)


def _cgroup_of(process: str) -> Path:
    """Return the version 2 cgroup of a process, as an absolute path within the cgroup hierarchy."""
    for line in os.fsdecode(Path("/proc", process, "cgroup").read_bytes()).split("\n"):
        if line.startswith("0::"):
            return Path(line.removeprefix("0::"))
    raise FileNotFoundError("this host does not use cgroup version 2")


def _own_cgroup() -> Path:
    """Return the directory of this process's cgroup."""
    own = _cgroup_of("self")
    for line in os.fsdecode(Path("/proc/self/mountinfo").read_bytes()).splitlines():
        mount, _, file_system = line.partition(" - ")
        if file_system.startswith("cgroup2 "):
            root, mount_point = mount.split(" ")[3:5]
            if own.is_relative_to(root):
                return Path(mount_point) / own.relative_to(root)
    raise FileNotFoundError("no cgroup2 file system is mounted")


def _remove_abandoned(parent: Path) -> None:
    for path in parent.iterdir():
        match = _NAME.fullmatch(path.name)
        if match and time.time() - int(match[1]) > ABANDONED_SECONDS and _is_empty(path):
            _remove(path)


def _is_empty(path: Path) -> bool:
    try:
        return "populated 0" in (path / "cgroup.events").read_text()
    except OSError:
        return False


def _remove(path: Path) -> None:
    with suppress(RecursionError):
        for directory, _, _ in os.walk(path, topdown=False):
            with suppress(OSError):
                Path(directory).rmdir()
