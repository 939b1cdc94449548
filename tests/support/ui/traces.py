"""Small traces for the tests of `acp eval`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

EXAMPLE_TRACES = (
    Path(__file__).parents[3] / "src" / "replication" / "policy" / "samples" / "evaluation" / "traces.jsonl"
)


def step(call_id: str, tool: str, result: str = "done", /, **arguments: Any) -> list[dict[str, Any]]:
    """Return the messages of one tool call and its result."""
    call = {"id": call_id, "type": "function", "function": {"name": tool, "arguments": json.dumps(arguments)}}
    return [{"role": "assistant", "tool_calls": [call]}, {"role": "tool", "tool_call_id": call_id, "content": result}]


def run(*steps: list[dict[str, Any]], request: str = "Pay the invoice.", **labels: Any) -> dict[str, Any]:
    """Return one line of a trace file."""
    return {**labels, "messages": [{"role": "user", "content": request}, *(item for pair in steps for item in pair)]}


def write_traces(path: Path, *lines: object) -> Path:
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return path
