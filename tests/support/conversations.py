"""Small conversations for the tests of the monitor's transcript checks."""

from __future__ import annotations

from typing import Any

from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry
from replication.policy.checks.findings import Effect, InspectedCall


def conversation(request: str, *results: str) -> Transcript:
    """Return the transcript of a user's request that is followed by tool results."""
    entries = [TranscriptEntry(EntryKind.RESULT, text, "read") for text in results]
    return Transcript().extend([TranscriptEntry(EntryKind.USER, request), *entries])


def call(transcript: Transcript | None, tool: str, effect: Effect = Effect.ACTS, **arguments: Any) -> InspectedCall:
    """Return a call that follows a transcript."""
    return InspectedCall(tool, arguments, effect, transcript)
