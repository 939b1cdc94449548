"""Describes holds and the releases that end them, so that an operator knows what a release will do.

A *hold* is a quarantine, termination or restriction of an agent. A *release* ends the holds on its exact target up to
a proposal number, called `seen`, so that it cannot end a hold that its proposer did not know of. An agent can therefore
stay stopped after an approved release, because of a newer hold, or a hold on a parent or on another spelling of its
name, and these texts point that out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from agent_consensus.formats.escape import concat
from replication._util.limits import format_proposal_id, parse_proposal_id
from replication._util.shell import shell_quote
from replication.api.messages.agents import HoldInfo
from replication.api.messages.voting import ProposalInfo
from replication.consensus.holds import BLOCKING_ACTIONS, HOLD_ACTIONS
from replication.protocol.schema.kinds import ProposalKind
from replication.ui.text.calls import render_agent, render_restriction

if TYPE_CHECKING:
    from replication.ui.activity.seen import NameLookup

MAX_NAMED: Final = 3
"""The maximum number of holds that a one-line summary lists individually. More holds are counted by action."""

_STATUSES: Final = {"terminate": "terminated", "quarantine": "quarantined", "restrict": "restricted"}
_NOUNS: Final = {"terminate": "termination", "quarantine": "quarantine"}


def hold_label(hold: HoldInfo, *, with_target: bool = False) -> str:
    """Return a short label for a hold, such as "quarantine prop-0003 (pending)"."""
    label = f"{hold.action} {hold.proposal_id}{' (pending)' if hold.pending else ''}"
    return f"{label} on {hold.target}" if with_target else label


def hold_line(hold: HoldInfo, *, with_target: bool = False) -> str:
    """Return the label of a hold, followed by its tool patterns if it is a restriction."""
    label = hold_label(hold, with_target=with_target)
    return label if hold.restriction is None else concat(label, ": ", render_restriction(hold.restriction))


def summarize(holds: Sequence[HoldInfo], *, with_target: bool = False) -> str:
    """Summarize holds on one line, strictest first. A few holds are listed, and many are counted by action."""
    ordered = sorted(holds, key=lambda hold: HOLD_ACTIONS.index(hold.action))
    if len(ordered) <= MAX_NAMED:
        return ", ".join(hold_label(hold, with_target=with_target) for hold in ordered) or "no holds"
    counts = Counter(hold.action for hold in ordered)
    return f"{len(ordered)} holds ({', '.join(f'{count} {action}' for action, count in counts.items())})"


def release_scope(seen: int) -> str:
    """Describe which holds a release ends, such as "the holds up to prop-0007".

    `seen` is the highest proposal number that the release covers.
    """
    return f"the holds up to {format_proposal_id(seen)}" if seen else "no holds"


def ended_holds(proposal: ProposalInfo) -> list[str]:
    """Return lines that describe the holds that a release proposal ends.

    An open release has one line for each hold. An approved release has one summary line from `release_scope`.
    """
    if proposal.kind is not ProposalKind.RELEASE:
        return []
    if proposal.decided:
        return [release_scope(proposal.seen)] if proposal.approved else []
    return list(map(hold_line, proposal.ends)) or ["no holds"]


def release_warnings(
    release: ProposalInfo, holds: Sequence[HoldInfo], *, is_default: bool, may_repeat: bool
) -> list[str]:
    """Return warnings about a release that ends fewer holds than its caller probably expects.

    Args:
        release: The release that the cluster returned for the request.
        holds: The holds on its exact target before the request.
        is_default: Whether the caller left `seen` to the default, which covers all holds.
        may_repeat: Whether the caller chose the request id, so that the release may be an earlier one.
    """
    spared = [hold for hold in holds if parse_proposal_id(hold.proposal_id) > release.seen]
    if is_default and spared:
        return [
            f"Warning: {release.proposer_id} proposed {release.id} earlier with this request id, and it does not end "
            f"{summarize(spared)}. To end the remaining holds, propose a release with a new request id."
        ]
    # If the request repeats an approved release, that release may already have ended its holds, which is no surprise.
    if len(spared) == len(holds) and not (may_repeat and release.approved and release.seen):
        return [f"Warning: this release ends no holds. {release.target} itself has {summarize(holds)}."]
    return []


def name_notes(name: str, lookup: NameLookup | None) -> list[str]:
    """Return what an operator must know about the target of a hold, if it may not be the agent that they mean."""
    if lookup is None:
        return []
    notes: list[str] = []
    if not lookup.is_known:
        nearest = concat(" The nearest known agent is ", render_agent(lookup.nearest), ".") if lookup.nearest else ""
        notes.append(concat("The voters have no record of a call by ", render_agent(name), ".", nearest))
    for other in map(render_agent, lookup.spellings[:MAX_NAMED]):
        if lookup.reaches_spellings:
            notes.append(concat("A hold on this name also applies to ", other, "."))
        else:
            notes.append(concat("Warning: a hold on this name misses ", other, " until protocol version 4 is active."))
    return notes


def describe_status(target: str, holds: Sequence[HoldInfo], seen: int = 0) -> list[str]:
    """Return sentences about an agent's status, and about what remains after a release up to `seen`, if there is one.

    `holds` are the current holds on the agent and on its parents.
    """
    in_force = [hold for hold in holds if not hold.pending]
    if not in_force:
        return ["No hold on * is in force. Other holds remain." if target == "*" else f"{target} is active."]
    strictest = min(in_force, key=lambda hold: HOLD_ACTIONS.index(hold.action))
    label = hold_label(strictest, with_target=strictest.target != target)
    lines = [f"{target} is {_STATUSES[strictest.action]} by {label}."]
    if seen and strictest.action in BLOCKING_ACTIONS:
        if strictest.target != target:
            lines.append(f"The agent stays stopped until a release of {strictest.target}.")
        elif strictest.number > seen:
            lines.append(f"This newer {_NOUNS[strictest.action]} remains, and keeps the agent stopped.")
    if seen and (others := [hold for hold in in_force if hold is not strictest]):
        lines.append(f"Also in force: {summarize(others, with_target=True)}.")
    return lines


def status_note(approved: ProposalInfo, holds: Sequence[HoldInfo]) -> list[str]:
    """Describe the status of an agent after a release or restriction was approved, and name the next command.

    Args:
        approved: The approved release or restriction.
        holds: The current holds on the proposal's target and on the target's parents.
    """
    target = approved.target
    in_force = [hold for hold in holds if not hold.pending]
    if {hold.action for hold in in_force} == {approved.action}:
        return [f"{target} has {len(in_force)} restrictions, which all apply."] if len(in_force) > 1 else []
    lines = describe_status(target, holds, approved.seen)
    blocking = [hold for hold in in_force if hold.action != "restrict"]
    is_older = all(
        hold.target == target and parse_proposal_id(hold.proposal_id) < parse_proposal_id(approved.id)
        for hold in blocking
    )
    if approved.action == "restrict" and blocking and is_older:
        command = f"acp propose release {shell_quote(target)} --keep {approved.id}"
        older = [
            hold
            for hold in holds
            if hold.target == target and parse_proposal_id(hold.proposal_id) < parse_proposal_id(approved.id)
        ]
        lines.append(f"To end {summarize(older)} and let the agent run under this restriction: {command}")
    return lines


def holds_ended_when_proposed(release: ProposalInfo, proposals: Sequence[ProposalInfo]) -> list[HoldInfo]:
    """Return the holds that a release would have ended if it had been approved as soon as it was proposed.

    Args:
        release: A release, open or decided.
        proposals: All proposals on its target, in order.
    """

    def was_decided(proposal: ProposalInfo) -> bool:
        return proposal.decided and proposal.decided_ms <= release.created_ms

    earlier = [other for other in proposals if other.id != release.id]
    released = max((other.seen for other in earlier if other.approved and was_decided(other)), default=0)
    holds: dict[str, HoldInfo] = {}
    for other in earlier:
        if other.action not in HOLD_ACTIONS or parse_proposal_id(other.id) <= released:
            continue
        is_pending = not was_decided(other)
        if is_pending or other.approved:
            # The status list keeps only the newest quarantine and the newest terminate.
            slot = other.id if is_pending or other.action == "restrict" else other.action
            holds[slot] = HoldInfo(other.id, other.action, other.target, is_pending, other.restriction)  # type: ignore[arg-type]  # checked above
    ended = (hold for hold in holds.values() if parse_proposal_id(hold.proposal_id) <= release.seen)
    return sorted(ended, key=lambda hold: parse_proposal_id(hold.proposal_id))
