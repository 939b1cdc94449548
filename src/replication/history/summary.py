"""Replays audit entries to compute what `acp audit report` shows: each proposal's history and each voter's behavior.

`ReportData` applies the entries in order. Besides proposals and votes, it records changes of the coordinator (*view
changes*), changes of the voters or rules (each begins an *epoch*), and *equivocations*, which prove that a voter has
signed two conflicting statements.

It replays every collected entry first, and selects proposals only afterward, so that no range or filter changes a
proposal's state. The histories are kept on disk, because a receipt can still change one after any number of entries.

The entries can also have *holes*, because a checkpoint keeps only some entries and an archive may be missing. What
ended a proposal may be in a hole, so silence after a hole shows neither that it is open nor that it awaits execution.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from math import ceil
from statistics import median_high
from typing import Any, Final

from replication._util.errors import MalformedError
from replication._util.limits import parse_proposal_id
from replication.consensus.analysis import AgreementCounts, reported_blocs
from replication.consensus.approval import APPROVER, GOVERNANCE, PERMIT
from replication.consensus.dissent import SharedDissent, find_shared_dissent
from replication.consensus.holds import RELEASE
from replication.consensus.model import Decision, VoteValue
from replication.consensus.rules import Poll
from replication.errors import ResponseError
from replication.history.collector import CollectedEntries
from replication.history.entries import read_change
from replication.history.scratch import DiskMap
from replication.history.selection import ProposalFilter
from replication.protocol.errors import ChangeError
from replication.protocol.ledger.governance import poll_for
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
from replication.protocol.schema.voting_rules import ClusterRules, ruled_as

PROPOSAL_STATES: Final = ("approved", "rejected", "no_quorum", "expired", "open")
"""The states that a proposal can have in a report."""

MAX_PARTICIPANTS: Final = 10 * MAX_VOTERS
"""The maximum number of current and former voters in a report. Comparing their votes costs O(n²)."""

_VOTE_VALUES: Final = {value.value: value for value in VoteValue}

_UNANSWERED: Final = (TallyCause.WINDOW, TallyCause.EXPIRED, TallyCause.CLOSED, TallyCause.WITHDRAWN)
"""The causes that end a wait for votes. With any other cause, the votes sufficed, or the question had become moot."""


@dataclass(frozen=True, slots=True)
class ExecutionReport:
    """An execution receipt in a report. `by_executor` is False if a voter signed the receipt for an operator."""

    executor: str
    outcome: str
    detail: str
    time_ms: int
    by_executor: bool


@dataclass(slots=True)
class ReplayNotes:
    """What the replay notes about a proposal.

    Attributes:
        opened: The sequence number of the entry that opened the proposal, or -1.
        mentioned: The sequence number of the latest entry about the proposal, except for late votes.
        is_current: Whether no hole can hide what has become of the proposal.
        approval_keys: The device key that signed each approval, by "@name".
    """

    opened: int = -1
    mentioned: int = -1
    is_current: bool = False
    approval_keys: dict[str, bytes] = field(default_factory=dict)


@dataclass(slots=True)
class ProposalHistory:
    """The history of one proposal, from its creation to its execution.

    Data from entries in a missing archive is empty, or None for times.

    Attributes:
        seen: For a release, the highest proposal number whose holds it ends.
        revoked_by: For a grant, the voter or "@approver" that revoked it.
        state: One of `PROPOSAL_STATES`.
        counts: The numbers of approvals, rejections and abstentions.
        votes: The counted votes and the late votes, by voter.
        reasons: The reasons given with votes and approvals, by voter or "@approver".
        requested_by: The client on whose behalf the proposer reportedly acted.
        is_applied: Whether the cluster applied the proposal itself, by changing the epoch or the status list.
        is_superseded: Whether a release or a newer terminate has ended this terminate, or a receipt this action.
        sequence: The sequence number of the tally, or of the proposal while it is open.
        tool: The tool of a call or a grant.
        voters: The voters at the time of the tally.
        late_voters: The voters whose votes came after the tally.
        absent_when_needed: The voters whose missing vote could have changed the decision, or still can.
        delays_ms: The time from the proposal's block to the block of each voter's first vote, by voter.
        replay: What only the replay needs.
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
    tool: str = ""
    voters: tuple[str, ...] = ()
    late_voters: tuple[str, ...] = ()
    absent_when_needed: tuple[str, ...] = ()
    delays_ms: dict[str, int] = field(default_factory=dict)
    replay: ReplayNotes = field(default_factory=ReplayNotes, compare=False)

    def describe(self, proposal: Proposal) -> None:
        """Record what the signed proposal asks for."""
        self.action, self.target, self.seen = proposal.action, proposal.target, proposal.seen
        self.proposer, self.requested_by = proposal.proposer, proposal.requested_by
        self.restriction, self.grant = proposal.restriction, proposal.grant
        self.tool = subject.tool if (subject := proposal.call or proposal.grant) else ""

    def cancel_vote(self, name: str) -> None:
        """Forget the vote of a voter or "@approver" whose key the cluster has dropped."""
        for by_name in self.votes, self.approvals, self.reasons, self.votes_requested_by:
            by_name.pop(name, None)

    def is_wrong(self, right_vote: VoteValue) -> bool:
        """Return whether the cluster approved what it should have rejected, or failed to approve what it should have.

        A proposal that is open, or that another decision has made moot, is not wrong.
        """
        if self.state == "approved":
            return right_vote is VoteValue.REJECT
        return right_vote is VoteValue.APPROVE and self.cause in (TallyCause.SETTLED, *_UNANSWERED)

    def wrong_voters(self, right_vote: VoteValue) -> list[str]:
        """Return the voters that cast the opposite vote, in time or late."""
        return [voter for voter, vote in self.votes.items() if vote not in (right_vote, VoteValue.ABSTAIN)]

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

        The result is False if a missing archive may have the receipt, or the action, since most actions need none.
        """
        is_due = self.state == "approved" and self.decided_ms is not None and self.action not in ("", GOVERNANCE)
        return is_due and self.replay.is_current and not self.is_superseded and not self.is_confirmed

    @property
    def execution(self) -> str:
        """What became of an approved proposal, in one word. It is empty for any other proposal."""
        if self.state != "approved":
            return ""
        if self.is_applied:  # The audit log does not show whether a permitted tool then ran.
            return "revoked" if self.revoked_by else "permitted" if self.action == PERMIT else "applied"
        if self.is_confirmed:
            return "succeeded"
        if self.is_unconfirmed:
            return self.receipts[-1].outcome if self.receipts else "pending"
        return "skipped" if self.is_skipped else "superseded" if self.is_superseded else "unknown"


@dataclass(slots=True)
class Participation:
    """A voter's participation in the proposals that were decided while it was in the cluster.

    Attributes:
        is_voter: Whether the voter is still in the cluster.
        eligible: The number of decided proposals on which the voter could vote.
        votes: The number of counted votes, by value.
        with_outcome: The number of votes that matched the decision.
        absent_when_needed: The number of proposals, open ones included, that the voter's missing vote could change.
        delays_ms: The time from each proposal's block to the block of the voter's first vote on it.
    """

    id: str
    is_voter: bool = True
    eligible: int = 0
    votes: Counter[VoteValue] = field(default_factory=Counter)
    with_outcome: int = 0
    absent_when_needed: int = 0
    delays_ms: list[int] = field(default_factory=list)

    @property
    def missed(self) -> int:
        """The number of proposals that were decided without a vote from this voter."""
        return max(0, self.eligible - self.votes.total())

    @property
    def median_delay_ms(self) -> int | None:
        """The median time from a proposal's block to the block of this voter's first vote."""
        return median_high(self.delays_ms) if self.delays_ms else None

    @property
    def p95_delay_ms(self) -> int | None:
        """The shortest time within which the voter cast 95% of its votes, late votes included."""
        return sorted(self.delays_ms)[ceil(len(self.delays_ms) * 95 / 100) - 1] if self.delays_ms else None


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


class ReportData:
    """The history of a cluster, for the audit entries numbered `first` to `size` - 1.

    The figures cover the proposals that these entries mention and that `selection` matches. Only `selected` needs no
    more memory for more proposals.

    Raises:
        ResponseError: An entry cannot be part of a valid audit log. An unverified node can return anything.
    """

    def __init__(self, genesis: Genesis, collected: CollectedEntries, selection: ProposalFilter) -> None:
        self.genesis = genesis
        self.collected = collected
        self.selection = selection
        self.first = collected.start
        self.epoch = genesis.epoch
        """The voters, executors and voting rules after the last entry."""
        self.size = 0
        self.begin_ms = 0
        self.end_ms = 0
        self.view_changes: list[Event] = []
        self.changes: list[Event] = []
        self.equivocations: list[Event] = []
        self.voter_ids = dict.fromkeys(self.epoch.ids)
        """The current and former voters, in the order in which they joined."""
        self.approvers: dict[str, None] = {}
        """The "@name" of each approver who has voted."""
        self.last_proposal = 0
        """The highest proposal number in the entries, whether or not the report covers it."""
        self._unbroken = 0
        """The sequence number of the first entry after the last hole."""
        self._faulty: set[str] = set()
        self._open: dict[str, Proposal] = {}
        """The signed proposals whose tally has not come yet, by ID."""
        self._rules: dict[str, ClusterRules] = {}
        """The voting rules under which each of those proposals was made."""
        self._proposals = DiskMap[int, ProposalHistory](ProposalHistory)
        self._terminated = DiskMap[str, str](str)
        """The ID of the terminate proposal that is in force, or an empty string, by target."""
        for entry, epoch, is_newest in collected:
            self._apply(entry, epoch, is_newest=is_newest)
            self._proposals.trim()
            self._terminated.trim()
        for proposal_id in self._open:
            self._find_absent(self._proposal(proposal_id))
        self._proposals.trim(0)

    def selected(self) -> Iterator[ProposalHistory]:
        """Yield the history of each proposal in the report, except those whose outcome may be in a hole."""
        for history in self._proposals.values():
            notes = history.replay
            notes.is_current |= notes.mentioned >= self._unbroken
            if (
                notes.mentioned >= self.first
                and (notes.is_current or history.state != "open")
                and self.selection.matches(history.action, history.target, history.proposed_ms, history.decided_ms)
            ):
                history.evidence = self.collected.evidence(history.id)
                yield history

    @cached_property
    def proposals(self) -> tuple[ProposalHistory, ...]:
        """All that `selected` yields."""
        return tuple(self.selected())

    @cached_property
    def voters(self) -> tuple[Participation, ...]:
        """The participation of every current and former voter."""
        voters = {name: Participation(name, name in self.epoch) for name in self.voter_ids}
        for history in self.proposals:
            outcome = {"approved": VoteValue.APPROVE, "rejected": VoteValue.REJECT}.get(history.state)
            for name in history.voters:
                voters[name].eligible += 1
                if value := history.votes.get(name):
                    voters[name].votes[value] += 1
                    voters[name].with_outcome += value is outcome
            for name in history.absent_when_needed:
                voters[name].absent_when_needed += 1
            for name, delay_ms in history.delays_ms.items():
                voters[name].delays_ms.append(delay_ms)
        return tuple(voters.values())

    @cached_property
    def pairs(self) -> AgreementCounts:
        """How often each two voters agreed on the decided proposals."""
        counts = AgreementCounts()
        for history in self.proposals:
            if history.decided_ms is not None:
                counts.record(history.votes)
        return counts

    @cached_property
    def agreement(self) -> Mapping[str, Mapping[str, float]]:
        """The rate, from 0 to 1, at which each pair of voters agreed when both approved or rejected."""
        return self.pairs.matrix(self.voter_ids)

    def common(self, voter: str, other: str) -> int:
        """Return the number of proposals on which both voters approved or rejected."""
        return self.pairs.counts(voter, other)[1]

    @cached_property
    def blocs(self) -> list[list[str]]:
        """The groups of voters that almost always agree."""
        return reported_blocs(self.voter_ids, self.pairs.counts)

    @cached_property
    def shared_dissent(self) -> SharedDissent:
        """The voters that vote against the majority together, by their counted and late votes."""
        return find_shared_dissent(history.votes for history in self.proposals)

    def count(self, state: str) -> int:
        """Return the number of proposals in a given state."""
        return sum(history.state == state for history in self.proposals)

    @property
    def unconfirmed(self) -> tuple[ProposalHistory, ...]:
        """The approved proposals that have no successful receipt."""
        return tuple(history for history in self.proposals if history.is_unconfirmed)

    @property
    def median_ms(self) -> int | None:
        """The median time from a proposal to its decision, or None if no such time is known."""
        times = [history.duration_ms for history in self.proposals if history.duration_ms is not None]
        return median_high(times) if times else None

    def _apply(self, entry: Entry, epoch: int, *, is_newest: bool) -> None:
        """Update the report data with the next audit entry, which was committed in the epoch numbered `epoch`."""
        if entry.sequence != self.size:
            self._unbroken = entry.sequence
        self.size = entry.sequence + 1
        self.end_ms = entry.time_ms
        if entry.sequence >= self.first and not self.begin_ms:
            # The entries at the requested start may be archived.
            self.first, self.begin_ms = entry.sequence, entry.time_ms
        match entry.data:
            case InclusionProof(item=Proposal() as proposal):
                self._open[entry.proposal_id] = proposal
                self._rules[entry.proposal_id] = self.epoch.rules
                history = self._mention(entry.proposal_id)
                history.describe(proposal)
                history.proposed_ms, history.sequence = entry.time_ms, entry.sequence
                history.replay.opened, history.replay.is_current = entry.sequence, is_newest
            case CommittedBallot() as cast:
                self._apply_votes(entry, cast)
            case Tally() as tally:
                history = self._apply_tally(entry, tally)
                if tally.cause in _UNANSWERED and history.id in self._open:
                    self._find_absent(history)
                self._rules.pop(history.id, None)
                if (signed_proposal := self._open.pop(history.id, None)) and tally.decision == Decision.APPROVED:
                    self._apply_approval(history, signed_proposal)
            case Signed(record=Receipt() as receipt) as signed:
                self._apply_receipt(entry, signed.signer, receipt)
            case Signed(record=Relay(statement=DeviceSigned(record=Approval() as approval, key=key))):
                history = self._mention(entry.proposal_id)
                approver = APPROVER + approval.approver
                self.approvers[approver] = None
                history.approvals[approver] = approval.value
                history.reasons[approver] = approval.reason
                history.replay.approval_keys[approver] = key
            case Signed(record=Relay(statement=DeviceSigned(record=RemoveDevice() as removal))):
                self._cancel_approvals(removal.approver, lambda key: key == removal.key)
            case Signed(record=record) if revoked_grant(record):
                self._mention(entry.proposal_id).revoked_by = entry.actor_id
            case Signed(record=NewView() as opened) as signed:
                if entry.sequence >= self.first and self.selection.includes(entry.time_ms):
                    self.view_changes.append(Event(entry, opened.epoch, signed.signer, self.epoch))
            case Signed(record=Rejoin() as rejoin) as signed:
                self._apply_change(entry, epoch, Join(signed.signer, rejoin.incarnation))
            case ApprovedChange() as change:
                history = self._mention(entry.proposal_id)  # The change implies approval, even without the tally.
                history.state, history.is_applied = "approved", True
                self._apply_change(entry, epoch, change)
            case Equivocation(accused=accused):
                self.equivocations.append(Event(entry, epoch, accused, self.epoch))
                self._faulty.add(accused)
                for history in map(self._proposal, self._open):
                    if accused in history.votes:
                        history.votes[accused] = VoteValue.ABSTAIN

    def _proposal(self, proposal_id: str) -> ProposalHistory:
        number = parse_proposal_id(proposal_id)
        if (history := self._proposals.get(number)) is None:
            self.last_proposal = max(self.last_proposal, number)
            history = self._proposals[number] = ProposalHistory(proposal_id)
        return history

    def _mention(self, proposal_id: str) -> ProposalHistory:
        history = self._proposal(proposal_id)
        history.replay.mentioned = self.size - 1
        return history

    def _voter(self, name: str) -> str:
        self.voter_ids[name] = None
        if len(self.voter_ids) > MAX_PARTICIPANTS:
            raise ResponseError(
                f"the audit log has more than {MAX_PARTICIPANTS} voters, which is the limit for a report"
            )
        return name

    def _apply_votes(self, entry: Entry, cast: CommittedBallot) -> None:
        voter = self._voter(cast.ballot.signer)
        for vote, proposal_id in zip(cast.ballot.votes, cast.proposals, strict=False):
            if not proposal_id:
                continue
            history = self._proposal(proposal_id) if vote.late else self._mention(proposal_id)
            value = _parse_vote(entry, vote.value)
            history.late_voters += (voter,) if vote.late else ()
            history.votes[voter] = VoteValue.ABSTAIN if voter in self._faulty else value
            history.reasons[voter] = vote.reason
            history.votes_requested_by[voter] = vote.requested_by
            if (proposed_ms := history.proposed_ms) is not None:
                # A late vote waits some seconds for a block, which says nothing about its voter.
                time_ms = max(proposed_ms, min(vote.voted_ms, self.end_ms)) if vote.late else self.end_ms
                history.delays_ms.setdefault(voter, time_ms - proposed_ms)

    def _apply_tally(self, entry: Entry, tally: Tally) -> ProposalHistory:
        history = self._mention(entry.proposal_id)
        history.state = "expired" if tally.cause == TallyCause.EXPIRED else tally.decision
        history.decided_ms = entry.time_ms
        history.cause = tally.cause
        history.sequence = entry.sequence
        history.counts = (tally.approve_count, tally.reject_count, tally.abstain_count)
        history.is_critical = tally.is_critical
        history.threshold = tally.threshold_used
        history.voters = self.epoch.ids
        history.votes.clear()  # The tally says which votes counted, so they replace those collected from ballots.
        history.approvals = {
            APPROVER + name: _parse_vote(entry, approval.value) for name, approval in tally.approvals.items()
        }
        for voter, counted in tally.votes.items():
            value = VoteValue.ABSTAIN if voter in tally.excluded else _parse_vote(entry, counted.value)
            history.votes[self._voter(voter)] = value
        return history

    def _find_absent(self, history: ProposalHistory) -> None:
        """Record which voters a proposal is waiting for. Until an approver answers a tool call, it waits for none."""
        if ruled_as(history.action) == PERMIT and not history.approvals:
            return
        poll = poll_for(self._open[history.id], self.epoch, self._rules[history.id])
        poll.approvers = {name: VoteValue(value) for name, value in history.approvals.items()}
        for voter in self.epoch.ids:
            if voter in history.votes or voter in self._faulty:
                poll.cast(voter, history.votes.get(voter, VoteValue.ABSTAIN))
        absent = [voter for voter in self.epoch.ids if voter not in poll.votes]
        history.absent_when_needed = tuple(voter for voter in absent if _is_needed(poll, voter, absent))

    def _apply_approval(self, history: ProposalHistory, proposal: Proposal) -> None:
        # A change of the epoch is checked again at its approval, so only its own entry shows that it took effect.
        history.is_applied = proposal.kind.is_self_executing
        self._track_terminate(history)
        if (change := proposal.approver_change) is not None:
            enrolled_key = change.device.key if isinstance(change, EnrollApprover) else None
            self._cancel_approvals(change.approver, lambda key: key != enrolled_key)

    def _cancel_approvals(self, approver: str, is_dropped: Callable[[bytes], bool]) -> None:
        for history in map(self._proposal, self._open):
            key = history.replay.approval_keys.get(APPROVER + approver)
            if key is not None and is_dropped(key):
                history.cancel_vote(APPROVER + approver)

    def _track_terminate(self, approved: ProposalHistory) -> None:
        """Mark a `terminate` proposal as superseded when a release or a newer `terminate` is approved.

        Executors no longer act on a superseded proposal.
        """
        current = self._terminated.get(approved.target)
        if approved.action == RELEASE and current and parse_proposal_id(current) <= approved.seen:
            self._terminated[approved.target] = ""
            self._proposal(current).is_superseded = True
        elif approved.action == "terminate":
            *older, self._terminated[approved.target] = sorted(
                filter(None, (current, approved.id)), key=parse_proposal_id
            )
            for proposal_id in older:
                self._proposal(proposal_id).is_superseded = True

    def _apply_receipt(self, entry: Entry, actor: str, receipt: Receipt) -> None:
        history = self._mention(entry.proposal_id)
        by_executor = any(executor.id == actor for executor in self.epoch.executors)
        history.state = "approved"  # A receipt implies approval, even if the tally is in a missing archive.
        history.is_superseded |= receipt.outcome == "superseded"
        history.receipts.append(
            ExecutionReport(actor, receipt.outcome, receipt.detail, receipt.executed_ms, by_executor)
        )

    def _apply_change(self, entry: Entry, epoch: int, change: ApprovedChange | Join) -> None:
        before = self.epoch
        try:
            parsed = change if isinstance(change, Join) else read_change(change)
            self.epoch = apply_change(before, parsed, self.genesis.nonce)
        except (ChangeError, MalformedError) as error:
            raise ResponseError(f"audit entry {entry.sequence} has an invalid change: {error}") from error
        if self.epoch is before:  # A checkpoint does not end the epoch.
            return
        if self.selection.includes(entry.time_ms):
            self.changes.append(Event(entry, epoch + 1, entry.actor_id, before))
        for voter in map(self._voter, (*before.ids, *self.epoch.ids)):
            if before.key(voter) != self.epoch.key(voter):  # The key may have been replaced because it was stolen.
                self._faulty.discard(voter)
                for history in map(self._proposal, self._open):
                    history.cancel_vote(voter)


def _is_needed(poll: Poll, voter: str, absent: Sequence[str]) -> bool:
    """Return whether the vote of one of the `absent` voters could change the decision.

    It may do so alone, or after other absent voters have voted alike, as when the quorum lacks several votes.
    """
    for value in VoteValue.APPROVE, VoteValue.REJECT:
        trial = poll.copy()
        for other in (voter, *absent):  # The first round adds no other vote.
            trial.cast(other, value)
            decisions = set()
            for own in VoteValue:
                trial.cast(voter, own)
                decisions.add(trial.decision())
            if len(decisions) > 1:
                return True
    return False


def _parse_vote(entry: Entry, value: str) -> VoteValue:
    if value not in _VOTE_VALUES:
        raise ResponseError(f"audit entry {entry.sequence} has an invalid vote value: {value!r:.40}")
    return _VOTE_VALUES[value]
