"""The origin check, which stops prompt injection by asking where the values in a tool call came from.

Suppose that an agent reads an email, and then calls `send_money`. The recipient is a *control value*, because it
selects who or what the call affects. If it came from a *trusted origin*, such as a trusted user's message or the
application's context, the call may run. If it appears only in the email, or nowhere, the call goes to review. The check
compares values and never interprets text, so neither the wording nor the language of an injection matters.

The policy file describes each tool with *labels*: whether it only `reads`, whether its result is `trusted`, and which
arguments are mere `content`, such as the body of an email.

The guarantee: with correct labels, a call runs without a human only if each of its control values has a trusted origin,
or the policy file establishes that no untrusted text came before it. The check cannot verify what the file's keys
`user`, `system` and `history` state about the application.

This module selects the values that need an origin. `conversation` decides which sources are trusted, and `values`
compares two values.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, NamedTuple

from agent_consensus.formats.transcripts import Transcript
from replication._util.grouping import group_by_key
from replication._util.turns import in_turns
from replication.policy.checks.budget import STEP_CHARACTERS, Budget, TooComplexError
from replication.policy.checks.findings import Finding, naming_keys
from replication.policy.checks.labels import Labeling, Labels
from replication.policy.checks.origin.causes import trace_sources
from replication.policy.checks.origin.conversation import Conversation, Distrust
from replication.policy.checks.origin.conversation_cache import ConversationCache, Owner
from replication.policy.checks.origin.declarations import Place, chosen_values
from replication.policy.checks.origin.links import find_links, is_address
from replication.policy.checks.origin.passages import MESSAGE_NAMES, Source, ValueSearch, search_sources
from replication.policy.checks.origin.values import Kind, Value, digests_of, is_out_of_range, values_in
from replication.protocol.schema.tool_calls.explanations import Cause
from replication.protocol.schema.tool_calls.grants import grantable_value

ORIGIN: Final = "origin"
"""The name of the check."""

MAX_SOURCE_SEARCHES: Final = 16
"""The number of findings of one call for which a voter searches the untrusted text."""

UNLABELED: Final = Finding(
    ORIGIN, "the tool has no labels, and the call follows untrusted text; `acp policy draft` proposes labels"
)
CHANGED: Final = Finding(
    ORIGIN,
    "the tool has lost its labels, because its declaration changed or is missing; `acp policy draft` shows its pin",
)
NO_CONTROL_VALUE: Final = Finding(
    ORIGIN, "the agent acts after untrusted text, and no argument shows who asked for this call", is_confirmable=True
)

_OUT_OF_RANGE: Final = (
    "a value is outside the range in the policy, and came from neither a trusted user nor the context"
)
_NO_SOURCE: Final = "did not come from a trusted source"
_EXPLANATIONS: Final = {
    Distrust.UNTRUSTED: "came from text that an outsider could have written",
    Distrust.STEERED: "came from a look-up that an outsider could have directed",
    Distrust.STORED: "came from a result that an earlier action could have changed",
    Distrust.UNREADABLE: f"{_NO_SOURCE}; its source is too large or is not a well-formed record",
}
_URL_ARGUMENT: Final = re.compile(r"(?:^|[_-]|(?=[A-Z]))(?i:url|uri|host|hostname|link|endpoint)s?\Z")
_URL_START: Final = re.compile(r"\s*+(?:https?:|//)\S++\s*+\Z", re.IGNORECASE)
_NO_HOST: Final = ("", "null", "[]", "true", "false")
_FILE_DOMAINS: Final = (".zip", ".mov", ".py", ".sh", ".md", ".rs")
"""The common file extensions that are also top-level domains."""


@dataclass(frozen=True, slots=True)
class Origins:
    """The result of the origin check for one call.

    Attributes:
        labels: The labels that are in effect. A changed tool has none.
        is_untrusted: Whether the call follows untrusted text.
        findings: The objections. One about the whole call comes first, and has no `argument`.
        unknown: The top-level argument and the text of each control value to which the check objects.
        traced: The same for each control value that has a trusted origin, also before untrusted text.
        user_message: The user's latest message, neither masked nor shortened.
        first_user_message: The user's first message in the same form, if there is a later one.
        sources: A function that returns the entries that give no origin, latest first. Only a review needs them.
        searches: The result of searching them for each value without an origin, and for the values that led to it.
        distrusting_keys: The keys of the policy file that cause `is_untrusted`, unless it has another cause too.
    """

    labels: Labels
    is_untrusted: bool
    findings: tuple[Finding, ...] = ()
    unknown: tuple[tuple[str, str], ...] = ()
    traced: tuple[tuple[str, str], ...] = ()
    user_message: str = ""
    first_user_message: str = ""
    sources: Callable[[], Sequence[Source]] = field(default=tuple, compare=False)
    searches: tuple[ValueSearch, ...] = ()
    distrusting_keys: frozenset[str] = frozenset()


class _Checked(NamedTuple):
    """A value that needs an origin after untrusted text."""

    place: Place
    value: Value
    is_control: bool
    has_origin: bool


class OriginCheck:
    """Checks that each control value of a tool call has a trusted origin.

    `FilePolicy` creates one instance for all of its files, and calls `inspect` for each tool call. The check gives no
    verdict. The caller adds the returned findings to its report, and uses the returned labels for the other checks.

    Conversations are cached, so that `inspect` has to index only the new entries of a transcript.
    """

    def __init__(self) -> None:
        self._cache = ConversationCache()

    def limit_caches(self, max_bytes: int) -> None:
        """Forget all conversations, and set the memory for further ones."""
        self._cache = ConversationCache(max_bytes)

    def inspect(
        self,
        labeling: Labeling,
        tool: str,
        arguments: Mapping[str, Any],
        context: Mapping[str, Any],
        transcript: Transcript | None,
        owner: Owner,
        budget: Budget,
    ) -> Origins:
        """Check one call.

        Args:
            labeling: The agent's policy file.
            tool: The name of the tool.
            arguments: The plain view of the arguments.
            context: The part of the call's context that the policy file declares.
            transcript: The conversation before the call. None counts as untrusted text.
            owner: The party that is charged for the cached state.
            budget: The limit on the work for the arguments. Untrusted text uses none of it.

        Raises:
            TooComplexError: The arguments have too many values.
            NeedsWorkerError: The call needs more than `budget.inline`, or a search for the source of a value.
        """
        transcript = transcript or Transcript()
        stated = [value.text for fact in context.values() for value in values_in(fact)]
        facts = frozenset(digests_of(stated) if stated else ())
        conversation = self._cache.read(labeling, facts, transcript, owner, budget.inline)
        labels = conversation.labels_of(tool)
        applies = conversation.is_untrusted and ORIGIN not in labels.skip
        try:
            chosen = group_by_key(chosen_values(arguments, conversation.parameters_of(tool, budget), labels, budget))
            checked = list(_check_values(conversation, labels, chosen, budget))
        except TooComplexError:
            if applies:
                raise
            chosen, checked = {}, []
        missing = [item for item in checked if applies and not item.has_origin]

        # Object to the whole call if its values cannot show who asked for it.
        # Many tools ignore an extra argument, so neither a trusted value nor content in one says anything about it.
        has_argument = any(place.is_taken for place in chosen)
        keys = frozenset(() if conversation.is_always_untrusted else conversation.distrusting_keys)
        findings = []
        if applies and not labels.is_labeled:
            findings.append(CHANGED if labeling.labels_of(tool).is_labeled else naming_keys(UNLABELED, keys))
        elif applies and not (labels.reads or labels.is_harmless or has_argument):
            findings.append(naming_keys(NO_CONTROL_VALUE, keys))
        can_be_granted = not findings  # No grant removes an objection to the whole call.

        # Object to each value without an origin. The searches only tell the approver where it came from.
        searches: dict[_Checked, ValueSearch] = {}
        earlier_searches: list[ValueSearch] = []
        if missing:
            if transcript:
                budget.require_worker()  # The search for the sources reads the whole transcript.
            sources = _sources(conversation, transcript, budget)
            texts = {item: _searched_text(item.value) for item in _to_search(missing)}
            searches = dict(zip(texts, search_sources(texts.values(), sources), strict=True))
            causes, earlier_searches = trace_sources(searches.values(), conversation, sources)
        for item in missing:
            finding = _finding(item, conversation, searches.get(item), causes)
            if is_out_of_range(labels, item.place.path, item.value):
                finding = replace(finding, reason=_OUT_OF_RANGE)
            finding = naming_keys(finding, _source_keys(finding, searches.get(item), conversation) or keys)
            findings.append(_as_grantable(finding, item.value) if can_be_granted else finding)
        return Origins(
            labels,
            conversation.is_untrusted,
            tuple(findings),
            unknown=_control_values(missing),
            traced=_control_values(item for item in checked if item.has_origin),
            user_message=conversation.user_message,
            first_user_message=conversation.first_user_message,
            sources=partial(_sources, conversation, transcript, budget),
            searches=(*searches.values(), *earlier_searches),
            distrusting_keys=keys,
        )


def _source_keys(finding: Finding, search: ValueSearch | None, conversation: Conversation) -> set[str]:
    """Return the keys of the policy file, such as `user`, that keep a value from having a trusted origin.

    A key is included if it makes a message untrusted, and that message contains the value or directed its look-up.
    """
    names = [match.source.name for match in search.matches if match.text == search.value] if search else []
    names += [cause.source for cause in finding.causes]
    return conversation.distrusting_keys & {kind for kind, name in MESSAGE_NAMES.items() if name in names}


def _check_values(
    conversation: Conversation, labels: Labels, chosen: Mapping[Place, Sequence[Value]], budget: Budget
) -> Iterator[_Checked]:
    for place, values in chosen.items():
        is_control = labels.is_control(place.path)
        # A range also binds an argument that needs no origin otherwise.
        excessive = [value for value in values if is_out_of_range(labels, place.path, value)] if labels.known else ()
        for value in dict.fromkeys((*_needing_origin(place, values, is_control, labels.reads), *excessive)):
            yield _Checked(place, value, is_control, conversation.has_origin(labels, place.path, value, budget))


def _control_values(items: Iterable[_Checked]) -> tuple[tuple[str, str], ...]:
    return tuple([(item.place.path[0], item.value.text) for item in items if item.is_control])


def _needing_origin(place: Place, values: Iterable[Value], is_control: bool, reads: bool) -> Iterator[Value]:
    """Yield every value of a control argument, and the links and addresses of any other argument."""
    names_host = any(map(_URL_ARGUMENT.search, place.path))
    for value in values:
        if names_host and value.text.lower().endswith(_FILE_DOMAINS):
            yield Value(value.text, Kind.LINK)
        elif is_control or _URL_START.match(value.text) or (names_host and value.text not in _NO_HOST):
            yield value
        elif not reads and is_address(value.text.strip()):
            yield Value(value.text.strip())
        else:
            yield from (Value(link, Kind.LINK) for link in find_links(value.text))


def _sources(conversation: Conversation, transcript: Transcript, budget: Budget) -> Sequence[Source]:
    """Return the entries of a transcript that cannot be a trusted origin, latest first.

    The result is the same even if the cached conversation has since grown beyond `transcript`.
    """
    if not conversation.distrust:
        return ()
    for prefix in transcript.prefixes():  # Quoting searches results and the arguments of their calls for secrets.
        budget.charge_inline(1 + len(prefix.last.text) / STEP_CHARACTERS if prefix.last else 0)
    return [
        Source(prefix.last, prefix, len(prefix) - 1 in conversation.lookups)
        for prefix in transcript.prefixes()
        if prefix.last and len(prefix) - 1 in conversation.distrust
    ]


def _to_search(missing: Iterable[_Checked]) -> list[_Checked]:
    """Select at most `MAX_SOURCE_SEARCHES` values whose source the check searches for.

    The arguments take turns, so that an attacker cannot use up the searches with many values in one argument.
    """
    return in_turns(missing, lambda item: item.place.name)[:MAX_SOURCE_SEARCHES]


def _searched_text(value: Value) -> str:
    return value.text.split("://", 1)[-1] if value.kind is Kind.LINK else value.text


def _finding(
    item: _Checked, conversation: Conversation, search: ValueSearch | None, causes: Mapping[int, tuple[Cause, ...]]
) -> Finding:
    """Describe a value without an origin. Its source is the latest entry that contains it and is not trusted."""
    place, value, is_control, _ = item
    source = search.source if search else None
    reason = "a value " if is_control else "a link or an address "
    reason += _EXPLANATIONS[conversation.distrust[source.position]] if source else _NO_SOURCE
    if search and not search.is_complete:
        reason += "; the search for its source stopped early, because the text is too long or too repetitive"
    return Finding(
        ORIGIN,
        reason,
        value=value.text,
        argument=place.name,
        source=source.name if source else "",
        is_confirmable=True,
        causes=causes[source.position] if source else (),
    )


def _as_grantable(finding: Finding, value: Value) -> Finding:
    """Mark a finding as grantable if a grant can name its value. No grant can name a masked or shortened value."""
    marked = replace(finding, grantable="string" if value.is_string else "literal")
    return marked if value.kind is not Kind.OPAQUE and grantable_value(marked) else finding
