"""The `acp admin voters` commands, which list and change the cluster's membership.

A change is a `governance` proposal whose evidence describes the change. After a quorum of all voters approves the
proposal, the cluster applies the change and the next block starts a new epoch. A new voter becomes active after its
node has caught up and requests to join. No TLS certificate, not even an administrator's, can change the membership
without those votes.
"""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import Annotated

import typer

from replication._util.codec import encode
from replication.admin.enrollment.enroll import read_request
from replication.api.messages import ProposalStatus
from replication.cli.common.options import WaitOption, WindowOption, to_milliseconds, voter_ids
from replication.cli.common.output import CommandResult, table
from replication.cli.common.views import describe_update
from replication.cli.decisions.propose import proposal_result, submit_proposal
from replication.client import Client
from replication.consensus.approval import GOVERNANCE
from replication.crypto.roles import Role
from replication.errors import CallerError
from replication.schema.epochs import (
    Add,
    AddExecutor,
    Approvable,
    ExecutorIdentity,
    Remove,
    Replace,
    Voter,
)
from replication.schema.records import EnrollApprover, RemoveApprover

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
        (member.id, member.address, "", "pending: joins after its node catches up")
        for member in membership.pending_voters
    ]
    rows += [(member.id, "", "", "executor") for member in membership.executors]
    return CommandResult(membership, table("", ("name", "address", ">weight", "state"), rows))


def add(
    client: Client,
    request: Annotated[
        Path,
        typer.Argument(metavar="REQUEST", help="Join request (NAME.join.json) created by 'acp admin enroll key'."),
    ],
    weight: Annotated[int, typer.Option(help="Voting weight of the new voter.", min=1)] = 1,
    window: WindowOption = None,
    wait: WaitOption = False,
) -> CommandResult:
    """Propose adding a voter or an executor.

    After approval, a new voter joins automatically when its node has caught up. Once a cluster has an executor, it
    accepts only receipts that an executor signed.

    Examples:
        acp admin voters add node-5.join.json --wait
    """
    voter, role = _read_join_request(request, Role.NODE, Role.EXECUTOR)
    if role is Role.EXECUTOR:
        executor = ExecutorIdentity(voter.id, voter.public_key, voter.possession)
        return propose_change(client, voter.id, AddExecutor(executor), window, wait)
    next_step = f"{voter.id} joins after its node starts and catches up."
    return propose_change(client, voter.id, Add(dataclasses.replace(voter, weight=weight)), window, wait, next_step)


def remove(
    client: Client, voter_id: VoterArgument, window: WindowOption = None, wait: WaitOption = False
) -> CommandResult:
    """Propose removing a voter or an executor.

    You can also remove an approved voter that has not joined yet.

    Examples:
        acp admin voters remove node-4
    """
    return propose_change(client, voter_id, Remove(voter_id), window, wait)


def replace(
    client: Client,
    voter_id: VoterArgument,
    request: Annotated[
        Path | None, typer.Argument(metavar="REQUEST", help="Join request of the replacement node.")
    ] = None,
    address: Annotated[str, "New address of a voter that has moved.", "HOST:PORT"] = "",
    window: WindowOption = None,
    wait: WaitOption = False,
) -> CommandResult:
    """Propose replacing a voter or changing its address.

    Specify either the join request of a replacement node or --address. The voting weight stays the same.

    Examples:
        acp admin voters replace node-4 node-5.join.json
        acp admin voters replace node-4 --address 10.0.0.14:7001
    """
    if (request is None) == (not address):
        raise CallerError("Specify either the join request of a replacement node or --address, but not both.")
    replacement = None if request is None else _read_join_request(request, Role.NODE)[0]
    current = _get_voter(client, voter_id)
    voter = (
        dataclasses.replace(current, address=address)
        if replacement is None
        else dataclasses.replace(replacement, weight=current.weight)
    )
    return propose_change(client, voter_id, Replace(voter_id, voter), window, wait)


def reweight(
    client: Client,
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
    next_step: str = "",
) -> CommandResult:
    """Propose a governance change, which the cluster applies after approval.

    `next_step` is appended to the success message.

    Raises:
        CallerError: The proposal was decided, but the change was not approved or could not be applied.
    """
    membership = client.voters()
    evidence = json.loads(encode(change))
    window_ms = to_milliseconds(window, "--window")
    proposal = submit_proposal(client, GOVERNANCE, subject, evidence, wait=wait, window_ms=window_ms, expiry_ms=0)
    if not proposal.decided:
        messages = describe_update(f"Created {proposal.id}", proposal, membership, client.epochs_for(proposal))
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
    epoch = client.status().epoch  # Unlike other reads, this one also works at a node that the change has removed.
    message = f"Applied the change in {proposal.id}. The current epoch is {epoch}. {next_step}".strip()
    return CommandResult({"proposal_id": proposal.id, "epoch": epoch}, messages=message)


def _get_voter(client: Client, voter_id: str) -> Voter:
    epoch = client.epoch()
    voter = epoch.get(voter_id)
    if voter is None:
        raise CallerError(f"{voter_id!r:.80} is not a voter. Specify one of: {', '.join(epoch.ids)}.")
    return voter


def _read_join_request(file: Path, *roles: Role) -> tuple[Voter, Role]:
    """Return the voter and the role in a join request.

    Raises:
        CallerError: The requested role is not one of `roles`.
        OperatorError: The file is not a valid join request.
    """
    request = read_request(file)
    if request.role not in roles:
        raise CallerError(
            f"{file} is a join request for {request.name} with the role {request.role.value}, but this command "
            f"requires the role {' or '.join(roles)}."
        )
    return Voter(request.name, request.public_key, request.possession, address=request.address), request.role
