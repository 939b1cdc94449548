"""`ConsensusProtocol`, the library's voting session, in which all voters live in one process.

The session checks its caller's input, keeps the proposals and expires them. It leaves the counting to `rules.Poll`,
which cluster nodes use too, and records every event in a `chain.AuditChain`.
"""

from __future__ import annotations

import heapq
import sys
import time  # noqa: TID251 - only as the default of `clock`; the cluster never uses it
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum
from fractions import Fraction
from typing import Any, TypeVar

from agent_consensus.formats.canonical import MAX_INTEGER, is_text
from agent_consensus.formats.names import TARGET_FORM, is_target
from replication._util.limits import format_proposal_id
from replication.consensus.analysis import AgreementCounts
from replication.consensus.chain import AuditChain
from replication.consensus.config import ConsensusConfig, require_seconds
from replication.consensus.evidence import copy_evidence
from replication.consensus.model import (
    ACTION_FORM,
    AuditEntry,
    Decision,
    Proposal,
    ProposalStatus,
    TallyResult,
    Vote,
    VoteValue,
    is_action,
)
from replication.consensus.rules import Electorate, Poll
from replication.consensus.session import VotingSession
from replication.errors import (
    AlreadyVotedError,
    InvalidConfigError,
    InvalidRequestError,
    ProposalExpiredError,
    ProposalLimitError,
    ProposalNotOpenError,
    ReasonRequiredError,
    TargetLockedError,
    UnknownProposalError,
    short_repr,
)

E = TypeVar("E", bound=StrEnum)


