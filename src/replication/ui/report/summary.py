"""What happened, from the entries of a record: proposals and what became of them, voters, coordinators, voters, liars.

The entries of a live cluster's record come from one node, those of an exported record were verified before. Both give
the same story. It may cover only the newest part of a record: then a proposal that was made before is shown without
what is not known of it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import combinations
from statistics import median_high
from typing import Any, Final

from replication._util.limits import number_of
from replication.api.messages import VoteValue
from replication.client.errors import ResponseError
from replication.consensus.analysis import AgreementCounts, find_blocs
from replication.consensus.approval import GOVERNANCE
from replication.consensus.holds import RELEASE, SELF_EXECUTING
from replication.schema.epochs import MAX_VOTERS, Add, AddExecutor, Epoch, Remove, Replace, UpdateRules, Voter
from replication.schema.records import (
    Approval,
    Cast,
    Change,
    DeviceSigned,
    Entry,
    Equivocation,
    InclusionProof,
    NewView,
    Proposal,
    Receipt,
    Rejoin,
    Relay,
    Signed,
    Tally,
)
from replication.schema.voting_rules import Rules
from replication.ui.text.describe import Description, describe, describe_change
from replication.ui.text.entries import contradiction, read_change

STATES: Final = ("approved", "rejected", "no_quorum", "expired", "open")
"""What can become of a proposal, as it is shown."""

MAX_PARTICIPANTS: Final = 10 * MAX_VOTERS
"""Limit on present and past voters; comparing them costs O(n²)."""

BLOC_THRESHOLD: Final = 0.9
"""Agreement rate from which two voters count as a bloc."""

BLOC_PROPOSALS: Final = 10
"""Minimum number of common proposals for a bloc; on fewer, agreement may be chance."""


@dataclass(frozen=True, slots=True)
class ExecutionReport:
    """A receipt. `by_executor` is False if a voter signed it on an operator's word."""

    executor: str
    outcome: str
    detail: str
    time_ms: int
    by_executor: bool


@dataclass(slots=True)
class ProposalHistory:
    """A proposal. What lies before the entries at hand is empty, or None where it is a time.

    `state` is one of `STATES`; `votes` are those that count, by voter, with their `reasons`; `is_made` says that it has
    changed the epoch or the list. `is_overtaken`: it is a terminate that a release has ended, or that a terminate
    with a higher number has replaced. `seen` is that of a release.
    """

    id: str
    action: str = ""
    target: str = ""
    proposer: str = ""
    seen: int = 0
    proposed_ms: int | None = None
    decided_ms: int | None = None
    state: str = "open"
    cause: str = ""
    is_critical: bool = False
    counts: tuple[int, int, int] = (0, 0, 0)
    threshold: str = ""
    votes: dict[str, VoteValue] = field(default_factory=dict)
    reasons: dict[str, str] = field(default_factory=dict)
    approvals: dict[str, str] = field(default_factory=dict)
    """What approvers have signed, by "@name"; their reasons are in `reasons`."""
    requested_by: str = ""
    voted_for: dict[str, str] = field(default_factory=dict)
    """On whose order each voter says that it voted; `requested_by` is the same for the proposer."""
    evidence: dict[str, Any] | None = field(default_factory=dict)
    """None if it was erased, or left out."""
    receipts: list[ExecutionReport] = field(default_factory=list)
    is_made: bool = False
    is_overtaken: bool = False
    sequence: int = -1
    matter: Description = field(default_factory=lambda: Description(""))

    @property
    def took_ms(self) -> int | None:
        """From the block of the proposal to that of its tally."""
        if self.proposed_ms is None or self.decided_ms is None:
            return None
        return self.decided_ms - self.proposed_ms

    @property
    def is_confirmed(self) -> bool:
        """Whether somebody reported success, or the cluster has carried it out itself."""
        return self.is_made or any(receipt.outcome == "succeeded" for receipt in self.receipts)

    @property
    def is_unconfirmed(self) -> bool:
        """Whether it was approved and is to be carried out, and nobody reported success. Nobody has to for a change of
        the epoch.
        """
        is_due = self.state == "approved" and self.decided_ms is not None and self.action != GOVERNANCE
        return is_due and not self.is_overtaken and not self.is_confirmed


