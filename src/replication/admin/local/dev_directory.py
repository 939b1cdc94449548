"""The directory of a development cluster, which `acp dev` creates and reuses.

One console votes for every voter of a development cluster, so `acp dev` must never adopt another cluster. The name in
the genesis file identifies a development cluster. That name cannot change after the cluster is created.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from replication._util.host.descriptors import DIRECTORY, opened, try_lock
from replication._util.paths import claim_directory
from replication._util.shell import shell_quote
from replication.admin.enrollment.provision import list_process_dirs
from replication.admin.local.known_clusters import is_private
from replication.admin.local.local_cluster import running_pid
from replication.errors import CallerError, OperatorError
from replication.protocol.verify.genesis_file import load_genesis

CLUSTER_NAME: Final = "acp-dev"
"""The name of every development cluster."""


def is_development(directory: Path) -> bool:
    """Return whether `acp dev` created the cluster in a directory."""
    return load_genesis(directory / "genesis.json").name == CLUSTER_NAME


@contextmanager
def claim(directory: Path) -> Iterator[None]:
    """Lock a directory for one run of `acp dev`. A missing directory is created, and is removed if it stays empty.

    Raises:
        CallerError: The directory is in use, or contains anything other than a development cluster.
        OperatorError: The directory cannot be created, or other users can access the development cluster.
    """
    is_new = not directory.exists()
    try:
        claim_directory(directory, 0o700, parents=True)
    except OSError as error:
        raise OperatorError(
            f"{directory} cannot be {'created' if is_new else 'used'}: {error.strerror}. Choose another directory "
            "with --dir, or set XDG_STATE_HOME to a writable directory."
        ) from error
    with opened(directory, DIRECTORY) as descriptor:
        if not try_lock(descriptor):
            raise CallerError(
                f"{directory} is in use, because acp dev is already running. For a new sign-in link, press Enter in "
                "its terminal. For a second cluster, specify a different --dir."
            )
        try:
            _require_usable(directory)
            yield
        finally:
            if is_new:
                with suppress(OSError):
                    directory.rmdir()


def _require_usable(directory: Path) -> None:
    if not any(directory.iterdir()):
        directory.chmod(0o700)
        return
    if not (directory / "genesis.json").is_file():
        raise CallerError(f"{directory} is not empty and is not a development cluster. Specify a different --dir.")
    if not is_development(directory):
        raise CallerError(
            f"The cluster in {directory} is not a development cluster, because acp dev did not create it. Start it "
            f"with acp up --dir {shell_quote(directory)}, or specify a different --dir or ACP_DIR."
        )
    if not is_private(directory):
        raise OperatorError(
            f"{directory} is not private to you, so it may have come from another user or from a repository. Delete "
            f"it. If you trust its contents, own it and run: chmod 700 {shell_quote(directory)}"
        )
    if any(running_pid(process_dir) is not None for process_dir in list_process_dirs(directory)):
        raise CallerError(
            f"The cluster in {directory} is running. Stop it with acp down --dir {shell_quote(directory)}, and then "
            "repeat this command."
        )
