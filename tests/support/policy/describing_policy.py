"""A custom check that reveals the transcript that it received."""

from __future__ import annotations

import os
from hashlib import sha256
from pathlib import Path

from replication.policy import Finding, ToolCallInput, Transcript

DIRECTORY_VARIABLE = "DESCRIBED_TRANSCRIPTS"


def describe(transcript: Transcript | None) -> str:
    """Return a summary that depends on every entry, and not on the stored head."""
    if transcript is None:
        return "no transcript"
    return f"{len(transcript)} entries, {sha256(repr(list(transcript)).encode()).hexdigest()[:16]}"


def description_file(voter: str, call_id: str) -> Path:
    """Return the file with a voter's description of a call that it allowed. Only an objection can give a reason."""
    return Path(os.environ[DIRECTORY_VARIABLE]) / f"{voter}-{call_id}.txt"


def check(call: ToolCallInput) -> Finding | None:
    """Give the verdict that the tool's name selects, and describe the transcript."""
    if call.tool in ("review", "deny"):
        return Finding("own", describe(call.transcript), deny=call.tool == "deny")
    description_file(call.voter, call.call_id).write_text(describe(call.transcript))
    return None
