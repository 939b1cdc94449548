"""English plurals for messages that contain a count."""

from __future__ import annotations


def pluralize(count: int, noun: str) -> str:
    """Return a count with its noun in the matching number, such as "1 vote" or "2 votes"."""
    return f"{count} {noun}{'' if count == 1 else 's'}"
