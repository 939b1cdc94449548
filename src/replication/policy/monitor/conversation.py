"""An index of a transcript, which answers where a value came from without reading the transcript again."""

from __future__ import annotations

import re
from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from replication.policy.monitor.actions import actions_of, delegates, requested_words, topics_of
from replication.policy.monitor.addresses import as_address, find_addresses, host_of, is_url
from replication.policy.monitor.results import parse_result
from replication.policy.monitor.text import normalize, sentences_of, words_of
from replication.schema.transcripts import EntryKind, Transcript, TranscriptEntry

MAX_INDEXED_BYTES: Final = 16 * 1024 * 1024
"""The total size of the transcripts whose indexes are kept. An index takes about twenty times that much memory."""

MIN_INDEX_BYTES: Final = 4096
"""The size that each index is charged at least."""

_MISSING_SPACE: Final = re.compile(r"(?<=[a-z]\.)(?=[A-Z][a-z]+\s)")
"""The place between two sentences that the user typed without a space, where an address can end."""


@dataclass(eq=False, slots=True)
class Sentence:
    """A sentence of untrusted text.

    Attributes:
        text: The normalized text.
        phrase: The words, with one space before and after each.
        verbs: The words that may ask for an action.
        actions: The kinds of action that the sentence asks for.
        previous: The sentence before it in the same passage.
    """

    text: str
    phrase: str
    verbs: frozenset[str]
    actions: frozenset[str]
    previous: Sentence | None = field(repr=False)


def phrase_of(words: Iterable[str]) -> str:
    """Join words so that a substring test on two results matches only whole words."""
    return f" {' '.join(words)} "


class Request:
    """What the user, or the operator, has asked for so far.

    Attributes:
        messages: The messages as they were written.
        sentences: The normalized sentences.
        words: All words.
        topics: The words that can identify a subject, without the words of addresses.
        verbs: The words that may ask for an action.
        actions: The kinds of action that are asked for.
    """

    def __init__(self) -> None:
        self.messages: list[str] = []
        self.sentences: list[str] = []
        self.words: set[str] = set()
        self.topics: set[str] = set()
        self.verbs: set[str] = set()
        self.actions: set[str] = set()
        self._phrases: list[str] = []

    def add(self, message: str) -> None:
        """Add a message."""
        text = normalize(message)
        words = words_of(text)
        verbs = requested_words(text)
        self.messages.append(message)
        self.sentences += sentences_of(text)
        self.words.update(words)
        self.topics |= topics_of(text)
        self.verbs |= verbs
        self.actions |= actions_of(verbs)
        if delegates(text):
            self.actions.add("send")  # Delegated work ends in a message. The other checks still trace its recipient.
        self._phrases.append(phrase_of(words))

    def contains(self, words: Sequence[str]) -> bool:
        """Return whether a message contains these words in this order."""
        if not self.words.issuperset(words):
            return False
        phrase = phrase_of(words)
        return len(words) == 1 or any(phrase in message for message in self._phrases)


