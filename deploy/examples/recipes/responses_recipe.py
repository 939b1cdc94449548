"""Protects a plain loop over OpenAI's Responses API."""

import asyncio
import json
from uuid import uuid4

from openai import AsyncOpenAI

from agent_consensus import PermitClient, protect

AGENT = "mail"
permits = PermitClient()


async def abandon(conversation: str) -> str:
    for call in await permits.apending(AGENT, conversation):
        await permits.awithdraw(call)
    return "no permit: a new message interrupted this call. Check whether it ran."


async def run(tools: dict, history: list, conversation: str, wait: bool | float = True) -> str:
    """Continue `history` until the model answers. After a `PermitPendingError`, repeat this call to resume."""
    declarations = [
        {"type": "function", "name": tool.__name__, "description": tool.__doc__, "parameters": schema}
        for tool, schema in tools.items()
    ]
    request = {"model": "gpt-5", "tools": declarations, "input": history}
    protected = protect(permits, AGENT, messages=request, conversation=conversation, wait=wait, return_denials=True)
    functions = {tool.__name__: protected(tool) for tool in tools}
    async with AsyncOpenAI() as client:
        while True:
            answered = {item["call_id"] for item in history if item.get("type") == "function_call_output"}
            for call in list(history):
                if call.get("type") == "function_call" and call["call_id"] not in answered:
                    if history[-1].get("role") == "user":
                        output = await abandon(conversation)
                    else:
                        output = await functions[call["name"]](**json.loads(call["arguments"]))
                    end = max(index for index, item in enumerate(history, 1) if "call_id" in item)
                    history.insert(end, {"type": "function_call_output", "call_id": call["call_id"], "output": output})
            response = await client.responses.create(**request)
            history += [item.to_dict() for item in response.output]
            if all(item.type != "function_call" for item in response.output):
                return response.output_text


if __name__ == "__main__":
    from mail_tools import TASK, TOOLS

    print(asyncio.run(run(TOOLS, [{"role": "user", "content": TASK}], str(uuid4()))))
