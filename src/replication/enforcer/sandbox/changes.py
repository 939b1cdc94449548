"""Lists the files that changed during a run and that git, an editor or a build tool may run outside the sandbox.

The scan runs no program, and compares contents instead of times. What it cannot search is listed too. It knows files
by their names, so it is no substitute for a review: any source file can run later. A hostile program can
also hide a change, because the scan compares only the start and the end of a run.
"""

from __future__ import annotations

import contextlib
import enum
import fcntl
import hashlib
import itertools
import json
import os
import secrets
import stat
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from agent_consensus.formats.escape import concat, printable
from replication._util.files import write_file
from replication.enforcer.sandbox.planning import git
from replication.enforcer.sandbox.planning.paths import is_inside
from replication.enforcer.sandbox.planning.untrusted import read_text, resolve

_TOOL_NAMES: Final = frozenset({
    # Agents, editors and shells
    ".claude", ".codex", ".gemini", ".mcp.json", ".cursor", ".vscode", ".idea", ".envrc",
    "claude.md", "claude.local.md", "agents.md", "gemini.md", ".agents", ".cursorrules", ".devcontainer", ".zed",
    ".exrc", ".nvim.lua", ".dir-locals.el", ".env", "mise.toml", ".mise.toml", ".python-version", ".tool-versions",
    # Hook managers and CI
    ".gitmodules", ".gitattributes", ".githooks", ".pre-commit-config.yaml", "lefthook.yml", ".github",
    ".husky", ".gitlab-ci.yml", ".circleci", "jenkinsfile",
    # Build tools and package managers
    "makefile", "gnumakefile", "justfile", "cmakelists.txt", "dockerfile", "compose.yaml", "docker-compose.yml",
    "package.json", ".npmrc", ".yarnrc.yml", ".bin", "pyproject.toml", "setup.py", "conftest.py", "tox.ini",
    "noxfile.py", "pyvenv.cfg", "sitecustomize.py", "cargo.toml", "build.rs", ".cargo", "gemfile", "rakefile",
    "pom.xml", "build.gradle", "build.gradle.kts", "gradlew",
})  # fmt: skip
"""Names count at any depth, and in any case, because some file systems ignore case. A directory counts as a whole."""

_GIT_NAMES: Final = frozenset({"config", "config.worktree", "commondir", "hooks"})
_PACKAGE_DIRECTORIES: Final = frozenset({"node_modules", "site-packages"})

MAX_SECONDS: Final = 60
MAX_PATHS: Final = 500_000
"""Bounds the memory of a scan. Directories and compared files count, and so do the names in any one directory."""

MAX_LINES: Final = 20
_MAX_LINE_LENGTH: Final = 200


class _Rank(enum.IntEnum):
    """Why a path is listed, in the order of the list. Git precedes the other tools because editors run it unasked."""

    GIT = 0
    UNSEARCHED = 1
    TOOL = 2
    ORDINARY = 3


Snapshot = dict[str, tuple[int, str]]
"""The rank and the fingerprint of each path that could run."""


@contextlib.contextmanager
def watch(directories: Sequence[Path], state: Path, say: Callable[[str], object]) -> Iterator[None]:
    """Report the changes that happen during the `with` block. First report those of runs whose launcher was killed.

    Args:
        directories: The resolved, writable directories.
        state: The project's state directory, which no sandbox can see.
        say: Prints one line, which is already escaped.
    """
    for abandoned in state.glob("*.scan"):
        with contextlib.suppress(BlockingIOError, FileNotFoundError), abandoned.open("r+") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            roots, before = json.load(file)
            _report(changed(before, scan([*map(Path, roots)])), "since an interrupted run", abandoned, say)
    before = scan(directories)
    draft = state / f"changes-{secrets.token_hex(4)}.tmp"
    with draft.open("x") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        json.dump([[*map(str, directories)], before], file)
        file.flush()
        os.fsync(file.fileno())
        saved = draft.rename(draft.with_suffix(".scan"))
        try:
            yield
        finally:
            _report(changed(before, scan(directories)), "during this run", saved, say)


def scan(directories: Sequence[Path]) -> Snapshot:
    """Return the fingerprints of the files in the resolved `directories` that could run outside the sandbox."""
    return _Scan(directories).run()


def changed(before: Snapshot, after: Snapshot) -> list[str]:
    """Return the paths that are new, different or unsearched, with the most urgent first."""
    found = set()
    for path, (rank, fingerprint) in after.items():
        if rank == _Rank.UNSEARCHED:
            found.add((rank, f"{path} (not searched: {fingerprint})"))
        elif path not in before or before[path][1] != fingerprint:
            line = f"{path} (link)" if rank == _Rank.ORDINARY else path
            found.add((rank, line if rank == _Rank.GIT else _group(line, after)))
    ordered = sorted(found, key=lambda item: (item[0], item[1].count("/"), item[1]))
    return list(dict.fromkeys(line for _, line in ordered))


def _group(path: str, snapshot: Snapshot) -> str:
    """Return the directory of installed packages that contains `path`, so that an installation takes one line."""
    directory = ""
    for name in path.split("/")[:-1]:
        if name in _PACKAGE_DIRECTORIES or (name == "bin" and f"{directory}pyvenv.cfg" in snapshot):
            return f"{directory}{name}/"
        directory += f"{name}/"
    return path


