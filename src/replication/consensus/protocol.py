"""A voting session in one process: `ConsensusProtocol`."""

from __future__ import annotations

import math
import sys
import time  # noqa: TID251 - only as the default of `clock`; the cluster never uses it
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum
from fractions import Fraction
from typing import Any, TypeVar

from replication._util.limits import MAX_INTEGER, id_of
from replication.consensus.analysis import AgreementCounts
from replication.consensus.canonical import copy_evidence, is_text
from replication.consensus.chain import AuditChain
from replication.consensus.config import ConsensusConfig, require_seconds
from replication.consensus.errors import (
    AlreadyVotedError,
    InvalidConfigError,
    InvalidRequestError,
    ProposalExpiredError,
    ProposalLimitError,
    ProposalNotOpenError,
    ReasonRequiredError,
    TargetLockedError,
    UnknownProposalError,
    shown,
)
from replication.consensus.model import (
    ACTION_FORM,
    TARGET_FORM,
    AuditEntry,
    Decision,
    Proposal,
    ProposalStatus,
    TallyResult,
    Vote,
    VoteValue,
    is_action,
    is_target,
)
from replication.consensus.rules import Electorate, Poll
from replication.consensus.session import VotingSession

E = TypeVar("E", bound=StrEnum)


class ConsensusProtocol(VotingSession):
    """Runs proposals, votes and tallies of a fixed set of voters, and keeps an audit chain of everything.

    * `voter_ids`: the voters, distinct non-empty strings, in any order.
    * `weights`: positive weight by voter id; voters left out weigh 1. A float means the simplest fraction that rounds
      to it.
    * `config`: the rules; `ConsensusConfig()` if left out.
    * `clock`: returns the time in seconds. It is read once a call. This is the package's only clock; pass your own to
      replay a session or to test it.

    Raises `InvalidConfigError` (a `ValueError`) for no voters, duplicates and illegal weights.

    A proposal is past its expiry when the clock is later than `expires_at` (a vote at exactly that time counts). Every
    call that concerns proposals first records what has expired by then, so that nothing past its time is ever seen as
    open or takes up one of the places for open proposals. A request that is refused changes nothing else.

    propose, vote, tally and execute take the same time however many proposals there have been. One object is not safe
    for use by several threads at once.
    """

    def __init__(
        self,
        voter_ids: Iterable[str],
        weights: Mapping[str, float | Fraction] | None = None,
        config: ConsensusConfig | None = None,
        *,
        clock: Callable[[], float] = time.time,
    ) -> None:
        config = ConsensusConfig() if config is None else config
        if not isinstance(config, ConsensusConfig):
            raise InvalidConfigError(f"config must be a ConsensusConfig or None, got {shown(config)}")
        self._config = config
        self._electorate = Electorate(voter_ids, weights)
        self._rules = config.rules()
        self._clock = clock
        self._proposals: dict[str, Proposal] = {}
        self._polls: dict[str, Poll] = {}  # of the open proposals only
        self._locks: dict[tuple[str, str | None], str] = {}  # their ids by proposer and target, if the rules lock
        self._expiries: dict[str, float] = {}  # of those among them that expire
        self._next_expiry = math.inf  # none of them comes earlier
        self._chain = AuditChain()
        self._agreement = AgreementCounts()  # of the proposals that are no longer open

    # -- the voters

    @property
    def voter_ids(self) -> list[str]:
        """The voters, in the order given; a copy."""
        return list(self._electorate.ids)

    @property
    def audit_log(self) -> list[AuditEntry]:
        """The audit entries, oldest first: a new list of the live entries."""
        return list(self._chain.entries)

    # -- the life of a proposal

    def propose(
        self,
        proposer_id: str,
        action: str,
        target: str | None = None,
        evidence: dict[str, Any] | None = None,
        expiry_seconds: float | None = None,
    ) -> str:
        """Open a proposal and return its id: `prop-0001`, `prop-0002`, …

        `action` is a name of a-z 0-9 _ . - (`ProposalAction` lists the well-known ones); `target` printable ASCII, "*"
        for every agent there is, which makes the proposal critical; `evidence` a JSON object, which is copied;
        `expiry_seconds` the time until it expires (None: the configuration's default; 0: never).

        Raises `UnknownVoterError` if the proposer is not a voter, `InvalidRequestError` for an illegal argument, and
        `ProposalLimitError` when too many proposals are open; all are `ValueError`.
        """
        self._electorate.require(proposer_id)
        action = _text("action", action)
        if not is_action(action):
            raise InvalidRequestError(f"action must be {ACTION_FORM}, got {shown(action)}")
        target = None if target is None else _text("target", target)
        if target and not is_target(target):
            raise InvalidRequestError(f"target must be {TARGET_FORM}, got {shown(target)}")
        evidence = None if evidence is None else copy_evidence(evidence)
        lifetime = self._config.default_expiry_seconds if expiry_seconds is None else expiry_seconds
        require_seconds("expiry_seconds", lifetime)
        now = self._catch_up()
        expires_at = _deadline(now, lifetime)
        if len(self._polls) >= self._config.max_active_proposals:
            raise ProposalLimitError(
                f"There are {len(self._polls)} active proposals, and max_active_proposals allows no more: "
                "tally one, or wait until one expires"
            )
        if taken := self._locks.get((proposer_id, target)):
            raise TargetLockedError(
                f"{taken} of {shown(proposer_id)} on the target {shown(target)} is open, and the "
                "rules allow a proposer one at a time: tally it first"
            )
        proposal = Proposal(
            id=id_of(len(self._proposals) + 1),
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
            self._expiries[proposal.id] = expires_at
            self._next_expiry = min(self._next_expiry, expires_at)
        return proposal.id

    def vote(self, proposal_id: str, voter_id: str, value: VoteValue | str, reason: str | None = None) -> Vote:
        """Cast a vote on an open proposal and return its record.

        `value` may be text: "approve", "reject" or "abstain". Raises `UnknownProposalError` (a `KeyError`);
        and as `ValueError`: `UnknownVoterError`, `InvalidRequestError` for an illegal value or reason,
        `ProposalExpiredError`, `ProposalNotOpenError` when it is decided, and `AlreadyVotedError` unless the
        configuration allows a vote to be changed.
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
                f"Voter {shown(voter_id)} has already voted {replaced.value} on {proposal_id}, "
                "and allow_vote_change is off"
            )
        if poll.terms.needs_reason and not reason and value is not VoteValue.ABSTAIN:
            raise ReasonRequiredError(
                f"a vote on {proposal_id} needs a reason: the rules ask for one with {shown(proposal.action)}"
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
        """Close the vote and return the decision: APPROVED, REJECTED or NO_QUORUM.

        Of a proposal that is decided, executed or expired, returns the result it already has, the same
        object. A proposal past its expiry is EXPIRED with decision NO_QUORUM, whatever the votes.

        Raises `UnknownProposalError` (a `KeyError`).
        """
        proposal = self._require_proposal(proposal_id)
        now = self._catch_up()
        if proposal.result is not None:
            return proposal.result
        return self._close(proposal, now, ProposalStatus.DECIDED)

    def execute(self, proposal_id: str) -> bool:
        """Mark an approved proposal as executed, and return whether this call did so.

        False, with nothing changed, unless it is DECIDED and APPROVED: a proposal is executed once. Raises
        `UnknownProposalError` (a `KeyError`).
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
        """Return the live record of a proposal, or None if there is none with this id."""
        self._catch_up()
        return self._proposals.get(proposal_id) if isinstance(proposal_id, str) else None

    def list_proposals(self, status: ProposalStatus | str | None = None) -> list[Proposal]:
        """Return the proposals, oldest first; with `status`, only those (`ValueError` for a bad one)."""
        wanted = None if status is None else _member(ProposalStatus, "status", status)
        self._catch_up()
        return [proposal for proposal in self._proposals.values() if wanted is None or proposal.status is wanted]

    def get_voter_history(self, voter_id: str) -> list[tuple[str, Vote]]:
        """Return the voter's (proposal id, vote) pairs, oldest proposal first. Raises `UnknownVoterError`."""
        self._electorate.require(voter_id)
        return [
            (proposal.id, proposal.votes[voter_id])
            for proposal in self._proposals.values()
            if voter_id in proposal.votes
        ]

    def voter_agreement_matrix(self) -> dict[str, dict[str, float]]:
        """Return {a: {b: rate}}: on which share of the proposals where both took a side they took the same.

        Every proposal with votes counts, open ones too, each with its latest votes. The rate is 1.0 with
        oneself and 0.0 with nothing in common.
        """
        counts = self._agreement.copy()
        for poll in self._polls.values():
            counts.record(poll.votes)
        return counts.matrix(self._electorate.ids)

    def verify_audit_chain(self) -> bool:
        """Return whether the audit log is what was written: every hash, every link, and its length."""
        return self._chain.verify()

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
            "audit_entries": len(self._chain.entries),
        }

    # -- state changes

    def _catch_up(self) -> float:
        """Read the clock, record every proposal that has expired by then, soonest first, and return the time."""
        now = self._clock()
        if type(now) is not float or not abs(now) <= MAX_INTEGER:
            now = _clock_reading(now)
        if now > self._next_expiry:
            for proposal_id, expires_at in sorted(self._expiries.items(), key=lambda item: item[1]):
                if now > expires_at:
                    self._close(self._proposals[proposal_id], now, ProposalStatus.EXPIRED)
            self._next_expiry = min(self._expiries.values(), default=math.inf)
        return now

    def _close(self, proposal: Proposal, now: float, status: ProposalStatus) -> TallyResult:
        """End the vote on an open proposal: the only way out of OPEN."""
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
        self._expiries.pop(proposal.id, None)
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
            f"Proposal {proposal.id} expired at {proposal.expires_at} s, it takes no more votes"
        )
    return ProposalNotOpenError(f"Proposal {proposal.id} is not open for votes: it is {proposal.status}")


