"""Protects a plain loop over Anthropic's Messages API."""

import asyncio
from uuid import uuid4

from anthropic import AsyncAnthropic

from agent_consensus import PermitClient, protect

AGENT = "mail"
permits = PermitClient()


async def abandon(conversation: str) -> str:
    for call in await permits.apending(AGENT, conversation):
        await permits.awithdraw(call)
    return "no permit: a new message interrupted this call. Check whether it ran."


async def run(tools: dict, history: list, conversation: str, wait: bool | float = True) -> str:
    """Continue `history` until the model answers. After a `PermitPendingError`, repeat this call to resume."""
    declarations = [{"name": tool.__name__, "description": tool.__doc__, "input_schema": tools[tool]} for tool in tools]
    request = {"model": "claude-sonnet-4-6", "max_tokens": 4096, "tools": declarations, "messages": history}
    protected = protect(permits, AGENT, messages=request, conversation=conversation, wait=wait, return_denials=True)
    functions = {tool.__name__: protected(tool) for tool in tools}
    async with AsyncAnthropic() as client:
        while True:
            turn = history[max((index for index, item in enumerate(history) if item["role"] != "user"), default=0) :]
            blocks = [block for message in turn for block in message["content"] if isinstance(block, dict)]
            answered = {block.get("tool_use_id") for block in blocks}
            for call in blocks:
                if call["type"] == "tool_use" and call["id"] not in answered:
                    output = await (abandon(conversation) if turn[2:] else functions[call["name"]](**call["input"]))
                    turn[1]["content"].append({"type": "tool_result", "tool_use_id": call["id"], "content": output})
            response = await client.messages.create(**request)
            if response.stop_reason not in ("end_turn", "tool_use"):  # An unfinished call must not run later.
                raise RuntimeError(f"The model stopped early: {response.stop_reason}")
            history.append({"role": "assistant", "content": [block.to_dict() for block in response.content]})
            if response.stop_reason == "end_turn":
                return "".join(block.text for block in response.content if block.type == "text")
            history.append({"role": "user", "content": []})


if __name__ == "__main__":
    from mail_tools import TASK, TOOLS

    print(asyncio.run(run(TOOLS, [{"role": "user", "content": TASK}], str(uuid4()))))