class ConsensusProtocol(VotingSession):
    """A voting session that runs proposals, votes and tallies among a fixed set of voters in one process.

    Every event is recorded in a hash-chained audit log. A proposal expires when the clock is later than its
    `expires_at`; a vote at exactly that time still counts. Every method that involves proposals first marks overdue
    proposals as expired. An expired proposal therefore never appears open or counts toward `max_active_proposals`.
    Apart from this step, a call that raises an error leaves the session unchanged.

    `propose`, `vote`, `tally` and `execute` take constant time, regardless of the number of past or open proposals. A
    session is not thread-safe.

    Args:
        voter_ids: The IDs of the voters, as distinct non-empty strings.
        weights: Positive weights by voter ID. Omitted voters have weight 1. A float weight is converted to an exact
            fraction, so 0.1 means exactly one tenth.
        config: The quorum, thresholds and limits. Defaults to `ConsensusConfig()`.
        clock: A function that returns the time in seconds, read once per call. Pass your own to replay or test a
            session.

    Raises:
        InvalidConfigError: There are no voters, a voter is duplicated, or a weight is invalid. This is a `ValueError`.
    """

    def __init__(
        self,
        voter_ids: Iterable[str],
        weights: Mapping[str, float | Fraction] | None = None,
        config: ConsensusConfig | None = None,
        *,
        clock: Callable[[], float] = time.time,
    ) -> None:
        """Create a session with no proposals. The class description explains the arguments."""
        config = ConsensusConfig() if config is None else config
        if not isinstance(config, ConsensusConfig):
            raise InvalidConfigError(f"config must be a ConsensusConfig or None, got {short_repr(config)}")
        self._config = config
        self._electorate = Electorate(voter_ids, weights)
        self._rules = config.rules()
        self._clock = clock
        self._proposals: dict[str, Proposal] = {}
        self._polls: dict[str, Poll] = {}  # open proposals only
        self._locks: dict[tuple[str, str | None], str] = {}  # open proposal IDs, if lock_targets is set
        # A heap of (expires_at, number, ID). A tallied proposal stays in it until its time has passed.
        self._expiries: list[tuple[float, int, str]] = []
        self._chain = AuditChain()
        self._agreement = AgreementCounts()  # finished proposals only

    # -- the voters

    @property
    def voter_ids(self) -> list[str]:
        """A copy of the list of voter IDs, in the order given."""
        return list(self._electorate.ids)

    @property
    def audit_log(self) -> list[AuditEntry]:
        """The audit entries, oldest first. The list is a shallow copy, so do not modify the entries."""
        return list(self._chain.entries)

    # -- proposal life cycle

    def propose(
        self,
        proposer_id: str,
        action: str,
        target: str | None = None,
        evidence: dict[str, Any] | None = None,
        expiry_seconds: float | None = None,
    ) -> str:
        """Open a proposal.

        Args:
            proposer_id: The ID of the proposing voter.
            action: A `ProposalAction`, or a custom name of up to 64 characters from `a-z 0-9 _ . -`.
            target: The target, in printable ASCII. "*" stands for all agents and makes the proposal critical.
            evidence: A JSON object that supports the proposal. It is copied.
            expiry_seconds: The time until the proposal expires. None uses the configured default, and 0 means never.

        Returns:
            The ID of the proposal: `prop-0001`, `prop-0002` and so on.

        Raises:
            UnknownVoterError: The proposer is not a voter. Like the errors below, this is a `ValueError`.
            InvalidRequestError: The action, target or evidence is invalid.
            InvalidConfigError: `expiry_seconds` is negative or not finite.
            ProposalLimitError: Too many proposals are open.
            TargetLockedError: `lock_targets` is set, and the proposer has an open proposal on this target.
        """
        self._electorate.require(proposer_id)
        action = _text("action", action)
        if not is_action(action):
            raise InvalidRequestError(f"action must be {ACTION_FORM}, got {short_repr(action)}")
        target = None if target is None else _text("target", target)
        if target and not is_target(target):
            raise InvalidRequestError(f"target must be {TARGET_FORM}, got {short_repr(target)}")
        evidence = None if evidence is None else copy_evidence(evidence)
        lifetime = self._config.default_expiry_seconds if expiry_seconds is None else expiry_seconds
        require_seconds("expiry_seconds", lifetime)
        now = self._catch_up()
        expires_at = _deadline(now, lifetime)
        if len(self._polls) >= self._config.max_active_proposals:
            raise ProposalLimitError(
                f"There are already {len(self._polls)} active proposals, the limit set by "
                "max_active_proposals: tally a proposal, or wait until one expires"
            )
        if taken := self._locks.get((proposer_id, target)):
            raise TargetLockedError(
                f"{taken} by {short_repr(proposer_id)} on the target {short_repr(target)} is still open, and "
                "lock_targets allows only one at a time: tally it first"
            )
        proposal = Proposal(
            id=format_proposal_id(len(self._proposals) + 1),
            proposer_id=proposer_id,
            action=action,
            target=target,
            evidence=evidence,
            created_at=now,
            expires_at=expires_at,
        )
        self._chain.append(
            now,
            "propose",
            proposal.id,
            proposer_id,
            action=action,
            target=target,
            # A separate copy: callers can modify the proposal's evidence.
            evidence=None if evidence is None else copy_evidence(evidence),
            is_critical=proposal.is_critical,
            expires_at=expires_at,
        )
        self._proposals[proposal.id] = proposal
        self._polls[proposal.id] = Poll(self._electorate, self._rules, action, target, proposer_id)
        if self._config.approval.lock_targets and target:
            self._locks[proposer_id, target] = proposal.id
        if expires_at is not None:
            heapq.heappush(self._expiries, (expires_at, len(self._proposals), proposal.id))
        return proposal.id

    def vote(self, proposal_id: str, voter_id: str, value: VoteValue | str, reason: str | None = None) -> Vote:
        """Cast a vote on an open proposal.

        Args:
            proposal_id: The ID of the proposal.
            voter_id: The ID of the voter.
            value: A `VoteValue`, or one of "approve", "reject" and "abstain".
            reason: An explanation to store with the vote.

        Returns:
            The recorded vote.

        Raises:
            UnknownProposalError: The proposal does not exist. This is a `KeyError`; the errors below are `ValueError`.
            UnknownVoterError: `voter_id` is not a voter.
            InvalidRequestError: The value or reason is invalid.
            ProposalExpiredError: The proposal has expired.
            ProposalNotOpenError: The proposal is already decided.
            AlreadyVotedError: The voter has already voted, and `allow_vote_change` is off.
            ReasonRequiredError: The configuration requires a reason, and none is given.
        """
        proposal = self._require_proposal(proposal_id)
        self._electorate.require(voter_id)
        if type(value) is not VoteValue:
            value = _member(VoteValue, "A vote's value", value)
        reason = None if reason is None else _text("reason", reason)
        now = self._catch_up()
        poll = self._polls.get(proposal_id)
        if poll is None:
            raise _not_open(proposal)
        replaced = proposal.votes.get(voter_id)
        if replaced is not None and not self._config.allow_vote_change:
            raise AlreadyVotedError(
                f"Voter {short_repr(voter_id)} has already voted {replaced.value} on {proposal_id}, "
                "and allow_vote_change is off"
            )
        if poll.terms.needs_reason and not reason and value is not VoteValue.ABSTAIN:
            raise ReasonRequiredError(
                f"a vote on {proposal_id} needs a reason: the voting rules require one for "
                f"{short_repr(proposal.action)}"
            )
        vote = Vote(voter_id, value, now, reason)
        self._chain.append(
            now,
            "vote",
            proposal_id,
            voter_id,
            value=str(value),
            reason=reason,
            vote_hash=vote.hash,
            replaces=None if replaced is None else replaced.hash,
        )
        poll.cast(voter_id, value)
        proposal.votes[voter_id] = vote
        return vote

    def tally(self, proposal_id: str) -> TallyResult:
        """Close voting on a proposal and count its votes.

        For a proposal that is already decided, executed or expired, the method returns the existing result object.

        Args:
            proposal_id: The ID of the proposal.

        Returns:
            The count, with the decision APPROVED, REJECTED or NO_QUORUM. An expired proposal has the decision
            NO_QUORUM, whatever its votes.

        Raises:
            UnknownProposalError: The proposal does not exist. This is a `KeyError`.
        """
        proposal = self._require_proposal(proposal_id)
        now = self._catch_up()
        if proposal.result is not None:
            return proposal.result
        return self._close(proposal, now, ProposalStatus.DECIDED)

    def execute(self, proposal_id: str) -> bool:
        """Mark an approved proposal as executed.

        Args:
            proposal_id: The ID of the proposal.

        Returns:
            True if this call marked the proposal. False, with nothing changed, if the proposal is not approved or is
            already executed.

        Raises:
            UnknownProposalError: The proposal does not exist. This is a `KeyError`.
        """
        proposal = self._require_proposal(proposal_id)
        now = self._catch_up()
        result = proposal.result
        if proposal.status is not ProposalStatus.DECIDED or result is None or not result.approved:
            return False
        self._chain.append(now, "execute", proposal_id, None, action=proposal.action, target=proposal.target)
        proposal.status = ProposalStatus.EXECUTED
        return True

    # ---------------------------------------------------------------------------------------------------------- queries

    def get_proposal(self, proposal_id: str) -> Proposal | None:
        """Look up a proposal.

        Args:
            proposal_id: The ID of the proposal.

        Returns:
            The proposal, or None if the ID is unknown. The object is not a copy, so it reflects later votes.
        """
        self._catch_up()
        return self._proposals.get(proposal_id) if isinstance(proposal_id, str) else None

    def list_proposals(self, status: ProposalStatus | str | None = None) -> list[Proposal]:
        """List the session's proposals, oldest first.

        Args:
            status: If given, only proposals with this status are returned.

        Raises:
            InvalidRequestError: `status` is not a valid status. This is a `ValueError`.
        """
        wanted = None if status is None else _member(ProposalStatus, "status", status)
        self._catch_up()
        return [proposal for proposal in self._proposals.values() if wanted is None or proposal.status is wanted]

    def get_voter_history(self, voter_id: str) -> list[tuple[str, Vote]]:
        """List a voter's votes.

        Args:
            voter_id: The ID of the voter.

        Returns:
            Pairs of proposal ID and vote, oldest proposal first.

        Raises:
            UnknownVoterError: `voter_id` is not a voter.
        """
        self._electorate.require(voter_id)
        return [
            (proposal.id, proposal.votes[voter_id])
            for proposal in self._proposals.values()
            if voter_id in proposal.votes
        ]

    def voter_agreement_matrix(self) -> dict[str, dict[str, float]]:
        """Compute how often each pair of voters voted the same way.

        Every proposal counts with its latest votes, including open proposals.

        Returns:
            A nested dictionary in which `matrix[a][b]` is the fraction of proposals on which voters `a` and `b` agreed.
            Only proposals that both voters approved or rejected are counted. The rate is 0.0 if there is no such
            proposal, and 1.0 if `a` and `b` are the same voter.
        """
        counts = self._agreement.copy()
        for poll in self._polls.values():
            counts.record(poll.votes)
        return counts.matrix(self._electorate.ids)

    def verify_audit_chain(self) -> bool:
        """Return whether the audit log is intact, checking every hash, every link and the log's length."""
        return self._chain.verify()

    def _is_chain_valid(self) -> bool:
        return self._chain.is_intact()

    def _latest_votes(self) -> Iterable[dict[str, str]]:
        voters = self.voter_ids
        for proposal in self._proposals.values():
            yield {voter: proposal.votes[voter].value for voter in voters if voter in proposal.votes}

    def _counts(self) -> dict[str, int]:
        proposals = self.list_proposals()
        statuses = Counter(proposal.status for proposal in proposals)
        decisions = Counter(proposal.result.decision for proposal in proposals if proposal.result is not None)
        return {
            "total_proposals": len(proposals),
            "open": statuses[ProposalStatus.OPEN],
            "approved": decisions[Decision.APPROVED],
            "rejected": decisions[Decision.REJECTED],
            "executed": statuses[ProposalStatus.EXECUTED],
            "expired": statuses[ProposalStatus.EXPIRED],
            "audit_entries": len(self._chain),
        }

    # -- state changes

    def _catch_up(self) -> float:
        """Mark all overdue proposals as expired, and return the current time.

        The proposals are recorded in the order in which they expired.
        """
        now = self._clock()
        if type(now) is not float or not abs(now) <= MAX_INTEGER:
            now = _clock_reading(now)
        while self._expiries and now > self._expiries[0][0]:
            if (proposal_id := self._expiries[0][2]) in self._polls:
                self._close(self._proposals[proposal_id], now, ProposalStatus.EXPIRED)
            heapq.heappop(self._expiries)
        return now

    def _close(self, proposal: Proposal, now: float, status: ProposalStatus) -> TallyResult:
        """End voting on an open proposal. No other method moves a proposal out of OPEN."""
        poll = self._polls[proposal.id]
        is_expired = status is ProposalStatus.EXPIRED
        result = poll.result(proposal.id, self._chain.verify_new(), Decision.NO_QUORUM if is_expired else None)
        self._chain.append(
            now,
            "expired" if is_expired else "tally",
            proposal.id,
            None,
            decision=str(result.decision),
            approve_count=result.approve_count,
            reject_count=result.reject_count,
            abstain_count=result.abstain_count,
            total_voters=result.total_voters,
            quorum_required=result.quorum_required,
            quorum_met=result.quorum_met,
            # As text, since floats would not be exact.
            approve_weight=str(poll.weight(VoteValue.APPROVE)),
            reject_weight=str(poll.weight(VoteValue.REJECT)),
            threshold=str(poll.terms.threshold),
            is_critical=result.is_critical,
            hash_chain_valid=result.hash_chain_valid,
        )
        self._agreement.record(poll.votes)
        del self._polls[proposal.id]
        self._locks.pop((proposal.proposer_id, proposal.target), None)
        proposal.status = status
        proposal.decided_at = now
        proposal.result = result
        return result

    def _require_proposal(self, proposal_id: str) -> Proposal:
        proposal = self._proposals.get(proposal_id) if isinstance(proposal_id, str) else None
        if proposal is None:
            raise UnknownProposalError(proposal_id)
        return proposal


