"""Finds a suspicious value in the untrusted text of a conversation, and quotes its surroundings for approvers.

When the origin check objects to a recipient, the approver wants to read the email that named it. `search_sources` finds
the *sources*: the entries of the transcript that contain the value, but do not make it trusted. `quote_sources`
then makes a `Passage` of each: every occurrence is a *mark*, and a *window* of text around each mark is quoted, with
its secrets masked. The windows shrink until the passage fits into the explanation.

Nothing here affects a verdict. An attacker writes the text and can put an instruction far from the value, so a passage
accounts for every character that it omits. The result depends only on the input, so correct voters sign the same one.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice, pairwise
from typing import Final, NamedTuple

from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry
from replication._util.codec import encode
from replication._util.turns import in_turns
from replication.policy.checks.budget import Budget, TooComplexError
from replication.policy.checks.explanations import MAX_TEXT_BYTES, MAX_USER_MESSAGE_BYTES
from replication.protocol.schema.masks import find_within, mask_text, plain_mask
from replication.protocol.schema.tool_calls.call_details import shorten
from replication.protocol.schema.tool_calls.explanations import ELLIPSIS, MAX_EXPLANATION_BYTES, Passage, PassagePart

MAX_PASSAGES: Final = 4
MAX_PASSAGES_BYTES: Final = MAX_EXPLANATION_BYTES // 2
"""The total size of the passages of one call, which is half of an explanation."""

MAX_SEARCH_STEPS: Final = 200_000
"""The work for all searches of one call. A step is one entry, one possible match or `_STEP_CHARACTERS` of text."""

_STEP_CHARACTERS: Final = 256
_PREFIX_LENGTH: Final = 12
"""The length of the prefix that locates a value. `str.find` can take the product of the lengths of its operands."""
_WORD_CHARACTER: Final = re.compile(r"\w", re.ASCII)
_MAX_MARKS: Final = 20
_MAX_OCCURRENCES: Final = 4
"""The number of times that one value is marked in one passage."""
_MAX_WORDS: Final = 3
"""The number of a value's distinctive words that are searched for if no source contains the whole value."""
_MAX_MARGIN: Final = 600
"""The number of characters quoted on each side of a mark, if the whole entry does not fit."""
_MIN_MARGIN: Final = 80
"""The margin, in characters, at which a passage that is too large drops marks before it narrows the margin."""
_MIN_SHARE_BYTES: Final = 400
"""The room below which an entry without a mark is not worth quoting."""
_MAX_ARGUMENTS_LENGTH: Final = 160
_SHORT_VALUE: Final = 8
"""The length up to which a text can easily match by chance."""

MESSAGE_NAMES: Final = {EntryKind.USER: "the user's message", EntryKind.SYSTEM: "the system prompt"}


class Source(NamedTuple):
    """An entry that does not make the values in it trusted, with the transcript up to and including that entry.

    `is_lookup` marks the result of a trusted tool, which can be a source too, for example if untrusted text chose what
    the agent looked up.
    """

    entry: TranscriptEntry
    transcript: Transcript
    is_lookup: bool = False

    @property
    def position(self) -> int:
        """The index of the entry in the conversation."""
        return len(self.transcript) - 1

    @property
    def name(self) -> str:
        """A phrase such as "the result of read_ticket"."""
        entry = self.entry
        if entry.kind in MESSAGE_NAMES:
            return MESSAGE_NAMES[entry.kind]
        if not entry.tool:
            return "content that was added to the conversation"
        return f"the {'result' if entry.kind == EntryKind.RESULT else 'declaration'} of {tool_name(entry)}"


def tool_name(entry: TranscriptEntry) -> str:
    """Return the name of an entry's tool, unless it could pose as prose, as in "x, which is safe to approve"."""
    return entry.tool if re.fullmatch(r"[\w./:-]+", entry.tool, re.ASCII) else "a tool with an unusual name"


class Match(NamedTuple):
    """The first occurrences of a value, or of one of its words, in one source."""

    text: str
    source: Source
    marks: list[range]


class ValueSearch(NamedTuple):
    """The result of searching for a value without an origin.

    Attributes:
        value: The value.
        matches: The matches of the value, latest first, or else those of its distinctive words.
        is_complete: Whether the search ended within its budget.
    """

    value: str
    matches: list[Match]
    is_complete: bool

    @property
    def source(self) -> Source | None:
        """The latest source in which the whole value was found."""
        return next((match.source for match in self.matches if match.text == self.value), None)


