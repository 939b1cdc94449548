"""The `acp show` command, which prints one proposal."""

from __future__ import annotations

from msgspec.structs import replace

from replication.admin.doctor.policy_status import failed_votes
from replication.api.client import Client
from replication.api.messages.voting import ProposalInfo
from replication.cli.audit.archives import ArchivesOption, from_archives
from replication.cli.common import views
from replication.cli.common.completion import ProposalArgument
from replication.cli.common.connection import ConnectionOptions
from replication.cli.common.output import CommandResult
from replication.errors import NotFoundError


def show(options: ConnectionOptions, proposal_id: ProposalArgument, archives: ArchivesOption = None) -> CommandResult:
    """Show the details of a proposal.

    The output includes the evidence, each vote and its reason, the votes that are still needed, the deadline, and the
    execution status. It marks the votes that came after the decision, and says why a voter's policy has failed. An
    archived proposal is read from the archives.

    Examples:
        acp show 5
        acp show prop-0005 --json
    """
    with options.open() as client:
        try:
            proposal = client.get_proposal(proposal_id)
        except NotFoundError as error:
            with from_archives(error, proposal_id, client, options, archives, with_receipts=True) as archived:
                proposal = replace(archived.info(), verified=True)
        return _describe(client, proposal)


def _describe(client: Client, proposal: ProposalInfo) -> CommandResult:
    membership = client.voters()
    # Only the node itself knows that its policy has failed.
    lacks_vote = not proposal.tool and not all(proposal.vote_of(voter.id) for voter in membership.voters)
    statuses = client.survey(timeout_seconds=views.SURVEY_SECONDS) if lacks_vote else {}
    failures = failed_votes({node: status.policy for node, status in statuses.items()}, proposal.id)
    details = views.render_proposal(proposal, views.read_deciders(client, membership, proposal), failures)
    if proposal.grant is not None and proposal.approved:
        is_in_force = any(item.proposal_id == proposal.id for item in client.grants())
        details += ["", "The grant is in force." if is_in_force else "The grant has ended or was revoked."]
    return CommandResult(proposal, *details)
