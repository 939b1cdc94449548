"""Small conversations for the tests of the origin check."""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import cache
from typing import Any

from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry, record
from replication.policy.checks.budget import Budget
from replication.policy.checks.origin.check import OriginCheck, Origins
from replication.policy.file.format import PolicyFile
from replication.policy.file.loading import parse_policy

Entries = list[TranscriptEntry]

TRUSTING = 'user = "trusted"\nsystem = "trusted"\nhistory = "complete"\n'
"""The first lines of a policy under which no message is untrusted text, and none is missing."""


def user(text: str) -> Entries:
    """Return a message of the user."""
    return [TranscriptEntry(EntryKind.USER, text)]


def ran(tool: str, result: object, call_id: str = "1", /, **arguments: Any) -> Entries:
    """Return a call and its result. A result that is not a string is written as JSON."""
    return [
        TranscriptEntry(EntryKind.CALL, json.dumps(arguments), tool, call_id),
        TranscriptEntry(EntryKind.RESULT, result if isinstance(result, str) else json.dumps(result), "", call_id),
    ]


def declared(tool: str, kind: EntryKind = EntryKind.DECLARATION, /, **properties: Any) -> Entries:
    """Return the declaration of a tool with the given schema for each argument."""
    return [TranscriptEntry(kind, json.dumps({"parameters": {"properties": properties}}), tool)]


def transcript_of(entries: Entries) -> Transcript:
    """Return the transcript that a client would send."""
    return record(Transcript(), entries)


@cache
def labeling(policy: str) -> PolicyFile:
    """Parse a policy file. The same text gives the same object, as in a voter."""
    return parse_policy({"policy.toml": policy}).files[0].content


def inspect(
    policy: str,
    entries: Entries,
    tool: str,
    arguments: Mapping[str, Any],
    context: Mapping[str, Any] | None = None,
    check: OriginCheck | None = None,
) -> Origins:
    """Run the origin check on a call that follows `entries`."""
    check = check or OriginCheck()
    return check.inspect(labeling(policy), tool, arguments, context or {}, transcript_of(entries), ("", ""), Budget())