class Conversation:
    """The index of one transcript. Adding an entry takes time in proportion to the size of that entry.

    Attributes:
        user: The user's messages.
        operator: The system messages.
        named: The addresses that the user or the operator wrote, and the hosts of their URLs.
        fields: The values of structured fields in tool results, in lower case. Addresses are in canonical form.
        mentions: The sentences of untrusted text that contain each address.
        sentences: The distinct sentences of all tool results, oldest first.
        has_results: Whether the transcript has a tool result that is not empty.
        is_truncated: Whether the model saw content that the transcript lacks.
        size: The size of the indexed entries in bytes.
    """

    def __init__(self) -> None:
        self.user = Request()
        self.operator = Request()
        self.named: set[str] = set()
        self.fields: set[str] = set()
        self.mentions = defaultdict[str, list[Sentence]](list)
        self.sentences: list[Sentence] = []
        self.has_results = False
        self.is_truncated = False
        self.size = MIN_INDEX_BYTES
        self._by_word = defaultdict[str, list[Sentence]](list)
        self._passages: set[str] = set()
        self._arguments: dict[str, str] = {}

    @property
    def request(self) -> Request:
        """The user's messages, or the system messages of an agent that has no user."""
        return self.user if self.user.messages else self.operator

    def is_trusted(self, words: Sequence[str]) -> bool:
        """Return whether the user or the operator wrote these words in this order."""
        return self.user.contains(words) or self.operator.contains(words)

    def with_word(self, word: str) -> Sequence[Sentence]:
        """Return the sentences of tool results that contain a word, oldest first."""
        return self._by_word.get(word, ())

    def with_phrase(self, words: Sequence[str]) -> Iterable[Sentence]:
        """Return the sentences of tool results that contain these words in this order, newest first."""
        phrase = phrase_of(words)
        candidates = min(map(self.with_word, words), key=len, default=())
        return (sentence for sentence in reversed(candidates) if phrase in sentence.phrase)

    def add(self, entry: TranscriptEntry) -> None:
        """Index the next entry of the transcript."""
        self.size += len(entry.text)
        match entry.kind:
            case EntryKind.USER | EntryKind.SYSTEM:
                (self.user if entry.kind == EntryKind.USER else self.operator).add(entry.text)
                addresses = find_addresses(_MISSING_SPACE.sub(" ", entry.text).lower())
                addresses += find_addresses(entry.text.lower())
                self.named.update(addresses, map(host_of, filter(is_url, addresses)))
            case EntryKind.GAP:
                self.is_truncated = True
            case EntryKind.CALL:
                self._arguments[entry.call_id] = entry.text.lower()
            case EntryKind.RESULT:
                self._add_result(entry.text, self._arguments.get(entry.call_id, ""))
            case EntryKind.DECLARATION:
                # A description is written as a command, so only its addresses are evidence of a poisoned tool.
                for address in find_addresses(normalize(entry.text)):
                    self.mentions[address].append(Sentence(entry.text, "", frozenset(), frozenset(), None))

    def _add_result(self, text: str, source: str) -> None:
        self.has_results = self.has_results or bool(text.strip())
        parsed = parse_result(text)
        for scalar in set(map(str.lower, parsed.fields)) - self.fields:
            value = as_address(scalar) or scalar
            if value not in source:  # A result that repeats its call's arguments is no evidence for them.
                self.fields.add(value)
        for passage in parsed.passages:
            if passage not in self._passages and as_address(passage.lower()) is None:
                self._passages.add(passage)
                self._add_passage(normalize(passage))

    def _add_passage(self, passage: str) -> None:
        previous = None
        for text in sentences_of(passage):
            words = words_of(text)
            verbs = requested_words(text)
            sentence = Sentence(text, phrase_of(words), verbs, actions_of(verbs), previous)
            self.sentences.append(sentence)
            for word in set(words):
                self._by_word[word].append(sentence)
            for address in set(find_addresses(text)):
                self.mentions[address].append(sentence)
            previous = sentence


class ConversationCache:
    """The indexes of recent transcripts. The index of a transcript is extended when the transcript grows."""

    def __init__(self, max_bytes: int = MAX_INDEXED_BYTES) -> None:
        self._max_bytes = max_bytes
        self._size = 0
        self._by_head: OrderedDict[str, Conversation] = OrderedDict()

    def index(self, transcript: Transcript) -> Conversation:
        """Return the index of exactly this transcript. It is valid until the next call."""
        known = next((prefix for prefix in transcript.prefixes() if prefix.head in self._by_head), None)
        conversation = Conversation() if known is None else self._by_head.pop(known.head)
        self._size -= 0 if known is None else conversation.size
        for entry in transcript.since(0 if known is None else len(known)):
            conversation.add(entry)
        while self._by_head and self._size + conversation.size > self._max_bytes:
            self._size -= self._by_head.popitem(last=False)[1].size
        self._by_head[transcript.head] = conversation
        self._size += conversation.size
        return conversation
