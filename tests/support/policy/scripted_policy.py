"""A Python policy whose behavior a test selects with the tool's name."""

from __future__ import annotations

import os
import time
from pathlib import Path

from replication.policy import Finding, ProposalInput, ToolCallInput

_planned_crashes: list[None] = []


def decide(policy_input: ToolCallInput | ProposalInput) -> str:
    """Approve every proposal and allow every tool call, except for the tools that this function names."""
    if _planned_crashes:
        os._exit(1)
    if isinstance(policy_input, ProposalInput):
        return "approve"
    arguments = policy_input.arguments
    match policy_input.tool:
        case "block":  # Creates a file, and returns when the test deletes the file.
            (marker := Path(arguments["path"])).touch()
            while marker.exists():
                time.sleep(0.01)
        case "convert":
            float(arguments["text"])
        case "crash_next":
            _planned_crashes.append(None)
        case "spin":
            deadline = time.thread_time() + arguments["seconds"]
            while time.thread_time() < deadline:
                pass
        case "forbidden":
            return "deny"
    return "allow"


def check(policy_input: ToolCallInput) -> Finding | None:
    """Behave like `decide`, as a custom check of a policy file."""
    return Finding("scripted", "forbidden", deny=True) if decide(policy_input) == "deny" else None


def require_transcript(policy_input: ToolCallInput | ProposalInput) -> str | None:
    """Allow a tool call if its transcript has arrived."""
    return "allow" if isinstance(policy_input, ToolCallInput) and policy_input.transcript else None
