"""A LangChain chat model that returns scripted messages."""

from __future__ import annotations

from typing import Any

from langchain_core.language_models.fake_chat_models import GenericFakeChatModel


class ScriptedChatModel(GenericFakeChatModel):
    """A fake chat model that accepts tools, which LangChain's `GenericFakeChatModel` does not."""

    def bind_tools(self, *_: Any, **__: Any) -> ScriptedChatModel:
        """Return the model unchanged, because the script already contains the tool calls."""
        return self
