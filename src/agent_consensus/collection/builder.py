"""Builds the transcript of a growing conversation without converting its earlier messages again."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from copy import deepcopy
from typing import Final, NamedTuple, TypeVar

from agent_consensus._locks import ProcessLock
from agent_consensus.collection.history import Recent
from agent_consensus.collection.providers import read_messages, read_tools, unpack
from agent_consensus.formats.transcripts import Transcript, TranscriptEntry, record

T = TypeVar("T")

Reader = Callable[[Sequence[T], int], Iterable[Iterable[TranscriptEntry]]]
"""A function that yields the entries of each item from a position on. They must not depend on later items."""

MAX_BUILDER_BYTES: Final = 64 * 2**20
"""The total size of the conversations that a builder remembers."""

MAX_CONVERSATIONS: Final = 2048
"""The number of conversations that a builder remembers."""

_EMPTY: Final = Transcript()


class _CachedConversation(NamedTuple):
    """A copy of each item of a conversation, and the transcript before the first item and after each item.

    `sizes` has the running total of the items' sizes. An item can be much larger than its entries, such as an image.
    """

    copies: list[object]
    transcripts: list[Transcript]
    sizes: list[int]


class TranscriptBuilder:
    """Converts conversations to transcripts, and caches the results so that only new messages need converting.

    Each `PermitClient` and each integration's collector has one builder. Callers pass the whole conversation every
    time: to `from_request` if it is in a model provider's format, and otherwise to `build`. The builder is thread-safe,
    and forgets the least recently used conversations to bound its memory.
    """

    def __init__(self) -> None:
        self._conversations = Recent[_CachedConversation](MAX_BUILDER_BYTES, MAX_CONVERSATIONS)
        self._lock = ProcessLock()

    def build(
        self,
        key: Hashable,
        items: Sequence[T],
        read: Reader[T],
        base: Transcript = _EMPTY,
    ) -> Transcript:
        """Return `base` followed by the entries of `items`, as `formats.transcripts.record` adds them.

        The builder compares the items with deep copies of those of the previous call with this key, and converts them
        from the first difference on. The key affects only the speed. Dictionaries, lists and tuples compare fastest.

        Args:
            key: A name for the conversation. Use one key with only one `read` function.
            items: The conversation's messages, oldest first, in any format.
            read: The function that converts the items.
            base: The beginning of the transcript, such as the tool declarations.
        """
        current = list(items)
        with self._lock:
            previous = self._conversations.get(key)
        if previous is None or previous.transcripts[0] != base:
            previous = _CachedConversation([], [base], [0])
        unchanged = _common_length(previous.copies, current)
        copies = previous.copies[:unchanged]
        transcripts = previous.transcripts[: unchanged + 1]
        sizes = previous.sizes[: unchanged + 1]
        for item, entries in zip(current[unchanged:], read(current, unchanged), strict=True):
            copies.append(_copy(item))
            sizes.append(sizes[-1] + _text_size(copies[-1]))
            transcripts.append(record(transcripts[-1], entries))
        with self._lock:
            size = max(transcripts[-1].weight, sizes[-1])
            self._conversations.put(key, _CachedConversation(copies, transcripts, sizes), size)
        return transcripts[-1]

    def from_request(self, key: Hashable, messages: object, tools: object = ()) -> Transcript:
        """Return the same transcript as `providers.from_request`, or raise the same `MessageError`."""
        items, declarations = unpack(messages, tools)
        declared = self.build((key, "tools"), declarations, read_tools) if declarations else _EMPTY
        return self.build((key, "messages"), items, read_messages, declared)


def _common_length(copies: list[object], items: Sequence[object]) -> int:
    """Return the number of leading items that equal their copies."""
    length = min(len(copies), len(items))
    if _is_equal(copies[:length], items[:length]):
        return length
    return next((index for index in range(length) if not _is_equal(copies[index], items[index])), 0)


def _is_equal(first: object, second: object) -> bool:
    try:
        return bool(first == second)
    except Exception:  # For example, an array has no truth value.
        return False


def _text_size(item: object) -> int:
    """Return the total length of the strings and bytes in an item."""
    size = 0
    visited = set()
    pending = [item]
    while pending:
        value = pending.pop()
        if isinstance(value, str | bytes):
            size += len(value)
        elif id(value) not in visited and not callable(value):
            visited.add(id(value))
            if isinstance(value, list | tuple):
                pending += value
            else:
                pending += (value if isinstance(value, dict) else getattr(value, "__dict__", {})).values()
    return size


def _copy(item: object) -> object:
    """Return a copy that later changes to the item do not affect, or else an object that equals no item."""
    try:
        return deepcopy(item)
    except Exception:  # An item can contain any object.
        return object()
