"""Finds the user's own safeguards, such as ignore files and hooks, so that they also apply in a sandbox.

One rule keeps a safeguard from widening the sandbox: a file that any sandbox could have written selects no other file.
`layout.plan` mounts the selected files, and reports each needed file that the sandbox does not get.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from itertools import starmap
from pathlib import Path
from typing import Final

from replication.enforcer.sandbox.planning import git
from replication.enforcer.sandbox.planning.environment import GIT_CONFIG, HOME
from replication.enforcer.sandbox.planning.paths import ResolvedPath, is_inside, is_program
from replication.enforcer.sandbox.planning.untrusted import read_text
from replication.errors import OperatorError

GIT_SECONDS: Final = 5.0
"""The time for reading git's settings. A named pipe in the project's repository can make git block."""

PRIVATE_NAME: Final = re.compile(r"^\.(?!gitignore$)|\.env\b|(^|\.)(env|logs?|jsonl|sample)$")
"""Matches the files in a hook directory that no sandbox gets: hidden files such as `.env`, logs and git's samples."""

_COPIED_SETTINGS: Final = ("user.name", "user.email", "core.excludesfile", "core.hookspath")

_REPORTED_SETTINGS: Final = re.compile(
    r"(filter|hook)\..+(?=\.)|(hooks|secrets)(?=\.)|\w+\.(gpgsign|fsckobjects)|core\.(attributesfile|autocrlf)"
)
"""The git settings that protect a repository, but are not copied. Some of them need keys, or contain secrets."""

_PATH: Final = re.compile(
    r"""(?: (?P<sourced> (?<![\w.]) (?:source|\.) \s+ ) | (?<![\w./}:~-]) )
        (?P<path> (?:~|\.\.)? / (?!dev/|proc/|tmp\b) [\w.] (?: \\.|[^\s;&|()<>`] )* )""",
    re.VERBOSE,
)
"""A path in a shell command, unless the path starts in the project or in a directory that each sandbox has."""

_SCRIPT_SUFFIXES: Final = (".sh", ".py", ".js", ".mjs", ".cjs", ".ts", ".rb", ".pl")


