"""Commands that read proposals (`inbox`, `show`, `proposals`) and decide them (`propose`, `vote`, `close`)."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import typer

from replication._util.limits import MAX_EVIDENCE_BYTES, number_of
from replication.api.convert import json_object
from replication.api.messages import HoldInfo, Membership, ProposalInfo
from replication.cli import views
from replication.cli.key_file import KeyFile
from replication.cli.options import (
    Connection,
    ProposalArgument,
    RequestIdOption,
    WaitOption,
    WindowOption,
    YesOption,
    to_milliseconds,
    typed,
    whole_id,
)
from replication.cli.output import Answer, confirm, is_seen, note, table
from replication.cli.views import now_ms
from replication.client import Client, new_request_id
from replication.client.errors import DeadlineExceededError, UnavailableError, UndecidedError
from replication.consensus.families import is_family
from replication.consensus.holds import RELEASE
from replication.errors import CallerError, ReplicationError
from replication.ui.text.holds import release_warnings, status_note, summarize
from replication.ui.text.status import SHOWN, deadline, is_carried_out, outlook, waiting_for

POLL_SECONDS: Final = 1.0
LATE_MS: Final = 10_000
"""How long --wait continues past a proposal's deadline."""


def inbox(
    client: Client,
    ctx: typer.Context,
    every: Annotated[
        bool, typer.Option("--all", help=f"Show all, and not only the {SHOWN} most urgent. --json has them anyway.")
    ] = False,
) -> Answer:
    """Show what waits for your vote.

    The most urgent comes first. You are the node of --node-dir or --node; without either, everything is shown that is open.
    """
    found = list(client.list_proposals("open"))
    me = client.handle.endpoints[0].voter_id if len(client.handle.endpoints) == 1 else ""
    waiting = waiting_for(me, found)
    if not waiting:
        return Answer([], said=f"Nothing waits for {me or 'a vote'}. See acp proposals, acp status, or acp --help.")
    first = waiting[0].id
    there = typed(ctx)
    whose = there if me else f"{there} --node ID"
    shown = waiting if every else waiting[:SHOWN]
    shown = [client.get_proposal(one.id) if one.action == "permit" else one for one in shown]  # lists name no tool
    known = client.epochs_for(*shown)
    said = ["", f"Look:  acp show {first}{there}", f"Vote:  acp vote {first} approve{whose}"]
    if len(shown) < len(waiting):
        said.append(f"{len(waiting) - len(shown)} more are less urgent:  acp inbox --all{there}")
    return Answer(
        [_listed(item) for item in waiting],
        table("", ("proposal", "time left", "what"), (views.waiting(item, known) for item in shown)),
        said=said,
    )


def proposals(
    client: Client,
    only_open: Annotated[bool, typer.Option("--open", help="Only those that are still to be decided.")] = False,
    unconfirmed: Annotated[bool, "Only approved ones that are still to be carried out."] = False,
) -> Answer:
    """List proposals, the newest last."""
    status = "open" if only_open else ""
    found = list(client.list_proposals(status, unconfirmed=unconfirmed))
    columns = ("proposal", "action", "target", "result", "votes", "when")
    return Answer([_listed(item) for item in found], table("", columns, map(views.listed, found)))


def _listed(proposal: ProposalInfo) -> dict[str, object]:
    """A listed proposal for --json. Fields that lists do not carry are omitted, lest they be read as empty."""
    left_out = {"evidence", "tally", "receipts", *(("votes", "approvals", "missing") if proposal.decided else ())}
    left_out.add("remaining")
    return {name: getattr(proposal, name) for name in proposal.__struct_fields__ if name not in left_out}


def show(client: Client, proposal_id: ProposalArgument) -> Answer:
    """Show all about one proposal.

    Its evidence, who voted how and why, what is missing until when, and whether it was carried out.
    """
    proposal = client.get_proposal(proposal_id)
    membership = client.voters()
    shown = views.whole(proposal, membership, client.epochs_for(proposal), client.followers(proposal))
    return Answer(proposal, *shown)


