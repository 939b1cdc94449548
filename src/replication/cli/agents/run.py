"""The `acp run` command, which runs a program in a sandbox and enforces holds on it."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from agent_consensus._discovery import find_dev_directory
from replication._util.logs import configure_logging
from replication.admin.local.known_clusters import is_known
from replication.cli.agents.gate import GateDirectoryOption, open_gate
from replication.cli.common.main import ExitCode
from replication.cli.common.options import (
    DirectoryOption,
    GenesisOption,
    parse_agent_name,
    reject_options,
    stored_agent_name,
    suggest_directory,
)
from replication.cli.common.output import note
from replication.errors import CallerError

if TYPE_CHECKING:
    from replication.enforcer.gate.gate import Gate
    from replication.enforcer.sandbox.broker import Cluster


def run(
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
    read: Annotated[list[Path] | None, "Directory that the program may read. Can be repeated.", "DIR"] = None,
    write: Annotated[list[Path] | None, "Directory that the program may change. Can be repeated.", "DIR"] = None,
    env: Annotated[list[str] | None, "Environment variable to pass to the program. Can be repeated.", "NAME"] = None,
    port: Annotated[
        list[int] | None, "Port of this host's 127.0.0.1 that appears in the sandbox. Can be repeated.", "PORT"
    ] = None,
    publish: Annotated[
        list[int] | None, "Port of the sandbox that appears on this host's 127.0.0.1. Can be repeated.", "PORT"
    ] = None,
    clone: Annotated[bool, "Run the program in a clone of this repository, and fetch its commits on exit."] = False,
    reset: Annotated[
        bool, "Delete the agent's saved options and home directory for this project. A clone stays."
    ] = False,
    no_sandbox: Annotated[bool, "Only enforce holds. The program gets all files and the network, and no hook."] = False,
    grace: Annotated[
        float,
        typer.Option(
            help=(
                "Grace period in seconds when no valid status list is available. The program is suspended "
                "during this period and killed when it ends."
            ),
            min=0,
        ),
    ] = 60.0,
    user: Annotated[
        str | None,
        typer.Option(
            "--user",
            metavar="USER",
            help="Name or ID of the unprivileged user that runs the program. Requires root and --no-sandbox.",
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
    """Run a program in a sandbox, and stop it when its agent is quarantined.

    The program can change the working directory, and can leave code there that runs outside the sandbox. Use --clone
    to prevent that. The program can connect to the hosts that its policy file lists, and any other connection waits for
    `acp approve`. For --port, the file must list 127.0.0.1:PORT.

    Each agent has a private home directory for each project, and keeps its values of --read, --write, --env, --port and
    --publish. The cluster is that of `acp dev`, unless --dir names a directory with an enforcer certificate.

    A quarantine or termination of the agent, or of a parent agent, kills all of the program's processes. Where a
    sandbox is impossible, as in most containers, --no-sandbox does only that. Without --user, the program can then
    disable the supervisor.

    The command exits with the program's exit code. It exits with 77 if a hold stopped the program or prevented it from
    starting, and with 75 if no valid status list was available.

    Examples:
        acp run -- claude
        acp run --clone --port 5432 --publish 3000 -- claude
        acp run --agent agent-7 --read ../docs --env OPENAI_API_KEY -- python agent.py
        acp run --agent agent-7 --dir cluster --no-sandbox --user agent --require-cgroup -- python agent.py
    """
    agent = agent or _name_of(command[0])
    if no_sandbox:
        given = {
            "read": read,
            "write": write,
            "env": env,
            "port": port,
            "publish": publish,
            "clone": clone,
            "reset": reset,
        }
        reject_options(
            "--no-sandbox gives the program all files, variables and ports",
            **{name: value or None for name, value in given.items()},
        )
    else:
        reject_options("a sandbox runs the program as the current user, unlike --no-sandbox", user=user)
    if directory is None and gate_dir is None and genesis is None:
        directory = _dev_cluster()
    configure_logging("warning", agent)
    if no_sandbox:
        gate = open_gate(gate_dir, genesis, directory)
        raise typer.Exit(_supervise(gate, agent, command, grace, user, require_cgroup))

    from replication.admin.local.cluster_files import protected_paths
    from replication.enforcer.sandbox.bubblewrap import find_bubblewrap
    from replication.enforcer.sandbox.launcher import Launch, ProgramError
    from replication.enforcer.sandbox.planning.openings import Openings

    find_bubblewrap()
    openings = Openings(
        tuple(read or ()), tuple(write or ()), tuple(env or ()), tuple(port or ()), tuple(publish or ())
    )
    cluster = _open_cluster(directory, gate_dir, genesis)
    protected = protected_paths(cluster.directory, cluster.trusted)
    try:
        code = Launch(cluster, agent, command, openings, reset, clone, grace, require_cgroup, note).run(protected)
    except ProgramError as error:
        code = _cannot_run(f"{command[0]} in the sandbox", error.cause)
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


def _open_cluster(directory: Path | None, gate_dir: Path | None, genesis: Path | None) -> Cluster:
    from replication.admin.local.cluster_files import node_directories
    from replication.enforcer.gate.gate import Gate, default_cache
    from replication.enforcer.sandbox.broker import Cluster
    from replication.protocol.verify.genesis_file import load_genesis

    if directory is None or not (directory / "clients" / "enforcer.crt").exists():
        raise CallerError(
            f"A sandbox needs an enforcer certificate, and {directory or '--dir'} has no clients/enforcer.crt. Specify "
            "a cluster directory with --dir DIR, or create an enforcer's directory with acp join."
        )
    directory = directory.absolute()
    genesis = (genesis or directory / "genesis.json").absolute()
    trusted = load_genesis(genesis)
    cache = (gate_dir or default_cache(directory, trusted)).absolute()
    # Any other gate directory belongs to a sidecar, and so does that of a local cluster.
    needs_follower = cache == directory / "gate" and not node_directories(directory)
    return Cluster(directory, Gate(trusted, cache), (genesis, cache), needs_follower)


def _supervise(gate: Gate, agent: str, command: list[str], grace: float, user: str | None, require_cgroup: bool) -> int:
    from replication.enforcer.sandbox.process_tree import User
    from replication.enforcer.sandbox.supervisor import supervise

    account = None if user is None else User.resolve(user)
    try:
        return supervise(gate, agent, command, grace, user=account, require_cgroup=require_cgroup)
    except OSError as error:
        return _cannot_run(command[0], error)


def _cannot_run(program: str, error: OSError) -> int:
    note(f"Cannot run {program}: {error.strerror}")
    return ExitCode.PROGRAM_NOT_FOUND if isinstance(error, FileNotFoundError) else ExitCode.PROGRAM_NOT_EXECUTABLE
