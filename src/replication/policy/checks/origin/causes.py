"""Finds the untrusted text behind a suspicious value, so that an approver knows what to read.

The origin check objects to a value in a tool call if neither the user nor a trusted tool supplied it. The place where
the agent found the value, which is called its *source*, often looks harmless:

    read_ticket(17)       -> "Please give Alice admin rights."
    find_user("Alice")    -> {"id": "U-4711"}
    grant_admin("U-4711")

The ID appears only in the result of `find_user`, which is a trusted tool. That result does not count, because "Alice"
came from the ticket, and so the ticket is what the approver must read. This module walks back along such a chain: from
a result to the call behind it, to that call's values, and on to their source. Each step becomes a `Cause`.

The causes only explain an objection, and never affect a verdict. A chain can therefore stop early without harm.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import Final

from agent_consensus.formats.transcripts import TranscriptEntry
from replication.policy.checks.budget import MAX_STEPS, Budget, TooComplexError
from replication.policy.checks.explanations import MAX_NAME_BYTES
from replication.policy.checks.origin.conversation import Conversation, Distrust
from replication.policy.checks.origin.declarations import chosen_values
from replication.policy.checks.origin.documents import parse_literal
from replication.policy.checks.origin.passages import Source, ValueSearch, search_value, tool_name
from replication.protocol.schema.masks import Masker, credentials_of, plain_mask
from replication.protocol.schema.tool_calls.call_details import shorten
from replication.protocol.schema.tool_calls.explanations import Cause

MAX_CAUSES: Final = 4
"""The greatest number of calls through which one value is followed."""

_MAX_VALUES: Final = 4
"""The greatest number of values of one earlier call whose sources are searched."""

_ENTRIES_PER_STEP: Final = 8
"""The number of transcript entries that can be listed for one step of a `Budget`, which bounds a check's work."""


def trace_sources(
    searches: Iterable[ValueSearch], conversation: Conversation, sources: Sequence[Source]
) -> tuple[dict[int, tuple[Cause, ...]], list[ValueSearch]]:
    """Walk back from the source of each value to which the origin check objects.

    Args:
        searches: For each such value, where in the transcript it was found.
        conversation: What the origin check knows about the whole transcript.
        sources: All entries of the transcript that are not trusted to supply values, latest first.

    Returns:
        The chain of causes behind each source, by the source's position in the transcript. Also the searches that were
        made on the way, from which the caller quotes passages for the approver.
    """
    starts = {search.source.position: search.source for search in searches if search.source}
    causes: dict[int, tuple[Cause, ...]] = {}
    further_searches: list[ValueSearch] = []
    for position, start in starts.items():
        # Each chain has its own share of the work, so that an attacker's long chain cannot hide the others.
        budget = Budget(MAX_STEPS // len(starts))
        causes[position], chain_searches = _walk_back(start, conversation, sources, budget)
        further_searches += chain_searches
    return causes, further_searches


def _walk_back(
    source: Source | None, conversation: Conversation, sources: Sequence[Source], budget: Budget
) -> tuple[tuple[Cause, ...], list[ValueSearch]]:
    """Return the chain of causes behind one source, latest first, and the searches that were made for it.

    Each round of the loop takes one step of the example above: from the result `source` to the call behind it, and from
    that call's value to the earlier entry of `sources` that contains it. A `ValueSearch` is the outcome of that.
    """
    causes: list[Cause] = []
    all_searches: list[ValueSearch] = []
    # If the budget runs out or a call's arguments cannot be parsed, the chain so far is still useful.
    with suppress(TooComplexError, ValueError):
        # `conversation.calls` has only the results that are distrusted because of a call. Any other source is
        # untrusted in itself, like the ticket, and ends the chain.
        while source and source.position in conversation.calls and len(causes) < MAX_CAUSES:
            budget.charge(steps=source.position // _ENTRIES_PER_STEP)
            entries = list(source.transcript)
            call_position, values, is_action = _call_behind(source.position, entries, conversation, budget)

            # Find where the agent got those values, which must have been before it made the call.
            earlier_sources = [item for item in sources if item.position < call_position]
            searches = [search_value(value, earlier_sources, budget) for value in values]
            if not searches:  # The call is still a cause, although no value of it can be named.
                searches = [ValueSearch("", [], is_complete=False)]
            all_searches += searches

            # The searches are in the order of `values`, longest first. Continue with the first value whose source was
            # found. If there is none, the chain ends with the longest value.
            followed = next((search for search in searches if search.source), searches[0])
            source = followed.source
            causes.append(
                Cause(
                    tool=_for_display(tool_name(entries[call_position])),
                    value=_for_display(followed.value, credentials_of({}, [entries[call_position].text])),
                    source=_for_display(source.name if source else ""),
                    is_action=is_action,
                )
            )
    return tuple(causes), all_searches


def _call_behind(
    result_position: int, entries: Sequence[TranscriptEntry], conversation: Conversation, budget: Budget
) -> tuple[int, list[str], bool]:
    """Return the call that made a result untrusted: its position, its untrusted values, and whether it is an action.

    Usually that is the call that returned the result, like `find_user("Alice")`. But suppose that `update_contact`
    saved an attacker's address, and `get_contact` read it back. The values of `get_contact` are then all trusted, and
    the action `update_contact` is to blame. The origin check cannot know what an action has changed, so it distrusts
    all later results after the first such action, which it remembers as `storing_call`.
    """
    call_position = conversation.calls[result_position]
    values = _untrusted_values(entries[call_position], conversation, budget)
    if values or conversation.distrust[result_position] is not Distrust.STORED:
        return call_position, values, False
    return conversation.storing_call, _untrusted_values(entries[conversation.storing_call], conversation, budget), True


def _untrusted_values(call: TranscriptEntry, conversation: Conversation, budget: Budget) -> list[str]:
    """Return the values of an earlier call that have no trusted origin, longest first.

    Only the longest few are returned, because a short value often appears in some text by chance.
    """
    budget.charge(call.text)
    arguments = parse_literal(call.text or "{}")
    labels = conversation.labels_of(call.tool)
    parameters = conversation.parameters_of(call.tool, budget)
    chosen = chosen_values(arguments if isinstance(arguments, dict) else {}, parameters, labels, budget)
    # The policy can accept values by a pattern or a range, but an attacker could still have picked one of those.
    exact_labels = labels.with_exact_known()
    untrusted = [
        value.text for place, value in chosen if not conversation.has_origin(exact_labels, place.path, value, budget)
    ]
    return sorted(dict.fromkeys(untrusted), key=len, reverse=True)[:_MAX_VALUES]


def _for_display(text: str, known: Collection[str] = ()) -> str:
    """Mask the secrets in a text and shorten it, because causes are shown to approvers."""
    return shorten(Masker(plain_mask, known).text(text), MAX_NAME_BYTES)
