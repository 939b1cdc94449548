"""The commands `acp node run` and `acp node health`. Both must start fast, so they import no backup code."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import typer

from replication._util.lazy import loading_for_good
from replication.admin.hosts.health import check_health
from replication.cli.common.discovery import require_node_dir
from replication.cli.common.main import ExitCode
from replication.cli.common.output import CommandResult
from replication.cli.common.signals import exiting_on_sigterm
from replication.errors import OperatorError
from replication.node.setup.directory import check_access

NodeDirOption = Annotated[
    Path | None,
    typer.Option(envvar="ACP_NODE_DIR", help="Node directory. Default with sudo: that of this host's node."),
]


def run(
    node_dir: Annotated[Path, typer.Option(envvar="ACP_NODE_DIR", help="Node directory, such as cluster/node-1.")],
) -> None:
    """Run a node in the foreground.

    On SIGTERM or Ctrl-C, the node answers the permit requests that it has received, for at most 3 seconds, and exits.

    Examples:
        acp node run --node-dir cluster/node-1
    """
    with exiting_on_sigterm():  # The node's event loop installs its own handler.
        with loading_for_good():
            from replication.node.server import run as serve  # imported here to keep health checks fast

        if not node_dir.is_dir():
            raise OperatorError(
                f"The node directory {node_dir} does not exist. Specify a directory created by 'acp init' or 'acp "
                "join', such as cluster/node-1."
            )
        raise typer.Exit(serve(node_dir))


def health(
    node_dir: NodeDirOption = None,
    service: Annotated[
        Literal["live", "ready"],
        "Check to run: live (the process responds) or ready (a rolling update may stop the next voter).",
    ] = "live",
    timeout: Annotated[float, typer.Option(help="Timeout of the health check.", min=0.1)] = 5.0,
) -> CommandResult:
    """Check the health of the node on this host.

    The command connects to the node's local socket and exits with code 6 if the node is unhealthy. The liveness
    check ignores a lost quorum, which a restart would not fix. For periodic probes, use the cheaper HTTP endpoints
    /livez and /readyz.

    Examples:
        acp node health --node-dir cluster/node-1
        acp node health --node-dir cluster/node-1 --service ready
    """
    node_dir = require_node_dir(node_dir)
    status = check_health(check_access(node_dir), service, timeout)
    document = {"node_dir": node_dir, "service": service, "status": status}
    code = ExitCode.OK if status == "SERVING" else ExitCode.UNAVAILABLE
    return CommandResult(document, messages=f"{node_dir}: {service}: {status}", code=code)
