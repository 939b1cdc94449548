"""The `acp mcp voter` command, which exposes a voter's operations as MCP tools."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from replication._util.logs import configure_logging
from replication.cli.options import ConnectionOptions, DirectoryOption, require_extra, voter_ids
from replication.errors import CallerError


def voter(
    node_dir: Annotated[Path | None, typer.Option(envvar="ACP_NODE_DIR", help="Directory of the node.")] = None,
    directory: DirectoryOption = None,
    node: Annotated[
        str | None, typer.Option(help="ID of the voter in --dir.", metavar="ID", autocompletion=voter_ids)
    ] = None,
) -> None:
    """Run an MCP server that lets a language model vote as one voter.

    An MCP client starts this command and communicates with it over stdin and stdout. The server uses the node's own TLS
    certificate, so it cannot cast the vote of any other voter. This command requires the mcp extra.

    Examples:
        acp mcp voter --node-dir cluster/node-1
        acp mcp voter --dir cluster --node node-1
    """
    require_extra("mcp", "mcp")
    from replication.integrations.mcp_voter import McpVoter

    if node_dir is None:
        if directory is None or not node:
            raise CallerError("No voter was specified. Use --node-dir DIR, or --dir DIR with --node ID.")
        node_dir = directory / node
    connection = ConnectionOptions(node_dir=node_dir)
    configure_logging("warning", connection.client_config().single().voter_id)  # preempt the SDK's logging setup
    McpVoter(connection.client_config).server().run("stdio")
