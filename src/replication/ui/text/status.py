"""The wording of a proposal's state: what is missing, what may still change, whether it was carried out.

Pure. Numbers of a tally alone mislead: three votes of three needed can still be no decision, and an approval is not yet
done.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from replication.api.messages import (
    ApprovalInfo,
    ApproverInfo,
    Decision,
    ExecutionOutcome,
    FollowsInfo,
    Membership,
    MissingInfo,
    ProposalInfo,
    ProposalStatus,
    TallyInfo,
    VoteInfo,
)
from replication.consensus.approval import GOVERNANCE
from replication.schema.status_list import count_places

SHOWN: Final = 50
"""Open proposals that approvers and models see at once, the most urgent first. There may be thousands."""

ONE_PLACE: Final = "all phones of one console are one place"


def waiting_for(voter: str, proposals: Iterable[ProposalInfo]) -> list[ProposalInfo]:
    """The open proposals on which a voter has not voted, the most urgent first."""
    waiting = [item for item in proposals if not item.decided and item.vote_of(voter) is None]
    return sorted(waiting, key=lambda item: (item.ends_ms, item.id))


def word_of(proposal: ProposalInfo, voter: str) -> VoteInfo | ApprovalInfo | None:
    """The vote of a voter, or of an approver written "@anna"."""
    return next((one for one in proposal.approvals if f"@{one.approver}" == voter), None) or proposal.vote_of(voter)


def on_behalf(voter: str, requested_by: str) -> str:
    """A voter, and on whose order it acted. That name is only the voter's word."""
    return f"{voter} (says: for {requested_by})" if requested_by else voter


def deadline(proposal: ProposalInfo) -> tuple[int, str]:
    """A proposal's deadline in milliseconds, and what happens then, in words."""
    return proposal.ends_ms, "it expires" if proposal.ends_ms == proposal.expires_ms else "the vote closes"


def outlook(proposal: ProposalInfo, now_ms: int, membership: Membership | None = None) -> str:
    """What an open proposal needs, or what it would come to as it stands; empty for one that is decided."""
    if proposal.decided:
        return ""
    if any(not item.is_possible for item in proposal.missing):
        return f"can no longer be approved; {_end(proposal, now_ms)}"
    if proposal.missing:
        return f"needs {_needed(proposal.missing)}; {_end(proposal, now_ms)}"
    end = _end(proposal, now_ms)
    change = f"{yet_to_vote(proposal, membership)} can still change that"
    if proposal.ends_ms == proposal.expires_ms:
        return f"ends without an approval when {end}; {change}"
    return f"would be approved as it stands when {end}; {change}"


def needs(missing: Sequence[MissingInfo]) -> str:
    """What an open proposal lacks for an approval, and from whom; empty if nothing is missing."""
    if any(not item.is_possible for item in missing):
        return "It can no longer be approved."
    return f"Needs {_needed(missing)}." if missing else ""


def followers(
    proposal: ProposalInfo, follows: Mapping[str, FollowsInfo], approvers: Sequence[ApproverInfo], max_faulty: int
) -> str:
    """Whose approvals the voters that follow approvers still wait for; empty if none does. `follows` is each voter's
    own word, so each sentence names those whom it is about, and only groups that have enrolled approvers.
    """
    nodes: dict[FollowsInfo, list[str]] = {}
    for node, policy in sorted(follows.items()):
        if not proposal.decided and policy.applies_to(proposal.action) and proposal.vote_of(node) is None:
            nodes.setdefault(policy, []).append(node)
    said = []
    for policy, names in nodes.items():
        group = [approver for approver in approvers if policy.group in approver.groups]
        if group and (lack := _lack_of(proposal, policy.approve, group, max_faulty + 1)):
            said.append(f"The group {policy.group} decides for {', '.join(names)}: {lack}.")
    return " ".join(said)


def _lack_of(proposal: ProposalInfo, needed: int, group: Sequence[ApproverInfo], places: int) -> str:
    """What it takes until `needed` approvers of a group have approved by keys of so many places; empty if they have."""
    keys = {(word.approver, word.key) for word in proposal.approvals if word.value == "approve"}
    have = [one.places for who in group for one in who.devices if (who.name, one.key) in keys]
    left = [who for who in group if word_of(proposal, f"@{who.name}") is None]
    short = places - count_places(have)
    count = max(needed - len(have), short)
    why = f" ({ONE_PLACE})" if short > 0 else ""
    if count <= 0:
        return ""
    if count == short:  # each has to bring a place
        left = [who for who in left if any(count_places([*have, one.places]) > places - short for one in who.devices)]
    devices = [one.places for who in left for one in who.devices]
    if len(left) < count or count_places([*have, *devices]) < places:
        return f"too few approvers{' or places' if why else ''} are left for an approval{why}"
    where = f", so that keys of {places} places agree{why}" if why else ""
    return f"it takes {count_of(count, 'more approval')} from {_either([f'@{who.name}' for who in left])}{where}"


def without_evidence(proposal: ProposalInfo) -> str:
    """Why a node shows a proposal without its evidence."""
    if proposal.decided:
        return "Erased by the rule evidence_days, or not yet fetched by this node. The record keeps a salted digest."
    return "This node has not fetched it yet. It casts no vote until it has."


def at_deadline(proposal: ProposalInfo) -> str:
    """What an open proposal comes to if nobody votes any more."""
    _, what = deadline(proposal)
    if proposal.missing or what == "it expires":
        return "Without more votes it then ends without an approval, and authorizes nothing."
    return "Without more votes it is then approved as it stands."


