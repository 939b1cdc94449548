"""The rule by which model providers check the tool calls in a request."""

from __future__ import annotations

from typing import Literal, NamedTuple


class Item(NamedTuple):
    """A part of a model's history. The calls of one response are adjacent."""

    kind: Literal["text", "call", "result"]
    call_id: str = ""
    text: str = ""


def require_results(history: list[Item]) -> None:
    """Fail unless every call has exactly one result, directly after the response that made the call."""
    unanswered: list[str] = []
    previous = "text"
    for item in history:
        if item.kind == "result":
            assert item.call_id in unanswered, f"a result has no call: {history}"
            unanswered.remove(item.call_id)
        else:
            assert not unanswered or item.kind == previous == "call", f"a call has no result: {history}"
            unanswered += [item.call_id] * (item.kind == "call")
        previous = item.kind
    assert not unanswered, f"a call has no result: {history}"
