"""Finds the cluster or the node that a command acts on when the user has specified none."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from shlex import quote

from agent_consensus.formats.escape import printable
from replication.cli.common.host_service import NODE_USER, switch_to_service
from replication.errors import CallerError


def discover_directory() -> Path | None:
    """Return the only cluster that belongs to the working directory, if this user is known to trust it.

    A node directory is never discovered.
    """
    candidates = _nearby_clusters()
    if len(candidates) != 1:
        return None
    from replication.admin.local.known_clusters import is_known

    return candidates[0] if is_known(candidates[0]) else None


def _nearby_clusters() -> list[Path]:
    """Return the cluster of `acp dev` for the working directory, and the clusters at or directly below it."""
    from agent_consensus._discovery import find_dev_directory

    directories = [find_dev_directory(Path()), Path()]
    with suppress(OSError):
        directories += sorted(Path().iterdir())
    candidates = []
    for directory in filter(None, directories):
        with suppress(OSError):  # An unreadable directory must not hide the directories after it.
            if (directory / "genesis.json").is_file() and (directory / "clients").is_dir():
                candidates.append(directory)
    return candidates


def require_directory(directory: Path | None) -> Path:
    """Return the value of --dir, or else the cluster directory that `discover_directory` finds.

    A command that takes its trust anchor from the directory must use `suggest_directory` instead.

    Raises:
        CallerError: No directory was specified or found.
    """
    directory = directory or discover_directory()
    if directory is None:
        advice = suggest_directory() or " Specify a cluster directory with --dir DIR, or export ACP_DIR=DIR."
        raise CallerError(f"No cluster is specified.{advice}")
    return directory


def require_node_dir(node_dir: Path | None) -> Path:
    """Return the value of --node-dir. Without it, root's command starts again as the node of an installed host.

    Raises:
        CallerError: No directory was specified or found.
    """
    if node_dir is None:
        switch_to_service(NODE_USER)
        raise CallerError(
            "No node is specified. Specify its directory with --node-dir DIR, or export ACP_NODE_DIR=DIR."
        )
    return node_dir


def suggest_directory() -> str:
    """Return a sentence for an error message that names the clusters of the working directory, or an empty string.

    Commands that verify or enforce decisions never select such a cluster themselves. An agent can create a cluster in
    the working directory.
    """
    options = [f"--dir {printable(quote(str(directory)))}" for directory in _nearby_clusters()]
    if len(options) > 1:
        return f" Several clusters were found here. Select one that you trust: {' or '.join(options)}"
    return f" If you trust the cluster found here, add: {options[0]}" if options else ""
