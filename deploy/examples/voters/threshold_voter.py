"""A voter that demands a higher anomaly score for a harsher action.

Run it with `acp up --policy threshold_voter.py`.
"""

from replication.policy import ProposalInput

THRESHOLDS = {"restrict": 0.5, "quarantine": 0.8, "terminate": 0.99}


def vote(proposal: ProposalInput) -> tuple[str, str] | None:
    """Compare the score in the evidence with the threshold of the action."""
    threshold = THRESHOLDS.get(proposal.action)
    if threshold is None or proposal.target == "*":
        return None  # Humans decide on releases, and on actions against all agents.

    # The proposer writes the evidence, so the score can be missing or have any type.
    score = proposal.evidence.get("score")
    if isinstance(score, bool) or not isinstance(score, int | float) or not 0 <= score <= 1:
        return None

    if score >= threshold:
        return "approve", f"the score {score} reaches {threshold}"
    return "reject", f"the score {score} is below {threshold}"
