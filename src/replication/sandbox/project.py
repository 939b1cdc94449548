"""Selects the paths in the writable directories that stay read-only: git's hooks and configuration, and agent settings.

Programs outside the sandbox run these files without asking. Mounts cannot cover every such file, so `changes` lists
some of the others on exit.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import itertools
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from replication.errors import OperatorError
from replication.sandbox import git
from replication.sandbox.paths import is_inside
from replication.sandbox.untrusted import held, read_text, resolve

RESERVED: Final = (".claude", ".codex", ".gemini", ".mcp.json", ".vscode", ".envrc")
"""The settings that a program can neither change nor create in the project.

A read-only mount needs an existing path, so a placeholder is created for each missing setting.
"""

SETTINGS: Final = (*RESERVED, ".cursor", ".idea", ".husky")
"""The settings that are read-only at the top of each writable directory."""

_PLACEHOLDER: Final = "# This directory is a placeholder. `acp run` removes it on exit.\n*\n"
"""The `.gitignore` that identifies a placeholder, and hides it from `git add`, `git clean` and `git stash`."""

_MAX_WORKTREES: Final = 100
"""Bounds the mounts that an earlier run can cause."""


@contextlib.contextmanager
def protect(project: Path, writable: Sequence[Path], state: Path) -> Iterator[set[Path]]:
    """Yield the resolved paths to mount read-only, and keep the placeholders until the project's last run ends.

    Args:
        project: The resolved project directory.
        writable: All resolved directories of the user that the program can write, including the project.
        state: The project's state directory, which no sandbox can see.

    Raises:
        OperatorError: A path cannot be protected, for example because an earlier run removed its permissions.
    """
    with (state / "placeholders.lock").open("a+b") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        try:
            yield _prepare(project, writable)
        finally:
            # Removing a placeholder would also remove the mount on it in another run's sandbox.
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                for name in RESERVED:
                    _remove_placeholder(project / name)


def _prepare(project: Path, writable: Sequence[Path]) -> set[Path]:
    try:
        for name in RESERVED:
            if _create_directory(project / name):
                with _held_exactly(project / name) as placeholder, (placeholder / ".gitignore").open("x") as file:
                    file.write(_PLACEHOLDER)
        targets = {_target(path, writable) for root in writable for path in _candidates(root, writable)}
    except OSError as error:
        raise OperatorError(
            f"The settings in {project} cannot be made read-only: {error}. An earlier run may have changed this path. "
            "Inspect it, and restore the permissions of its directories with `chmod u+rwx`."
        ) from error
    found = {path for path in targets if path is not None}
    return {path for path in found if found.isdisjoint(path.parents)}


def _candidates(root: Path, writable: Sequence[Path]) -> Iterator[Path]:
    """Yield the paths to protect for one writable directory. They may be missing, or lead anywhere."""
    yield from (root / name for name in SETTINGS)
    if (root / ".git").is_file():
        yield root / ".git"
    for worktree in (root, *root.parents):  # An enclosing repository may keep its hooks here.
        yield from git.settings_paths(worktree)
    for repository in git.repositories_at(root):
        if is_inside(repository, writable) and git.is_repository(repository):
            _create_directory(repository / "hooks")
            yield repository / "hooks"
            yield from _worktree_paths(repository, writable)


def _worktree_paths(repository: Path, writable: Sequence[Path]) -> Iterator[Path]:
    if not (repository / "worktrees").is_dir():
        return
    for directory in itertools.islice((repository / "worktrees").iterdir(), _MAX_WORKTREES):
        worktree = git.worktree_of(directory)
        if worktree in writable:
            yield from (directory / "commondir", directory / "gitdir")
        elif worktree is not None and not is_inside(worktree, writable):
            # The worktree seems to be gone in the sandbox, so `git worktree prune` would delete its index and HEAD.
            yield directory


def _target(path: Path, writable: Sequence[Path]) -> Path | None:
    """Return what `path` leads to, if the program could write it. A mount of anything else would widen the sandbox."""
    try:
        path.stat()
    except OSError as error:
        if error.errno == errno.EACCES and is_inside(path, writable):
            raise  # The program could restore the directory's permissions, and then write the unprotected path.
    target = resolve(path)
    if target is None or target in writable or not is_inside(target, writable):
        return None
    return target if target.is_dir() or target.is_file() else None


def _create_directory(path: Path) -> bool:
    """Create a directory, unless the name is taken or the program could not create it either."""
    with _held_exactly(path.parent) as parent:
        try:
            (parent / path.name).mkdir()
        except OSError as error:
            is_foreign = error.errno == errno.EACCES and parent.stat().st_uid != os.geteuid()
            if is_foreign or error.errno in (errno.EEXIST, errno.EROFS):
                return False
            raise OSError(error.errno, error.strerror, str(path)) from error
    return True


def _remove_placeholder(path: Path) -> None:
    """Remove `path` if it is a placeholder. Files that the user has put there in the meantime stay."""
    with contextlib.suppress(OSError), _held_exactly(path) as directory:
        if read_text(directory / ".gitignore") == _PLACEHOLDER:
            (directory / ".gitignore").unlink()
            path.rmdir()


@contextlib.contextmanager
def _held_exactly(directory: Path) -> Iterator[Path]:
    """Hold a directory for writing, unless a symbolic link would redirect the write."""
    with held(directory) as link:
        if link.readlink() != directory:
            raise OSError(errno.ELOOP, "Replaced by a symbolic link", str(directory))
        yield link
