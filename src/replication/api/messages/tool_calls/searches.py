"""What a search finds of a tool call or a grant. The nodes select with these rules, and readers check the result."""

from __future__ import annotations

import re
from collections.abc import Iterable

from replication._util.search import Search, fold
from replication.api.messages.tool_calls.reviews import GrantInfo


def call_matches(search: Search, names: Iterable[str], arguments: str, time_ms: int, labels: Iterable[str]) -> bool:
    """Return whether a search finds a call.

    Args:
        search: The search.
        names: The agent, the tool and the conversation ID.
        arguments: The masked arguments as canonical JSON.
        time_ms: The time at which the call was logged.
        labels: The proposal's ID, and the voters that objected. Only a whole word finds them, or `1` would find every
            objection of `node-1`.
    """
    named = (label for label in labels if fold(label) in search.words or label in search.ids)
    return search.matches((*names, _unescaped(arguments), *named), time_ms)


def grant_matches(search: Search, item: GrantInfo) -> bool:
    """Return whether a search finds a grant. A date finds the grants that end on it."""
    grant = item.grant
    texts = item.proposal_id, grant.agent, grant.tool, grant.argument, _unescaped(grant.value)
    return search.matches(texts, grant.ends_ms)


def _unescaped(json: str) -> str:
    """Return JSON with the quotes and backslashes of its strings as a user types them."""
    return re.sub(r'\\(["\\])', r"\1", json) if "\\" in json else json
