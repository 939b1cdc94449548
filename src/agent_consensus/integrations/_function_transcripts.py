"""The transcripts of functions with the decorator `agent_consensus.protect`."""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from agent_consensus.collection.content import as_text, chat_entries, chat_items, declaration, untrusted, with_defaults
from agent_consensus.collection.history import History
from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry
from agent_consensus.integrations._collector import Collector, change_or_gap, new_history
from agent_consensus.integrations._common import Enforcement
from agent_consensus.integrations._nesting import RunningTool, running, running_tool
from agent_consensus.values import encode_arguments

Messages = Sequence[Any] | Callable[[], Sequence[Any]]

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
        self, enforcement: Enforcement, tool: str, function: Any, ignore: Collection[str], messages: Messages | None
    ) -> None:
        self._collector = enforcement.collector
        if self._collector.is_enabled:
            self._collector = _collectors.setdefault(enforcement.client, self._collector)
        self._agent = enforcement.agent
        self._tool = tool
        self._messages = messages
        parameters = inspect.signature(function).parameters
        defaults = {name: item.default for name, item in parameters.items() if name not in ignore}
        if schema := with_defaults({}, defaults):
            # Voters would take the name of a parameter that the schema omits for a value that the model chose.
            schema["properties"] = {name: {} for name in defaults} | schema["properties"]
        description = inspect.getdoc(function) if inspect.isroutine(function) else None
        self._declaration = declaration(tool, description, schema or None)
        self._defaults = [self._declaration] if schema else []
        """What a transcript from another source lacks: the declaration, if it states any default."""

    def current(self, conversation: str) -> Transcript | None:
        """Return the transcript for a call that starts now."""
        if not self._collector.is_enabled:
            return None
        if self._messages is None:
            outer = running_tool.get()
            if outer is None:
                return self._collector.exchanges(self._key(conversation), [self._declaration])
            if outer.transcript is None:
                return None
            return outer.for_direct_call(History(outer.transcript)).append(self._defaults).log
        key = self._key(conversation)
        # Without a conversation, the messages of two calls may belong to different users.
        known = self._collector.find(key) if key else None
        history = change_or_gap(known or new_history(lineage=key or self), self._observe)
        if key:
            self._collector.store(key, history)
        return history.transcript

    def recorder(self, conversation: str, values: Mapping[str, Any]) -> Callable[[Any], Any]:
        """Return the `record` function of a call. Results are recorded only if no other source contains them."""
        if not conversation or not self._collector.is_enabled or self._messages is not None or running_tool.get():
            return lambda result: result
        arguments = encode_arguments(values).decode()  # This form hides secret values.

        def record(result: Any) -> Any:
            def entries(tool: str, call_id: str) -> list[TranscriptEntry]:
                if isinstance(result, Exception):
                    return [untrusted(str(result))]
                return [TranscriptEntry(EntryKind.RESULT, as_text(result), tool, call_id)]

            self._collector.add_exchange(self._key(conversation), self._tool, arguments, entries)
            return result

        return record

    def _key(self, conversation: str) -> str:
        return f"{self._agent} {conversation}" if conversation else ""

    def _observe(self, history: History) -> History:
        messages: Any = self._messages() if callable(self._messages) else self._messages
        view = self._collector.view(history, chat_items(messages), chat_entries)
        return history.include(self._defaults).observe(view)