@dataclass
class Safeguards:
    """What the user's safeguards need in one sandbox. The `add` methods collect it.

    Attributes:
        project: The working directory.
        is_clone: Whether a clone replaces the project, so that the project's own settings are missing too.
        untrusted: The directories that a sandbox could write to, including the project.
        needed: The host's paths that the safeguards use.
        selected: The host's paths to mount read-only, each with the route that was checked.
        aliases: The path in the sandbox at which programs look for each directory of the host's settings.
        variables: The names of the environment variables that hooks use.
        files: The contents of generated files, by their paths in the sandbox.
        ignored: The paths in the project whose ignored files a clone needs.
        notes: Messages about the safeguards that do not apply.
    """

    project: Path
    is_clone: bool
    untrusted: Collection[Path]
    needed: set[Path] = field(default_factory=set)
    selected: dict[Path, ResolvedPath] = field(default_factory=dict)
    aliases: dict[Path, Path] = field(default_factory=lambda: {Path.home(): HOME})
    variables: set[str] = field(default_factory=set)
    files: dict[Path, bytes] = field(default_factory=dict)
    ignored: list[str] = field(default_factory=lambda: ["AGENTS.md"])
    notes: list[str] = field(default_factory=list)

    def read(self, path: Path) -> str:
        """Return the text of a file, which is empty if a sandboxed program could have redirected the path."""
        route = ResolvedPath.to(path)
        if route.is_steered_from(self.untrusted) and not is_inside(route.target, [self.project]):
            self.add(path, may_be_secret=True)
            return ""
        return read_text(route.target)

    def add(
        self, path: Path, source: Path | None = None, *, may_be_secret: bool = False, route: ResolvedPath | None = None
    ) -> None:
        """Record that a safeguard needs a path, if that path exists.

        Args:
            path: The absolute path on the host.
            source: The file that names the path, or None for a path that the launcher knows by itself.
            may_be_secret: Whether only the user may open the path, with `--read`.
            route: The route that the caller has checked. A later change of a link then has no effect.
        """
        if os.path.exists(path):  # noqa: PTH110  # Unlike `Path.exists`, it accepts any text.
            self.needed.add(path)
            if not may_be_secret and not (source and ResolvedPath.to(source).enters(self.untrusted)):
                self.selected[path] = route or ResolvedPath.to(path)

    def add_hooks(self, directory: Path, source: Path | None = None) -> None:
        """Add a directory of hooks, without its private files."""
        for name in glob.glob("*", root_dir=directory):  # noqa: PTH207  # Unlike `Path.glob`, it ignores all errors.
            if not PRIVATE_NAME.search(name):
                self.add(directory / name, source)

    def add_command(self, command: str, source: Path) -> None:
        """Add the programs and scripts that a shell command names. Any other file could hold credentials."""
        self.variables.update(re.findall(r"\$\{?(\w+)", command))
        text = re.sub(r"\$HOME\b|\$\{HOME\}", "~", command)
        # Quotes can enclose either one path with spaces, or another command.
        as_paths = re.sub(r"""(["'])(.*?)\1""", lambda quoted: quoted[2].replace(" ", r"\ "), text)
        for match in _PATH.finditer(re.sub("[\"']", "", f"{text}; {as_paths}")):
            path = git.locate(re.sub(r"[\\\0]", "", match["path"]), self.project)
            is_code = path.suffix in _SCRIPT_SUFFIXES or is_program(path)
            self.add(path, source, may_be_secret=bool(match["sourced"]) or not is_code)

    def add_git(self) -> None:
        """Add the user's git identity, ignore file and hooks. Git's other settings can hold tokens."""
        settings = self._git_settings()
        copied = {"core.excludesfile": str(git.user_directory() / "ignore")}
        missing = set()
        for name, (scope, source, value) in settings.items():
            # With `required`, git fails instead of committing what the filter would have encrypted or removed.
            if name in _COPIED_SETTINGS or (re.fullmatch(r"filter\..*\.required", name) and not self.is_clone):
                copied[name] = value
            if (reported := _REPORTED_SETTINGS.match(name)) and value != "false":
                if scope == "system" or (scope in ("local", "worktree") and not self.is_clone):
                    self.add_command(value, source)
                else:
                    missing.add(reported[0])
        if missing:
            self.notes.append(f"these git settings do not apply in the sandbox: {', '.join(sorted(missing))}")
        for name, add in ("core.excludesfile", self.add), ("core.hookspath", self.add_hooks):
            if value := copied.get(name, ""):
                add(git.locate(value, self.project), settings[name][1] if name in settings else None)
                self.ignored.append(value)
        for directory in git.repositories_at(self.project):  # The hooks can be links that leave the project.
            self.add_hooks(git.common_directory(directory) / "hooks", self.project)
        lines = ["[include]\npath = /etc/gitconfig\n", *starmap(git.setting_text, copied.items())]
        self.files[GIT_CONFIG] = os.fsencode("".join(lines))

    def aliases_of(self, path: Path) -> list[Path]:
        """Return where a program looks for a path that it knows as `~/...`."""
        bases = [base for base in self.aliases if base in path.parents and ".." not in path.parts]
        return [self.aliases[base] / path.relative_to(base) for base in bases]

    def describe_missing(self, visible: Collection[Path], variables: Collection[str]) -> Iterator[str]:
        """Yield a message for each safeguard that cannot apply in a sandbox with these paths and variables."""
        yield from self.notes
        for path in sorted({ResolvedPath.to(path).target for path in self.needed}):
            if not is_inside(path, visible):
                yield (
                    f"the sandbox lacks {path}, which a hook, an import or a git setting names. "
                    "If you trust that setting, add the directory with --read"
                )
        for name in sorted(self.variables & os.environ.keys() - {*variables, "PWD"}):
            yield f"a hook needs the variable {name}. If you wrote that hook yourself, add --env {name}"

    def _git_settings(self) -> dict[str, tuple[str, Path, str]]:
        """Return the scope, source and value of each setting. A global one that repeats the system's is skipped."""
        query = ("config", "--list", "--null", "--show-scope", "--show-origin")
        try:
            output = git.run(self.project, self.untrusted, *query, seconds=GIT_SECONDS)
        except OperatorError as error:
            self.notes.append(f"your git settings do not apply in the sandbox: {error}")
            return {}
        settings: dict[str, tuple[str, Path, str]] = {}
        for scope, file, name, rest in re.findall(r"\b(\w+)\0file:([^\0]*)\0([^\0\n]*)(\n[^\0]*)?\0", output):
            value = rest[1:] if rest else "true"
            # The project can include any file, so the project counts as the source of everything in its scope.
            source = self.project / (file if scope in ("system", "global") else "")
            if scope != "global" or name not in settings or settings[name][2] != value:
                settings[name] = scope, source, value
        return settings
