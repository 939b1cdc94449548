"""The files that the programs on PATH need.

An installation often keeps credentials beside its programs, as in ~/.cargo/credentials.toml and ~/miniconda3/.condarc.
The sandbox therefore gets the parts of an installation that are known to hold code, instead of its whole directory.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from replication.enforcer.sandbox.planning.paths import ResolvedPath, is_inside, is_program

_PARTS: Final = ("bin", "lib", "lib64", "libexec", "include", "share", "pyvenv.cfg")

_FURTHER_PARTS: Final = {
    "shims": ("shims", "versions", "version", "plugins", "pyenv.d"),  # pyenv and its relatives
    "conda-meta": ("ssl/cacert.pem", "ssl/cert.pem", "ssl/openssl.cnf"),
    "pkg/tool": ("pkg", "src", "go.env", "VERSION"),  # Go
    "lib/jvm.cfg": ("conf", "release"),  # Java
}
"""The parts of some kinds of installation, by a path that identifies the kind."""

_PROGRAM_DIRECTORIES: Final = ("bin", "sbin", "shims", "condabin")

_DISTRIBUTION: Final = (Path("/usr/bin"), Path("/usr/sbin"))
"""Directories with hundreds of links, which are too slow to follow at each start and rarely leave /usr."""


def find_toolchains(starts: Iterable[Path], home: Path, untrusted: Collection[Path]) -> list[ResolvedPath]:
    """Return the routes to some programs and to everything that they need.

    Args:
        starts: Programs, and directories of programs.
        home: The user's home directory, resolved.
        untrusted: The directories that a sandbox could write to. Their contents never select further files.
    """
    # The link from a project's virtual environment to its Python is untrusted, so uv's Pythons are always included.
    data = Path(os.environ.get("XDG_DATA_HOME") or home / ".local/share")
    pending = [*starts, data / "uv/python", rustup_home(home)]
    routes: dict[Path, ResolvedPath] = {}
    while pending:
        path = pending.pop()
        if path in routes or not os.access(path, os.F_OK):
            continue
        route = ResolvedPath.to(path)
        if route.is_steered_from(untrusted):
            continue
        routes[path] = route
        with suppress(OSError):  # The program could not use an unreadable installation either.
            pending.extend(_needs(route.target, home, untrusted))
    return list(routes.values())


def rustup_home(home: Path) -> Path:
    """Return the directory in which the programs of ~/.cargo/bin look for Rust."""
    return Path(os.environ.get("RUSTUP_HOME") or home / ".rustup")


def _needs(path: Path, home: Path, untrusted: Collection[Path]) -> Iterator[Path]:
    if "node_modules" in path.parts:  # A package loads its neighbors.
        yield Path(*path.parts[: path.parts.index("node_modules") + 1])
    elif path.is_file():
        if path.parent.name in _PROGRAM_DIRECTORIES:
            yield path.parent
    elif path.name in _PROGRAM_DIRECTORIES and path not in _DISTRIBUTION:
        # These are not installations: ~/.local/share holds the data of every application.
        if path.parent not in (home, ResolvedPath.to(home / ".local").target) and path.parent.name != ".local":
            yield from _parts(path.parent, untrusted)
        if not is_inside(path, untrusted):
            with os.scandir(path) as entries:
                yield from filter(is_program, (Path(entry) for entry in entries if entry.is_symlink()))


def _parts(prefix: Path, untrusted: Collection[Path]) -> Iterator[Path]:
    yield from (prefix / name for name in _PARTS)
    for marker, names in _FURTHER_PARTS.items():
        if not is_inside(prefix / marker, untrusted) and (prefix / marker).exists():
            yield from (prefix / name for name in names)
