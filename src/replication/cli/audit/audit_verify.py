"""The `acp audit verify` command, which verifies and compares the nodes' copies of the audit log."""

from __future__ import annotations

from replication.api.client import Client
from replication.cli.common.connection import ConnectionOptions
from replication.cli.common.main import ExitCode
from replication.cli.common.output import CommandResult, progress_bar, result_line, table
from replication.history.copies import verify_copies


def verify(options: ConnectionOptions) -> CommandResult:
    """Verify and compare every node's copy of the audit log.

    The command fetches each copy, and checks every hash, signature and tally against the genesis file. It exits with
    code 7 if a copy is invalid or conflicts with another. A node that is behind or unreachable does not fail the
    command, unless no node responds. A node that finds damage in its own database stops. Its copy is invalid if the
    command can read the node's directory, and unreachable from anywhere else.

    Each node has ten minutes to send its copy, or --timeout if that is longer. Pending voters and archived
    blocks are left out. To verify archives, use `acp verify`.

    Examples:
        acp audit verify --dir cluster
        acp audit verify --node node-2 --json
    """
    with Client(options.cluster_config()[0], rounds=1, timeout_seconds=options.timeout) as client:
        report = verify_copies(client, progress_bar, options.node)
    rows = (
        (node.voter, node.entries or "", node.head[:12], node.result, node.proposal, node.detail)
        for node in report.nodes
    )
    return CommandResult(
        {"valid": report.is_valid, "verified": report.is_valid and report.is_complete, "nodes": report.nodes},
        table("", ("voter", ">entries", "head", "result", "proposal", "detail"), rows),
        result_line(report.conclusion),
        code=ExitCode.OK if report.is_valid else ExitCode.VERIFICATION if report.is_corrupt else ExitCode.UNAVAILABLE,
    )