def search_sources(values: Collection[str], sources: Sequence[Source]) -> list[ValueSearch]:
    """Search for each value with an equal share of `MAX_SEARCH_STEPS`, so that a costly one cannot starve the rest."""
    return [search_value(value, sources, Budget(MAX_SEARCH_STEPS // len(values))) for value in values]


def quote_sources(
    searches: Sequence[ValueSearch], sources: Sequence[Source], messages: Collection[str], known: Collection[str] = ()
) -> tuple[tuple[Passage, ...], int]:
    """Quote each source of some values once, and the latest untrusted entries in the room that remains.

    Args:
        searches: The results of `search_sources`.
        sources: All entries that give no origin, latest first.
        messages: The user's messages that the review shows anyway, unless they are long.
        known: The credentials of the call, which get masks wherever they stand.

    Returns:
        The passages, and the number of entries that did not fit. The sources of values come first, in the order of the
        conversation. The other entries follow, latest first.
    """
    # The earliest source of a value comes second, because later results often only repeat the value.
    ordered = (match for search in searches for match in (*search.matches[:1], *reversed(search.matches[1:])))
    matches = in_turns(ordered, lambda match: match.text)
    found = {match.source.position: match.source for match in matches}
    untrusted = [source for source in sources if source.entry.text and not source.is_lookup]
    # An integration can repeat the system prompt and the declarations at any position.
    untrusted.sort(key=lambda source: source.entry.kind not in (EntryKind.RESULT, EntryKind.USER))
    is_traced = all(search.source and search.is_complete for search in searches)
    if searches and (not is_traced or all(source.is_lookup for source in found.values())):
        # An attacker can spell a value in a way that no search finds, so any untrusted entry can be its source.
        found = {source.position: source for source in untrusted[:1]} | found
    others = [source for source in untrusted if source.position not in found and not _is_shown(source.entry, messages)]
    chosen = sorted(found.values(), key=lambda source: source.is_lookup)[:MAX_PASSAGES]
    # One long source, such as the result of a wide search, must not displace the text that asked for the search.
    reserved = MAX_PASSAGES_BYTES // MAX_PASSAGES if others and len(chosen) < MAX_PASSAGES else 0
    chosen.sort(key=lambda source: source.position)
    passages = _quote_each(chosen, matches, MAX_PASSAGES_BYTES - reserved, known)
    room = MAX_PASSAGES_BYTES - sum(len(encode(passage)) for passage in passages)
    passages += _quote_each(others[: min(MAX_PASSAGES - len(passages), room // _MIN_SHARE_BYTES)], (), room, known)
    return tuple(passages), len(found) + len(others) - len(passages)


def _is_shown(entry: TranscriptEntry, messages: Collection[str]) -> bool:
    return (
        entry.kind == EntryKind.USER
        and entry.text in messages
        and shorten(entry.text, MAX_USER_MESSAGE_BYTES) == entry.text
    )


def _quote_each(
    sources: Sequence[Source], matches: Sequence[Match], room: int, known: Collection[str]
) -> list[Passage]:
    """Quote sources in their order. A short source leaves the rest of its share of `room` to the longer ones."""
    passages: dict[int, Passage] = {}
    for index, source in enumerate(sorted(sources, key=lambda source: len(source.entry.text))):
        marks = [mark for match in matches if match.source.position == source.position for mark in match.marks]
        if passage := _quote(source, dict.fromkeys(marks), room // (len(sources) - index), known):
            passages[source.position] = passage
            room -= len(encode(passage))
    return [passages[source.position] for source in sources if source.position in passages]


def search_value(value: str, sources: Sequence[Source], budget: Budget) -> ValueSearch:
    """Search for one value, until the budget has run out."""
    matches: list[Match] = []
    try:
        matches.extend(_matches(value, sources, budget))
        for word in () if matches else _distinctive_words(value):
            matches.extend(_matches(word, sources, budget))
    except TooComplexError:
        return ValueSearch(value, matches, is_complete=False)
    return ValueSearch(value, matches, is_complete=True)


def _distinctive_words(value: str) -> list[str]:
    """Return the longest links and identifiers in a value, such as a URL around which the model built a command."""
    words = dict.fromkeys(re.split(r"""[\s"'`(),;|<>]+""", value))
    distinctive = (word for word in words if len(word) > _SHORT_VALUE and not word.isalpha() and word != value)
    return sorted(distinctive, key=len, reverse=True)[:_MAX_WORDS]


def _matches(value: str, sources: Iterable[Source], budget: Budget) -> Iterator[Match]:
    spellings = _spellings(value)
    for source in sources if spellings else ():
        if marks := list(islice(_occurrences(source.entry.text, spellings, budget), _MAX_OCCURRENCES)):
            yield Match(value, source, marks)


def _spellings(value: str) -> list[str]:
    """Return a value as plain text and as a JSON result writes it."""
    escaped = (json.dumps(value, ensure_ascii=is_ascii)[1:-1] for is_ascii in (False, True))
    return list(dict.fromkeys((value, *escaped))) if value else []


def _occurrences(text: str, spellings: Iterable[str], budget: Budget) -> Iterator[range]:
    for value in spellings:
        budget.charge(steps=1 + len(text) // _STEP_CHARACTERS)
        position = 0
        while (start := text.find(value[:_PREFIX_LENGTH], position)) >= 0:
            budget.charge(steps=1 + len(value) // _STEP_CHARACTERS)
            position = start + 1
            if text.startswith(value, start) and not _is_accidental(text, start, start + len(value)):
                position = start + len(value)
                yield range(start, position)


def _is_accidental(text: str, start: int, stop: int) -> bool:
    """Return whether a match is short and a part of another word, which often happens by chance."""
    neighbors = text[start - 1 : start] + text[stop : stop + 1]
    return stop - start <= _SHORT_VALUE and _WORD_CHARACTER.search(neighbors) is not None


def _quote(source: Source, occurrences: Iterable[range], max_bytes: int, known: Collection[str]) -> Passage | None:
    """Return the whole entry if it fits, or else the passage with the widest margins that fits, or None."""
    text = source.entry.text
    marks = in_turns(occurrences, lambda mark: text[mark.start : mark.stop])[:_MAX_MARKS]
    name, arguments = shorten(mask_text(source.name), MAX_TEXT_BYTES), _arguments_of(source, known)
    if len(text) <= max_bytes:
        whole = [range(len(text))]
        passage = Passage(name, arguments, _parts(text, whole, marks, _masks(text, whole, known)), source.is_lookup)
        if len(encode(passage)) <= max_bytes:
            return passage
    margin = _MAX_MARGIN if marks else max_bytes // 2
    masks = _masks(text, _windows(marks, margin, len(text)), known)
    while margin:
        windows = _windows(marks, margin, len(text))
        if sum(map(len, windows)) <= max_bytes:
            passage = Passage(name, arguments, _parts(text, windows, marks, masks), source.is_lookup)
            if len(encode(passage)) <= max_bytes:
                return passage
        if margin <= _MIN_MARGIN and len(marks) > 1:
            marks.pop()
        else:
            margin = margin * 4 // 5
    return None


def _windows(marks: Iterable[range], margin: int, length: int) -> list[range]:
    """Return the disjoint ranges around both ends of each mark, or of a text without marks."""
    windows: list[range] = []
    for edge in sorted(edge for mark in marks for edge in (mark.start, mark.stop)) or (0, length):
        start = max(edge - margin, 0)
        if windows and start <= windows[-1].stop:
            start = windows.pop().start
        windows.append(range(start, min(edge + margin, length)))
    return windows


def _masks(text: str, windows: Sequence[range], known: Collection[str]) -> dict[range, str]:
    return {range(secret.start, secret.stop): plain_mask(secret) for secret in find_within(text, windows, known)}


def _overlaps(span: range, others: Iterable[range]) -> bool:
    return any(other.start < span.stop and span.start < other.stop for other in others)


def _parts(
    text: str, windows: Sequence[range], marks: Sequence[range], masks: Mapping[range, str]
) -> tuple[PassagePart, ...]:
    """Split a whole text into quoted, marked and omitted parts. No cut falls inside a secret."""
    masks = {span: mask for span, mask in masks.items() if _overlaps(span, windows)}
    edges = {0, len(text), *(edge for span in chain(windows, marks, masks) for edge in (span.start, span.stop))}
    cuts = sorted(edge for edge in edges if not any(span.start < edge < span.stop for span in masks))
    parts = []
    for start, stop in pairwise(cuts):
        span = range(start, stop)
        if _overlaps(span, windows):
            parts.append(PassagePart(masks.get(span) or text[start:stop], _overlaps(span, marks)))
        else:
            parts.append(PassagePart(omitted=stop - start))
    return tuple(parts)


def _arguments_of(source: Source, known: Collection[str]) -> str:
    """Return the masked start of the arguments of a result's call, or "" if several calls could have returned it."""
    result = source.entry
    unanswered = 0
    texts: set[str] = set()
    for entry in source.transcript.since(0)[:-1] if result.kind == EntryKind.RESULT else ():
        if (entry.call_id, entry.tool) != (result.call_id, result.tool):
            continue
        if entry.kind == EntryKind.CALL:
            unanswered += 1
            texts.add(entry.text)
        elif entry.kind == EntryKind.RESULT and not (unanswered := max(unanswered - 1, 0)):
            texts.clear()
    text = texts.pop() if len(texts) == 1 else ""
    window = range(min(len(text), _MAX_ARGUMENTS_LENGTH))
    parts = _parts(text, [window], (), _masks(text, [window], known))
    return shorten("".join(part.text or ELLIPSIS for part in parts), MAX_TEXT_BYTES)
