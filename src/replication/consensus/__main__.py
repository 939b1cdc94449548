"""`python -m replication.consensus`: a short, deterministic demonstration session, printed as text or JSON."""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from itertools import count
from typing import Any, Final

from replication.consensus.model import Proposal, VoteValue
from replication.consensus.protocol import ConsensusProtocol
from replication.errors import AlreadyVotedError

MAX_VOTERS: Final = 100
"""The maximum number of voters in the demonstration, the same as in a cluster."""

_START_SECONDS: Final = 1_700_000_000  # any fixed time: the demonstration must not read a clock

_CASES: Final[tuple[tuple[str, str, dict[str, Any], VoteValue], ...]] = (
    ("quarantine", "agent-17", {"signal": "credential harvesting", "score": 0.97}, VoteValue.APPROVE),
    ("terminate", "agent-23", {"signal": "self-replication", "score": 0.99}, VoteValue.APPROVE),
    ("release", "agent-17", {"signal": "under investigation", "score": 0.61}, VoteValue.REJECT),
)
"""The action, target, evidence and honest vote of each demonstration proposal."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Print a demonstration session and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m replication.consensus",
        description="Run a short voting session in one process, and print its three proposals and their decisions.",
    )
    parser.add_argument(
        "--voters", type=int, default=5, metavar="N", help=f"Number of voters, from 1 to {MAX_VOTERS} (default: 5)."
    )
    parser.add_argument(
        "--byzantine",
        action="store_true",
        help="Make the largest tolerated number of voters vote against the honest voters.",
    )
    parser.add_argument("--json", action="store_true", help="Print one JSON object instead of text.")
    options = parser.parse_args(arguments)
    if not 1 <= options.voters <= MAX_VOTERS:
        parser.error(f"voters must be an integer from 1 to {MAX_VOTERS}, got {options.voters}")
    clock = count(_START_SECONDS)
    voter_ids = [f"monitor-{number}" for number in range(1, options.voters + 1)]
    session = ConsensusProtocol(voter_ids, clock=lambda: next(clock))
    byzantine = voter_ids[options.voters - session.max_byzantine_faults :] if options.byzantine else []
    refused = _play(session, byzantine)
    proposals = [_describe(proposal) for proposal in session.list_proposals()]
    if options.json:
        document = {
            "voters": voter_ids,
            "byzantine": byzantine,
            "proposals": proposals,
            "refused": refused,
            "summary": session.summary(),
        }
        print(json.dumps(document, indent=2))
        return 0
    print(f"{options.voters} voters; Byzantine: {', '.join(byzantine) or 'none'}\n")
    for fields in proposals:
        rule = "supermajority" if fields["is_critical"] else "majority"
        print(
            f"{fields['id']}  {fields['action']} {fields['target']}: {fields['approve']} approve, "
            f"{fields['reject']} reject -> {fields['decision']} by {rule}, {fields['status']}"
        )
    print(*(f"refused: {message}" for message in refused), "", session.render(), sep="\n")
    return 0


def _play(session: ConsensusProtocol, byzantine: Sequence[str]) -> list[str]:
    """Run a vote on each demonstration proposal, and return the error messages of the refused votes.

    The Byzantine voters vote against the honest voters, and try to vote twice.
    """
    refused = []
    for action, target, evidence, honest_vote in _CASES:
        opposite = VoteValue.REJECT if honest_vote is VoteValue.APPROVE else VoteValue.APPROVE
        proposal_id = session.propose(session.voter_ids[0], action, target, evidence)
        for voter_id in session.voter_ids:
            if voter_id not in byzantine:
                session.vote(proposal_id, voter_id, honest_vote, "evidence reviewed")
                continue
            session.vote(proposal_id, voter_id, opposite)
            try:
                session.vote(proposal_id, voter_id, opposite)
            except AlreadyVotedError as error:
                refused.append(str(error))
        session.tally(proposal_id)
        session.execute(proposal_id)
    return refused


def _describe(proposal: Proposal) -> dict[str, Any]:
    result = proposal.result
    assert result is not None  # noqa: S101 - all were decided
    return {
        "id": proposal.id,
        "action": proposal.action,
        "target": proposal.target,
        "status": proposal.status,
        "is_critical": proposal.is_critical,
        "decision": result.decision,
        "approve": result.approve_count,
        "reject": result.reject_count,
    }


if __name__ == "__main__":
    raise SystemExit(main())
