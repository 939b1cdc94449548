"""Keeps the histories of an integration's conversations, and passes a transcript on to sub-agents.

A `History` is everything that the model has seen in one conversation, and its *transcript* is what a permit request
shows of it to the voters. An integration requests permits through an `Enforcement`, which has one `Collector`. An
integration that sees the model's messages reports them with `update` or `store`. One that sees only its own tools, such
as an MCP server, uses `exchanges`, `add_call` and `add_entries` instead.

A message that cannot be read must not stop the agent, and must not go unnoticed either. It therefore becomes a *gap*,
an entry that tells the voters that the model saw something that they cannot.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, Final, Protocol, TypeVar

from agent_consensus._locks import ProcessLock
from agent_consensus.collection.builder import TranscriptBuilder
from agent_consensus.collection.content import call_entry, gap
from agent_consensus.collection.history import UNSEEN_CONVERSATION, UNSEEN_START, History, Recent
from agent_consensus.formats.messages import MessageError
from agent_consensus.formats.transcripts import Transcript, TranscriptEntry, record

logger = logging.getLogger(__name__)

T = TypeVar("T")

MAX_HISTORY_BYTES: Final = 128 * 2**20
"""The total size of the histories that one integration remembers."""

MIN_HISTORY_BYTES: Final = 16 * 2**10
"""The least that a history counts against `MAX_HISTORY_BYTES`."""

FAILED: Final = gap("content that the integration could not read")


class CallingTool(Protocol):
    """The tool call inside which a sub-agent runs. Each such call has its own set of conversations."""

    @property
    def transcript(self) -> Transcript | None:
        """The conversation that led to the call, or None if it is unknown."""


def convert_or_gap(convert: Callable[..., Iterable[TranscriptEntry]], *arguments: Any) -> list[TranscriptEntry]:
    """Return `convert(*arguments)`, or a gap if the conversion fails."""
    try:
        return list(convert(*arguments))
    except Exception as error:
        _log_failure(error)
        return [FAILED]


def change_or_gap(history: History, change: Callable[[History], History]) -> History:
    """Return `change(history)`, or the history with a gap if the change fails."""
    try:
        return change(history)
    except Exception as error:
        _log_failure(error)
        return history.include([FAILED])


def _log_failure(error: Exception) -> None:
    """Log a failure to collect. Only the text of a `MessageError` is sure not to quote the conversation."""
    logger.warning(
        "Cannot collect a part of the transcript (%s). Voters will treat it as incomplete.",
        error if isinstance(error, MessageError) else type(error).__name__,
    )


class Collector:
    """The histories of one integration. The methods are thread-safe, and a failure to collect becomes a gap.

    Args:
        is_enabled: Whether transcripts are collected. Otherwise every transcript is None.
        calling_tool: A function that returns the tool call in progress, or None outside any tool.

    Attributes:
        builder: The cache of converted messages.
    """

    def __init__(self, is_enabled: bool, calling_tool: Callable[[], CallingTool | None]) -> None:
        self.is_enabled = is_enabled
        self._calling_tool = calling_tool
        self.builder = TranscriptBuilder()
        self._histories = Recent[History](MAX_HISTORY_BYTES)
        self._lock = ProcessLock()

    def new_history(self, lineage: object = None) -> History:
        """Return the history with which a conversation begins. Inside a tool, it continues the caller's transcript.

        `lineage` is an object that identifies the conversation across all later versions of its history.
        """
        parent = self._calling_tool()
        if parent is None:
            return History(lineage=lineage or object())
        inherited = record(Transcript(), [UNSEEN_START]) if parent.transcript is None else parent.transcript
        return History(inherited, is_delegated=True, lineage=lineage or object())

    def find(self, key: Hashable) -> History | None:
        """Return the history of a conversation in the current context, or None if the conversation is unknown."""
        with self._lock:
            return self._histories.get((key, self._calling_tool()))

    def transcript(self, key: Hashable) -> Transcript | None:
        """Return the transcript of a conversation, or None if the conversation is unknown."""
        history = self.find(key)
        return None if history is None else history.transcript

    def store(self, key: Hashable, history: History, *, replaces: Hashable = None) -> None:
        """Remember the history of a conversation, which may have had another key so far."""
        with self._lock:
            self._histories.pop((replaces, self._calling_tool()))
            self._histories.put((key, self._calling_tool()), history, max(history.weight, MIN_HISTORY_BYTES))

    def update(self, key: Hashable, change: Callable[[History], History]) -> Transcript | None:
        """Change the history of a conversation, and return its transcript."""
        return self._update((key, self._calling_tool()), self.new_history, change)

    def view(
        self, history: History, items: Sequence[T], convert: Callable[[T], Iterable[TranscriptEntry]], source: str = ""
    ) -> Transcript:
        """Return the entries of a framework's messages. Only messages that changed since the last call are converted.

        A conversation that has several lists of messages names each list with `source`.
        """
        return self.builder.build(
            (history.lineage, source),
            items,
            lambda current, start: (convert_or_gap(convert, item) for item in current[start:]),
        )

    def exchanges(self, conversation: str, known: Iterable[TranscriptEntry] = ()) -> Transcript | None:
        """Return the transcript at an enforcement point that sees only its own calls, or None without a conversation.

        Without a conversation, the calls of different users could not be kept apart. Each entry of `known`, such as a
        declaration, is added once.
        """
        if not conversation:
            return None
        return self._update(conversation, _partial_history, lambda history: history.include(known))

    def add_call(self, conversation: str, tool: str, arguments: object) -> str:
        """Add a call that starts now for `exchanges`, and return the call ID for its result.

        A call that has no result yet, or never gets one, can still store a value that a trusted tool returns.
        """
        call_id = secrets.token_hex(8)
        self.add_entries(conversation, lambda: [call_entry(tool, arguments, call_id)])
        return call_id

    def add_entries(self, conversation: str, entries: Callable[[], Iterable[TranscriptEntry]]) -> None:
        """Add the result of `entries()` for `exchanges`, or a gap if that function fails."""
        if conversation:
            self._update(conversation, _partial_history, lambda history: history.append(entries()))

    def _update(
        self, key: Hashable, create: Callable[[], History], change: Callable[[History], History]
    ) -> Transcript | None:
        if not self.is_enabled:
            return None
        with self._lock:
            history = change_or_gap(self._histories.get(key) or create(), change)
            self._histories.put(key, history, max(history.weight, MIN_HISTORY_BYTES))
        return history.transcript


def _partial_history() -> History:
    return History().append([UNSEEN_CONVERSATION])
