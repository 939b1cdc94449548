"""The rule for every path that a sandbox gets: nothing secret is visible, and nothing that is loaded is writable."""

from __future__ import annotations

import os
import pwd
import site
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import agent_consensus
from agent_consensus._discovery import state_directory
from replication.enforcer.sandbox.planning.paths import ResolvedPath, is_inside, shown

PACKAGES: Final = (Path(__file__).parents[3], Path(agent_consensus.__file__).parent)
"""The launcher's own code. An editable installation keeps it outside `sys.path`."""

KERNEL: Final = (Path("/proc"), Path("/sys"), Path("/dev"))
_NARROWER: Final = "Choose a directory that holds only what the program needs"


@dataclass(frozen=True)
class Protected:
    """The files and directories of a cluster that a sandbox must not reach. They need not exist.

    Attributes:
        secret: What the program must not see, such as keys and voting sockets.
        loaded: What the program must not change, such as policy files and Python checks.
    """

    secret: Collection[Path] = ()
    loaded: Collection[Path] = ()


class Refusals:
    """Applies the rule to the cluster's paths, the user's home directory, and the launcher's code and state."""

    def __init__(self, protected: Protected, private: Collection[Path]) -> None:
        """Resolve the protected paths. `private` has the paths that the sandbox provides itself."""
        self.secret = [ResolvedPath.to(path) for path in (*protected.secret, state_directory())]
        self.loaded = [ResolvedPath.to(path) for path in protected.loaded]
        self.code = [ResolvedPath.to(path) for path in _launcher_code()]
        self.homes = [ResolvedPath.to(path) for path in _homes()]
        self._private = private
        self._sockets = list(_bound_sockets())

    def of_reading(self, path: Path) -> str | None:
        """Return why a resolved path must not be visible, with the fix, or None."""
        if any(is_inside(home.target, [path]) for home in self.homes):
            return f"it would expose the whole home directory. {_NARROWER}"
        for secret in self.secret:
            if is_inside(secret.target, [path]) or is_inside(path, [secret.target]):
                return (
                    f"it would expose the keys or the state in {shown(secret.target)}. "
                    "Move them, or choose another directory"
                )
        if is_inside(path, KERNEL) or any(is_inside(private, [path]) for private in self._private):
            return f"the sandbox has its own version of it. {_NARROWER}"
        for socket in self._sockets:
            if is_inside(socket, [path]):  # A read-only mount does not prevent a connection.
                return f"the socket {shown(socket)} leads out of the sandbox. Stop its service, or move the socket"
        return None

    def of_writing(self, path: Path) -> str | None:
        """Return why a resolved path must not be writable, with the fix, or None."""
        if reason := self.of_reading(path):
            return reason
        for route in self.code:
            if entry := _changeable(path, route):
                return (
                    f"the program could change {shown(entry)}, from which acp loads its own code. Install acp "
                    "outside this directory, for example with pipx. Remove the directory, and any empty entry, from "
                    "PYTHONPATH and LD_LIBRARY_PATH"
                )
        for route in self.secret + self.loaded:
            if entry := _changeable(path, route):
                return (
                    f"the program could change what the cluster loads from {shown(entry)}. Move those files to a "
                    "directory of their own, and restart the cluster with the new path"
                )
        return None


def _changeable(writable: Path, route: ResolvedPath) -> Path | None:
    """Return the last step of a route that a writable directory lets the program change, or None."""
    if is_inside(writable, [route.target]):
        return route.target
    return next((step for step in reversed(route.steps) if is_inside(step.parent, [writable])), None)


def _launcher_code() -> Iterator[Path]:
    yield from PACKAGES
    yield from map(Path, (*sys.path, sys.executable))
    yield Path(sys.prefix, "pyvenv.cfg")
    if Path(sys.argv[0]).is_file():
        yield Path(sys.argv[0])
    if site.ENABLE_USER_SITE:  # Python adds this directory to its path as soon as it exists.
        yield Path(site.getusersitepackages())
    if libraries := os.environ.get("LD_LIBRARY_PATH"):  # An empty entry stands for the working directory.
        yield from map(Path, libraries.split(":"))
    if sys.pycache_prefix:
        yield Path(sys.pycache_prefix)


def _homes() -> Iterator[Path]:
    if home := os.environ.get("HOME"):
        yield Path(home)
    with suppress(KeyError):
        yield Path(pwd.getpwuid(os.getuid()).pw_dir)


def _bound_sockets() -> Iterator[Path]:
    """Yield the Unix sockets of this network namespace that were bound by an absolute path."""
    rows = (line.split(maxsplit=7) for line in Path("/proc/net/unix").read_bytes().splitlines())
    for name in {os.fsdecode(row[-1]) for row in rows if row and row[-1].startswith(b"/")}:
        if os.access(name, os.W_OK) and Path(name).is_socket():
            yield ResolvedPath.to(Path(name)).target
