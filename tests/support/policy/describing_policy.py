"""A Python policy whose verdicts reveal the transcript that it received."""

from __future__ import annotations

from hashlib import sha256

from replication.policy import ProposalInput, ToolCallInput, Transcript


def describe(transcript: Transcript | None) -> str:
    """Return a summary that depends on every entry, and not on the stored head."""
    if transcript is None:
        return "no transcript"
    return f"{len(transcript)} entries, {sha256(repr(list(transcript)).encode()).hexdigest()[:16]}"


def decide(call: ToolCallInput | ProposalInput) -> tuple[str, str]:
    """Give the verdict that the tool's name selects, and approve every proposal."""
    if isinstance(call, ProposalInput):
        return "approve", ""
    tool = call.tool
    return tool if tool in ("review", "deny") else "allow", describe(call.transcript)
