"""The plan of a sandbox: which files and variables the program gets.

The root directory starts empty. A read-only view of the host's root would leave every Unix socket reachable.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from replication.enforcer.sandbox.planning.environment import HOME, identity_files, variables
from replication.enforcer.sandbox.planning.git import hook_directories, worktree_pointers
from replication.enforcer.sandbox.planning.hard_links import find_shared_file
from replication.enforcer.sandbox.planning.openings import IF_SAVED, Openings, ever_writable
from replication.enforcer.sandbox.planning.paths import PYTHON, ResolvedPath, is_inside, search_path, shown
from replication.enforcer.sandbox.planning.refusals import KERNEL, PACKAGES, Protected, Refusals
from replication.enforcer.sandbox.planning.safeguards import Safeguards
from replication.enforcer.sandbox.planning.self_test import Expectations, expect
from replication.enforcer.sandbox.planning.toolchains import find_toolchains
from replication.errors import UsageError

TEMPORARY: Final = (Path("/tmp"), Path("/var/tmp"))  # noqa: S108
"""The directories that are empty at each start."""

_SYSTEM: Final = ("usr", "bin", "sbin", "lib", "lib32", "lib64")

_ETC: Final = (
    *("alternatives", "ld.so.cache", "os-release", "debian_version", "localtime", "timezone", "locale.alias"),
    *("protocols", "services", "mime.types", "terminfo", "inputrc", "fonts"),
    *("ssl/certs", "ssl/cert.pem", "ssl/openssl.cnf", "ca-certificates", "crypto-policies"),
    *("pki/ca-trust", "pki/tls/certs", "pki/tls/cert.pem", "pki/tls/openssl.cnf"),
    *("gitconfig", "python3*", "perl", "java*", "maven/m2.conf", "maven/logging", "php*", "R"),
)
"""The parts of /etc that programs need. The rest can hold the credentials of this user's services."""


@dataclass(frozen=True)
class Layout:
    """What a sandbox contains. All of the host's paths are resolved.

    Attributes:
        project: The working directory.
        openings: The accepted openings, in the form to save.
        writable: The user's directories that the program can change.
        readable: The files and directories that the program can only read.
        links: The text of each symbolic link on the way to those.
        private: The host's paths of the private home directory and of a clone, by their paths inside.
        home_links: The target of each link to a safeguard that the private home directory needs.
        files: Further read-only files by their path inside: the contents, or the host's path.
        environment: The program's variables.
        self_test: The input of `self_test.failures`.
        notes: Messages about what the program does not get, although the user may expect it.
    """

    project: Path
    openings: Openings
    writable: tuple[Path, ...]
    readable: tuple[Path, ...]
    links: Mapping[Path, Path]
    private: Mapping[Path, Path]
    home_links: Mapping[Path, Path]
    files: Mapping[Path, bytes | Path]
    environment: Mapping[str, str]
    self_test: Expectations
    notes: tuple[str, ...]


def plan(
    safeguards: Safeguards,
    openings: Openings,
    protected: Protected,
    command: Sequence[str],
    *,
    private: Mapping[Path, Path],
    repositories: Collection[Path] = (),
    files: Mapping[Path, bytes | Path] | None = None,
    environment: Mapping[str, str] | None = None,
) -> Layout:
    """Plan the sandbox of a command.

    Args:
        safeguards: The project, and what the user's safeguards need there.
        openings: The saved openings, and those of the command line with their links unresolved.
        protected: The cluster's paths.
        command: The program and its arguments.
        private: The agent's own directories by their paths inside. A clone has the path of the project.
        repositories: The project's git directories, which are writable if the project is.
        files: The launcher's own files by their path inside. The refusals do not apply to them.
        environment: The launcher's own variables.

    Raises:
        UsageError: A directory or variable is refused.
        OperatorError: The state directory is unreadable.
    """
    untrusted = ever_writable()
    project = _resolve(_as_entered(safeguards.project), untrusted)
    openings = replace(
        openings,
        read=tuple(dict.fromkeys(_resolve(project / path, [project, *untrusted]) for path in openings.read)),
        write=tuple(dict.fromkeys(_resolve(project / path, [project, *untrusted]) for path in openings.write)),
    )
    if safeguards.is_clone and is_inside(PYTHON, [project]):
        raise UsageError("The clone would replace the Python that runs acp. Install acp outside the project.")
    own = [project, *(_resolve(path, untrusted) for path in repositories)]
    replaced = own if safeguards.is_clone else []
    writable = openings.write if replaced else tuple(dict.fromkeys([*own, *openings.write]))
    untrusted += [*own, *writable]
    files = {**identity_files(), **safeguards.files, **(files or {})}
    refusals = Refusals(protected, [HOME, *TEMPORARY, *files])
    _require_allowed(project, openings, writable, replaced, refusals)

    home = refusals.homes[0].target if refusals.homes else HOME
    notes = [f"--env {name} has no effect, because it is not set" for name in openings.env if name not in os.environ]
    routes = list(_system(refusals, untrusted))
    for route in find_toolchains(_programs(command), home, untrusted):
        if reason := refusals.of_reading(route.target):
            notes.append(f"the sandbox does not get {shown(route.target)} from PATH: {reason}")
        else:
            routes.append(route)
    pointers = (pointer for path in writable for pointer in worktree_pointers(path))
    for route in (*safeguards.selected.values(), *map(ResolvedPath.to, pointers)):
        if not route.is_steered_from(untrusted) and not refusals.of_reading(route.target):
            routes.append(route)
    given = [project, *writable, *openings.read]
    readable = (*openings.read, *_outermost((route.target for route in routes), given))
    visible = [*given, *readable]
    found = {path: route for path in safeguards.needed if is_inside((route := ResolvedPath.to(path)).target, visible)}
    links = {link: text for route in (*routes, *found.values()) for link, text in route.links.items()}
    hooks = (hooks for path in writable for hooks in hook_directories(path) if is_inside(hooks.parent, writable))
    environment = variables(openings.env, environment or {}, home)
    notes += safeguards.describe_missing([*visible, *own], environment)
    return Layout(
        project=project,
        openings=openings,
        writable=writable,
        readable=(*readable, *hooks),
        links={link: text for link, text in links.items() if not is_inside(link, [*visible, *untrusted, *KERNEL])},
        private=private,
        home_links={alias: found[path].target for path in sorted(found) for alias in safeguards.aliases_of(path)},
        files=files,
        environment=environment,
        self_test=expect(
            hidden=[str(route.target) for route in refusals.secret + refusals.homes],
            read_only=[str(route.target) for route in refusals.loaded + refusals.code],
        ),
        notes=tuple(dict.fromkeys(notes)),
    )