@dataclass(slots=True)
class Participation:
    """How a voter took part in the decided proposals of the time in which it was one."""

    id: str
    is_voter: bool = True
    asked: int = 0
    votes: Counter[VoteValue] = field(default_factory=Counter)
    prevailed: int = 0
    delays_ms: list[int] = field(default_factory=list)

    @property
    def sided(self) -> int:
        """How often it approved or rejected."""
        return self.votes[VoteValue.APPROVE] + self.votes[VoteValue.REJECT]

    @property
    def silent(self) -> int:
        """How often it gave no vote in time."""
        return max(0, self.asked - self.votes.total())

    @property
    def median_delay_ms(self) -> int | None:
        """Median time from a proposal's block to that of this voter's first vote."""
        return median_high(self.delays_ms) if self.delays_ms else None


@dataclass(frozen=True, slots=True)
class Event:
    """A view change, an epoch change, or a proof of equivocation.

    `epoch` is the one that it belongs to or begins; `who` took over, asked for it or is accused; `what` says it in
    words.
    """

    sequence: int
    time_ms: int
    epoch: int
    who: str
    what: str
    proposal_id: str = ""


def tell(
    entries: Iterable[Entry],
    founders: Epoch | None,
    start: int = 0,
    evidence: Mapping[str, dict[str, Any] | None] | None = None,
) -> ReportData:
    """The story of these entries, which are in order, in a cluster that began with these founders. Where they are not
    known, voters are those that have voted.

    Before the entry `start` only those in `entries.BACKGROUND` are given: who the voters are, and who lied, is known
    from the beginning, everything else from `start` on. `evidence` is that of the proposals, by id.

    Raises ResponseError for what cannot be in a record. A node can show anything.
    """
    story = ReportData(founders, start)
    for entry in entries:
        story.take(entry)
    for case in story.cases:
        case.evidence = (evidence or {}).get(case.id, {})
        before = story.decided_under.get(case.id, (story.rules, story.membership))
        case.matter = describe(case.action, case.target, case.evidence, *before)
    return story


