"""Checks proofs of equivocation, independently of `ordering.blame`."""

from __future__ import annotations

from replication.schema.records import Commit, Equivocation, InclusionProof, Prepare, Propose, Signed, Timeout
from replication.verify.epochs import EpochChain
from replication.verify.errors import require


def check_evidence(evidence: Equivocation, succession: EpochChain) -> int:
    """Check both signatures and the contradiction; returns the epoch. Raises VerificationError."""
    accused = evidence.accused
    halves = (evidence.first, evidence.second)
    signed = [half.signed if isinstance(half, InclusionProof) else half for half in halves]
    for half, statement in zip(halves, signed, strict=True):
        require(
            not isinstance(half, InclusionProof) or half.is_proven,
            f"evidence against {accused}: a vote is not in its ballot",
        )
        succession.check_signed(statement, accused, f"evidence against {accused}")
    first = signed[0].record
    second = signed[1].record
    require(first.epoch == second.epoch, f"evidence against {accused}: the statements are of two epochs")
    if isinstance(halves[0], InclusionProof) and isinstance(halves[1], InclusionProof):
        one = halves[0].item
        other = halves[1].item
        is_lie = one != other and len({(vote.proposal, vote.revision, vote.height) for vote in (one, other)}) == 1
    else:
        is_lie = any(_excludes(a, b) for a, b in ((first, second), (second, first)))
    require(is_lie, f"the evidence against {accused} shows nothing that a correct voter would not sign")
    return first.epoch


def _excludes(one: Signed | object, other: object) -> bool:
    """Whether a correct voter that signed the one would not sign the other."""
    if isinstance(one, Timeout) and isinstance(other, Timeout):
        return one.view == other.view and one != other
    for kind in (Propose, Prepare, Commit):
        if isinstance(one, kind) and isinstance(other, kind):
            return (one.view, one.height) == (other.view, other.height) and one.block != other.block
    if isinstance(one, Commit) and isinstance(other, Timeout) and other.view >= one.view:
        # The timeout hides the lock that the commit promised to carry on.
        reported = (other.height, -1 if other.lock is None else other.lock.view)
        return reported < (one.height - 1, one.view)
    return False
