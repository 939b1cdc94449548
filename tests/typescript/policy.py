"""A bank's custom check that also saves the transcripts that it receives."""

from __future__ import annotations

from tests.support.policy import transcript_policy

from replication.policy import Finding, ToolCallInput


def check(call: ToolCallInput) -> Finding | None:
    """Deny amounts above 5,000, send amounts from 1,000 to review, and allow everything else."""
    transcript_policy.record(call)
    amount = call.arguments.get("amount", 0)
    if amount > 5000:
        return Finding("own", "too much", deny=True)
    return None if amount < 1000 else Finding("own", "large")
