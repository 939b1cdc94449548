"""The `acp vote` command, which casts a voter's or an approver's vote."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Annotated, Literal

import typer

from replication._util.times import host_time_ms
from replication.admin.doctor.groups import change_warnings
from replication.api.client import Client
from replication.api.client.proposals import GRACE_MS
from replication.api.messages.cluster import Membership
from replication.api.messages.voting import ProposalInfo
from replication.cli.common import views
from replication.cli.common.completion import ProposalArgument
from replication.cli.common.connection import SIGNS
from replication.cli.common.key_file import KeyFile, read_confirmed
from replication.cli.common.options import DeviceOption, RequestIdOption, WaitOption, YesOption
from replication.cli.common.output import CommandResult, confirm, note
from replication.cli.decisions.propose import POLL_SECONDS, describe_agent_status, wait_for_receipt
from replication.errors import (
    CallerError,
    DeadlineExceededError,
    RemoteError,
    UnavailableError,
    UndecidedError,
    UsageError,
)
from replication.protocol.schema.kinds import ProposalKind
from replication.ui.text.status import LATE_NOTICE, LATE_RESULT, can_vote_late
from replication.ui.text.votes import outlook


def vote(
    client: Annotated[Client, SIGNS],
    proposal_id: ProposalArgument,
    value: Annotated[
        Literal["approve", "reject", "abstain"],
        typer.Argument(metavar="VOTE", help="Vote: approve, reject or abstain."),
    ],
    reason: Annotated[str, "Reason for the vote, up to 1024 characters.", "TEXT"] = "",
    wait: WaitOption = False,
    request_id: RequestIdOption = None,
    yes: YesOption = False,
    device: DeviceOption = None,
) -> CommandResult:
    """Vote on a proposal, as a voter or as an approver.

    A voter's vote is signed by its node. On the node's host, select the node with --node-dir, or with --node if its
    directory is in --dir. From another host, --node requires that the node pins your key (see `acp node pin`).

    With --device, you sign the vote with your own device key and can submit it through any node.

    For ten minutes after the decision, a voter's vote is still recorded, but not counted.

    The command warns if a change of voters, approvers or rules would leave a group unable to approve.

    For a tool call or a grant, use `acp approve` or `acp deny`.

    Examples:
        acp vote ID approve --node node-1 --reason "Confirmed in the proxy logs"
        acp vote ID reject --device alice-laptop.key
    """
    if device is not None:
        if value == "abstain":
            raise CallerError("An approver cannot abstain. To leave the decision to others, do not vote.")
        key_file = KeyFile(client, device)
        membership = client.voters()
        current = read_confirmed(client, proposal_id)
        question = f"Vote {value} as {key_file.approver.name}? The vote cannot be changed."
        _before_vote(client, current, membership, "" if yes else question)
        proposal = key_file.vote(current, value, reason)
        proposal = _wait_for_decision(client, proposal, membership) if wait else proposal
        deciders = views.read_deciders(client, membership, proposal)
        messages = views.describe_update(f"{key_file.approver.name} voted {value} on {proposal.id}", proposal, deciders)
        return CommandResult({"approver": key_file.approver.name, "proposal": proposal}, messages=messages)
    voter = client.config.single().voter_id
    # Read the membership first. An error after the write would wrongly suggest that the vote failed.
    membership = client.voters()
    current = client.get_proposal(proposal_id)
    is_final = not yes and not client.epoch().rules.allow_vote_change
    question = f"Vote {value} as {voter}?{' The vote cannot be changed.' if is_final else ''}"
    if not yes and can_vote_late(current, voter, client.epoch().rules, host_time_ms()):
        question = f"{LATE_NOTICE} {question}"
    _before_vote(client, current, membership, "" if yes else question)
    proposal = client.vote(proposal_id, value, reason, digest=current.digest, request_id=request_id)
    if wait:
        proposal = _wait_for_decision(client, proposal, membership)
    proposal = wait_for_receipt(client, proposal, membership)
    messages = views.describe_update(
        f"{voter} voted {value} on {proposal.id}", proposal, views.read_deciders(client, membership, proposal)
    ) + describe_agent_status(client, proposal)
    recorded = proposal.vote_of(voter)
    if recorded is not None and recorded.late:
        messages.insert(1, LATE_RESULT)
    return CommandResult({"vote": recorded, "proposal": proposal}, messages=messages)


def _before_vote(client: Client, proposal: ProposalInfo, membership: Membership, question: str) -> None:
    """Print the warnings about a proposal, and ask `question` unless it is empty."""
    # A vote with a mistyped ID must not allow a payment.
    if proposal.tool:
        kind = "grant" if proposal.kind is ProposalKind.GRANT else "tool call"
        raise UsageError(f"{proposal.id} is a {kind}. Use 'acp approve {proposal.id}' or 'acp deny {proposal.id}'.")
    warnings = check_change(client, proposal)
    if question:
        confirm(
            question, *views.render_proposal(proposal, views.read_deciders(client, membership, proposal)), *warnings
        )
    else:
        note(*warnings)


def check_change(client: Client, proposal: ProposalInfo) -> list[str]:
    """Return a warning for each group that a governance proposal would block."""
    if not proposal.kind.is_change:
        return []
    try:
        client.epoch()
        warnings = change_warnings(proposal, client.epoch_chain(), views.survey_policies(client), client.approvers())
    except RemoteError as error:  # The change may be what repairs the cluster.
        warnings = [f"Cannot check the effect of this change: {error}"]
    return [f"Warning: {text}" for text in warnings]


def _wait_for_decision(client: Client, proposal: ProposalInfo, membership: Membership) -> ProposalInfo:
    """Poll a proposal until it is decided, or until the client's only node is no longer a voter, and return it.

    Raises:
        UndecidedError: The proposal is still open `GRACE_MS` after its deadline.
    """
    if not proposal.decided:
        note(f"{proposal.id} {outlook(proposal, views.read_deciders(client, membership, proposal), host_time_ms())}.")
    while not (proposal.decided and proposal.verified):
        if host_time_ms() > proposal.ends_ms + GRACE_MS:
            raise UndecidedError(proposal.id, proposal.ends_ms)
        time.sleep(POLL_SECONDS)
        with suppress(DeadlineExceededError, UnavailableError):  # keep waiting through an outage
            proposal = client.get_proposal(proposal.id)
        if not proposal.verified and _has_only_former_voters(client):
            note(f"This node is no longer a voter. To read the result from the others, run: acp show {proposal.id}")
            break
    return proposal


def _has_only_former_voters(client: Client) -> bool:
    """Return whether the client calls only nodes whose responses it rejects, as after a vote on one's own removal."""
    names = {endpoint.voter_id for endpoint in client.endpoints}
    return names.isdisjoint(client.epoch_chain().latest.ids)
