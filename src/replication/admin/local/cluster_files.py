"""Finds the files of a cluster that a sandboxed program must not read, or must not change.

Only the nodes in the cluster's directory are known. An enforcer's directory has none.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from agent_consensus._discovery import SOCKET_FILE
from replication.admin.local.local_cluster import running_pid
from replication.api.local_socket import SOCKET_PATH
from replication.enforcer.sandbox.planning.refusals import Protected
from replication.errors import OperatorError
from replication.node.setup.config import input_files, read_config
from replication.policy.errors import PolicyError
from replication.policy.source_files import SourceFiles
from replication.policy.source_record import read_record


def node_directories(directory: Path) -> list[Path]:
    """Return the node directories in a cluster directory."""
    return sorted(config.parent for config in directory.glob("*/config.toml"))


def protected_paths(directory: Path, trusted: Iterable[Path]) -> Protected:
    """Return the protected paths of a cluster.

    Args:
        directory: The absolute path of the cluster's or the enforcer's directory.
        trusted: The genesis file and the gate directory that the launcher uses.

    Raises:
        OperatorError: A node's configuration cannot be read, so its policy is unknown.
    """
    # Keys and sockets are listed in addition to their directory, because each can be a link that leads outside it.
    secret = [directory, directory / SOCKET_FILE, *directory.glob("*/*.key")]
    loaded = [*trusted, directory / "genesis.json", *directory.glob("*/*.crt")]
    for node_dir in node_directories(directory):
        config = read_config(node_dir / "config.toml")
        secret += [node_dir, node_dir / SOCKET_PATH, node_dir / config.archive_dir, *node_dir.glob("*/*.key")]
        if (http := config.policy.http) is not None:
            secret += [node_dir / name for name in (http.token_file, http.unix_socket) if name]
        loaded += [node_dir / "config.toml", *input_files(node_dir, config), *_python_paths(node_dir)]
        if config.policy.file is not None:
            loaded += [*_policy_paths(node_dir / config.policy.file), *_source_paths(node_dir, config.policy.file)]
    return Protected(tuple(dict.fromkeys(secret)), tuple(dict.fromkeys(loaded)))


def _policy_paths(path: Path) -> Iterator[Path]:
    """Yield a policy's files. With checks, its whole directory counts, because a new package can shadow a module."""
    yield path
    try:
        files = SourceFiles.read(path)
    except PolicyError:  # An unreadable policy may have checks, so protect its whole directory.
        yield path if path.is_dir() else path.parent
        return
    yield from files.contents
    if files.has_checks:
        yield files.directory


def _source_paths(node_dir: Path, policy_file: str) -> Iterator[Path]:
    """Yield what the next reload would install, and the directory from which the last one installed modules."""
    record = read_record(node_dir)
    if (source := record.source_of(node_dir, policy_file)) is not None:
        yield from _policy_paths(source)
        if source.is_file() and any(name.endswith(".py") for name in record.copied):
            yield source.parent


def _python_paths(node_dir: Path) -> Iterator[Path]:
    """Yield the interpreter, virtual environment and PYTHONPATH of a running node, which can differ from ours."""
    if (pid := running_pid(node_dir)) is None:
        return
    process = Path(f"/proc/{pid}")
    try:
        base = (process / "cwd").readlink()
        program = os.fsdecode((process / "cmdline").read_bytes()).partition("\0")[0]
        variables = os.fsdecode((process / "environ").read_bytes()).split("\0")
    except (FileNotFoundError, ProcessLookupError):  # The node has just exited.
        return
    except PermissionError as error:
        raise OperatorError(
            f"The code that {node_dir} loads is unknown, because {error.filename} cannot be read. Run acp run as the "
            "cluster's user and in its container, or specify an enforcer's own directory with --dir."
        ) from error
    if "/" in program:
        yield base / program
        yield from (settings.parent for settings in (base / program).parent.parent.glob("pyvenv.cfg"))
    for name, _, value in (variable.partition("=") for variable in variables):
        if name == "PYTHONPATH" and value:
            yield from (base / entry for entry in value.split(os.pathsep))
