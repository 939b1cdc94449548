"""Protects a plain loop over OpenAI's Responses API."""

import asyncio
import json
from uuid import uuid4

from openai import AsyncOpenAI

from agent_consensus import PermitClient, protect

AGENT = "mail"
permits = PermitClient()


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
                    output = await functions[call["name"]](**json.loads(call["arguments"]))
                    history.append({"type": "function_call_output", "call_id": call["call_id"], "output": output})
            response = await client.responses.create(**request)
            history += [item.to_dict() for item in response.output]
            if all(item.type != "function_call" for item in response.output):
                return response.output_text


if __name__ == "__main__":
    from mail_tools import TASK, TOOLS

    print(asyncio.run(run(TOOLS, [{"role": "user", "content": TASK}], str(uuid4()))))
