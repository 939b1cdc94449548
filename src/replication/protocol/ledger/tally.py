"""The tally, which turns the signed votes on a proposal into a decision (PROTOCOL.md §17.5).

Each open proposal has a `consensus.rules.Poll`, which does the arithmetic. Of n voters, f = (n - 1) // 3 may be faulty.
At least 2f + 1 voters must approve or reject, so that the correct ones among them outnumber the faulty ones. Otherwise
the decision is `no_quorum`. An approval must also reach the thresholds of the voting rules.

The coordinator chooses which ballots enter a block, but that choice must not choose the decision. The votes therefore
count in only two cases:

* The poll is *settled*: the decision is the same however the missing voters vote. Leaving out a ballot can then delay
  the tally, but cannot change its decision. Counted votes are taken as final, so a changed vote can come too late.
* The voting window has ended. A voter whose ballot the coordinator withholds gets that coordinator replaced (see
  `ordering.coordinator`), so only a vote from the last seconds of the window can be kept out.

`protocol.verify.tally` counts the votes a second time for auditors, and shares no code with this module.
"""

from __future__ import annotations

from replication.consensus.model import Decision, VoteValue
from replication.protocol.ledger.state import OpenProposal, State
from replication.protocol.schema.commands import Close
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tally import CountedVote, Tally, TallyCause


def tally_of(state: State, item: OpenProposal, cause: TallyCause, close: Signed[Close] | None = None) -> Tally:
    """Return the final vote count and decision for a proposal whose voting ends because of `cause`."""
    poll = item.poll
    counts = item.poll.counts
    # §17.5: an unsettled proposal that is closed has no decision. Otherwise, a proposer could close the vote while
    # ahead.
    is_counted = cause in (TallyCause.SETTLED, TallyCause.WINDOW) or (cause == TallyCause.CLOSED and poll.settled())
    return Tally(
        proposal=item.proposal.digest,
        decision=(poll.decision() if is_counted else Decision.NO_QUORUM).value,
        cause=cause,
        proposed_ms=item.proposed_ms,
        approve_count=counts.approve,
        reject_count=counts.reject,
        abstain_count=counts.abstain,
        total_voters=state.epoch.n,
        quorum_required=poll.terms.quorum_required,
        quorum_met=poll.quorum_met,
        approve_weight=int(poll.weight(VoteValue.APPROVE)),
        reject_weight=int(poll.weight(VoteValue.REJECT)),
        threshold_used=str(poll.terms.threshold),
        is_critical=poll.terms.is_critical,
        # The mappings have the order of their encoding, so that a cached tally yields the same output as a stored one.
        votes={voter: CountedVote(vote.proof.item.value, vote.entry) for voter, vote in sorted(item.votes.items())},
        # §12: the votes of a voter that is proven to have signed contradictory statements count as abstentions.
        excluded={voter: state.faulty[voter] for voter in sorted(item.votes) if voter in state.faulty},
        close=close,
        approvals=dict(sorted(item.approvals.items())),
        blocked_by=state.blocked_by(item) if cause == TallyCause.BLOCKED else "",
    )
