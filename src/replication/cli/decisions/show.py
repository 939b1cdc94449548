"""The `acp show` command, which prints one proposal."""

from __future__ import annotations

from replication.cli.common import views
from replication.cli.common.options import (
    ProposalArgument,
)
from replication.cli.common.output import CommandResult
from replication.client import Client


def show(client: Client, proposal_id: ProposalArgument) -> CommandResult:
    """Show the details of a proposal.

    The output includes the evidence, each vote and its reason, the votes that are still needed, the deadline, and the
    execution status.

    Examples:
        acp show 5
        acp show prop-0005 --json
    """
    proposal = client.get_proposal(proposal_id)
    membership = client.voters()
    details = views.render_proposal(
        proposal, membership, client.epochs_for(proposal), views.awaited_approvals(client, proposal)
    )
    return CommandResult(proposal, *details)