def propose(
    client: Client,
    action: Annotated[
        str,
        typer.Argument(
            help="quarantine, terminate, escalate, release, restrict, or what the cluster's rules name.",
            autocompletion=lambda: ["quarantine", "terminate", "escalate", "release", "restrict"],
        ),
    ],
    target: Annotated[str, typer.Argument(help="The suspect, * for every agent; escalate needs none.")] = "",
    evidence: Annotated[str, typer.Option(help="A JSON object, @FILE, or - for stdin.", metavar="JSON|@FILE|-")] = "",
    window: WindowOption = None,
    expiry: Annotated[float | None, "Seconds until it is void; 0: a week. Default: the cluster's."] = None,
    keep: Annotated[
        str | None,
        typer.Option(
            help="For a release: a hold that stays in force, with all newer ones.", metavar="ID", callback=whole_id
        ),
    ] = None,
    seen: Annotated[
        int | None,
        typer.Option(help="For a release: the highest proposal number to end. Default: the newest hold.", min=0),
    ] = None,
    wait: WaitOption = False,
    request_id: RequestIdOption = None,
) -> Answer:
    """Propose an action against a suspect.

    The node asked is the proposer, and votes like all others. Quarantines, terminates and restrictions accumulate, and
    only a release ends them. To move an agent from quarantined to restricted, have the restriction approved, and then
    release the older holds: acp propose release agent-7 --keep prop-0005
    """
    if action != RELEASE and (keep is not None or seen is not None):
        raise CallerError(f"--keep and --seen apply only to a release, and the action is {action!r:.80}.")
    if keep is not None and seen is not None:
        raise CallerError("--keep and --seen both choose which holds end. Give only one of them.")
    is_release = action == RELEASE and is_family(target)
    holds = [hold for hold in client.holds(target) if hold.target == target] if is_release else []
    if keep is not None:
        seen = _seen_below(holds, target, keep)
    content = parse_evidence(evidence) if evidence else None
    times = {"window_ms": to_milliseconds(window, "--window"), "expiry_ms": to_milliseconds(expiry, "--expiry")}
    # Read before the write: an error afterwards would suggest that the proposal was not made.
    membership = client.voters()
    proposal = ask(client, action, target, content, wait=wait, request_id=request_id, seen=seen, **times)
    proposal = _with_receipt(client, proposal, membership)
    said = views.news(f"{proposal.id} is proposed", proposal, membership) + _status_note(client, proposal)
    if is_release:
        said += release_warnings(proposal, holds, is_default=seen is None, may_repeat=request_id is not None)
    return Answer(proposal, said=said)


def _seen_below(holds: list[HoldInfo], target: str, kept_id: str) -> int:
    """Return the `seen` that spares the hold `kept_id` and all newer ones. Raises CallerError unless it is in force."""
    kept = next((hold for hold in holds if hold.proposal_id == kept_id), None)
    if kept is None:
        raise CallerError(f"--keep {kept_id:.80} is not a hold on {target!r:.80}, which has {summarize(holds)}.")
    # If the hold were rejected later, the release would leave the agent without any.
    if kept.pending:
        raise CallerError(f"{kept_id} is still being voted on. Propose the release once it is approved.")
    return number_of(kept_id) - 1


def _status_note(client: Client, proposal: ProposalInfo) -> list[str]:
    """Describe the target's status after an approved release or restriction, which other holds may override."""
    if proposal.approved and proposal.action in (RELEASE, "restrict"):
        with suppress(ReplicationError):  # the write has succeeded, whatever happens here
            return status_note(proposal, client.holds(proposal.target))
    return []


def ask(client: Client, *what: Any, wait: bool, request_id: str | None = None, **times: Any) -> ProposalInfo:
    """Make a proposal. With `wait`, say how it stands, and return when it is decided."""
    propose = partial(client.propose, *what, request_id=request_id or new_request_id(), **times)
    proposal = propose()
    if wait and not proposal.decided:
        note(f"{proposal.id} {outlook(proposal, now_ms())}.")
        proposal = propose(wait_for_decision=True)
    return proposal


def parse_evidence(text: str) -> dict[str, Any]:
    """The JSON object in `text`, in the file after an ``@``, or on stdin for ``-``. Raises `CallerError` for anything
    that is not a JSON object of at most 64 KiB.
    """
    if text == "-":
        raw = sys.stdin.buffer.read(MAX_EVIDENCE_BYTES + 1)
    elif text.startswith("@"):
        with Path(text[1:]).open("rb") as file:
            raw = file.read(MAX_EVIDENCE_BYTES + 1)
    else:
        raw = text.encode(errors="surrogateescape")
    if len(raw) > MAX_EVIDENCE_BYTES:
        raise CallerError(f"The evidence has more than {MAX_EVIDENCE_BYTES} bytes. Keep what the voters need.")
    try:
        return json_object(raw.decode("utf-8-sig"), "The evidence")
    except ValueError as error:
        raise CallerError(f"{error}. Write names and values, such as '{{\"score\": 0.97}}'.") from error


