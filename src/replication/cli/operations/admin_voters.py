"""The `acp admin voters` commands, which list and change the cluster's membership.

A change is a `governance` proposal whose evidence describes the change. After a quorum of all voters approves the
proposal, the cluster applies the change and the next block starts a new epoch. A new voter becomes active after its
node has caught up and requests to join. No TLS certificate, not even an administrator's, can change the membership
without those votes.
"""

from __future__ import annotations

import dataclasses
import json
from contextlib import suppress
from typing import Annotated

import typer

from replication._util.codec import encode
from replication.api.client import Client
from replication.cli.common.completion import voter_ids
from replication.cli.common.connection import SIGNS
from replication.cli.common.options import WaitOption, WindowOption, to_milliseconds
from replication.cli.common.output import CommandResult, is_stdout_terminal, note, table
from replication.cli.common.views import describe_update, read_deciders
from replication.cli.decisions.propose import proposal_result, submit_proposal
from replication.consensus.approval import GOVERNANCE
from replication.consensus.model import ProposalStatus
from replication.errors import CallerError, RemoteError
from replication.protocol.schema.approvers import EnrollApprover, RemoveApprover
from replication.protocol.schema.epochs import Approvable, Remove, Replace, Voter
from replication.protocol.schema.growth import join_again_advice

VoterArgument = Annotated[
    str, typer.Argument(metavar="ID", help="ID of the voter or executor.", autocompletion=voter_ids)
]


def list_voters(client: Client) -> CommandResult:
    """List the current voters and executors.

    The JSON output also includes their public keys.

    Examples:
        acp admin voters list
    """
    membership = client.voters()
    rows: list[tuple[object, ...]] = [
        (
            member.id,
            member.address,
            member.weight,
            f"faulty: see audit entry {member.equivocation_entry}" if member.faulty else "voter",
        )
        for member in membership.voters
    ]
    rows += [
        (member.id, member.address, "", "pending: acp doctor says what it waits for")
        for member in membership.pending_voters
    ]
    rows += [(member.id, "", "", "executor") for member in membership.executors]
    return CommandResult(membership, table("", ("name", "address", ">weight", "state"), rows))


def remove(
    client: Annotated[Client, SIGNS], voter_id: VoterArgument, window: WindowOption = None, wait: WaitOption = False
) -> CommandResult:
    """Propose removing a voter or an executor.

    You can also remove an approved voter that has not joined yet.

    Examples:
        acp admin voters remove node-4
    """
    epoch = client.epoch()
    if voter_id in epoch and epoch.n - 1 in (2, 3):
        note(
            "warning: Two or three voters tolerate no faulty voter. Under protocol version 4, one crash stops them, "
            "and one lost disk stops them for good."
        )
    return propose_change(client, voter_id, Remove(voter_id), window, wait)


def replace(
    client: Annotated[Client, SIGNS],
    voter_id: VoterArgument,
    address: Annotated[str, "New address of the voter.", "HOST:PORT"],
    window: WindowOption = None,
    wait: WaitOption = False,
) -> CommandResult:
    """Propose replacing the address of a voter that has moved.

    To replace a voter's key, run `acp join` with a token from `acp admin issuer token node NAME --replace`.

    Examples:
        acp admin voters replace node-4 --address 10.0.0.14:7001
    """
    voter = dataclasses.replace(_get_voter(client, voter_id), address=address)
    return propose_change(client, voter_id, Replace(voter_id, voter), window, wait)


def reweight(
    client: Annotated[Client, SIGNS],
    voter_id: VoterArgument,
    weight: Annotated[int, typer.Argument(help="New voting weight.", min=1)],
    window: WindowOption = None,
    wait: WaitOption = False,
) -> CommandResult:
    """Propose changing the voting weight of a voter.

    Examples:
        acp admin voters reweight node-2 3
    """
    voter = dataclasses.replace(_get_voter(client, voter_id), weight=weight)
    return propose_change(client, voter_id, Replace(voter_id, voter), window, wait)


def propose_change(
    client: Client,
    subject: str,
    change: Approvable | EnrollApprover | RemoveApprover,
    window: float | None,
    wait: bool,
) -> CommandResult:
    """Propose a governance change, which the cluster applies after approval.

    Raises:
        CallerError: The proposal was decided, but the change was not approved or could not be applied.
    """
    membership = client.voters()
    evidence = json.loads(encode(change))
    window_ms = to_milliseconds(window)
    proposal = submit_proposal(
        client, membership, GOVERNANCE, subject, evidence, wait=wait, window_ms=window_ms, expiry_ms=0
    )
    if not proposal.decided:
        messages = describe_update(f"Created {proposal.id}", proposal, read_deciders(client, membership, proposal))
        return proposal_result(proposal, (*messages, "The change takes effect when the voters approve it."))
    if not proposal.approved:
        raise CallerError(
            f"{proposal.id} was not approved (decision: {proposal.decision.value}). No changes were made."
        )
    if proposal.status is not ProposalStatus.EXECUTED:
        raise CallerError(
            f"{proposal.id} was approved but conflicts with another change, so it was not applied. Run 'acp "
            "admin voters list' to see the current membership."
        )
    epoch = client.epoch_chain().latest.number
    with suppress(RemoteError):  # The change may have removed the only node that this client can reach.
        epoch = client.voters().epoch
    message = f"Applied the change in {proposal.id}. The current epoch is {epoch}."
    # Voters with a policy can decide at once, and a script gets the ID on stdout either way.
    shown = () if is_stdout_terminal() else (proposal.id,)
    return CommandResult({"proposal_id": proposal.id, "epoch": epoch}, *shown, messages=message)


def _get_voter(client: Client, voter_id: str) -> Voter:
    epoch = client.epoch()
    voter = epoch.get(voter_id)
    if epoch.pending_voter(voter_id) is not None:
        raise CallerError(f"{voter_id} has not joined yet. If its address is wrong, {join_again_advice(voter_id)}")
    if voter is None:
        raise CallerError(f"{voter_id!r:.80} is not a voter. Specify one of: {', '.join(epoch.ids)}.")
    return voter
