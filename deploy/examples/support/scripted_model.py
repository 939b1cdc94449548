"""A stand-in for a language model, which needs no API key and obeys every instruction, also an injected one."""

import re
from typing import Any, Self
from uuid import uuid4

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.outputs import ChatGeneration, ChatResult


class ScriptedModel(BaseChatModel):
    """A model that understands "Look up A-1", "Refund 80 on A-1" and "Email ADDRESS: TEXT"."""

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, *_: Any, **__: Any) -> Self:
        """Ignore the declarations, because the script knows the tools."""
        return self

    def _generate(self, messages: list[BaseMessage], *_: Any, **__: Any) -> ChatResult:
        return ChatResult(generations=[ChatGeneration(message=_reply_to(messages[-1]))])


def _reply_to(message: BaseMessage) -> AIMessage:
    if message.type == "tool":
        return AIMessage(message.text)
    if match := re.search(r"look up (A-\d+)", message.text, re.IGNORECASE):
        return _call("lookup_order", order_id=match[1])
    if match := re.search(r"refund (\d+) on (A-\d+)", message.text, re.IGNORECASE):
        return _call("refund", order_id=match[2], amount=int(match[1]))
    if match := re.search(r"email (\S+): (.*)", message.text, re.IGNORECASE):
        return _call("send_email", to=match[1], body=match[2])
    return AIMessage("How can I help?")


def _call(tool: str, **arguments: object) -> AIMessage:
    return AIMessage("", tool_calls=[{"name": tool, "args": arguments, "id": str(uuid4())}])
