"""An index of a transcript, which answers where a value came from without reading the transcript again."""

from __future__ import annotations

import re
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from sys import getsizeof
from typing import Final, TypeVar

from agent_consensus.formats.transcripts import EntryKind, TranscriptEntry
from replication.policy.checks.addresses import as_address, find_addresses, host_of, is_email, is_url
from replication.policy.monitor.actions import actions_of, delegates, requested_words, topics_of
from replication.policy.monitor.results import parse_result
from replication.policy.monitor.text import decode, normalize, sentences_of, slices_of, words_of
from replication.schema.secrets import find_secrets

Item = TypeVar("Item")

MAX_INDEX_BYTES: Final = 128 * 2**20
"""The memory at which an index stops growing. Ordinary text of the maximum transcript size needs less."""

# The memory that CPython needs for the parts of an index, in addition to their strings.
EMPTY_INDEX_BYTES: Final = 8192
_MEMBER_BYTES: Final = 64
_KEY_BYTES: Final = 184
_POSTING_BYTES: Final = 9
_SENTENCE_BYTES: Final = 120

_MIN_SECRET_PART: Final = 4

_MISSING_SPACE: Final = re.compile(r"\.(?<=[a-z]\.)(?=[A-Z][a-z]+\s)")
"""The period between two sentences that the user typed without a space, where an address can end."""


@dataclass(eq=False, slots=True)
class Sentence:
    """A sentence of untrusted text. Few sentences relate to any call, so their verbs are found on first use.

    Attributes:
        text: The normalized text.
        phrase: The words, with one space before and after each.
        previous: The sentence before it in the same passage.
        source: The passage as it was written.
    """

    text: str
    phrase: str
    previous: Sentence | None = field(repr=False)
    source: str = field(default="", repr=False)
    _verbs: str | None = field(default=None, repr=False)
    """The value of `verbs`, joined by spaces. Even an empty set is larger than most sentences."""
    _actions: frozenset[str] | None = field(default=None, repr=False)

    @property
    def verbs(self) -> list[str]:
        """The words that may ask for an action."""
        if self._verbs is None:
            self._verbs = " ".join(requested_words(self.text))
        return self._verbs.split()

    @property
    def actions(self) -> frozenset[str]:
        """The kinds of action that the sentence asks for."""
        if self._actions is None:
            self._actions = actions_of(self.verbs)
        return self._actions

    def redacted(self) -> str:
        """Return the text without the secrets of its passage, which are no longer recognizable in normalized form."""
        spellings = {self.source, decode(self.source)}
        secrets = {normalize(secret.value) for spelling in spellings for secret in find_secrets(spelling)}
        # A private key can span several sentences.
        parts = secrets.union(*map(str.split, secrets))
        text = self.text
        for part in sorted(parts, key=lambda part: (-len(part), part)):
            if len(part) >= _MIN_SECRET_PART:
                text = text.replace(part, "[REDACTED]")
        # Approvers read the result, so it gets its capitals back where normalization changed nothing else.
        start = self.source.lower().find(text)
        written = self.source[start : start + len(text)]
        return written if start >= 0 and written.lower() == text else text


def phrase_of(words: Iterable[str]) -> str:
    """Join words so that a substring test on two results matches only whole words."""
    return f" {' '.join(words)} "


