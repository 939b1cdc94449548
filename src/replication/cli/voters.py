"""`acp voters` and `acp rules`: who the voters are, by which rules they decide, and changing that through the log.

A change is proposed like any other action: a proposal `governance` whose evidence is the change. When a quorum of all
voters has approved it, the record makes the change by itself, and the next block begins a new epoch. A new voter is
in when its node has caught up and asks for it. No certificate, the administrator's included, can change anything
without those votes.
"""

from __future__ import annotations

import json
from dataclasses import replace as changed
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from replication._util.codec import encode
from replication._util.toml import toml_lines
from replication.admin.enrollment import read_request
from replication.admin.rules_file import read_rules
from replication.api.messages import ProposalStatus
from replication.cli.completion import voter_ids
from replication.cli.options import WaitOption, WindowOption, to_milliseconds
from replication.cli.output import Answer, table
from replication.cli.proposals import ask
from replication.cli.views import news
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
    UpdateRules,
    Voter,
)
from replication.schema.records import EnrollApprover, RemoveApprover

VoterArgument = Annotated[str, typer.Argument(metavar="ID", help="The voter or executor.", autocompletion=voter_ids)]


def list_voters(client: Client) -> Answer:
    """List the current voters and executors. --json includes their keys."""
    found = client.voters()
    rows: list[tuple[object, ...]] = [
        (one.id, one.address, one.weight, f"faulty: see entry {one.proven_by}" if one.faulty else "voter")
        for one in found.voters
    ]
    rows += [(one.id, one.address, "", "joins when its node has caught up") for one in found.newcomers]
    rows += [(one.id, "", "", "executor") for one in found.executors]
    return Answer(found, table("", ("name", "address", ">weight", "state"), rows))


def add(
    client: Client,
    request: Annotated[
        Path, typer.Argument(metavar="REQUEST", help="The request to join, NAME.join.json, that `acp enroll key` made.")
    ],
    weight: Annotated[int, typer.Option(help="A voter's voting weight.", min=1)] = 1,
    window: WindowOption = None,
    wait: WaitOption = False,
) -> Answer:
    """Propose a new voter or executor.

    A voter joins by itself when its node has caught up. Once there is an executor, only what executors sign counts as
    carried out.
    """
    voter, role = _asked(request, Role.NODE, Role.EXECUTOR)
    if role is Role.EXECUTOR:
        hired = ExecutorIdentity(voter.id, voter.public_key, voter.possession)
        return propose_change(client, voter.id, AddExecutor(hired), window, wait)
    then = f"{voter.id} joins as soon as its node runs and has caught up."
    return propose_change(client, voter.id, Add(changed(voter, weight=weight)), window, wait, then)


def remove(client: Client, voter_id: VoterArgument, window: WindowOption = None, wait: WaitOption = False) -> Answer:
    """Propose to remove a voter, an executor, or an approved voter that has not joined yet."""
    return propose_change(client, voter_id, Remove(voter_id), window, wait)


def replace(
    client: Client,
    voter_id: VoterArgument,
    request: Annotated[
        Path | None, typer.Argument(metavar="REQUEST", help="The request of who takes the seat.")
    ] = None,
    address: Annotated[str, "HOST:PORT, if it is the same voter and has moved."] = "",
    window: WindowOption = None,
    wait: WaitOption = False,
) -> Answer:
    """Propose to give a voter's seat to the node of REQUEST, or to change its address. The weight stays."""
    if (request is None) == (not address):
        raise CallerError("Name either the REQUEST of who takes the seat, or with --address where the voter is now.")
    newcomer = None if request is None else _asked(request, Role.NODE)[0]
    seat = _seat(client, voter_id)
    voter = changed(seat, address=address) if newcomer is None else changed(newcomer, weight=seat.weight)
    return propose_change(client, voter_id, Replace(voter_id, voter), window, wait)


def reweight(
    client: Client,
    voter_id: VoterArgument,
    weight: Annotated[int, typer.Argument(help="The new voting weight.", min=1)],
    window: WindowOption = None,
    wait: WaitOption = False,
) -> Answer:
    """Propose another voting weight for a voter."""
    voter = changed(_seat(client, voter_id), weight=weight)
    return propose_change(client, voter_id, Replace(voter_id, voter), window, wait)


def show_rules(client: Client) -> Answer:
    """Show the voting rules of the cluster, proven from the genesis file on, as `acp rules propose` reads them."""
    rules = client.epoch().rules
    plain = msgspec.to_builtins(rules, enc_hook=str, order="sorted")
    return Answer(plain, *toml_lines(plain, {}))


def propose_rules(
    client: Client,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="All rules (TOML), as `acp rules show` prints them.")],
    window: WindowOption = None,
    wait: WaitOption = False,
) -> Answer:
    """Propose other voting rules. What FILE leaves out is as in a new cluster, not as it is now."""
    rules = read_rules(file)
    return propose_change(client, "rules", UpdateRules(rules), window, wait)


def propose_change(
    client: Client,
    subject: str,
    change: Approvable | EnrollApprover | RemoveApprover,
    window: float | None,
    wait: bool,
    then: str = "",
) -> Answer:
    """Propose a change, which the record makes once it is approved. `then` says what still has to happen."""
    membership = client.voters()
    evidence = json.loads(encode(change))
    window_ms = to_milliseconds(window, "--window")
    proposal = ask(client, GOVERNANCE, subject, evidence, wait=wait, window_ms=window_ms, expiry_ms=0)
    if not proposal.decided:
        said = news(f"{proposal.id} is proposed", proposal, membership, client.epochs_for(proposal))
        return Answer(proposal, said=(*said, "The change is made as soon as the voters have approved it."))
    if not proposal.approved:
        raise CallerError(f"The voters did not approve {proposal.id}: {proposal.decision.value}. Nothing was changed.")
    if proposal.status is not ProposalStatus.EXECUTED:
        raise CallerError(
            f"The voters approved {proposal.id}, but after another change it cannot be made any more. "
            "Nothing was changed; see acp voters list."
        )
    epoch = client.voters().epoch
    done = f"The change of {proposal.id} is on record; this is epoch {epoch}. {then}".strip()
    return Answer({"proposal_id": proposal.id, "epoch": epoch}, said=done)


def _seat(client: Client, voter_id: str) -> Voter:
    epoch = client.epoch()
    voter = epoch.get(voter_id)
    if voter is None:
        raise CallerError(f"{voter_id!r:.80} is not a voter. Voters are {', '.join(epoch.ids)}.")
    return voter


def _asked(file: Path, *roles: Role) -> tuple[Voter, Role]:
    """The voter and role in a join request. Raises `CallerError` for another role, `OperatorError` for a bad file."""
    asked = read_request(file)
    if asked.role not in roles:
        raise CallerError(f"{file} is the request of {asked.role.value} {asked.name}, not of a {' or '.join(roles)}.")
    return Voter(asked.name, asked.public_key, asked.possession, address=asked.address), asked.role
