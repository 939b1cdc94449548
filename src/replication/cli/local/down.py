"""The `acp down` command, which stops a cluster on the local machine."""

from __future__ import annotations

from typing import Annotated

from replication.admin.enrollment.provision import list_process_dirs
from replication.admin.local.local_cluster import remove_stale_pid_file, running_pid, stop_pids
from replication.cli.common.discovery import require_directory
from replication.cli.common.options import DirectoryOption
from replication.cli.common.output import CommandResult, note


def down(
    directory: DirectoryOption = None,
    timeout: Annotated[float, "Time to wait for a graceful shutdown before killing the nodes."] = 10.0,
) -> CommandResult:
    """Stop all nodes of a cluster on this machine.

    The cluster's data is kept, so `acp up` can start the cluster again.

    Examples:
        acp down --dir cluster
    """
    directory = require_directory(directory)
    running = {node_dir: pid for node_dir in list_process_dirs(directory) if (pid := running_pid(node_dir)) is not None}
    stop_pids(running, seconds=timeout, report=note)
    remove_stale_pid_file(directory / "gate")
    names = [node_dir.name for node_dir in running]
    message = f"Stopped {', '.join(names)}." if names else f"No node of {directory} is running on this machine."
    return CommandResult({"stopped": names}, messages=message)
