"""Helpers for testing `replication.consensus`: a manual clock, and a one-letter notation for votes."""

from __future__ import annotations

from replication.consensus import ConsensusProtocol, Proposal, TallyResult, VoteValue

VALUES = {"A": VoteValue.APPROVE, "R": VoteValue.REJECT, "N": VoteValue.ABSTAIN}


class Clock:
    """A manual clock that returns `now`, in seconds."""

    def __init__(self, now: float = 1000) -> None:
        self.now = now

    def __call__(self) -> float:
        return self.now


def cast(session: ConsensusProtocol, proposal_id: str, votes: str) -> None:
    """Cast one vote per letter, in voter order: A approves, R rejects, N abstains, and - casts no vote."""
    for voter_id, letter in zip(session.voter_ids, votes, strict=False):
        if letter != "-":
            session.vote(proposal_id, voter_id, VALUES[letter])


def decide(session: ConsensusProtocol, votes: str, action: str = "quarantine") -> TallyResult:
    """Create a proposal, cast the votes, and return the tally."""
    proposal_id = session.propose(session.voter_ids[0], action)
    cast(session, proposal_id, votes)
    return session.tally(proposal_id)


def require_proposal(session: ConsensusProtocol, proposal_id: str) -> Proposal:
    """Return a proposal, and assert that it exists."""
    proposal = session.get_proposal(proposal_id)
    assert proposal is not None
    return proposal
