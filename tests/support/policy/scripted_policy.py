"""Custom checks whose behavior a test selects with the tool's name."""

from __future__ import annotations

import os
import time
from pathlib import Path

from replication.policy import Finding, ToolCallInput

_planned_crashes: list[None] = []


def check(call: ToolCallInput) -> Finding | None:
    """Allow every tool call, except for the tools that this function names."""
    if _planned_crashes:
        os._exit(1)
    arguments = call.arguments
    match call.tool:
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
            return Finding("scripted", "forbidden", deny=True)
    return None


def require_transcript(call: ToolCallInput) -> Finding | None:
    """Allow a tool call if its transcript has arrived."""
    return None if call.transcript else Finding("scripted", "no transcript")
