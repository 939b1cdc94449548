"""A bank's policy that also saves the transcripts that it receives."""

from __future__ import annotations

from tests.support.policy import transcript_policy

from replication.policy import ProposalInput, ToolCallInput


def decide(policy_input: ToolCallInput | ProposalInput) -> tuple[str, str]:
    """Deny amounts above 5,000, send amounts from 1,000 to review, and allow everything else."""
    transcript_policy.decide(policy_input)
    if isinstance(policy_input, ProposalInput):
        return "approve", "any proposal"
    amount = policy_input.arguments.get("amount", 0)
    if amount > 5000:
        return "deny", "too much"
    return ("allow", "small") if amount < 1000 else ("review", "large")
