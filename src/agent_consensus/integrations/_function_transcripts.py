"""The transcripts of functions with the decorator `agent_consensus.protect`.

Voters need the conversation that led to a call, but a decorator sees only its own function. `FunctionTranscripts`
therefore takes the first of these sources that exists:

1. The `messages` that the application gave to `protect`.
2. The transcript of the protected tool inside which the function is called.
3. The earlier calls and results of protected functions in the same `conversation`, which this module records itself.
"""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from agent_consensus.collection.content import (
    TRUSTED_KINDS,
    as_text,
    declaration,
    demoted,
    gap,
    untrusted,
    with_defaults,
)
from agent_consensus.collection.history import History
from agent_consensus.collection.providers import Messages, read_messages, read_tools, unpack, without_models
from agent_consensus.errors import CallerError
from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry
from agent_consensus.integrations._collector import Collector, change_or_gap
from agent_consensus.integrations._common import Enforcement, RunningTool, running_tool
from agent_consensus.integrations._nesting import running
from agent_consensus.values import encode_arguments

MessageSource = Messages | Callable[[], Messages]
UserSource = str | Sequence[str] | Callable[[], str | Sequence[str]]

UNSEEN_CONTEXT: Final = gap("the text that the framework adds to the messages")
UNSEEN_RUN: Final = gap("the calls and results after the user's last message")
"""A *gap* is a transcript entry that tells the voters that the model has seen content which the transcript lacks."""

_collectors: Final = weakref.WeakKeyDictionary[Any, Collector]()
"""The collector of each permit client. All functions of one agent and conversation share a history."""


class AdmittedCall(NamedTuple):
    """A call that has a permit.

    Attributes:
        start: The function with the approved values.
        tool: The call, as the calls that the function starts see it.
        record: A function that adds a result to the transcripts of later calls, and returns the result.
    """

    start: Callable[[], Any]
    tool: RunningTool
    record: Callable[[Any], Any]

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the function. An agent loop usually gives the text of an exception to the model, so it is recorded."""
        try:
            with running(self.tool):
                yield
        except Exception as error:
            self.record(error)
            raise


class FunctionTranscripts:
    """The source of the transcripts of one function."""

    def __init__(
        self,
        enforcement: Enforcement,
        tool: str,
        function: Any,
        ignore: Collection[str],
        messages: MessageSource | None,
        user_messages: UserSource | None,
    ) -> None:
        self._collector = enforcement.collector
        if self._collector.is_enabled:
            self._collector = _collectors.setdefault(enforcement.client, self._collector)
        self._agent = enforcement.agent
        self._tool = tool
        self._messages = messages
        self._user_messages = user_messages
        parameters = [item for item in inspect.signature(function).parameters.values() if item.name not in ignore]
        defaults = {item.name: item.default for item in parameters if item.kind != item.VAR_KEYWORD}
        # To voters, an argument that the schema omits is one that the model invented.
        schema = with_defaults({"properties": {name: {} for name in defaults}}, defaults)
        description = inspect.getdoc(function) if inspect.isroutine(function) else None
        self._declaration = declaration(tool, description, schema if defaults else None)
        self._defaults = [self._declaration] if any(schema["properties"].values()) else []
        """The entries to add to a transcript from source 1 or 2: the function's declaration, if it states a default."""

    def current(self, conversation: str) -> Transcript | None:
        """Return the transcript for a call that starts now."""
        if not self._collector.is_enabled:
            return None
        if self._messages is None:
            # Inside another protected tool, continue its transcript (source 2). Otherwise use source 3.
            outer = running_tool.get()
            if outer is None:
                return self._collector.exchanges(self._key(conversation), [*self._user_entries(), self._declaration])
            if outer.transcript is None:
                return None
            return outer.for_direct_call(History(outer.transcript)).append(self._defaults).log
        key = self._key(conversation)
        # Without a conversation, the messages of two calls may belong to different users.
        known = self._collector.find(key) if key else None
        history = known or self._collector.new_history(lineage=key or self)
        if self._user_messages is not None:
            history = history.include([UNSEEN_CONTEXT, *self._user_entries()])
        history = change_or_gap(history, self._observe)
        if key:
            self._collector.store(key, history)
        # Some frameworks give a tool only the messages with which the run began.
        if history.view and history.view.last and history.view.last.kind in TRUSTED_KINDS:
            history = history.append([UNSEEN_RUN])
        return history.transcript

    def recorder(self, conversation: str, values: Mapping[str, Any]) -> Callable[[Any], Any]:
        """Record a call that starts now, unless another source contains it, and return its `record` function.

        The call is recorded before it runs, because a generator or a canceled call never records a result. Such a call
        may still have stored a value that a trusted tool later returns.
        """
        if not conversation or not self._collector.is_enabled or self._messages is not None or running_tool.get():
            return lambda result: result
        arguments = encode_arguments(values).decode()  # This form hides secret values.
        key = self._key(conversation)
        call_id = self._collector.add_call(key, self._tool, arguments)

        def record(result: Any) -> Any:
            def entries() -> list[TranscriptEntry]:
                if isinstance(result, Exception):
                    return [untrusted(str(result))]
                return [TranscriptEntry(EntryKind.RESULT, as_text(without_models(result)), self._tool, call_id)]

            self._collector.add_entries(key, entries)
            return result

        return record

    def _key(self, conversation: str) -> str:
        return f"{self._agent} {conversation}" if conversation else ""

    def _user_entries(self) -> list[TranscriptEntry]:
        stated = (self._user_messages() if callable(self._user_messages) else self._user_messages) or []
        texts = stated if isinstance(stated, list | tuple) else [stated]
        if wrong := [type(text).__name__ for text in texts if not isinstance(text, str)]:
            raise CallerError(f"user_messages must be strings, not {wrong[0]}. Pass only the text that the user wrote.")
        return [TranscriptEntry(EntryKind.USER, as_text(text)) for text in texts]

    def _observe(self, history: History) -> History:
        messages, tools = unpack(self._messages() if callable(self._messages) else self._messages)
        read = read_messages if self._user_messages is None else _read_untrusted
        declared = self._collector.builder.build((history.lineage, read_tools), tools, read_tools) if tools else ()
        view = self._collector.builder.build((history.lineage, read), messages, read)
        return history.include([*declared, *self._defaults]).observe(view)


def _read_untrusted(messages: Sequence[object], start: int) -> Iterator[list[TranscriptEntry]]:
    return map(demoted, read_messages(messages, start))
