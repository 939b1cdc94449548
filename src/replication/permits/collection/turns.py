"""Decides whether the user can have written the new message of a model request, for a proxy that sees only requests.

Sub-agents and summarizers send their requests in the same session as the main agent, and their prompts have the user's
role. A session therefore tracks whose turn it is.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Final

from replication.permits.collection.history import History, extends
from replication.schema.transcripts import Transcript

MAX_REPLIES: Final = 32


def reply_digest(texts: Iterable[str]) -> str:
    """Return what identifies the text of a model's reply, or an empty string if it has no text."""
    text = "".join("".join(texts).split())
    return sha256(text.encode(errors="replace")).hexdigest() if text else ""


def call_digest(tool: str, arguments: str) -> str:
    """Return what identifies a call. Its ID does not, because LiteLLM reports another ID for a response's call."""
    with suppress(ValueError, RecursionError):
        arguments = json.dumps(json.loads(arguments or "{}"), sort_keys=True)
    return sha256(json.dumps([tool, arguments]).encode()).hexdigest()


@dataclass(frozen=True, slots=True)
class Turns:
    """The state of one session. Its methods return the next state.

    Attributes:
        history: The history that all agents of the session share.
        has_called: Whether a model has called a tool.
        open_calls: The digests of the outermost calls without a result. The calls of sub-agents do not replace them.
        caller: The messages of the request that led to `open_calls`.
        replies: The digests of the latest responses without calls.
    """

    history: History = field(default_factory=History)
    has_called: bool = False
    open_calls: frozenset[str] = frozenset()
    caller: Transcript | None = None
    replies: tuple[str, ...] = ()

    @property
    def weight(self) -> int:
        """An upper estimate of the session's memory, in bytes."""
        return self.history.weight + (self.caller.weight if self.caller else 0)

    def after_request(
        self, tools: Transcript, messages: Transcript, calls: frozenset[str], answered_reply: str
    ) -> Turns:
        """Add a request.

        Args:
            tools: The entries of its tools.
            messages: The entries of its messages.
            calls: The digests of the calls in its messages.
            answered_reply: The digest of the reply directly before its final prompt, or an empty string.
        """
        previous = self.history.view
        is_continued = answered_reply in self.replies or (previous is not None and extends(messages, previous))
        is_users_turn = not self.has_called or (is_continued and not self.open_calls)
        history = self.history.include(tools).observe(messages, may_have_prompt=is_users_turn)
        turns = replace(self, history=history, has_called=self.has_called or bool(calls))
        is_from_caller = bool(calls & self.open_calls) or (self.caller is not None and extends(messages, self.caller))
        return replace(turns, open_calls=frozenset(), caller=None) if is_from_caller else turns

    def after_calls(self, calls: frozenset[str], messages: Transcript | None) -> Turns:
        """Add a response with calls that the agent has received. `messages` are those of its request, if known."""
        if self.open_calls:
            return self
        return replace(self, has_called=True, open_calls=calls, caller=messages)

    def after_reply(self, digest: str) -> Turns:
        """Add a response without calls. While calls are open, the response is a sub-agent's."""
        if self.open_calls or not digest:
            return self
        return replace(self, replies=(*self.replies, digest)[-MAX_REPLIES:])
