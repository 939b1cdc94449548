"""A LangChain chat model that returns scripted messages."""

from __future__ import annotations

from typing import Any

from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from tests.support.strict_history import Item


class ScriptedChatModel(GenericFakeChatModel):
    """A fake chat model that accepts tools, which LangChain's `GenericFakeChatModel` does not."""

    def bind_tools(self, *_: Any, **__: Any) -> ScriptedChatModel:
        """Return the model unchanged, because the script already contains the tool calls."""
        return self


def history_of(messages: list[Any]) -> list[Item]:
    """Return a model's input in the form that `require_results` checks."""
    history = []
    for message in messages:
        kind: Any = "result" if message.type == "tool" else "text"
        calls = [Item("call", call["id"]) for call in getattr(message, "tool_calls", ())]
        history += calls or [Item(kind, getattr(message, "tool_call_id", ""), message.text)]
    return history
