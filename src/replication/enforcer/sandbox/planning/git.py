"""Finds the directories, configuration files and hooks of a git repository, and runs git for the launcher.

Git itself never decides which directories are writable, because it follows whatever an earlier run wrote. The file
formats are those of gitrepository-layout(5) and git-config(1).
"""

from __future__ import annotations

import glob
import os
import re
import subprocess
import tempfile
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import IO, Any, Final, cast

from replication._util.patterns import atomic_repeat
from replication.enforcer.sandbox.planning.paths import find_trusted_program, trusted_search_path
from replication.enforcer.sandbox.planning.untrusted import MAX_READ_BYTES, read_text, resolve
from replication.errors import OperatorError

_MAX_SETTINGS_PATHS: Final = 64
"""Ends a cycle or a flood of includes."""

_MAX_CONFIG_LINES: Final = 20_000

_MAX_ERROR_BYTES: Final = 500

_MAX_WORKTREES: Final = 100
"""Bounds the mounts that an earlier run can cause."""

_VARIABLES: Final = ("HOME", "XDG_CONFIG_HOME", "GIT_CONFIG_GLOBAL", "SSH_AUTH_SOCK")
"""The user's variables that git gets outside the sandbox. A partial clone may download its missing objects over SSH."""

_QUOTED: Final = '"' + atomic_repeat(r'\\.|[^"\\]') + '"'
_SUBSECTION: Final = atomic_repeat(rf'{_QUOTED}|[^]"]')
_VALUE: Final = atomic_repeat(rf'{_QUOTED}|\\.|[^"\\#;]')
_LINE: Final = re.compile(
    rf"""\s*+ (?: \[ (?P<section>[\w-]++) {_SUBSECTION} \] )?
         \s*+ (?: (?P<key>[\w-]++) \s*+ = (?P<value> {_VALUE} ) )?""",
    re.VERBOSE,
)


def run(project: Path, untrusted: Collection[Path], *arguments: str, **options: Any) -> str:
    """Run git outside the sandbox, with no program from the `untrusted` directories. See `output_of` for the rest."""
    variables = {name: os.environ[name] for name in _VARIABLES if name in os.environ}
    variables["PATH"] = os.pathsep.join(map(str, trusted_search_path(untrusted)))
    program = find_trusted_program("git", untrusted) or "/usr/bin/git"
    return output_of([str(program), "-C", str(project), *arguments], env=variables, **options)


def output_of(command: Sequence[str], seconds: float = 0, **options: Any) -> str:
    """Run a command whose output may be hostile, and return the start of its standard output.

    Args:
        command: The program and its arguments.
        seconds: The time after which the command is killed, even if the launcher has died. Zero means no limit.
        options: The options of `subprocess.Popen`.

    Raises:
        OperatorError: The command failed. The message is the start of its standard error.
    """
    with tempfile.TemporaryFile() as errors:
        with subprocess.Popen(  # noqa: S603
            ["/usr/bin/timeout", "--foreground", "--signal=KILL", str(seconds), *command],
            cwd="/",  # A version manager's wrapper would let the project choose the program.
            stdout=subprocess.PIPE,
            stderr=errors,
            **{"stdin": subprocess.DEVNULL, **options},
        ) as process:
            output = os.fsdecode(cast(IO[bytes], process.stdout).read(MAX_READ_BYTES))
        if process.returncode:
            message = " ".join(os.fsdecode(os.pread(errors.fileno(), _MAX_ERROR_BYTES, 0)).split())
            raise OperatorError(message.rstrip(".") or "git failed, or did not finish in time")
    return output.removesuffix("\n")


def hook_directories(worktree: Path) -> list[Path]:
    """Return `.git/hooks`, unless it is a link. A link usually leads to tracked files, which git must update."""
    directories = (common_directory(directory) / "hooks" for directory in repositories_at(worktree))
    return [path for path in directories if resolve(path) == path and path.is_dir()]


def worktree_pointers(worktree: Path) -> Iterator[Path]:
    """Yield the `.git` file of each linked worktree of a repository.

    If a sandbox lacked that file, `git worktree prune` would delete the worktree's index and HEAD.
    """
    for linked in (common_directory(directory) / "worktrees" for directory in repositories_at(worktree)):
        for name in glob.glob("*", root_dir=linked)[:_MAX_WORKTREES]:  # noqa: PTH207  # It ignores all errors.
            if (other := worktree_of(linked / name)) and git_directory(other) == linked / name:
                yield other / ".git"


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
    """Return whether `directory` is a repository, judging by its configuration file."""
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
    hooks = [common / "hooks"]
    files = [common / "config", Path("/etc/gitconfig"), Path.home() / ".gitconfig", user_directory() / "config"]
    files.append(directory / "config.worktree")
    for file in files:  # The list grows with each include.
        for name, value in _settings(file):
            if len(files) + len(hooks) >= _MAX_SETTINGS_PATHS:
                return files + hooks
            if name in ("include.path", "includeif.path"):
                files.append(locate(value, file.parent))
            elif name == "core.hookspath":
                hooks.append(locate(value, worktree))
    return files + hooks


def user_directory() -> Path:
    """Return the directory with the user's default ignore file."""
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config", "git")


def setting_text(name: str, value: str) -> str:
    """Return the lines of a configuration file that set `section.key` or `section.subsection.key`."""
    name, value = (re.sub(r'["\\]', r"\\\g<0>", text).replace("\n", r"\n") for text in (name, value))
    section, *subsection, key = name.split(".")
    header = f'{section} "{".".join(subsection)}"' if subsection else section
    return f'[{header}]\n{key} = "{value}"\n'


def locate(value: str, base: Path) -> Path:
    """Return the path that a setting names. It may start with `~/`, or be relative to `base`."""
    return Path.home() / value[2:] if value.startswith("~/") else base / value


def _settings(file: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and value of each non-empty setting. A name is `section.key` in lower case."""
    section = ""
    for line in read_text(file).replace("\\\n", "").split("\n")[:_MAX_CONFIG_LINES]:
        if "\0" not in line and (match := _LINE.match(line)):
            section = match["section"] or section
            if value := re.sub(r'\\(.)|"', r"\1", (match["value"] or "").strip()):
                yield f"{section}.{match['key']}".lower(), value