def _report(paths: list[str], period: str, saved: Path, say: Callable[[str], object]) -> None:
    """Print the list, and only then delete the saved scan, so that the next start repeats a list that was lost."""
    here = f"{resolve(Path())}/"
    lines = [path.removeprefix(here) for path in paths]
    shown = [line for line in lines if len(line) <= _MAX_LINE_LENGTH][:MAX_LINES]
    if lines:
        say(f"acp run: these files changed {period}, and could run outside the sandbox. Read them first:")
    for line in shown:
        say(concat("  ", line))
    if len(shown) < len(lines):
        complete = saved.with_suffix(".txt")
        say(concat(f"  and {len(lines) - len(shown)} more, listed in {complete}"))
        write_file(complete, "".join(f"{printable(line)}\n" for line in lines).encode())
    saved.unlink(missing_ok=True)


class _Scan:
    """A breadth-first search, so that a flood of files cannot hide the files above it."""

    def __init__(self, roots: Sequence[Path]) -> None:
        self._roots = roots
        self._on_path = {str(resolve(Path(entry))) for entry in os.get_exec_path()}
        self._queue = deque((str(root), _Rank.ORDINARY) for root in roots)
        self._visited: dict[str, _Rank] = {}
        self._found: Snapshot = {}
        self._count = 0

    def run(self) -> Snapshot:
        deadline = time.monotonic() + MAX_SECONDS
        for worktree in {path for root in self._roots for path in (root, *root.parents)}:
            self._add_repository(worktree)
        while self._queue and self._count < MAX_PATHS and time.monotonic() < deadline:
            path, rank = self._queue.popleft()
            if path not in self._visited or rank < self._visited[path]:
                self._visited[path] = rank
                self._visit(path, rank)
        if self._queue:
            self._found |= {str(root): (_Rank.UNSEARCHED, "too many files") for root in self._roots}
        return self._found

    def _add(self, path: str, rank: _Rank) -> None:
        # Each worktree of Claude Code would list a copy of the whole project.
        if self._count < MAX_PATHS and not path.endswith("/.claude/worktrees"):
            self._count += 1 + len(path) // 256  # A long path takes the memory of several.
            self._queue.append((path, rank))

    def _add_repository(self, worktree: Path) -> None:
        for path in git.settings_paths(worktree):
            self._follow(path, _Rank.GIT)

    def _follow(self, path: Path, rank: _Rank) -> None:
        """Watch what `path` leads to, and notice when a link on the way starts to lead elsewhere."""
        target = resolve(path)
        if target is not None and is_inside(target, self._roots):
            self._add(str(target), rank)
        if target is not None and str(target) != os.path.normpath(path) and is_inside(path, self._roots):
            self._found[str(path)] = (rank, str(target))

    def _visit(self, path: str, rank: _Rank) -> None:
        try:
            status = os.lstat(path)
            if stat.S_ISDIR(status.st_mode):
                # Skip another user's inaccessible directory, such as a container's data, because the program could not
                # enter it either. The program can change the permissions of this user's directories.
                if status.st_uid == os.geteuid() or os.access(path, os.X_OK):
                    self._search(path, rank)
            elif stat.S_ISLNK(status.st_mode):
                # Every link counts: a tool that writes through it can create or overwrite a file that runs.
                self._found[path] = (rank, str(Path(path).readlink()))
                if rank != _Rank.ORDINARY:
                    self._follow(Path(path), rank)
            else:
                self._found[path] = (rank, _fingerprint(path, status))
        except FileNotFoundError:
            pass
        except OSError as error:
            self._found[path] = (_Rank.UNSEARCHED, str(error.strerror))

    def _search(self, directory: str, inherited: _Rank) -> None:
        with os.scandir(directory) as listing:
            entries = list(itertools.islice(listing, MAX_PATHS))
        if len(entries) == MAX_PATHS:
            self._found[directory] = (_Rank.UNSEARCHED, "too many files")
        names = {entry.name.lower() for entry in entries}
        if ".git" in names:
            self._add_repository(Path(directory))
        # Git accepts such a directory under any name.
        is_git = {"objects", "refs"} <= names or {"head", "commondir"} <= names
        is_on_path = directory in self._on_path
        is_watched = inherited != _Rank.ORDINARY
        for entry in entries:
            name = entry.name.lower()
            is_directory = entry.is_dir(follow_symlinks=False)
            is_tool = name in _TOOL_NAMES or name.endswith(".pth") or (name == "bin" and "pyvenv.cfg" in names)
            if (is_git and name in _GIT_NAMES) or (name == ".git" and not is_directory) or name == "git-rebase-todo":
                self._add(entry.path, _Rank.GIT)
            elif is_tool or (is_on_path and not is_directory):
                self._add(entry.path, min(inherited, _Rank.TOOL))
            elif is_directory or entry.is_symlink() or (is_watched and not name.endswith(".sample")):
                self._add(entry.path, inherited)


def _fingerprint(path: str, status: os.stat_result) -> str:
    content = os.fsencode(read_text(Path(path)))
    fingerprint = f"{status.st_mode} {hashlib.sha256(content).hexdigest()}"
    # For a large or unreadable file, add the time of the last change, which a program cannot set.
    return fingerprint if len(content) == status.st_size else f"{fingerprint} {status.st_ctime_ns}"
