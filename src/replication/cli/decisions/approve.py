"""The commands `acp approve` and `acp deny`, with which a human decides on a tool call that went to review.

Such a call is an open proposal. A `_ReviewSession` shows it, asks for confirmation and votes, either for one ID or for
each call that waits for the user. A `Decider` casts the vote, as an operator of voters or as an approver with a device
key.

An approver who does not want to be asked about the same value again can add a *grant*, which approves that value, such
as an email address, until a date. A grant is a proposal of its own, so one answer can lead to several votes.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Final

import typer

from agent_consensus.formats.escape import concat
from replication._util.plural import pluralize
from replication._util.times import host_time_ms
from replication.api.client import Client
from replication.api.messages.tool_calls.reviews import GrantOffer
from replication.api.messages.voting import ProposalInfo
from replication.cli.common import views
from replication.cli.common.completion import proposal_ids
from replication.cli.common.connection import SIGNS
from replication.cli.common.main import ExitCode
from replication.cli.common.options import DeviceOption, YesOption, normalize_proposal_id
from replication.cli.common.output import CommandResult, Verbatim, discard_typed_input, note, prompt
from replication.cli.decisions.deciders import Choice, Decider, decider_for
from replication.errors import ConflictError, ReplicationError, ResponseError, UsageError
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.tool_calls.commands import ATTACK_MARK
from replication.protocol.schema.tool_calls.grants import Grant
from replication.ui.text import status
from replication.ui.text.calls import render_call
from replication.ui.text.describe import MAX_HEADLINE_ARGUMENTS, describe_proposal
from replication.ui.text.grants import GRANT_EFFECT, format_end, grant_scope, open_proposal_for, parse_end
from replication.ui.text.labels import label, word_for
from replication.ui.text.status import has_chosen
from replication.ui.text.votes import describe_followed, describe_needs

POLL_SECONDS: Final = 0.1

CATCH_UP_SECONDS: Final = 3.0
"""The time that the voters get to follow the last approver."""

CallArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="[ID]",
        help="Proposal ID of the call or the grant. Default: each one that waits for you.",
        callback=normalize_proposal_id,
        autocompletion=proposal_ids,
    ),
]
ReasonOption = Annotated[str, "Reason for the audit log, up to 1024 characters.", "TEXT"]


def approve(
    client: Annotated[Client, SIGNS],
    proposal_id: CallArgument = None,
    until: Annotated[
        str | None,
        "End of a grant for each value without a trusted origin: its last day in UTC, or a duration such as 30d. "
        "Default: no grant.",
        "DATE",
    ] = None,
    reason: ReasonOption = "",
    device: DeviceOption = None,
    yes: YesOption = False,
) -> CommandResult:
    """Allow a pending tool call, once or with a grant.

    The command shows the call and asks for confirmation. With --device, it signs your vote as an approver. Otherwise it
    votes for every voter whose node directory you own or that pins your key. With `acp dev`, that decides the call.

    A grant lets later calls use the same value in the same argument, tool and agent. If another approver has proposed a
    grant that ends no later than --until, you approve that grant.

    Examples:
        acp approve
        acp approve ID --until 30d
        acp approve ID --device alice-laptop.key
    """
    _require_id(proposal_id, yes=yes, option="" if until is None else "--until")
    ends_ms = 0 if until is None else parse_end(until, host_time_ms())
    review = _ReviewSession(client, decider_for(client, device), "approve", reason, not yes, ends_ms)
    return review.inbox() if proposal_id is None else review.one(proposal_id)


def deny(
    client: Annotated[Client, SIGNS],
    proposal_id: CallArgument = None,
    attack: Annotated[bool, "Mark the call as an attack, which counts toward an automatic quarantine."] = False,
    reason: Annotated[str, "Reason for the agent's model and the audit log, up to 1024 characters.", "TEXT"] = "",
    device: DeviceOption = None,
    yes: YesOption = False,
) -> CommandResult:
    """Deny a pending tool call or a proposed grant.

    The command shows the call, asks for confirmation, and votes under the same names as `acp approve`.

    The agent's model reads the first 400 characters of the reason, but only if you sign with --device or if f + 1
    voters give the same reason.

    Examples:
        acp deny
        acp deny ID --reason "The customer did not ask for this"
        acp deny ID --attack --device alice-laptop.key
    """
    _require_id(proposal_id, yes=yes, option="--attack" if attack else "")
    reason = f"{ATTACK_MARK} {reason}".strip() if attack else reason
    review = _ReviewSession(client, decider_for(client, device), "reject", reason, not yes)
    return review.inbox() if proposal_id is None else review.one(proposal_id)


def _require_id(proposal_id: str | None, *, yes: bool, option: str) -> None:
    """Refuse to decide on whatever is in the inbox, because an agent can add a call at any moment."""
    if proposal_id is None and (yes or option):
        condition = f"With {option}" if option else "Without a terminal, or with --yes"
        raise UsageError(f"{condition}, the command needs the ID of a call. To find it, run: acp proposal list --open")


@dataclass(frozen=True, slots=True)
class _ReviewSession:
    """One run of `acp approve` or `acp deny`. `ends_ms` is the time of --until, or 0."""

    client: Client
    decider: Decider
    choice: Choice
    reason: str
    asks: bool
    ends_ms: int = 0

    def one(self, proposal_id: str) -> CommandResult:
        """Decide on the call or the grant with this ID."""
        proposal = self.decider.read(proposal_id)
        if proposal.tool and proposal.decided:
            note(f"{proposal.id} has already ended: {label(status.state(proposal)).lower()}. You cast no vote.")
            return CommandResult({"proposal": proposal, "grants": []}, code=ExitCode.CONFLICT)
        if obstacle := self._obstacle(proposal):
            raise UsageError(obstacle)
        if self.asks and not self._confirm(proposal):
            raise KeyboardInterrupt("Canceled. No changes were made.")
        return self._decide(proposal)

    def inbox(self) -> CommandResult:
        """Ask about each call and grant that waits for the user. Calls come first, because they offer their grants."""
        waiting = status.open_by_urgency(self.client.list_proposals("open"))
        documents = []
        mine = sorted(filter(self._is_waiting, waiting), key=lambda item: item.kind is ProposalKind.GRANT)
        for listed in mine:
            proposal = self.decider.read(listed.id)
            if not self._is_waiting(proposal):
                continue
            if obstacle := self._obstacle(proposal):
                note(obstacle)
            elif self._confirm(proposal):
                try:
                    documents.append(self._decide(proposal).document)
                except ConflictError as error:  # Others can decide while the user reads.
                    note(f"Failed to vote on {proposal.id}: {error}")
            else:
                note(f"Skipped {proposal.id}.")
            note("")
        messages = ["You have reached the end of the inbox." if mine else "No tool calls are waiting for you."]
        if others := sum(not item.tool for item in waiting):
            messages.append(f"To see {pluralize(others, 'other open proposal')}, run: acp proposal list --open")
        return CommandResult(documents, messages=messages)

    def _is_waiting(self, proposal: ProposalInfo) -> bool:
        has_voted = all(status.find_vote(proposal, name) for name in self.decider.names)
        return bool(proposal.tool) and not proposal.decided and not has_voted

    def _obstacle(self, proposal: ProposalInfo) -> str:
        """Return why this command cannot vote on a proposal, or an empty string."""
        if not proposal.tool:  # A mistyped ID must not release an agent.
            return f"{proposal.id} is neither a tool call nor a grant. Read it with acp show, and use acp vote."
        if self.choice == "approve" and proposal.evidence is None:
            return f"The node has not fetched the content of {proposal.id} yet, so you cannot review it. Try again."
        if proposal.kind is ProposalKind.GRANT and (self.ends_ms or self.reason.startswith(ATTACK_MARK)):
            return f"{proposal.id} is a proposed grant. Omit --until and --attack, which apply only to a call."
        if self.ends_ms and not proposal.grant_offers:
            return (
                f"{proposal.id} has no value to grant. A grant only gives a value a trusted origin, and never lifts a "
                "rule or a limit. Omit --until to allow the call once."
            )
        return self.decider.obstacle(proposal, self.choice)

    def _confirm(self, proposal: ProposalInfo) -> bool:
        grants = list(self._requested_grants(proposal))
        note(*views.render_review(proposal, views.read_deciders(self.client, None, proposal)), "")
        if grants:
            lines = (concat(f"  until {format_end(grant.ends_ms)}: ", grant_scope(grant)) for grant in grants)
            note("You also grant:", Verbatim(lines))
        if grants or proposal.kind is ProposalKind.GRANT:
            note(GRANT_EFFECT)
        verb = word_for(proposal.action, self.choice).capitalize()
        return _is_yes(f"{verb} {proposal.id} as {', '.join(self.decider.names)}?")

    def _requested_grants(self, proposal: ProposalInfo) -> Iterator[Grant]:
        for offer in proposal.grant_offers if self.ends_ms else ():
            proposed = open_proposal_for(offer, self.ends_ms)
            yield offer.grant.until(self.ends_ms if proposed is None else proposed.grant.ends_ms)

    def _decide(self, proposal: ProposalInfo) -> CommandResult:
        chosen = list(self._requested_grants(proposal))
        if self.asks and self.choice == "approve" and proposal.grant_offers and not chosen:
            note("", GRANT_EFFECT)
            chosen = list(filter(None, map(_ask_for_grant, proposal.grant_offers)))
        # Grants come first, because the agent makes its next call as soon as this one is allowed.
        grants = [self._grant(grant) for grant in chosen]
        proposal = self._vote(proposal)
        is_overruled = any(item.decided and item.approved != (self.choice == "approve") for item in (proposal, *grants))
        code = ExitCode.CONFLICT if is_overruled else ExitCode.OK
        return CommandResult({"proposal": proposal, "grants": grants}, code=code)

    def _grant(self, grant: Grant) -> ProposalInfo:
        """Approve the proposal of a grant. A node returns an identical proposal instead of opening another."""
        proposal = self.decider.read(self.decider.propose(grant))
        if proposal.grant != grant:
            raise ResponseError(f"a node returned {proposal.id}, which differs from the requested grant")
        return proposal if proposal.decided else self._vote(proposal)

    def _vote(self, proposal: ProposalInfo) -> ProposalInfo:
        """Vote, and print the result at once, so that a later error cannot hide it."""
        description = describe_proposal(proposal)
        call = description.call
        subject = (
            description.headline if call is None else render_call(call.tool, call.arguments, MAX_HEADLINE_ARGUMENTS)
        )
        proposal = self.decider.vote(proposal, self.choice, self.reason)
        deciders = views.read_deciders(self.client, None, proposal)
        with suppress(ReplicationError):  # The vote is cast, so do not report a failure.
            if proposal.approvals and (self.choice == "reject" or not describe_followed(proposal, deciders)):
                proposal = self._wait_for_voters(proposal)
        names = ", ".join(name for name in self.decider.names if has_chosen(proposal, name, self.choice))
        note(concat(f"{names} voted {word_for(proposal.action, self.choice)} on {proposal.id}: ", subject))
        if proposal.decided:
            cause = proposal.tally and status.no_quorum_reason(proposal.tally)
            note(f"{proposal.id} is decided: {label(status.state(proposal)).lower()}{f' ({cause})' if cause else ''}.")
        else:
            needs = describe_needs(proposal, deciders), describe_followed(proposal, deciders)
            note(f"{proposal.id} is still pending. {' '.join(needs)}".strip())
        return proposal

    def _wait_for_voters(self, proposal: ProposalInfo) -> ProposalInfo:
        """Give the voters time to follow the last approver, which takes another block."""
        deadline = time.monotonic() + CATCH_UP_SECONDS
        while not proposal.decided and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
            current = self.decider.read(proposal.id)
            proposal = current if current.decided else proposal
        return proposal


def _ask_for_grant(offer: GrantOffer) -> Grant | None:
    """Let the user choose between "once" and a grant for one value."""
    note(Verbatim([concat("  ", grant_scope(offer.grant))]))
    for proposed in offer.proposed[:1]:
        if _is_yes(f"Also approve {proposed.proposal_id}, which grants it until {format_end(proposed.grant.ends_ms)}?"):
            return offer.grant.until(proposed.grant.ends_ms)
    question = "Allow this value once, or until a date (YYYY-MM-DD, or 30d)? [once]"
    while (answer := _ask(question)) not in ("", "once"):
        try:
            return offer.grant.until(parse_end(answer, host_time_ms()))
        except UsageError as error:
            note(str(error))
    return None


def _is_yes(question: str) -> bool:
    return _ask(f"{question} [y/N]") in ("y", "yes")


def _ask(question: str) -> str:
    discard_typed_input()  # A repeated "y" must not allow a call that the user has not seen.
    answer = prompt(question)
    if answer is None:
        raise KeyboardInterrupt("Canceled. You cast no further vote.")
    return answer
