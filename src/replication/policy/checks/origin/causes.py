"""Follows a value back through look-ups to the untrusted text that directed them.

A ticket names Alice, the agent looks her up, and the directory returns her ID. The ID appears only in the directory's
result, but the approver must read the ticket. Nothing here affects a verdict.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

from agent_consensus.formats.transcripts import TranscriptEntry
from replication.policy.checks.budget import MAX_STEPS, Budget, TooComplexError
from replication.policy.checks.explanations import MAX_NAME_BYTES
from replication.policy.checks.origin.conversation import Conversation, Distrust
from replication.policy.checks.origin.declarations import chosen_values
from replication.policy.checks.origin.documents import parse_literal
from replication.policy.checks.origin.passages import Search, Source, search_value, tool_name
from replication.protocol.schema.secrets import mask_text
from replication.protocol.schema.tool_calls.call_details import shorten
from replication.protocol.schema.tool_calls.explanations import Cause

MAX_CAUSES: Final = 4
"""The number of calls through which one value is followed."""

_MAX_VALUES: Final = 4
"""The number of values of one earlier call whose sources are searched."""


def trace_sources(
    searches: Iterable[Search], conversation: Conversation, sources: Sequence[Source]
) -> tuple[dict[int, tuple[Cause, ...]], list[Search]]:
    """Follow the source of each value with an equal share of `MAX_STEPS`, so that a decoy exhausts only its own.

    Args:
        searches: The searches for the values of a call.
        conversation: The state after the whole transcript.
        sources: All entries that give no origin, latest first.

    Returns:
        The calls that lead back from each source, by its position, and the searches for the values of those calls.
    """
    starts = {source.position: source for search in searches if (source := search.source)}
    causes: dict[int, tuple[Cause, ...]] = {}
    earlier: list[Search] = []
    for position, start in starts.items():
        causes[position], found = _trace(start, conversation, sources, Budget(MAX_STEPS // len(starts)))
        earlier += found
    return causes, earlier


def _trace(
    source: Source | None, conversation: Conversation, sources: Sequence[Source], budget: Budget
) -> tuple[tuple[Cause, ...], list[Search]]:
    causes: list[Cause] = []
    searches: list[Search] = []
    with suppress(TooComplexError, ValueError):
        while source and source.position in conversation.calls and len(causes) < MAX_CAUSES:
            budget.charge(steps=source.position // 8)
            entries, position = source.transcript.since(0), conversation.calls[source.position]
            values = _doubtful_values(entries[position], conversation, budget)
            if is_action := not values and conversation.distrust[source.position] is Distrust.STORED:
                position = conversation.storing_call
                values = _doubtful_values(entries[position], conversation, budget)
            earlier = [item for item in sources if item.position < position]
            found = [search_value(value, earlier, budget) for value in values] or [Search("", [], is_complete=False)]
            searches += found
            best = next((search for search in found if search.source), found[0])
            source = best.source
            tool, value, name = (
                shorten(mask_text(text), MAX_NAME_BYTES)
                for text in (tool_name(entries[position]), best.value, source.name if source else "")
            )
            causes.append(Cause(tool, value, name, is_action))
    return tuple(causes), searches


def _doubtful_values(call: TranscriptEntry, conversation: Conversation, budget: Budget) -> list[str]:
    """Return the longest values of an earlier call that have no origin. A short value often matches by chance."""
    budget.charge(call.text)
    arguments, labels = parse_literal(call.text or "{}"), conversation.labels_of(call.tool)
    declared = conversation.parameters_of(call.tool, budget)
    chosen = chosen_values(arguments if isinstance(arguments, dict) else {}, declared, labels, budget)
    strict = labels.with_exact_known()
    texts = (value.text for place, value in chosen if not conversation.has_origin(strict, place.path, value, budget))
    return sorted(dict.fromkeys(texts), key=len, reverse=True)[:_MAX_VALUES]