def why(tally: TallyInfo) -> str:
    """Why a vote came to no decision, where the count alone would not tell; else empty."""
    if tally.decision is not Decision.NO_QUORUM:
        return ""
    if tally.cause == "expired":
        return "it expired before it was decided, so it authorizes nothing"
    if tally.cause == "released":
        return "a release ended it before it was decided; propose it again if it is still needed"
    if tally.cause == "superseded":
        return "something else was decided about the same meanwhile; propose it anew if it is still needed"
    if not tally.quorum_met:
        return f"too few took a side: {count_of(tally.quorum_required, 'vote')} for or against were needed"
    return "it was closed while missing votes could still have changed the result, so it authorizes nothing"


def result(proposal: ProposalInfo) -> str:
    """What a proposal came to, in a few words."""
    if not proposal.decided:
        return "open"
    done = is_carried_out(proposal)
    if done is None:
        return proposal.decision.value.replace("_", " ")
    return "carried out" if done else "approved, not carried out"


def carried_out(proposal: ProposalInfo, membership: Membership | None = None) -> str:
    """Whether an approved proposal was carried out, and who says so; empty for others. Without `governance` nothing is
    said about who is an executor.
    """
    is_done = is_carried_out(proposal)
    if is_done is None:
        return ""
    if is_overtaken(proposal):
        return "no, another change came first; propose it again"
    if is_done:
        done = [item for item in proposal.receipts if item.outcome is ExecutionOutcome.SUCCEEDED]
        return f"yes, said by {said_by(done[-1].executor_id, membership)}" if done else "yes"
    if proposal.receipts:
        last = proposal.receipts[-1]
        claim = f"{last.outcome.value}, said by {said_by(last.executor_id, membership)}"
        return f"not yet: {claim}{', does not count' if last.outcome == 'succeeded' else ''}"
    if membership is not None and not membership.executors:
        if proposal.action == "terminate":
            return "its gates are closed; nobody ends its processes (the cluster has no executor)"
        return "not yet, as far as the record says; the cluster has no executor"
    return "not yet, no executor has reported"


def is_carried_out(proposal: ProposalInfo) -> bool | None:
    """Whether an approved proposal was carried out, as far as the record says; None for others, and for changes of
    voters that the cluster has made itself.
    """
    if not proposal.approved or (proposal.action == GOVERNANCE and not is_overtaken(proposal)):
        return None
    return proposal.status is ProposalStatus.EXECUTED


def is_overtaken(proposal: ProposalInfo) -> bool:
    """Whether a change of voters or rules was approved, but could not be made any more."""
    return proposal.approved and proposal.action == GOVERNANCE and proposal.status is not ProposalStatus.EXECUTED


def said_by(name: str, membership: Membership | None) -> str:
    """The signer of a receipt, with a caveat if it is not a current executor."""
    if membership is None or any(one.id == name for one in membership.executors):
        return name
    is_voter = any(voter.id == name for voter in membership.voters)
    return f"{name}, {'not by an executor' if is_voter else 'who has left'}"


def ago(at_ms: int, now_ms: int) -> str:
    """How long ago something was, such as "4 min ago". A future time, from clock skew, is "just now"."""
    return f"{rough(now_ms - at_ms)} ago" if now_ms - at_ms >= 1000 else "just now"


def rough(milliseconds: int) -> str:
    """A duration in its largest unit."""
    return " ".join(duration(milliseconds).split()[:2])


def duration(milliseconds: int) -> str:
    """A duration in its two largest units, such as "8 min 12 s"; "0 s" if it is negative."""
    seconds = max(0, milliseconds) // 1000
    units = ((86_400, "d"), (3_600, "h"), (60, "min"), (1, "s"))
    parts: list[str] = []
    for size, name in units:
        count, seconds = divmod(seconds, size)
        if count or parts or name == "s":
            parts.append(f"{count} {name}")
    return " ".join(part for part in parts[:2] if not part.startswith("0 ") or len(parts) == 1)


def count_of(count: int, thing: str) -> str:
    """A number of things: "1 vote", "2 votes"."""
    return f"{count} {thing}{'' if count == 1 else 's'}"


def _needed(missing: Sequence[MissingInfo]) -> str:
    votes = sum(item.count for item in missing if item.condition == "quorum")
    approvals = sum(item.count for item in missing if item.condition == "approvals")
    general = next((item.voters for item in missing if not item.condition.startswith("group ")), ())
    parts = []
    if approvals >= votes > 0 or (approvals and not votes):
        parts.append(f"{count_of(approvals, 'more approval')} from {_either(general)}")
    elif votes:
        among = f", {approvals} of them approving," if approvals else " for or against"
        parts.append(f"{count_of(votes, 'more vote')}{among} from {_either(general)}")
    parts += [
        f"{count_of(item.count, 'approval')} of {item.condition} from {_either(item.voters)}"
        for item in missing
        if item.condition.startswith("group ")
    ]
    return " and ".join(parts)


def _end(proposal: ProposalInfo, now_ms: int) -> str:
    at_ms, what = deadline(proposal)
    return f"{what} in {duration(at_ms - now_ms)}"


def yet_to_vote(proposal: ProposalInfo, membership: Membership | None) -> str:
    """Who has not voted yet."""
    if membership is None:
        return "votes that are missing"
    voted = {vote.voter_id for vote in proposal.votes}
    return _either([voter.id for voter in membership.voters if voter.id not in voted]) or "nobody"


def _either(names: Sequence[str]) -> str:
    return " or ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))
