"""Finds out whether an agent has passed a value to a tool before, so that the console can tell an approver.

An account number that the agent has paid many times deserves less suspicion than a new one. The answer comes from the
arguments in the voters' verdict logs, which may be shortened or missing, so it can also be "unknown". It is only
advice, and no policy decision depends on it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from agent_consensus.formats.tags import plain_view
from replication._util.codec import encode
from replication.api.client.async_client import AsyncClient
from replication.protocol.schema.tool_calls.explanations import ELLIPSIS
from replication.ui.activity.calls import CallFilter, CallOutcome, LoggedCall, list_calls

MAX_CALLS: Final = 200
"""The number of earlier calls of the tool that are searched."""


@dataclass(frozen=True, slots=True)
class ValueHistory:
    """The numbers of earlier calls in which an agent passed one particular value to one argument of a tool.

    Attributes:
        searched: The number of the agent's earlier calls of the tool that were searched.
        is_complete: Whether those are all such calls that the voters retain.
        allowed: The calls with the value that the voters allowed without approvers.
        approved: The calls with the value that approvers allowed.
        shadow: The calls with the value that only shadow mode allowed.
        unknown: The calls that may have used the value, because their argument or their outcome is unavailable.
        since_ms: The time of the oldest call that was searched, or 0 if there is none.
    """

    searched: int
    is_complete: bool
    allowed: int = 0
    approved: int = 0
    shadow: int = 0
    unknown: int = 0
    since_ms: int = field(default=0, compare=False)


async def value_history(
    client: AsyncClient, agent: str, tool: str, values: Sequence[tuple[str, str]], *, before_ms: int, request: str = ""
) -> list[ValueHistory]:
    """Return the history of each value, from one page of at most `MAX_CALLS` calls.

    Other tools and arguments do not count. An attacker could otherwise make an account look familiar by having the
    agent search for that account first.

    Args:
        client: A client with the genesis file.
        agent: The agent. Calls of its sub-agents do not count.
        tool: The name of the tool.
        values: Each argument with its value, as in a finding. A value other than a string is given as JSON.
        before_ms: The time up to which calls count.
        request: The digest of the call under review, which does not count.

    Raises:
        UnavailableError: No voter responded.
    """
    page = await list_calls(client, CallFilter(agent, tool, until_ms=before_ms), limit=MAX_CALLS)
    calls = [call for call in page.calls if call.is_confirmed and call.agent == agent and call.request != request]
    is_complete = not page.next and len(page.problems) <= client.epoch_chain().latest.max_faulty
    since_ms = min((call.time_ms for call in calls), default=0)
    counts = (Counter(filter(None, (_use(call, argument, value) for call in calls))) for argument, value in values)
    return [ValueHistory(len(calls), is_complete, since_ms=since_ms, **by_field) for by_field in counts]


def _use(call: LoggedCall, argument: str, value: str) -> str:
    """Return the field of `ValueHistory` that counts a call, or an empty string."""
    kinds = {CallOutcome.ALLOWED: "allowed", CallOutcome.ALLOWED_IN_REVIEW: "approved", CallOutcome.UNKNOWN: "unknown"}
    kind = kinds.get(call.outcome, "shadow" if call.is_shadow and not call.proposal_id else "")
    if not kind:
        return ""
    if call.arguments is None or ELLIPSIS in value or "[masked:" in value:  # Different values can look the same.
        return "unknown"
    found = list(_at_path(plain_view(call.arguments).arguments, argument))
    if not found:
        return "unknown" if call.is_shortened else ""
    texts = list(_texts(found))
    if value in texts:
        return kind
    return "unknown" if call.is_shortened and any(ELLIPSIS in text for text in texts) else ""


def _at_path(data: Any, path: str) -> Iterator[Any]:
    """Yield the parts of a JSON value at a finding's dotted path, which passes through lists."""
    for item in data if isinstance(data, list) else ():
        yield from _at_path(item, path)
    for key, item in data.items() if isinstance(data, dict) else ():
        if key == path:
            yield item
        elif path.startswith(f"{key}."):
            yield from _at_path(item, path.removeprefix(f"{key}."))


def _texts(value: Any) -> Iterator[str]:
    """Yield each string in a JSON value, and the JSON of each other scalar."""
    if isinstance(value, dict | list):
        for member in value.values() if isinstance(value, dict) else value:
            yield from _texts(member)
    else:
        yield value if isinstance(value, str) else encode(value).decode()
