"""Finds the directories, configuration files and hooks of a git repository.

Git itself cannot be asked: it follows whatever an earlier run wrote, and blocks on a pipe. The file formats are those
of gitrepository-layout(5) and git-config(1).
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from replication._util.patterns import atomic_repeat
from replication.sandbox.untrusted import read_text, resolve

_MAX_SETTINGS_PATHS: Final = 64
"""Ends a cycle or a flood of includes."""

_MAX_CONFIG_LINES: Final = 20_000

_QUOTED: Final = '"' + atomic_repeat(r'\\.|[^"\\]') + '"'
_SUBSECTION: Final = atomic_repeat(rf'{_QUOTED}|[^]"]')
_VALUE: Final = atomic_repeat(rf'{_QUOTED}|\\.|[^"\\#;]')
_LINE: Final = re.compile(
    rf"""\s*+ (?: \[ (?P<section>[\w-]++) {_SUBSECTION} \] )?
         \s*+ (?: (?P<key>[\w-]++) \s*+ = (?P<value> {_VALUE} ) )?""",
    re.VERBOSE,
)


def git_directories(project: Path) -> list[Path]:
    """Return the directories outside `project` that git needs, if the project is a linked worktree or a submodule.

    An earlier run may have written the project's `.git` file, so a repository counts only if it names the project in
    turn. A subdirectory of a repository gets nothing, because the history contains files from outside the project.
    """
    directory = git_directory(project)
    if directory is None or directory.is_relative_to(project):
        return []
    common = common_directory(directory)
    if not is_repository(common) or worktree_of(directory) != project:
        return []
    return [common]


def git_directory(worktree: Path) -> Path | None:
    """Return the resolved directory that `.git` in `worktree` is, or claims to stand for."""
    pointer = read_text(worktree / ".git").removeprefix("gitdir: ").rstrip("\r\n")
    return resolve(worktree / (pointer or ".git"))


def common_directory(directory: Path) -> Path:
    """Return the repository of a git directory.

    The result is derived from the directory's path. Git's `commondir` file is ignored, because a sandboxed program can
    write that file.
    """
    is_linked = directory.parent.name == "worktrees" and is_repository(directory.parent.parent)
    return directory.parent.parent if is_linked else directory


def worktree_of(directory: Path) -> Path | None:
    """Return the existing working tree that the git directory of a linked worktree or a submodule names.

    Links stay unresolved. Git records the real path, so a link on the way may be the work of an earlier run.
    """
    if common_directory(directory) != directory:
        pointer = read_text(directory / "gitdir").rstrip("\r\n")
        worktree = (directory / pointer).parent
    else:
        pointer = dict(_settings(directory / "config")).get("core.worktree", "")
        worktree = directory / pointer
    return Path(os.path.normpath(worktree)) if pointer and resolve(worktree) else None


def is_repository(directory: Path) -> bool:
    """Return whether `directory` is a repository, judging by the one file that a program cannot remove from it."""
    return "core.repositoryformatversion" in dict(_settings(directory / "config"))


def repositories_at(path: Path) -> Iterator[Path]:
    """Yield the git directories of a working tree or a bare repository. A program can make `path` look like both."""
    if directory := git_directory(path):
        yield directory
    if is_repository(path):
        yield path


def settings_paths(worktree: Path) -> list[Path]:
    """Return the configuration files and hook directories that git may use in a working tree or a bare repository.

    The paths are not resolved, and need not exist. A conditional include counts whatever its condition is.
    """
    return [path for directory in repositories_at(worktree) for path in _settings_paths(directory, worktree)]


def _settings_paths(directory: Path, worktree: Path) -> list[Path]:
    common = common_directory(directory)
    user_settings = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    hooks = [common / "hooks"]
    files = [common / "config", Path("/etc/gitconfig"), Path.home() / ".gitconfig", user_settings / "git/config"]
    files.append(directory / "config.worktree")
    for file in files:  # The list grows with each include.
        for name, value in _settings(file):
            if len(files) + len(hooks) >= _MAX_SETTINGS_PATHS:
                return files + hooks
            if name in ("include.path", "includeif.path"):
                files.append(_locate(value, file.parent))
            elif name == "core.hookspath":
                hooks.append(_locate(value, worktree))
    return files + hooks


def _locate(value: str, base: Path) -> Path:
    return Path.home() / value[2:] if value.startswith("~/") else base / value


def _settings(file: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and value of each non-empty setting. A name is `section.key` in lower case."""
    section = ""
    for line in read_text(file).replace("\\\n", "").split("\n")[:_MAX_CONFIG_LINES]:
        if "\0" not in line and (match := _LINE.match(line)):
            section = match["section"] or section
            if value := re.sub(r'\\(.)|"', r"\1", (match["value"] or "").strip()):
                yield f"{section}.{match['key']}".lower(), value
