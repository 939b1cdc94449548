"""`acp node`: run the voter of a node directory, ask how it is, save it in a file, and make it again from one."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated, Literal

import typer

from replication._util.escape import quoted
from replication._util.files import MIN_PASSPHRASE, read_private, require_safe_way
from replication.admin import backups
from replication.admin.health import ask_health
from replication.cli.main import ExitCode
from replication.cli.options import Connection
from replication.cli.output import Answer
from replication.errors import CallerError, OperatorError
from replication.node.config import read_config
from replication.node.directory import check_access

NodeDirOption = Annotated[
    Path, typer.Option(envvar="ACP_NODE_DIR", help="The node's node directory, such as DIR/node-1.")
]
PassphraseOption = Annotated[
    Path | None, f"File with the passphrase ({MIN_PASSPHRASE} characters or more), mode 0600. Default: ask."
]


def run(node_dir: NodeDirOption) -> None:
    """Run one voter until it is told to stop (SIGTERM, Ctrl-C)."""
    if not node_dir.is_dir():
        raise OperatorError(f"{node_dir} does not exist. Give a node directory that acp init made, such as DIR/node-1.")
    from replication.node.server import run as serve  # here, as a probe of health should be quick

    raise typer.Exit(serve(node_dir))


def health(
    node_dir: NodeDirOption,
    service: Annotated[
        Literal["live", "ready"], "live: the process answers. ready: it can also serve clients."
    ] = "live",
    timeout: Annotated[float, typer.Option(help="Seconds to wait for the answer.", min=0.1)] = 5.0,
) -> Answer:
    """Ask a node on its own host, with its own certificate, whether it works; exit code 6 if it does not.

    For a supervisor. That a quorum is missing is no reason to restart a node, so `live` does not ask for one.
    """
    answer = ask_health(check_access(node_dir), service, timeout)
    document = {"node_dir": node_dir, "service": service, "answer": answer}
    code = ExitCode.OK if answer == "SERVING" else ExitCode.UNAVAILABLE
    return Answer(document, said=f"{node_dir}: {service}: {answer}", code=code)


def log_level(
    options: Connection, level: Annotated[Literal["debug", "info", "warning", "error"], typer.Argument()]
) -> Answer:
    """Set what the node named by --node logs, until it restarts; config.toml stays as it is. Role: admin."""
    if options.node is None:
        raise CallerError("Name the node whose log level is to change with --node.")
    with options.open() as client:
        previous = client.set_log_level(level, node=options.node)
    said = f"{options.node} logs at {level} (before: {previous}), until it restarts"
    return Answer({"node": options.node, "level": level, "previous": previous}, said=said)


def backup(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="File to make.")],
    node_dir: NodeDirOption,
    record_only: Annotated[bool, "Without keys and settings: not enough for a lost host."] = False,
    without_record: Annotated[bool, "Keys and settings alone: the other nodes have the record."] = False,
    passphrase_file: PassphraseOption = None,
) -> Answer:
    """Save a node, which may be running, in one file, its keys and settings sealed with a passphrase.

    What it has signed is never saved: see `acp node restore`.
    """
    if record_only and without_record:
        raise CallerError("A backup with neither the record nor the keys has nothing. Leave one option out.")
    passphrase = None if record_only else _passphrase(passphrase_file, new=True)
    height = backups.back_up(node_dir, file, passphrase, with_record=not without_record)
    lacking = [] if record_only else backups.elsewhere(read_config(node_dir / "config.toml"))
    what = f"keys and settings of {node_dir}" if without_record else f"the record of {node_dir} up to height {height}"
    advice = (
        "It is without keys: this file alone cannot replace a lost host."
        if record_only
        else "With the passphrase it replaces a lost host (acp node restore). Keep the two in different places."
    )
    return Answer(
        {"file": file, "height": height, "record_only": record_only, "lacking": lacking},
        said=(f"{file}: {what}.", *lacking, advice),
    )


def restore(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The backup.")],
    node_dir: NodeDirOption,
    passphrase_file: PassphraseOption = None,
) -> Answer:
    """Make a node directory, or the record that it lost, from a backup. Its node observes until the others let it back in.

    The backup does not say what the node signed after it was made, so it must not go on as the one it was.
    """
    done = backups.restore(file, node_dir, lambda: _passphrase(passphrase_file, new=False))
    cluster = done.genesis.cluster
    name = done.voter_id
    old = (
        f"Its settings, certificate and trusted authorities are those of {done.made:%Y-%m-%d %H:%M} UTC. "
        "If the authority was replaced since, run acp certs trust and renew before you start it."
    )
    return Answer(
        {
            "cluster_id": cluster,
            "id": name,
            "height": done.height,
            "made": done.made.isoformat(),
            "is_whole": done.is_whole,
            "address": done.address,
            "lacking": done.lacking,
        },
        said=(
            f"{node_dir}: the record of {name} in cluster {cluster} up to height {done.height}.",
            *([old] if done.is_whole else []),
            f"The other nodes look for it at {done.address}. If this host has another address, write it into "
            f"config.toml (listen), and have the voters vote on it: acp voters replace {name} --address HOST:PORT",
            *(f"Before it can start: {problem}" for problem in done.lacking),
            f"Make sure that no other node runs as {name}, then: acp node run --node-dir {quoted(node_dir)}",
        ),
    )


def _passphrase(file: Path | None, *, new: bool) -> str:
    """Read the passphrase from a private file, or prompt for it. Raises `CallerError` without a terminal."""
    if file is not None:
        require_safe_way(file)
        return read_private(file).decode("utf-8-sig", "replace").rstrip("\r\n")
    if not sys.stdin.isatty():
        raise CallerError(
            "The backup's keys are sealed with a passphrase, and nobody is here to ask. Give a file with "
            "--passphrase-file FILE" + (", or leave the keys out with --record-only." if new else ".")
        )
    return str(
        typer.prompt(
            f"Passphrase of the backup ({MIN_PASSPHRASE} characters or more)",
            hide_input=True,
            confirmation_prompt=new,
            err=True,
        )
    )