def _not_open(proposal: Proposal) -> ProposalNotOpenError:
    if proposal.status is ProposalStatus.EXPIRED:
        return ProposalExpiredError(
            f"Proposal {proposal.id} expired at {proposal.expires_at} s and accepts no more votes"
        )
    return ProposalNotOpenError(f"Proposal {proposal.id} is not open for votes: it is {proposal.status}")


def _text(name: str, value: object) -> str:
    """Return `value` as a plain string, converting a string enumeration member to its value."""
    if isinstance(value, str) and is_text(value):
        return str.__str__(value)
    raise InvalidRequestError(f"{name} must be text that UTF-8 can encode, got {short_repr(value)}")


def _member(kind: type[E], name: str, value: object) -> E:
    """Return the enumeration member that equals `value`, or raise `InvalidRequestError`."""
    for known in kind:
        if value == known:
            return known
    raise InvalidRequestError(f"{name} must be one of {', '.join(kind)}, got {short_repr(value)}")


def _clock_reading(now: object) -> float:
    if isinstance(now, bool) or not isinstance(now, int | float) or not abs(now) <= sys.float_info.max:
        raise InvalidRequestError(f"clock must return a finite number of seconds, got {short_repr(now)}")
    return _recordable(now)


def _deadline(now: float, lifetime: float) -> float | None:
    """Return the expiry time in seconds of a proposal made now, or None if its lifetime is 0 (unlimited)."""
    if lifetime == 0:
        return None
    expires_at = now + lifetime
    if expires_at > sys.float_info.max:
        raise InvalidRequestError(f"expiry_seconds must end at a finite time, got {short_repr(lifetime)}")
    return _recordable(expires_at)


def _recordable(seconds: float) -> float:
    """Convert a time to a float if it is too large for an integer in canonical JSON (beyond 2**53 - 1)."""
    return float(seconds) if abs(seconds) > MAX_INTEGER else seconds
