"""A Python policy whose verdicts reveal the transcript that it received."""

from __future__ import annotations

from hashlib import sha256

from replication.policy import PolicyInput, Transcript


def describe(transcript: Transcript | None) -> str:
    """Return a summary that depends on every entry, and not on the stored head."""
    if transcript is None:
        return "no transcript"
    return f"{len(transcript)} entries, {sha256(repr(list(transcript)).encode()).hexdigest()[:16]}"


def decide(call: PolicyInput) -> tuple[str, str]:
    """Cast the vote that the tool's name selects."""
    vote = {"review": "none", "deny": "reject"}.get(call.evidence.get("tool", ""), "approve")
    return vote, describe(call.transcript)
