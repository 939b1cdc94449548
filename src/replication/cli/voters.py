"""`acp members` and `acp rules`: who the members are, by which rules they decide, and changing that through the log.

A change is proposed like any other action: a proposal `membership` whose evidence is the change. When a quorum of all
members has approved it, the record makes the change by itself, and the next block begins a new epoch. A new member is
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
from replication.cli.completion import member_ids
from replication.cli.options import WaitOption, WindowOption, to_milliseconds
from replication.cli.output import Answer, table
from replication.cli.proposals import ask
from replication.cli.views import news
from replication.client import Client
from replication.consensus.approval import MEMBERSHIP
from replication.crypto.roles import Role
from replication.errors import CallerError
from replication.schema.epochs import Add, Amend, Approvable, ExecutorIdentity, Hire, Member, Remove, Replace
from replication.schema.records import Dismiss, Enrol

MemberArgument = Annotated[str, typer.Argument(metavar="ID", help="The member or executor.", autocompletion=member_ids)]


def list_members(client: Client) -> Answer:
    """List the current members and executors. --json includes their keys."""
    found = client.members()
    rows: list[tuple[object, ...]] = [
        (one.id, one.address, one.weight, f"faulty: see entry {one.proven_by}" if one.faulty else "member")
        for one in found.members
    ]
    rows += [(one.id, one.address, "", "joins when its node has caught up") for one in found.newcomers]
    rows += [(one.id, "", "", "executor") for one in found.executors]
    return Answer(found, table("", ("name", "address", ">weight", "state"), rows))


def add(
    client: Client,
    request: Annotated[
        Path, typer.Argument(metavar="REQUEST", help="The request to join, NAME.join.json, that `acp enrol key` made.")
    ],
    weight: Annotated[int, typer.Option(help="A member's voting weight.", min=1)] = 1,
    window: WindowOption = None,
    wait: WaitOption = False,
) -> Answer:
    """Propose a new member or executor.

    A member joins by itself when its node has caught up. Once there is an executor, only what executors sign counts as
    carried out.
    """
    member, role = _asked(request, Role.NODE, Role.EXECUTOR)
    if role is Role.EXECUTOR:
        hired = ExecutorIdentity(member.id, member.public_key, member.possession)
        return propose_change(client, member.id, Hire(hired), window, wait)
    then = f"{member.id} joins as soon as its node runs and has caught up."
    return propose_change(client, member.id, Add(changed(member, weight=weight)), window, wait, then)


def remove(client: Client, member_id: MemberArgument, window: WindowOption = None, wait: WaitOption = False) -> Answer:
    """Propose to remove a member, an executor, or an approved member that has not joined yet."""
    return propose_change(client, member_id, Remove(member_id), window, wait)


def replace(
    client: Client,
    member_id: MemberArgument,
    request: Annotated[
        Path | None, typer.Argument(metavar="REQUEST", help="The request of who takes the seat.")
    ] = None,
    address: Annotated[str, "HOST:PORT, if it is the same member and has moved."] = "",
    window: WindowOption = None,
    wait: WaitOption = False,
) -> Answer:
    """Propose to give a member's seat to the node of REQUEST, or to change its address. The weight stays."""
    if (request is None) == (not address):
        raise CallerError("Name either the REQUEST of who takes the seat, or with --address where the member is now.")
    newcomer = None if request is None else _asked(request, Role.NODE)[0]
    seat = _seat(client, member_id)
    member = changed(seat, address=address) if newcomer is None else changed(newcomer, weight=seat.weight)
    return propose_change(client, member_id, Replace(member_id, member), window, wait)


def reweight(
    client: Client,
    member_id: MemberArgument,
    weight: Annotated[int, typer.Argument(help="The new voting weight.", min=1)],
    window: WindowOption = None,
    wait: WaitOption = False,
) -> Answer:
    """Propose another voting weight for a member."""
    member = changed(_seat(client, member_id), weight=weight)
    return propose_change(client, member_id, Replace(member_id, member), window, wait)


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
    return propose_change(client, "rules", Amend(rules), window, wait)


def propose_change(
    client: Client, subject: str, change: Approvable | Enrol | Dismiss, window: float | None, wait: bool, then: str = ""
) -> Answer:
    """Propose a change, which the record makes once it is approved. `then` says what still has to happen."""
    membership = client.members()
    evidence, window_ms = json.loads(encode(change)), to_milliseconds(window, "--window")
    proposal = ask(client, MEMBERSHIP, subject, evidence, wait=wait, window_ms=window_ms, expiry_ms=0)
    if not proposal.decided:
        said = news(f"{proposal.id} is proposed", proposal, membership, client.epochs_for(proposal))
        return Answer(proposal, said=(*said, "The change is made as soon as the voters have approved it."))
    if not proposal.approved:
        raise CallerError(f"The voters did not approve {proposal.id}: {proposal.decision.value}. Nothing was changed.")
    if proposal.status is not ProposalStatus.EXECUTED:
        raise CallerError(
            f"The voters approved {proposal.id}, but after another change it cannot be made any more. "
            "Nothing was changed; see acp members list."
        )
    epoch = client.members().epoch
    done = f"The change of {proposal.id} is on record; this is epoch {epoch}. {then}".strip()
    return Answer({"proposal_id": proposal.id, "epoch": epoch}, said=done)


def _seat(client: Client, member_id: str) -> Member:
    epoch = client.epoch()
    member = epoch.get(member_id)
    if member is None:
        raise CallerError(f"{member_id!r:.80} is not a member. Members are {', '.join(epoch.ids)}.")
    return member


def _asked(file: Path, *roles: Role) -> tuple[Member, Role]:
    """The member and role in a join request. Raises `CallerError` for another role, `OperatorError` for a bad file."""
    asked = read_request(file)
    if asked.role not in roles:
        raise CallerError(f"{file} is the request of {asked.role.value} {asked.name}, not of a {' or '.join(roles)}.")
    return Member(asked.name, asked.public_key, asked.possession, address=asked.address), asked.role
