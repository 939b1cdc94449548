"""The `acp show` command, which prints one proposal."""

from __future__ import annotations

from replication.cli.common import views
from replication.cli.common.options import (
    ProposalArgument,
)
from replication.cli.common.output import CommandResult
from replication.cli.decisions.grants import grants_in_force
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
    if proposal.grant is not None and proposal.approved:
        is_in_force = any(item.proposal_id == proposal.id for item in grants_in_force(client))
        details += ["", "The grant is in force." if is_in_force else "The grant has ended or was revoked."]
    return CommandResult(proposal, *details)
