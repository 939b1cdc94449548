"""Finds values in untrusted text, and quotes their surroundings for approvers.

Nothing here affects a verdict. An attacker writes the text and can put an instruction far from the value, so a passage
accounts for every character that it omits. The result depends only on the input, so correct voters sign the same one.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice, pairwise, zip_longest
from typing import Final, NamedTuple

from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry
from replication._util.codec import encode
from replication.policy.checks.explanations import MAX_TEXT_BYTES
from replication.schema.call_details import shorten
from replication.schema.records import ELLIPSIS, Passage, PassagePart
from replication.schema.secrets import mask_text, secrets_within

MAX_PASSAGES: Final = 4
MAX_PASSAGES_BYTES: Final = 4000
"""The total size of the passages of one call, which is half of an explanation."""

_MAX_OCCURRENCES: Final = 4
"""The number of times that one value is marked in one passage."""
_MAX_WORDS: Final = 3
_MAX_MARGIN: Final = 600
"""The number of characters quoted on each side of a mark. More would push the mark off an approver's screen."""
_MIN_MARGIN: Final = 80
"""The margin, in characters, at which a passage that is too large drops marks before it narrows the margin."""
_MAX_ARGUMENTS_LENGTH: Final = 160
_SHORT_VALUE: Final = 8


class Source(NamedTuple):
    """An entry that gives its values no origin, with the transcript that ends in it."""

    entry: TranscriptEntry
    transcript: Transcript

    @property
    def name(self) -> str:
        """A phrase such as "the result of read_ticket"."""
        entry = self.entry
        if entry.kind == EntryKind.USER:
            return "the user's message"
        if entry.kind == EntryKind.SYSTEM:
            return "the system prompt"
        if not entry.tool:
            return "content that was added to the conversation"
        # A server or a model can choose a name that continues the sentence with reassurance for the approver.
        tool = entry.tool if re.fullmatch(r"[\w./:-]+", entry.tool, re.ASCII) else "a tool with an unusual name"
        return f"the {'result' if entry.kind == EntryKind.RESULT else 'declaration'} of {tool}"


class Search(NamedTuple):
    """A value without an origin, and the sources that contain it, latest first."""

    value: str
    sources: list[Source]

    @classmethod
    def of(cls, value: str, sources: Iterable[Source]) -> Search:
        """Search for a value."""
        spellings = _spellings(value)
        return cls(value, [source for source in sources if any(_occurrences(source.entry.text, spellings))])


def quote_sources(searches: Iterable[Search], sources: Sequence[Source]) -> tuple[tuple[Passage, ...], int]:
    """Quote each source of some values once.

    Args:
        searches: The values. For a value that no source contains, its links and identifiers are searched instead.
        sources: All untrusted entries, latest first.

    Returns:
        The passages in the order of the conversation, and the number of other sources that contain a value.
    """
    found = [item for search in searches for item in _with_sources(search, sources)]
    # The values take turns. The earliest source comes second, because later results often only repeat a value.
    turns = zip_longest(*([item.sources[0], *item.sources[:0:-1]] for item in found))
    candidates = {len(source.transcript): source for turn in turns for source in turn if source}
    chosen = sorted(islice(candidates.values(), MAX_PASSAGES), key=lambda source: len(source.entry.text))
    passages: dict[int, Passage] = {}
    room = MAX_PASSAGES_BYTES
    for index, source in enumerate(chosen):  # A short source leaves the rest of its share to the longer ones.
        values = [item.value for item in found if any(other is source for other in item.sources)]
        if passage := _quote(source, values, room // (len(chosen) - index)):
            passages[len(source.transcript)] = passage
            room -= len(encode(passage))
    return tuple(passages[position] for position in sorted(passages)), len(candidates) - len(passages)


def _with_sources(search: Search, sources: Sequence[Source]) -> list[Search]:
    """Return the search if it found the value, or else the successful searches for the value's distinctive words.

    For example, the model may have built a command around a URL that it copied from a source.
    """
    if search.sources:
        return [search]
    words = dict.fromkeys(re.split(r"""[\s"'`(),;|<>]+""", search.value))
    distinctive = (word for word in words if len(word) > _SHORT_VALUE and not word.isalpha() and word != search.value)
    searches = (Search.of(word, sources) for word in sorted(distinctive, key=len, reverse=True)[:_MAX_WORDS])
    return [item for item in searches if item.sources]


def _spellings(value: str) -> list[str]:
    """Return a value as plain text and as a JSON result writes it."""
    escaped = (json.dumps(value, ensure_ascii=is_ascii)[1:-1] for is_ascii in (False, True))
    return list(dict.fromkeys((value, *escaped))) if value else []


def _occurrences(text: str, spellings: Iterable[str]) -> Iterator[range]:
    for value in spellings:
        if len(value) > _SHORT_VALUE:
            end = 0
            while (start := text.find(value, end)) >= 0:
                end = start + len(value)
                yield range(start, end)
        elif value in text:
            # A short value is often a part of another word by chance. A pattern that begins with a literal is fastest.
            pattern = rf"{re.escape(value)}(?!\w)(?<!\w{re.escape(value)})"
            yield from (range(*match.span()) for match in re.finditer(pattern, text, re.ASCII))


def _quote(source: Source, values: Sequence[str], max_bytes: int) -> Passage | None:
    """Return the passage with the widest margins that fits, or None if none does."""
    text = source.entry.text
    turns = zip_longest(*(islice(_occurrences(text, _spellings(value)), _MAX_OCCURRENCES) for value in values))
    marks = [mark for turn in turns for mark in turn if mark][: len(values) + _MAX_OCCURRENCES]
    name, arguments = shorten(mask_text(source.name), MAX_TEXT_BYTES), _arguments_of(source)
    margin = _MAX_MARGIN
    masks = _masks(text, _windows(marks, margin, len(text)))
    while margin:
        windows = _windows(marks, margin, len(text))
        if sum(map(len, windows)) <= max_bytes:
            passage = Passage(name, arguments, _parts(text, windows, marks, masks))
            if len(encode(passage)) <= max_bytes:
                return passage
        if margin <= _MIN_MARGIN and len(marks) > 1:
            marks.pop()
        else:
            margin = margin * 4 // 5
    return None


def _windows(marks: Iterable[range], margin: int, length: int) -> list[range]:
    """Return the disjoint ranges around both ends of each mark. A long value loses its middle."""
    windows: list[range] = []
    for edge in sorted(edge for mark in marks for edge in (mark.start, mark.stop)):
        start = max(edge - margin, 0)
        if windows and start <= windows[-1].stop:
            start = windows.pop().start
        windows.append(range(start, min(edge + margin, length)))
    return windows


def _masks(text: str, windows: Sequence[range]) -> dict[range, str]:
    return {range(secret.start, secret.stop): secret.mask for secret in secrets_within(text, windows)}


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


def _arguments_of(source: Source) -> str:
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
    parts = _parts(text, [window], (), _masks(text, [window]))
    return shorten("".join(part.text or ELLIPSIS for part in parts), MAX_TEXT_BYTES)
