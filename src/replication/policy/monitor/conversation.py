"""An index of a transcript, which answers where a value came from without reading the transcript again."""

from __future__ import annotations

import re
from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final

from replication.policy.monitor.actions import actions_of, delegates, requested_words, topics_of
from replication.policy.monitor.addresses import as_address, find_addresses, find_hosts, host_of, is_email, is_url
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
        has_declarations: Whether the transcript has a tool description, which a third party may have written.
        spellings: The addresses in untrusted content exactly as they were written, and in lower case.
        transcript: The indexed transcript.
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
        self.has_declarations = False
        self.is_truncated = False
        self.spellings: set[str] = set()
        self.transcript = Transcript()
        self._finished = self.transcript
        self.size = MIN_INDEX_BYTES
        self._by_word = defaultdict[str, list[Sentence]](list)
        self._passages: set[str] = set()
        self._written_by_agent: set[str] = set()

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

    def mentions_of(self, address: str) -> Sequence[Sentence]:
        """Return the sentences of untrusted text that contain an address, as it is or after normalization."""
        return self.mentions.get(address) or self.mentions.get(normalize(address).partition(" ")[0], ())

    @property
    def is_finished(self) -> bool:
        """Whether the last entry is indexed completely. A time limit can interrupt the work."""
        return self._finished is self.transcript

    def advance(self, transcript: Transcript) -> None:
        """Index the last entry of a transcript whose other entries are indexed. Repeating this step is harmless."""
        self.transcript = transcript
        if transcript.last is not None:
            self._add(transcript.last)
        self._finished = transcript

    def _add(self, entry: TranscriptEntry) -> None:
        match entry.kind:
            case EntryKind.USER | EntryKind.SYSTEM:
                (self.user if entry.kind == EntryKind.USER else self.operator).add(entry.text)
                text = f"{entry.text} {_MISSING_SPACE.sub(' ', entry.text)}".lower()
                addresses = find_addresses(text)
                self.named.update(addresses, map(host_of, filter(is_url, addresses)), find_hosts(text))
            case EntryKind.GAP:
                self.is_truncated = True
            case EntryKind.CALL:
                self._written_by_agent.update(find_addresses(normalize(entry.text)))
            case EntryKind.RESULT:
                self._add_result(entry.text)
            case EntryKind.DECLARATION:
                # A description is written as a command, so only its addresses are evidence of a poisoned tool.
                self.has_declarations = True
                addresses = find_addresses(entry.text.replace("\\n", " ").lower())
                self.spellings.update(addresses)
                for address in addresses:
                    self.mentions[address].append(Sentence(entry.text, "", frozenset(), frozenset(), None))
        self.size += len(entry.text)

    def _add_result(self, text: str) -> None:
        self.has_results = self.has_results or bool(text.strip())
        parsed = parse_result(text)
        for scalar in set(parsed.fields):
            address = as_address(scalar)
            value = (address or scalar).lower()
            if address:
                self.spellings.update((address, value))
            # A result that repeats what the agent wrote, such as a saved note, is no evidence for an address.
            if value not in self._written_by_agent:
                self.fields.add(value)
        for passage in parsed.passages:
            if passage not in self._passages and not (passage.isascii() and is_email(as_address(passage) or "")):
                addresses = find_addresses(passage.replace("&amp;", "&").replace("\\n", " "))
                self.spellings.update(addresses, map(str.lower, addresses))
                self._add_passage(normalize(passage))
                self._passages.add(passage)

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
        missing = list(takewhile(lambda prefix: prefix.head not in self._by_head, transcript.prefixes()))
        known = missing[-1].parent if missing else transcript
        conversation = Conversation() if known is None else self._by_head.pop(known.head)
        self._size -= 0 if known is None else conversation.size
        try:
            if not conversation.is_finished:
                conversation.advance(conversation.transcript)
            for prefix in reversed(missing):
                conversation.advance(prefix)
        finally:  # After a timeout, the next call continues the work.
            self._store(conversation)
        return conversation

    def _store(self, conversation: Conversation) -> None:
        while self._by_head and self._size + conversation.size > self._max_bytes:
            self._size -= self._by_head.popitem(last=False)[1].size
        self._by_head[conversation.transcript.head] = conversation
        self._size += conversation.size