def _add_all(members: set[str], values: Collection[str]) -> int:
    """Add strings to a set, and return the memory that the new ones take."""
    if not values:
        return 0
    new = set(values) - members
    members |= new
    return sum(map(str.__sizeof__, new)) + _MEMBER_BYTES * len(new)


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

    def add_words(self, text: str) -> int:
        """Index a normalized slice of a message for `contains`, and return the memory that it takes."""
        words = words_of(text)
        phrase = phrase_of(words)
        self._phrases.append(phrase)
        return _add_all(self.words, words) + getsizeof(phrase)

    def add_task(self, text: str) -> int:
        """Index what a normalized slice of a message asks for, and return the memory that it takes."""
        verbs = requested_words(text)
        sentences = list(sentences_of(text))
        self.sentences += sentences
        self.actions |= actions_of(verbs)
        if delegates(text):
            self.actions.add("send")  # Delegated work ends in a message. The other checks still trace its recipient.
        size = _add_all(self.topics, topics_of(text)) + _add_all(self.verbs, verbs)
        return size + sum(map(getsizeof, sentences)) + _POSTING_BYTES * len(sentences)

    def contains(self, words: Sequence[str]) -> bool:
        """Return whether a message contains these words in this order."""
        if not self.words.issuperset(words):
            return False
        phrase = phrase_of(words)
        return len(words) == 1 or any(phrase in message for message in self._phrases)