def vote(
    client: Client,
    proposal_id: ProposalArgument,
    value: Annotated[Literal["approve", "reject", "abstain"], typer.Argument()],
    reason: Annotated[str, "Why, in at most 1024 characters."] = "",
    wait: WaitOption = False,
    request_id: RequestIdOption = None,
    yes: YesOption = False,
    device: Annotated[Path | None, typer.Option(help="Your key file: sign under your own name.", metavar="KEY")] = None,
) -> Answer:
    """Vote as a voter, or under your own name.

    A voter's node signs its vote: say whose with --node, or with --node-dir on its own host, which always works. A node
    may have a list of those who may have it vote from elsewhere. With --device you sign yourself, through any node.
    """
    if device is not None:
        if value == "abstain":
            raise CallerError("An approver says approve or reject. To abstain, say nothing.")
        own = KeyFile(client, device)
        membership = client.voters()
        proposal = own.say(proposal_id, value, reason, ask=not yes)
        proposal = _decided(client, proposal, membership) if wait else proposal
        said = views.news(f"{own.approver.name} said {value} on {proposal.id}", proposal, membership)
        with suppress(ReplicationError):  # the write has succeeded, whatever happens here
            said += filter(None, [client.followers(proposal)])
        return Answer({"approver": own.approver.name, "proposal": proposal}, said=said)
    voter = client.handle.single().voter_id
    # Read before the write: an error afterwards would suggest that the vote was not cast.
    membership = client.voters()
    if not yes:
        about = client.get_proposal(proposal_id)
        is_known = client.handle.genesis is not None
        may_change = is_known and client.epoch().rules.allow_vote_change
        final = " It cannot be taken back." if is_known and not may_change else ""
        confirm(f"Vote {value} as {voter}?{final}", *views.whole(about, membership, client.epochs_for(about)))
    proposal = client.vote(proposal_id, value, reason, request_id=request_id)
    if wait:
        proposal = _decided(client, proposal, membership)
    proposal = _with_receipt(client, proposal, membership)
    said = views.news(f"{voter} voted {value} on {proposal.id}", proposal, membership) + _status_note(client, proposal)
    return Answer({"vote": proposal.vote_of(voter), "proposal": proposal}, said=said)


def _with_receipt(client: Client, proposal: ProposalInfo, membership: Membership) -> ProposalInfo:
    """On a terminal, give executors a moment to report: "not carried out" would be out of date before it is read."""
    end = time.monotonic() + (POLL_SECONDS if membership.executors and is_seen() else 0)
    with suppress(ReplicationError):  # the write has succeeded, whatever happens here
        while is_carried_out(proposal) is False and not proposal.receipts and time.monotonic() < end:
            time.sleep(POLL_SECONDS / 10)
            proposal = client.get_proposal(proposal.id, timeout_seconds=POLL_SECONDS)
    return proposal


def _decided(client: Client, proposal: ProposalInfo, membership: Membership) -> ProposalInfo:
    """The proposal once it is decided. Raises `UndecidedError` when its vote should have closed long ago."""
    if not proposal.decided:
        note(f"{proposal.id} {outlook(proposal, now_ms(), membership)}.")
    while not proposal.decided:
        ends_ms, _ = deadline(proposal)
        if now_ms() > ends_ms + LATE_MS:
            raise UndecidedError(proposal.id, ends_ms)
        time.sleep(POLL_SECONDS)
        with suppress(DeadlineExceededError, UnavailableError):  # keep waiting through an outage
            proposal = client.get_proposal(proposal.id)
    return proposal


def close(options: Connection, proposal_id: ProposalArgument) -> Answer:
    """End the vote on a proposal early.

    Only its proposer's node can, which is asked. This approves nothing that the missing votes could still have changed.
    """
    with options.open() as client:
        membership = client.voters()
        proposal = client.close(proposal_id, node=options.node)
    return Answer(proposal, said=views.news(f"The vote on {proposal.id} is closed", proposal, membership))
