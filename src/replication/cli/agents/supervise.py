"""The `acp supervise` command, which runs a program and enforces holds on it."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from agent_consensus._discovery import find_dev_directory
from replication.admin.local.known_clusters import is_known
from replication.cli.agents.gate import GateDirectoryOption, open_gate
from replication.cli.common.discovery import suggest_directory
from replication.cli.common.main import ExitCode
from replication.cli.common.options import DirectoryOption, GenesisOption, parse_agent_name, stored_agent_name
from replication.cli.common.output import note
from replication.errors import CallerError
from replication.node.setup.log_lines import configure_logging


def supervise(
    command: Annotated[
        list[str], typer.Argument(metavar="PROGRAM", help="Program and its arguments. Put -- before them.")
    ],
    agent: Annotated[
        str | None,
        typer.Option(
            help="Name of the agent that the program runs as. Default: the program's name.",
            metavar="NAME",
            callback=parse_agent_name,
        ),
    ] = None,
    grace: Annotated[
        float,
        "Grace period when no valid status list is available. The program is suspended during this period and killed "
        "when it ends.",
    ] = 60.0,
    user: Annotated[
        str | None,
        typer.Option(
            "--user",
            metavar="USER",
            help="Name or ID of the unprivileged user that runs the program. Requires root.",
        ),
    ] = None,
    require_cgroup: Annotated[
        bool,
        typer.Option("--require-cgroup", help="Fail instead of using signals if no cgroup can be created."),
    ] = False,
    gate_dir: GateDirectoryOption = None,
    genesis: GenesisOption = None,
    directory: DirectoryOption = None,
) -> None:
    """Run a program, and end its processes when its agent is quarantined.

    This command does not isolate the program, which keeps its access to your files and to the network. Use a container
    for that. Without --user, the program runs as the supervisor's user, and can therefore disable the supervisor.

    A quarantine or termination of the agent, or of a parent agent, ends the program and every process that it has
    started. The command reads this host's copy of the status list, which `acp sidecar`, `acp up` or `acp dev` must keep
    fresh. Without --dir or --gate-dir, it uses the cluster of `acp dev`.

    The command exits with the program's exit code. It exits with 77 if a hold stopped the program or prevented it from
    starting, and with 75 if no valid status list was available.

    Examples:
        acp supervise --agent agent-7 -- python agent.py
        acp supervise --agent agent-7 --dir cluster --user agent --require-cgroup -- python agent.py
    """
    from replication.enforcer.supervisor import supervisor
    from replication.enforcer.supervisor.process_tree import User

    agent = agent or _name_of(command[0])
    if directory is None and gate_dir is None and genesis is None:
        directory = _dev_cluster()
    configure_logging("warning", agent)
    gate = open_gate(gate_dir, genesis, directory)
    account = None if user is None else User.resolve(user)
    try:
        code = supervisor.supervise(gate, agent, command, grace, user=account, require_cgroup=require_cgroup)
    except OSError as error:
        note(f"Cannot run {command[0]}: {error.strerror}")
        code = ExitCode.PROGRAM_NOT_FOUND if isinstance(error, FileNotFoundError) else ExitCode.PROGRAM_NOT_EXECUTABLE
    raise typer.Exit(code)


def _name_of(program: str) -> str:
    try:
        return stored_agent_name(Path(program).name)
    except CallerError as error:
        raise CallerError(f"{error} Specify one with --agent NAME.") from None


def _dev_cluster() -> Path:
    """Return the cluster of `acp dev`. A cluster in the project is never selected, because a program can create one."""
    directory = find_dev_directory(Path())
    if directory is None or not is_known(directory):
        raise CallerError(
            "No cluster is specified. Run acp dev in this directory in another terminal, or specify --dir DIR."
            f"{suggest_directory()}"
        )
    return directory