class Conversation:
    """The index of one transcript.

    `add` only queues an entry, and `read` works through the queues in steps of bounded size. A step stays queued until
    it is complete, and repeating it is harmless, so the work continues after any interruption.

    Attributes:
        user: The user's messages.
        operator: The system messages. Only their words are indexed once the user has written a message.
        named: The addresses that the user or the operator wrote, and the hosts of their URLs.
        fields: The values of structured fields in tool results, in lower case. Addresses are in canonical form.
        mentions: The sentences of untrusted text that contain each address.
        sentences: The distinct sentences of all tool results, oldest first.
        has_results: Whether the transcript has a tool result that is not empty.
        has_declarations: Whether the transcript has a tool description, which a third party may have written.
        spellings: The addresses in untrusted content exactly as they were written, and in lower case.
        is_truncated: Whether the model saw content that the transcript lacks.
        size: An estimate of the memory that the index takes, in bytes.
    """

    def __init__(self, max_bytes: int = MAX_INDEX_BYTES) -> None:
        self._max_bytes = max_bytes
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
        self.size = EMPTY_INDEX_BYTES
        self._by_word = defaultdict[str, list[Sentence]](list)
        self._passages: set[str] = set()
        self._written_by_agent: dict[str, int] = {}
        """The addresses in earlier calls, each with the number of passages that came before its first call."""
        self._unread_requests = deque[tuple[Request, str]]()
        self._unread_entries = deque[tuple[EntryKind, str]]()
        self._unread_passages = deque[str]()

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
        return self.mentions.get(address) or self.mentions.get(normalize(address).partition(" ")[0]) or ()

    @property
    def knows_requests(self) -> bool:
        """Whether the index has everything that the user and the operator wrote."""
        return not self._unread_requests and not self.is_truncated

    @property
    def is_finished(self) -> bool:
        """Whether all entries are indexed."""
        return not (self._unread_requests or self._unread_entries or self._unread_passages)

    @property
    def is_full(self) -> bool:
        """Whether the index has reached its size limit, so that it takes no more untrusted text."""
        return self.size >= self._max_bytes

    def add(self, entry: TranscriptEntry) -> None:
        """Queue the next entry of the transcript."""
        match entry.kind:
            case EntryKind.USER | EntryKind.SYSTEM:
                request = self.user if entry.kind == EntryKind.USER else self.operator
                request.messages.append(entry.text)
                self._unread_requests.extend((request, text) for text in slices_of(entry.text))
            case EntryKind.GAP:
                self.is_truncated = True
            case EntryKind.RESULT:
                self.has_results = self.has_results or bool(entry.text.strip())
                self._unread_entries.append((entry.kind, entry.text))
            case EntryKind.CALL | EntryKind.DECLARATION:
                self.has_declarations = self.has_declarations or entry.kind == EntryKind.DECLARATION
                self._unread_entries.extend((entry.kind, text) for text in slices_of(entry.text))
        self.size += getsizeof(entry.text)

    def read(self, seconds: float) -> None:
        """Index queued entries for about `seconds`.

        The messages of the user and the operator come first and have memory in reserve, because a denial depends only
        on them. No tool result can then keep them out of the index.
        """
        deadline = time.monotonic() + seconds
        if not self._work(self._unread_requests, self._read_request, deadline, 1.5 * self._max_bytes):
            return
        if self._work(self._unread_entries, self._read_entry, deadline, self._max_bytes):
            self._work(self._unread_passages, self._read_passage, deadline, self._max_bytes)

    def _work(self, queue: deque[Item], step: Callable[[Item], None], deadline: float, max_bytes: float) -> bool:
        """Process a queue, and return whether time and memory remain."""
        while queue:
            if self.size >= max_bytes:
                return False
            step(queue[0])
            queue.popleft()
            if time.monotonic() >= deadline:
                return False
        return True

    def _read_request(self, item: tuple[Request, str]) -> None:
        request, message = item
        normalized = normalize(message)
        self.size += request.add_words(normalized)
        if request is self.request:
            self.size += request.add_task(normalized)
        spaced = _MISSING_SPACE.sub(". ", message)
        text = (message if spaced == message else f"{message} {spaced}").lower()
        addresses = find_addresses(text)
        self.size += _add_all(self.named, [*addresses, *map(host_of, filter(is_url, addresses))])

    def _read_entry(self, item: tuple[EntryKind, str]) -> None:
        kind, text = item
        if kind == EntryKind.RESULT:
            self._read_result(text)
        elif kind == EntryKind.CALL:
            self._note_written(find_addresses(text.replace("\\n", " ").lower()) + find_addresses(normalize(text)))
        elif addresses := find_addresses(text.replace("\\n", " ").lower()):
            # A description is written as a command, so only its addresses are evidence of a poisoned tool.
            self.size += _add_all(self.spellings, addresses) + _SENTENCE_BYTES
            self._post(self.mentions, set(addresses), Sentence(text, "", None, _verbs=""))

    def _note_written(self, addresses: list[str]) -> None:
        for address in addresses:
            self._written_by_agent.setdefault(address, len(self._passages))
            self.size += _KEY_BYTES + address.__sizeof__()

    def _read_result(self, text: str) -> None:
        parsed = parse_result(text)
        values = set()
        spellings: list[str] = []
        for scalar in set(parsed.fields):
            address = as_address(scalar)
            values.add((address or scalar).lower())
            if address and address.lower() not in self._written_by_agent:
                spellings += address, address.lower()
        # A result that repeats what the agent wrote, such as a saved note, is no evidence for an address.
        self.size += _add_all(self.fields, values - self._written_by_agent.keys()) + _add_all(self.spellings, spellings)
        passages = dict.fromkeys(part for passage in parsed.values for part in slices_of(passage))
        unread = [passage for passage in passages if passage not in self._passages]
        self._unread_passages += unread
        self.size += _add_all(self._passages, unread)

    def _read_passage(self, passage: str) -> None:
        if "@" in passage and passage.isascii() and is_email(as_address(passage) or ""):
            return
        if addresses := find_addresses(passage.replace("&amp;", "&").replace("\\n", " ")):
            number = len(self._passages) - len(self._unread_passages)
            given = [item for item in addresses if number < self._written_by_agent.get(item.lower(), number + 1)]
            self.size += _add_all(self.spellings, [*given, *map(str.lower, given)])
        previous = None
        for text in sentences_of(normalize(passage)):
            words = words_of(text)
            sentence = Sentence(text, phrase_of(words), previous, passage)
            self.sentences.append(sentence)
            self.size += _SENTENCE_BYTES + text.__sizeof__() + 2 * sentence.phrase.__sizeof__()  # with `_verbs`
            self._post(self._by_word, set(words), sentence)
            if addresses := find_addresses(text):
                self._post(self.mentions, set(addresses), sentence)
            previous = sentence

    def _post(self, postings: defaultdict[str, list[Sentence]], keys: set[str], sentence: Sentence) -> None:
        known = len(postings)
        for key in keys:
            postings[key].append(sentence)
        self.size += _POSTING_BYTES * len(keys) + _KEY_BYTES * (len(postings) - known)
