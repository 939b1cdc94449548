"""Finds the files that a voter function or a custom check declares, such as data and plugins, without running it.

A declaration is a list of patterns: the key `files` in a policy file, or `ACP_FILES` in a module. A pattern such as `*`
easily covers more than its author has in mind, and a copy goes to other hosts. No pattern therefore reaches a hidden
file, a key, a cluster's directory, or anything outside the policy's directory.
"""

from __future__ import annotations

import ast
import glob
import os
import re
from collections.abc import Callable, Iterator
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from replication.policy.errors import PolicyError
from replication.policy.file.loading import looks_like_policy_file

VARIABLE: Final = "ACP_FILES"

MAX_DECLARED_BYTES: Final = 2 * 2**20
MAX_DECLARED_FILES: Final = 200
"""The total size and number of declared files. A running node compares them with their source, and backs them up."""

_MAX_MATCHES: Final = 10_000
"""The number of paths that one pattern may match, including directories and the files that stay behind."""

PRIVATE_KEY: Final = re.compile(rb"^-----BEGIN [A-Z ]*PRIVATE KEY-----", re.MULTILINE)

_SECRET_SUFFIXES: Final = (".key", ".token", ".backup")
"""The endings of the files with secrets that `acp` writes outside a cluster's directory."""

_CLUSTER_CONTENTS: Final = ("ca", "clients", "keys", "tls", "signing.pem")


class Declaration(NamedTuple):
    """One pattern, which is relative to `directory`. `origin` is the file that has it."""

    origin: str
    directory: Path
    pattern: str

    def error(self, problem: str) -> PolicyError:
        """Return an error about the pattern. `problem` is the rest of a sentence, and the fix."""
        return PolicyError(f"{self.origin} declares {self.pattern!r:.200}, {problem}")


def declared_patterns(module: ast.Module) -> tuple[str, ...]:
    """Return the value of a module's `ACP_FILES`, or raise `ValueError` if only running the module would give it."""
    literals: dict[ast.AST, list[ast.expr]] = {}
    for statement in module.body:
        match statement:
            case ast.Assign([target], value) | ast.AnnAssign(target, _, value) if isinstance(
                value, ast.List | ast.Tuple
            ):
                literals[target] = value.elts
    patterns: list[str] = []
    for node in ast.walk(module):
        match node:
            case (
                ast.Name(name, ast.Store())
                | ast.Attribute(ast.Name(name), "append" | "extend" | "insert")
                | ast.Subscript(ast.Name(name), _, ast.Store())
            ) if name == VARIABLE:
                items = literals.get(node, [node])
                texts = [item.value for item in items if isinstance(item, ast.Constant) and isinstance(item.value, str)]
                if len(texts) < len(items):
                    raise ValueError(
                        f"{node.lineno}: {VARIABLE} is read without running the module. Assign it a list of plain "
                        f'strings at the top level, as in {VARIABLE} = ["blocked.txt", "rules/*.py"].'
                    )
                patterns += texts
    return tuple(patterns)


def declared_files(declaration: Declaration, root: Path) -> list[Path]:
    """Return the files that a declaration adds to a copy of the policy in `root`. A directory stands for its files.

    Raises:
        PolicyError: The pattern matches no file that may be copied, or it leads out of `root`.
    """
    pattern = Path(declaration.pattern)
    if pattern.is_absolute() or ".." in pattern.parts or not pattern.parts or not declaration.pattern.isprintable():
        raise declaration.error(
            f"which is not a name inside {declaration.directory}. Move the file there, or remove the declaration and "
            "open the file by its absolute path on each node."
        )
    matches = list(islice(_matches(declaration.directory, str(pattern)), _MAX_MATCHES + 1))
    if len(matches) > _MAX_MATCHES:
        raise declaration.error(f"which matches more than {_MAX_MATCHES:,} paths. Narrow the pattern.")
    is_cluster, real_path = cache(_is_cluster_directory), cache(os.path.realpath)  # Most files share their directory.
    # `Path.is_dir` can raise.
    obstacles = {file: _obstacle(file, root, is_cluster) for file in sorted(matches) if not os.path.isdir(file)}  # noqa: PTH112
    files = [file for file, obstacle in obstacles.items() if not obstacle]
    for file in files:
        is_direct = real_path(file.parent) == str(Path(real_path(root), file.parent.relative_to(root)))
        if is_direct and not os.path.islink(file) and os.path.isfile(file):  # noqa: PTH113, PTH114
            continue
        if obstacle := _link_obstacle(file, root):
            raise declaration.error(f"but {file} leads to a file that {obstacle}")
    if not obstacles:
        raise declaration.error(f"which matches no file in {declaration.directory}. Correct or remove the name.")
    if not files:
        file, obstacle = next(iter(obstacles.items()))
        raise declaration.error(f"but {file} {obstacle}")
    return files


def require_public_module(file: Path, root: Path) -> None:
    """Raise `PolicyError` if an imported module is a link to a private file. It may lead to a module anywhere."""
    if not os.path.realpath(file).lower().endswith(".py") and (obstacle := _link_obstacle(file, root)):
        raise PolicyError(f"The module {file} leads to a file that {obstacle}")


def _matches(directory: Path, pattern: str) -> Iterator[Path]:
    # Unlike `Path.glob`, this function does not search hidden directories, such as .git and .venv.
    for expression in (pattern, f"{pattern}/**") if "**" not in Path(pattern).parts[-1:] else (pattern,):
        yield from (directory / name for name in glob.iglob(expression, root_dir=directory, recursive=True))  # noqa: PTH207


def _obstacle(file: Path, root: Path, is_cluster: Callable[[Path], bool]) -> str:
    """Return the reason why a file is never copied, with the fix, or an empty string."""
    name = file.relative_to(root)
    if any(part.startswith(".") or part == "__pycache__" for part in name.parts):
        return "is hidden, and hidden files are never copied. Rename it, or pass a secret in an environment variable."
    if file.suffix.lower() in _SECRET_SUFFIXES:
        return "looks like a key, a token or a backup, which are never copied. Put it on each node that needs it."
    if any(is_cluster(root / parent) for parent in name.parents):
        return (
            "is in a cluster's directory, which has private keys. Keep the policy and its files in another directory."
        )
    if file.parent == root and looks_like_policy_file(file):
        return "would be loaded as a policy file in a node's copy. Move it to a subdirectory, such as data/."
    return ""


def _link_obstacle(file: Path, root: Path) -> str:
    """Return the reason why the file to which a path leads is never copied, or an empty string."""
    target = Path(os.path.realpath(file))
    if not os.path.isfile(target):  # noqa: PTH113  # Reading a pipe would block the node.
        return "is missing or is not a regular file. Remove it, or narrow the pattern."
    # In a Kubernetes volume, every file is a link into the hidden directory of the current version.
    for real_root in (Path(os.path.realpath(root / "..data")), Path(os.path.realpath(root))):
        if target.is_relative_to(real_root) and real_root.is_relative_to(os.path.realpath(root)):
            return _obstacle(target, real_root, _is_cluster_directory)
    return f"is outside {root}. Replace the link with the file."


def _is_cluster_directory(directory: Path) -> bool:
    """Return whether a directory is that of a cluster, an issuer, a node or an executor, even an unfinished one."""

    def has(*names: str) -> bool:
        return any(os.path.lexists(directory / name) for name in names)

    # A genesis file alone is public, and a project may keep one to verify certificates.
    return has("ca/ca.key", "keys/signing.pem") or (has("genesis.json", "invitation.json") and has(*_CLUSTER_CONTENTS))
