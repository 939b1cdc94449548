"""Explanations for the tests of their transport and display."""

from __future__ import annotations

from replication._util.codec import encode
from replication.protocol.schema.tool_calls.explanations import MAX_EXPLANATION_BYTES, Explanation, FindingRecord

FINDING = FindingRecord("origin", "no trusted origin", "to", "x@example.com", "the result of read_ticket")
SENTENCE = 'origin: no trusted origin. The value "x@example.com" of `to` came from the result of read_ticket.'


def explanation(user_message: str = "") -> Explanation:
    return Explanation((FINDING,), user_message, 0)


def longest_message(number: int = 0) -> str:
    """Return a user's message with which `explanation` has the maximum size."""
    return str(number).ljust(MAX_EXPLANATION_BYTES - len(encode(explanation())), "x")
