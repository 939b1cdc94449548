"""Replays audit entries to compute what `acp audit report` shows: each proposal's history and each voter's behavior.

`build_report_data` passes the entries in order to `ReportData.apply`. Besides proposals and votes, that records changes
of the coordinator (*view changes*), changes of the voters or rules (each begins an *epoch*), and *equivocations*, which
prove that a voter has signed two conflicting statements.

The entries come either from one node of a running cluster or from a verified export, and both sources give the same
result. A report may cover only the newest entries. A proposal from before that range then appears without the details
that are in older entries.

The entries can also have *holes*, because a checkpoint keeps only some entries and an archive may be missing. What
ended a proposal may be in a hole, so silence after a hole shows neither that it is open nor that it awaits execution.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from statistics import median_high
from typing import Any, Final

from replication._util.errors import MalformedError
from replication._util.limits import parse_proposal_id
from replication.consensus.analysis import BLOC_PROPOSALS, BLOC_THRESHOLD, AgreementCounts, find_blocs
from replication.consensus.approval import APPROVER, GOVERNANCE
from replication.consensus.holds import RELEASE
from replication.consensus.model import Decision, VoteValue
from replication.errors import ResponseError
from replication.history.collector import CollectedEntries
from replication.history.entries import read_change
from replication.protocol.errors import ChangeError
from replication.protocol.schema.approvers import Approval, DeviceSigned, EnrollApprover, RemoveDevice
from replication.protocol.schema.audit_chain import ApprovedChange, CommittedBallot, Entry, Equivocation
from replication.protocol.schema.ballots import InclusionProof
from replication.protocol.schema.blocks import NewView
from replication.protocol.schema.commands import Receipt, Rejoin, Relay, revoked_grant
from replication.protocol.schema.epochs import MAX_VOTERS, Epoch, Join, apply_change
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tally import Tally, TallyCause
from replication.protocol.schema.tool_calls.grants import GrantScope

PROPOSAL_STATES: Final = ("approved", "rejected", "no_quorum", "expired", "open")
"""The states that a proposal can have in a report."""

MAX_PARTICIPANTS: Final = 10 * MAX_VOTERS
"""The maximum number of current and former voters in a report. Comparing their votes costs O(n²)."""


@dataclass(frozen=True, slots=True)
class ExecutionReport:
    """An execution receipt in a report. `by_executor` is False if a voter signed the receipt for an operator."""

    executor: str
    outcome: str
    detail: str
    time_ms: int
    by_executor: bool


@dataclass(slots=True)
class ProposalHistory:
    """The history of one proposal, from its creation to its execution.

    Data from entries before the report's range is empty, or None for times.

    Attributes:
        seen: For a release, the highest proposal number whose holds it ends.
        revoked_by: For a grant, the voter or "@approver" that revoked it.
        state: One of `PROPOSAL_STATES`.
        counts: The numbers of approvals, rejections and abstentions.
        votes: The counted votes, by voter.
        reasons: The reasons given with votes and approvals, by voter or "@approver".
        requested_by: The client on whose behalf the proposer reportedly acted.
        is_applied: Whether the cluster applied the proposal itself, by changing the epoch or the status list.
        is_superseded: Whether the proposal is a terminate that was ended by a release or replaced by a newer terminate.
    """

    id: str
    action: str = ""
    target: str = ""
    proposer: str = ""
    seen: int = 0
    restriction: Restriction | None = None
    grant: GrantScope | None = None
    revoked_by: str = ""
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
    """The votes that approvers signed, by "@name"."""
    requested_by: str = ""
    votes_requested_by: dict[str, str] = field(default_factory=dict)
    """The client on whose behalf each voter reportedly voted, by voter."""
    evidence: dict[str, Any] | None = field(default_factory=dict)
    """The proposal's evidence, or None if it was erased or omitted."""
    receipts: list[ExecutionReport] = field(default_factory=list)
    is_applied: bool = False
    is_superseded: bool = False
    sequence: int = -1

    def describe(self, proposal: Proposal) -> None:
        """Record what the signed proposal asks for."""
        self.action, self.target, self.seen = proposal.action, proposal.target, proposal.seen
        self.proposer, self.requested_by = proposal.proposer, proposal.requested_by
        self.restriction, self.grant = proposal.restriction, proposal.grant

    def cancel_vote(self, name: str) -> None:
        """Forget the vote of a voter or "@approver" whose key the cluster has dropped."""
        for by_name in self.votes, self.approvals, self.reasons, self.votes_requested_by:
            by_name.pop(name, None)

    @property
    def duration_ms(self) -> int | None:
        """The time between the proposal's block and the block of its tally, or None if either is unknown."""
        # A clock repair sets the time back, so the times on its two sides cannot be compared.
        if self.proposed_ms is None or self.decided_ms is None or self.cause == TallyCause.CLOCK_REPAIR:
            return None
        return self.decided_ms - self.proposed_ms

    @property
    def is_confirmed(self) -> bool:
        """Whether the proposal is known to have taken effect.

        Either a receipt reports successful execution, or the cluster applied the proposal itself.
        """
        return self.is_applied or any(receipt.outcome == "succeeded" for receipt in self.receipts)

    @property
    def is_skipped(self) -> bool:
        """Whether the proposal is an approved change that the ledger did not apply, because it had become invalid."""
        return self.action == GOVERNANCE and self.state == "approved" and not self.is_applied

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the proposal was approved and still needs a successful receipt. Governance changes never do.

        The result is False if the action is unknown, because most actions need no receipt.
        """
        is_due = self.state == "approved" and self.decided_ms is not None and self.action not in ("", GOVERNANCE)
        return is_due and not self.is_superseded and not self.is_confirmed


@dataclass(slots=True)
class Participation:
    """A voter's participation in the proposals that were decided while it was in the cluster.

    Attributes:
        is_voter: Whether the voter is still in the cluster.
        eligible: The number of decided proposals on which the voter could vote.
        votes: The number of counted votes, by value.
        with_outcome: The number of votes that matched the decision.
        delays_ms: The time from each proposal's block to the block of the voter's first vote on it.
    """

    id: str
    is_voter: bool = True
    eligible: int = 0
    votes: Counter[VoteValue] = field(default_factory=Counter)
    with_outcome: int = 0
    delays_ms: list[int] = field(default_factory=list)

    @property
    def missed(self) -> int:
        """The number of proposals that were decided without a vote from this voter."""
        return max(0, self.eligible - self.votes.total())

    @property
    def median_delay_ms(self) -> int | None:
        """The median time from a proposal's block to the block of this voter's first vote."""
        return median_high(self.delays_ms) if self.delays_ms else None


@dataclass(frozen=True, slots=True)
class Event:
    """A view change, an epoch change or an equivocation proof in the audit log.

    Attributes:
        epoch: The epoch in which the event occurred, or the epoch that it started.
        actor: The new coordinator, the voter that requested the change, or the voter that equivocated.
        before: The voters and the voting rules before the event.
    """

    entry: Entry
    epoch: int
    actor: str
    before: Epoch


def build_report_data(collected: CollectedEntries, genesis: Genesis) -> ReportData:
    """Compute the data of a report from audit entries.

    Raises:
        ResponseError: An entry cannot be part of a valid audit log. A Byzantine node can return anything.
    """
    data = ReportData(genesis, collected)
    for entry in collected.entries:
        data.apply(entry)
    for history in data.proposals:
        if history.proposed_ms is not None:
            history.evidence = collected.evidence.get(history.id, {})
    return data


class ReportData:
    """The history of a cluster, computed from the audit entries numbered `first` to `size` - 1."""

    def __init__(self, genesis: Genesis, collected: CollectedEntries) -> None:
        self.first = collected.start
        self.epoch = genesis.epoch
        """The voters, executors and voting rules after the last entry."""
        self.size = 0
        self.begin_ms = 0
        self.end_ms = 0
        self.view_changes: list[Event] = []
        self.changes: list[Event] = []
        self.equivocations: list[Event] = []
        self._nonce = genesis.nonce
        self._collected = collected
        self._number = 0
        """The number of the current epoch. Counting the changes is not enough, because a checkpoint keeps no rejoin."""
        self._mentioned: set[str] = set()
        """The IDs of the proposals that have an entry after the last hole."""
        self._faulty: set[str] = set()
        self._approval_keys: dict[tuple[str, str], bytes] = {}
        """The device key that signed each approval, by proposal ID and "@name"."""
        self._signed: dict[str, Proposal] = {}
        """The signed proposals whose tally has not come yet, by ID."""
        self._proposals: dict[str, ProposalHistory] = {}
        self._open: dict[str, ProposalHistory] = {}
        """The open proposals, and those that have ended since `_open_proposals` was last called."""
        self._terminated: dict[str, ProposalHistory] = {}
        """The terminate proposal that is in force, by target."""
        self._voters = {voter: Participation(voter) for voter in self.epoch.ids}
        self._voted: set[tuple[str, str]] = set()
        self._counts = AgreementCounts()

    @property
    def proposals(self) -> tuple[ProposalHistory, ...]:
        """The history of every proposal in the report, except those whose outcome may be in a hole."""
        return tuple(item for item in self._proposals.values() if item.state != "open" or self._is_current(item))

    @property
    def voters(self) -> tuple[Participation, ...]:
        """The participation of every current and former voter."""
        return tuple(self._voters.values())

    @cached_property
    def agreement(self) -> Mapping[str, Mapping[str, float]]:
        """The rate, from 0 to 1, at which each pair of voters agreed when both approved or rejected."""
        return self._counts.matrix(list(self._voters))

    def common(self, voter: str, other: str) -> int:
        """Return the number of proposals on which both voters approved or rejected."""
        return self._counts.counts(voter, other)[1]

    @cached_property
    def blocs(self) -> list[list[str]]:
        """The groups of voters that almost always agree."""
        comparable_rates = {
            voter: {
                other: rate if self.common(voter, other) >= BLOC_PROPOSALS else 0.0 for other, rate in rates.items()
            }
            for voter, rates in self.agreement.items()
        }
        return find_blocs(comparable_rates, BLOC_THRESHOLD)[0]

    def count(self, state: str) -> int:
        """Return the number of proposals in a given state."""
        return sum(history.state == state for history in self.proposals)

    @property
    def unconfirmed(self) -> tuple[ProposalHistory, ...]:
        """The approved proposals that have no successful receipt."""
        return tuple(history for history in self.proposals if history.is_unconfirmed and self._is_current(history))

    @property
    def median_ms(self) -> int | None:
        """The median time from a proposal to its decision, or None if no such time is known."""
        times = [history.duration_ms for history in self.proposals if history.duration_ms is not None]
        return median_high(times) if times else None

    def apply(self, entry: Entry) -> None:
        """Update the report data with the next audit entry."""
        if entry.sequence != self.size:
            self._mentioned.clear()
        self.size = entry.sequence + 1
        self.end_ms = entry.time_ms
        if entry.sequence >= self.first and not self.begin_ms:
            # The entries at the requested start may be archived.
            self.first, self.begin_ms = entry.sequence, entry.time_ms
        self._number = self._collected.epoch_numbers.get(entry.sequence, self._number)
        is_covered = entry.sequence >= self.first
        match entry.data:
            case InclusionProof(item=Proposal() as proposal):
                self._signed[entry.proposal_id] = proposal
                if is_covered:
                    history = self._proposal(entry.proposal_id)
                    history.describe(proposal)
                    history.proposed_ms, history.sequence = entry.time_ms, entry.sequence
            case CommittedBallot() as cast:
                self._apply_votes(entry, cast)
            case Tally() as tally:
                # An earlier decision is not listed, but a terminate among them can supersede one that is.
                history = self._apply_tally(entry, tally) if is_covered else ProposalHistory(entry.proposal_id)
                if (signed_proposal := self._signed.pop(history.id, None)) and tally.decision == Decision.APPROVED:
                    self._apply_approval(history, signed_proposal)
            case Signed(record=Receipt() as receipt) as signed:
                self._apply_receipt(entry, signed.signer, receipt)
            case Signed(record=Relay(statement=DeviceSigned(record=Approval() as approval, key=key))):
                history = self._proposal(entry.proposal_id)
                approver = APPROVER + approval.approver
                history.approvals[approver] = approval.value
                history.reasons[approver] = approval.reason
                self._approval_keys[history.id, approver] = key
            case Signed(record=Relay(statement=DeviceSigned(record=RemoveDevice() as removal))):
                self._cancel_approvals(removal.approver, lambda key: key == removal.key)
            case Signed(record=record) if revoked_grant(record) in self._proposals:
                self._proposals[entry.proposal_id].revoked_by = entry.actor_id
            case Signed(record=NewView() as opened) as signed:
                self.view_changes.append(Event(entry, opened.epoch, signed.signer, self.epoch))
            case Signed(record=Rejoin() as rejoin) as signed:
                self._number = rejoin.epoch
                self._apply_change(entry, Join(signed.signer, rejoin.incarnation))
            case ApprovedChange() as change:
                if is_covered:  # The change implies approval, even if the tally is before the report's range.
                    history = self._proposal(entry.proposal_id)
                    history.state, history.is_applied = "approved", True
                self._apply_change(entry, change)
            case Equivocation(accused=accused, first=first):
                # The proof may be the first sign of an epoch that began in a hole.
                statement = first.signed if isinstance(first, InclusionProof) else first
                self._number = max(self._number, statement.record.epoch)
                self.equivocations.append(Event(entry, self._number, accused, self.epoch))
                self._faulty.add(accused)
                for history in self._open_proposals():
                    if accused in history.votes:
                        history.votes[accused] = VoteValue.ABSTAIN

    def _proposal(self, proposal_id: str) -> ProposalHistory:
        self._mentioned.add(proposal_id)
        if proposal_id not in self._proposals:
            self._proposals[proposal_id] = self._open[proposal_id] = ProposalHistory(proposal_id)
        return self._proposals[proposal_id]

    def _open_proposals(self) -> Iterable[ProposalHistory]:
        self._open = {name: history for name, history in self._open.items() if history.state == "open"}
        return self._open.values()

    def _is_current(self, history: ProposalHistory) -> bool:
        """Return whether no hole can hide what has become of a proposal."""
        vouched = self._collected.still_open if history.state == "open" else self._collected.still_due
        return history.id in self._mentioned or history.id in vouched

    def _voter(self, voter: str) -> Participation:
        if voter not in self._voters and len(self._voters) >= MAX_PARTICIPANTS:
            raise ResponseError(
                f"the audit log has more than {MAX_PARTICIPANTS} voters, which is the limit for a report"
            )
        return self._voters.setdefault(voter, Participation(voter))

    def _apply_votes(self, entry: Entry, cast: CommittedBallot) -> None:
        voter = cast.ballot.signer
        self._number = cast.ballot.statement.record.epoch
        for vote, proposal_id in zip(cast.ballot.votes, cast.proposals, strict=False):
            if not proposal_id:
                continue
            history = self._proposals.get(proposal_id) if vote.late else self._proposal(proposal_id)
            if history is None or (vote.late and history.decided_ms is None):
                continue  # The report does not cover the decision to which this late vote belongs.
            value = _parse_vote(entry, vote.value)
            if vote.late:
                self._counts.record_late(voter, value, history.votes)
                self._count_vote(voter, value, history)
            history.votes[voter] = VoteValue.ABSTAIN if voter in self._faulty else value
            history.reasons[voter] = vote.reason
            history.votes_requested_by[voter] = vote.requested_by
            proposed_ms = history.proposed_ms
            if (proposal_id, voter) not in self._voted and proposed_ms is not None:
                # A late vote waits some seconds for a block, which says nothing about its voter.
                time_ms = max(proposed_ms, min(vote.voted_ms, entry.time_ms)) if vote.late else entry.time_ms
                self._voter(voter).delays_ms.append(time_ms - proposed_ms)
            self._voted.add((proposal_id, voter))

    def _apply_tally(self, entry: Entry, tally: Tally) -> ProposalHistory:
        history = self._proposal(entry.proposal_id)
        history.state = "expired" if tally.cause == TallyCause.EXPIRED else tally.decision
        history.decided_ms = entry.time_ms
        history.cause = tally.cause
        history.sequence = entry.sequence
        history.counts = (tally.approve_count, tally.reject_count, tally.abstain_count)
        history.is_critical = tally.is_critical
        history.threshold = tally.threshold_used
        for voter in self._voters.values():
            voter.eligible += voter.is_voter
        history.votes.clear()  # The tally says which votes counted, so they replace those collected from ballots.
        history.approvals = {
            f"@{name}": _parse_vote(entry, approval.value) for name, approval in tally.approvals.items()
        }
        for voter_id, counted in tally.votes.items():
            value = VoteValue.ABSTAIN if voter_id in tally.excluded else _parse_vote(entry, counted.value)
            history.votes[voter_id] = value
            self._count_vote(voter_id, value, history)
        self._counts.record(history.votes)
        return history

    def _apply_approval(self, history: ProposalHistory, proposal: Proposal) -> None:
        history.describe(proposal)
        # A change of the epoch is checked again at its approval, so only its own entry shows that it took effect.
        history.is_applied = proposal.kind.is_self_executing
        self._track_terminate(history)
        if (change := proposal.approver_change) is not None:
            enrolled_key = change.device.key if isinstance(change, EnrollApprover) else None
            self._cancel_approvals(change.approver, lambda key: key != enrolled_key)

    def _cancel_approvals(self, approver: str, is_dropped: Callable[[bytes], bool]) -> None:
        for history in self._open_proposals():
            key = self._approval_keys.get((history.id, APPROVER + approver))
            if key is not None and is_dropped(key):
                history.cancel_vote(APPROVER + approver)

    def _count_vote(self, voter_id: str, value: VoteValue, decided: ProposalHistory) -> None:
        voter = self._voter(voter_id)
        voter.votes[value] += 1
        voter.with_outcome += value is {"approved": VoteValue.APPROVE, "rejected": VoteValue.REJECT}.get(decided.state)

    def _track_terminate(self, approved: ProposalHistory) -> None:
        """Mark a `terminate` proposal as superseded when a release or a newer `terminate` is approved.

        Executors no longer act on a superseded proposal.
        """
        current = self._terminated.get(approved.target)
        if approved.action == RELEASE and current is not None and parse_proposal_id(current.id) <= approved.seen:
            self._terminated.pop(approved.target).is_superseded = True
        elif approved.action == "terminate":
            *older, newest = sorted(
                filter(None, (current, approved)), key=lambda history: parse_proposal_id(history.id)
            )
            self._terminated[approved.target] = newest
            for history in older:
                history.is_superseded = True

    def _apply_receipt(self, entry: Entry, actor: str, receipt: Receipt) -> None:
        history = self._proposal(entry.proposal_id)
        by_executor = any(executor.id == actor for executor in self.epoch.executors)
        history.state = "approved"  # A receipt implies approval, even if the tally is before the report's range.
        history.receipts.append(
            ExecutionReport(actor, receipt.outcome, receipt.detail, receipt.executed_ms, by_executor)
        )

    def _apply_change(self, entry: Entry, change: ApprovedChange | Join) -> None:
        before = self.epoch
        try:
            self.epoch = apply_change(before, change if isinstance(change, Join) else read_change(change), self._nonce)
        except (ChangeError, MalformedError) as error:
            raise ResponseError(f"audit entry {entry.sequence} has an invalid change: {error}") from error
        if self.epoch is before:  # A checkpoint does not end the epoch.
            return
        self._number += 1
        self.changes.append(Event(entry, self._number, entry.actor_id, before))
        for voter in (*before.ids, *self.epoch.ids):
            self._voter(voter).is_voter = voter in self.epoch
            if before.key(voter) != self.epoch.key(voter):  # The key may have been replaced because it was stolen.
                self._faulty.discard(voter)
                for history in self._open_proposals():
                    history.cancel_vote(voter)


def _parse_vote(entry: Entry, value: str) -> VoteValue:
    try:
        return VoteValue(value)
    except ValueError as error:
        raise ResponseError(f"audit entry {entry.sequence} has an invalid vote value: {value!r:.40}") from error
