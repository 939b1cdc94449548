"""Paths, together with the directories and symbolic links on the way to them."""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from agent_consensus.formats.escape import printable

PYTHON: Final = Path(sys.executable).resolve()
"""The interpreter that every sandbox contains. A sandbox can lack the virtual environment that links to it."""

_MAX_STEPS: Final = 4096


@dataclass(frozen=True)
class ResolvedPath:
    """The result of resolving a path once, so that a check and a mount cannot see different links.

    Attributes:
        steps: Each directory and link that was visited. The last step is the target.
        links: The text of each step that is a symbolic link.
    """

    steps: tuple[Path, ...]
    links: Mapping[Path, Path]

    @classmethod
    def to(cls, path: Path) -> ResolvedPath:
        """Resolve a path, which need not exist. A loop of links ends at an arbitrary step."""
        current = Path("/")
        steps = [current]
        links = {}
        remaining = str(path.absolute()).split("/")
        while remaining and len(steps) < _MAX_STEPS:
            name = remaining.pop(0)
            current = current.parent if name == ".." else current / name
            steps.append(current)
            with suppress(OSError):  # Most steps are not links.
                links[current] = text = current.readlink()
                remaining[:0] = str(text).split("/")
                current = Path("/") if text.is_absolute() else current.parent
        return cls(tuple(steps), links)

    @property
    def target(self) -> Path:
        """The resolved path."""
        return self.steps[-1]

    def enters(self, directories: Collection[Path]) -> bool:
        """Return whether a program that could write to `directories` may have chosen the target or its contents."""
        return any(is_inside(step, directories) for step in self.steps)

    def is_steered_from(self, directories: Collection[Path]) -> bool:
        """Return whether a program that could write to `directories` may have chosen the target."""
        return any(is_inside(link.parent, directories) for link in self.links)


def is_inside(path: Path, directories: Iterable[Path]) -> bool:
    """Return whether a resolved path is one of `directories`, or lies below one."""
    parts = path.parts  # Several times faster than `is_relative_to`, and each start makes thousands of comparisons.
    return any(parts[: len(directory.parts)] == directory.parts for directory in directories)


def search_path() -> list[Path]:
    """Return the absolute entries of PATH."""
    return [entry for entry in map(Path, dict.fromkeys(os.get_exec_path())) if entry.is_absolute()]


def trusted_search_path(untrusted: Collection[Path]) -> list[Path]:
    """Return the entries of PATH that do not pass through one of the `untrusted` directories, and /usr/bin."""
    return [*(entry for entry in search_path() if not ResolvedPath.to(entry).enters(untrusted)), Path("/usr/bin")]


def is_program(path: Path) -> bool:
    """Return whether a path is an executable file."""
    return os.access(path, os.X_OK) and path.is_file()


def find_trusted_program(name: str, untrusted: Collection[Path]) -> Path | None:
    """Find a program on PATH, or else in /usr/bin, without passing through one of the `untrusted` directories."""
    routes = (ResolvedPath.to(directory / name) for directory in [*search_path(), Path("/usr/bin")])
    return next((route.target for route in routes if is_program(route.target) and not route.enters(untrusted)), None)


def shown(path: Path) -> str:
    """Return a path for a message. A sandboxed program may have chosen the name."""
    return printable(str(path))
