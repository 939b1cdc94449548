"""What stops an agent: `acp gate` says whether it may run, and `acp supervise` runs its program as long as it may."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from replication._util.logs import configure_logging
from replication.cli.main import ExitCode
from replication.cli.options import DirectoryOption, GenesisOption, load_trusted
from replication.cli.output import Answer, note
from replication.cli.signals import until_stopped
from replication.consensus.families import AGENT_FORM, is_agent
from replication.errors import CallerError

if TYPE_CHECKING:
    from replication.gate.gate import Gate

NOT_FOUND: Final = 127
NOT_STARTED: Final = 126
"""Exit codes for a program that cannot be run, as shells have them."""

GateDirectoryOption = Annotated[
    Path | None,
    typer.Option("--gate", help="The directory that acp status-list keeps. Default: gate in --dir, as acp up has it."),
]


def gate(
    target: Annotated[str, typer.Argument(metavar="TARGET", help="Whom to let run.", show_default=False)] = "",
    gate_dir: GateDirectoryOption = None,
    listen: Annotated[
        str | None, typer.Option(help="Answer gateways there instead: 200 or 403.", metavar="HOST:PORT|unix:PATH")
    ] = None,
    permits: Annotated[
        str | None,
        typer.Option(
            help="Ask for permits as the guard of --dir: for gateways, and for programs there.",
            metavar="HOST:PORT|unix:PATH",
        ),
    ] = None,
    header: Annotated[str, "With --listen: where the gateway, and never the agent, names the agent."] = "X-Agent-Id",
    health: Annotated[
        str | None, typer.Option(help="With --listen: say there how the service is.", metavar="HOST:PORT")
    ] = None,
    genesis: GenesisOption = None,
    directory: DirectoryOption = None,
) -> Answer | None:
    """Ask whether an agent may run, by the signed list on this host: no node is asked.

    Exit code 0: it may; 4: a decision has stopped it; 6: it may not, since the list is too old or does not verify.
    With --listen it is a service that gateways ask before they let a request of an agent through.
    """
    if bool(target) == bool(listen or permits):
        raise CallerError("Say either whom it is about, or with --listen where to answer gateways.")
    if not target:
        from replication.integrations.gateway import serve  # who only asks need not wait for a server
        from replication.permits.client import PermitEnforcer

        configure_logging("info", "gate")
        opened = open_gate(gate_dir, genesis, directory)
        asking = (permits, PermitEnforcer(directory or Path(), opened)) if permits else None
        with suppress(KeyboardInterrupt):
            until_stopped(serve(opened, header, listen, health, asking))
        return None
    return _answer(open_gate(gate_dir, genesis, directory), target)


def _answer(gate: Gate, target: str) -> Answer:
    _require_agent(target)
    answer = gate.check(target)
    age = gate.age_seconds()
    document = {
        **{"target": target, "open": answer.is_open, "state": answer.state, "why": answer.why},
        "proposal_ids": [hold.proposal_id for hold in answer.holds],
        "restrictions": answer.restrictions,
        "list_age_seconds": age and round(age, 3),
    }
    line = f"{'OPEN' if answer.is_open else 'CLOSED'}: {target} is {answer.state.value}: {answer.why}"
    if not answer.is_open and not answer.holds:
        return Answer(document, line, code=ExitCode.UNAVAILABLE)
    line += f" (the list is {age or 0:.0f} s old)"
    return Answer(document, line, code=ExitCode.OK if answer.is_open else ExitCode.CONFLICT)


def guard(
    agent: Annotated[str, typer.Argument(metavar="AGENT", help="Whose program it is.")],
    command: Annotated[list[str], typer.Argument(metavar="-- PROGRAM", help="What to run.")],
    gate_dir: GateDirectoryOption = None,
    grace: Annotated[
        float, typer.Option(help="Seconds to stand still, while nobody knows what is decided, before it ends.", min=0)
    ] = 60.0,
    genesis: GenesisOption = None,
    directory: DirectoryOption = None,
) -> None:
    """Run a program, and end it with all that it has started when a decision stops AGENT, or a name above it.

    The exit code is that of the program, 77 if a decision ended it or kept it from starting, and 75 if for too long
    nobody knew what is decided. Run it as root, and the program as another user: then that cannot end its guard.
    """
    from replication.gate import supervisor as guarding

    _require_agent(agent)
    configure_logging("warning", agent)
    gate = open_gate(gate_dir, genesis, directory)
    try:
        code = guarding.guard(gate, agent, command, grace)
    except OSError as error:
        note(f"{command[0]} cannot be run: {error.strerror}")
        code = NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_STARTED
    raise typer.Exit(code)


def _require_agent(name: str) -> None:
    if not is_agent(name):
        raise CallerError(f"{name!r:.100} names no agent. A name is {AGENT_FORM}.")


def open_gate(gate_dir: Path | None, genesis: Path | None, directory: Path | None) -> Gate:
    """The gate in a directory, or that of a cluster on this machine."""
    from replication.gate.gate import Gate  # here, since the gate is closed too where it cannot be imported

    trusted = load_trusted(genesis, directory)
    if gate_dir is None and directory is None:
        raise CallerError("Say where the gate is with --gate DIR.")
    return Gate(trusted, gate_dir or Path(directory or ".") / "gate")