def _as_entered(project: Path) -> Path:
    """Return the path by which the shell entered the project. An earlier run may have made a subdirectory a link."""
    entered = Path(os.environ.get("PWD", project))
    return entered if ResolvedPath.to(entered).target == project else project


def _resolve(path: Path, untrusted: Collection[Path]) -> Path:
    route = ResolvedPath.to(path)
    if not os.access(path, os.F_OK) or not route.target.is_dir():
        raise UsageError(
            f"{shown(path)} is not a directory. Correct the path. "
            f"To give the program one file, copy it into a directory. {IF_SAVED}"
        )
    if route.is_steered_from(untrusted):
        raise UsageError(
            f"{shown(path)} leads to {shown(route.target)} through a link that a sandboxed program could have made. "
            f"If you mean that directory, use its real path. {IF_SAVED}"
        )
    return route.target


def _require_allowed(
    project: Path, openings: Openings, writable: Sequence[Path], replaced: Sequence[Path], refusals: Refusals
) -> None:
    for path in (*writable, *openings.read):
        reason = refusals.of_writing(path) if path in writable else refusals.of_reading(path)
        if is_inside(path, replaced) or (path in writable and any(is_inside(one, [path]) for one in replaced)):
            reason = "--clone keeps the program out of the project and its repository. Omit the option"
        elif path in openings.read and path in writable:
            reason = "it cannot be both read-only and writable. Omit --read"
        elif path in openings.write and is_inside(path, [project]):
            reason = "--write has no effect inside the project. Omit the option"
        if reason:
            hint = f" {IF_SAVED}" if path in openings.read + openings.write else ""
            raise UsageError(f"The sandbox cannot get {shown(path)}: {reason}.{hint}")
    if shared := find_shared_file(writable, [route.target for route in refusals.loaded + refusals.code]):
        raise UsageError(
            f"The program could change {shown(shared[1])} through the hard link {shown(shared[0])}. Replace one with "
            "a copy. If uv installed them, repeat the installation with: --reinstall --link-mode copy"
        )


def _system(refusals: Refusals, untrusted: Collection[Path]) -> Iterator[ResolvedPath]:
    settings = (path for pattern in _ETC for path in Path("/etc").glob(pattern))
    for path in (*(Path("/", name) for name in _SYSTEM), *settings):
        route = ResolvedPath.to(path)
        if os.access(path, os.F_OK) and not route.is_steered_from(untrusted):
            if reason := refusals.of_reading(route.target):
                raise UsageError(f"Every sandbox needs {path}, but {reason}.")
            yield route


def _programs(command: Sequence[str]) -> Iterator[Path]:
    yield from search_path()
    if program := shutil.which(command[0]):
        yield Path(program).absolute()
    # The sandbox's first process runs on the launcher's Python.
    yield from (Path(sys.executable).parent, PYTHON, Path(os.__file__).parent, *PACKAGES)


def _outermost(paths: Iterable[Path], mounted: Sequence[Path]) -> list[Path]:
    """Return the paths that need a mount of their own."""
    outermost: list[Path] = []
    for path in sorted(set(paths)):
        if not is_inside(path, [*mounted, *outermost[-1:]]):
            outermost.append(path)
    return outermost