def _text(name: str, value: object) -> str:
    """Return `value` as a plain string (a member of a string enumeration as its value)."""
    if isinstance(value, str) and is_text(value):
        return str.__str__(value)
    raise InvalidRequestError(f"{name} must be text that UTF-8 can encode, got {shown(value)}")


def _member(kind: type[E], name: str, value: object) -> E:
    """Return the member of an enumeration that `value` is, or whose text it is."""
    for known in kind:
        if value == known:
            return known
    raise InvalidRequestError(f"{name} must be one of {', '.join(kind)}, got {shown(value)}")


def _clock_reading(now: object) -> float:
    if isinstance(now, bool) or not isinstance(now, int | float) or not abs(now) <= sys.float_info.max:
        raise InvalidRequestError(f"clock must return a finite number of seconds, got {shown(now)}")
    return _recordable(now)


def _deadline(now: float, lifetime: float) -> float | None:
    """Return when a proposal made now expires, in seconds; None for a lifetime of 0, which is for ever."""
    if lifetime == 0:
        return None
    expires_at = now + lifetime
    if expires_at > sys.float_info.max:
        raise InvalidRequestError(f"expiry_seconds must end at a finite time, got {shown(lifetime)}")
    return _recordable(expires_at)


def _recordable(seconds: float) -> float:
    """Return a time as a number that canonical JSON can hold; it takes no integers beyond 2**53 - 1."""
    return float(seconds) if abs(seconds) > MAX_INTEGER else seconds