class ReportData:
    """The history of the entries numbered `first` to `size` - 1."""

    def __init__(self, founders: Epoch | None, start: int) -> None:
        self.first = start
        self.rules: Rules | None = founders.rules if founders else None
        self.membership: tuple[Voter, ...] = founders.voters if founders else ()
        self.decided_under: dict[str, tuple[Rules | None, tuple[Voter, ...]]] = {}
        self.size = self.begin_ms = self.end_ms = 0
        self.turns: list[Event] = []
        self.changes: list[Event] = []
        self.accusations: list[Event] = []
        self._executors = {one.id for one in founders.executors} if founders else set()
        self._cases: dict[str, ProposalHistory] = {}
        self._terminated: dict[str, ProposalHistory] = {}
        """By target."""
        self._voters = {voter: Participation(voter) for voter in founders.ids} if founders else {}
        self._voted: set[tuple[str, str]] = set()
        self._newcomers: set[str] = set()
        self._counts = AgreementCounts()

    @property
    def cases(self) -> tuple[ProposalHistory, ...]:
        """The proposals."""
        return tuple(self._cases.values())

    @property
    def voters(self) -> tuple[Participation, ...]:
        """The voters, and those who have left."""
        return tuple(self._voters.values())

    @cached_property
    def agreement(self) -> Mapping[str, Mapping[str, float]]:
        """How often two voters said the same where both took a side, from 0 to 1."""
        return self._counts.matrix(list(self._voters))

    def common(self, one: str, other: str) -> int:
        """On how many proposals both took a side."""
        return self._counts.counts(one, other)[1]

    @property
    def has_pairs(self) -> bool:
        """Whether any two have ever taken a side on one proposal."""
        return any(self.common(*pair) for pair in combinations(self._voters, 2))

    @cached_property
    def blocs(self) -> tuple[list[tuple[str, ...]], bool]:
        """The voting blocs, and whether the search for them was complete."""
        alike = {
            one: {other: rate if self.common(one, other) >= BLOC_PROPOSALS else 0.0 for other, rate in rates.items()}
            for one, rates in self.agreement.items()
        }
        blocs, complete = find_blocs(alike, BLOC_THRESHOLD)
        return [tuple(bloc) for bloc in blocs], complete

    def count(self, state: str) -> int:
        """The number of proposals in this state."""
        return sum(case.state == state for case in self.cases)

    @property
    def unconfirmed(self) -> tuple[ProposalHistory, ...]:
        """What was approved, and nobody has carried out with success."""
        return tuple(case for case in self.cases if case.is_unconfirmed)

    @property
    def median_ms(self) -> int | None:
        """Median time from proposal to decision."""
        times = [case.took_ms for case in self.cases if case.took_ms is not None]
        return median_high(times) if times else None

    def take(self, entry: Entry) -> None:
        """Apply the next entry."""
        self.size = entry.sequence + 1
        self.end_ms = entry.time_ms
        if entry.sequence >= self.first:
            self.begin_ms = self.begin_ms or entry.time_ms
        match entry.data:
            case InclusionProof(item=Proposal() as proposal):
                self._cases[entry.proposal_id] = ProposalHistory(
                    entry.proposal_id,
                    action=proposal.action,
                    target=proposal.target,
                    proposer=proposal.proposer,
                    seen=proposal.seen,
                    requested_by=proposal.requested_by,
                    proposed_ms=entry.time_ms,
                    sequence=entry.sequence,
                )
            case Cast() as cast:
                self._vote(entry, cast)
            case Tally() as tally:
                self._decide(entry, tally)
            case Signed(record=Receipt() as receipt) as signed:
                self._report(entry, signed.signer, receipt)
            case Signed(record=Relay(statement=DeviceSigned(record=Approval() as word))):
                case = self._case(entry.proposal_id)
                approver = f"@{word.approver}"
                case.approvals[approver] = word.value
                case.reasons[approver] = word.reason
            case Signed(record=NewView() as opened) as signed:
                self.turns.append(_event(entry, opened.epoch, signed.signer, f"view {opened.view}"))
            case Signed(record=Rejoin()) as signed:
                self._rejoin(entry, signed.signer)
            case Change() as change:
                self._change(entry, change)
            case Equivocation(accused=accused) as evidence:
                self.accusations.append(_event(entry, len(self.changes), accused, contradiction(evidence)))

    def _case(self, proposal_id: str) -> ProposalHistory:
        return self._cases.setdefault(proposal_id, ProposalHistory(proposal_id))

    def _voter(self, voter: str) -> Participation:
        if voter not in self._voters and len(self._voters) >= MAX_PARTICIPANTS:
            raise ResponseError(f"the record has more than {MAX_PARTICIPANTS} voters")
        return self._voters.setdefault(voter, Participation(voter))

    def _vote(self, entry: Entry, cast: Cast) -> None:
        voter = cast.ballot.signer
        for vote, proposal_id in zip(cast.ballot.votes, cast.proposals, strict=False):
            if not proposal_id:
                continue
            case = self._case(proposal_id)
            case.votes[voter] = _value(entry, vote.value)
            case.reasons[voter] = vote.reason
            case.voted_for[voter] = vote.requested_by
            proposed_ms = case.proposed_ms
            if (proposal_id, voter) not in self._voted and proposed_ms is not None:
                self._voter(voter).delays_ms.append(entry.time_ms - proposed_ms)
            self._voted.add((proposal_id, voter))

    def _decide(self, entry: Entry, tally: Tally) -> None:
        case = self._case(entry.proposal_id)
        case.state = "expired" if tally.cause == "expired" else tally.decision
        case.decided_ms = entry.time_ms
        case.cause = tally.cause
        case.sequence = entry.sequence
        case.counts = (tally.approve_count, tally.reject_count, tally.abstain_count)
        self.decided_under[case.id] = self.rules, self.membership
        case.is_critical = tally.is_critical
        case.threshold = tally.threshold_used
        for voter in self._voters.values():
            voter.asked += voter.is_voter
        case.votes.clear()
        case.approvals = {f"@{name}": _value(entry, one.value) for name, one in tally.approvals.items()}
        won = {"approved": VoteValue.APPROVE, "rejected": VoteValue.REJECT}.get(case.state)
        for voter_id, counted in tally.votes.items():
            value = VoteValue.ABSTAIN if voter_id in tally.excluded else _value(entry, counted.value)
            case.votes[voter_id] = value
            voter = self._voter(voter_id)
            voter.votes[value] += 1
            voter.prevailed += value is won
        self._counts.record(case.votes)
        if case.state == "approved":
            is_personal = case.action == GOVERNANCE and (case.evidence or {}).get("type") in (
                "enrollapprover",
                "removeapprover",
            )
            case.is_made = case.action in SELF_EXECUTING or is_personal
            self._track_terminate(case)

    def _track_terminate(self, approved: ProposalHistory) -> None:
        """Mark the terminate that an approved proposal takes out of force: executors no longer act on it."""
        current = self._terminated.get(approved.target)
        if approved.action == RELEASE and current is not None and number_of(current.id) <= approved.seen:
            self._terminated.pop(approved.target).is_overtaken = True
        elif approved.action == "terminate":
            *older, newest = sorted(filter(None, (current, approved)), key=lambda case: number_of(case.id))
            self._terminated[approved.target] = newest
            for case in older:
                case.is_overtaken = True

    def _report(self, entry: Entry, who: str, receipt: Receipt) -> None:
        case = self._case(entry.proposal_id)
        by_executor = who in self._executors
        case.state = "approved"  # or there would be no receipt, also where the tally lies before the entries at hand
        case.receipts.append(ExecutionReport(who, receipt.outcome, receipt.detail, receipt.executed_ms, by_executor))

    def _rejoin(self, entry: Entry, who: str) -> None:
        is_new = who in self._newcomers
        self._newcomers.discard(who)
        self._voter(who).is_voter = True
        self._began(entry, who, f"{who} {'joins' if is_new else 'is back with a new disk'}")

    def _change(self, entry: Entry, made: Change) -> None:
        self._case(entry.proposal_id).is_made = True
        change = read_change(made)
        self._began(entry, entry.actor_id, describe_change(change, self.rules, self.membership).headline)
        if isinstance(change, Add | Replace):
            self.membership = (change.voter, *(one for one in self.membership if one.id != change.voter.id))
        match change:
            case UpdateRules(rules):
                self.rules = rules
            case Add(voter):
                self._newcomers.add(voter.id)
            case AddExecutor(executor):
                self._executors.add(executor.id)
            case Remove(gone):
                self._leave(gone)
            case Replace(old, voter):
                self._leave(old)
                self._voter(voter.id).is_voter = True

    def _leave(self, gone: str) -> None:
        self._executors.discard(gone)
        self._newcomers.discard(gone)
        if gone in self._voters:
            self._voters[gone].is_voter = False

    def _began(self, entry: Entry, who: str, what: str) -> None:
        self.changes.append(_event(entry, len(self.changes) + 1, who, what))


def _value(entry: Entry, value: str) -> VoteValue:
    try:
        return VoteValue(value)
    except ValueError as error:
        raise ResponseError(f"entry {entry.sequence} has a vote that is none: {value!r:.40}") from error


def _event(entry: Entry, epoch: int, who: str, what: str) -> Event:
    return Event(entry.sequence, entry.time_ms, epoch, who, what, entry.proposal_id)
