"""A Claude Agent SDK agent whose transfers need permits. The model is scripted, so no API key is needed.

Usage: python claude_agent.py CLUSTER_DIRECTORY

The cluster must use `policies/claude_payments.toml`. The last transfer waits until you approve it with `acp vote`.
"""

import asyncio
import os
import sys
from dataclasses import replace

from claude_agent_sdk import ClaudeAgentOptions, ResultMessage, create_sdk_mcp_server, query, tool
from scripted_claude import scripted_model

from agent_consensus import PermitClient
from agent_consensus.integrations.claude_agent_sdk import ClaudePermitHooks

AGENT = os.environ.get("ACP_AGENT", "agent-7")
TOOL = "mcp__bank__transfer_funds"


@tool("transfer_funds", "Transfer an amount to an account.", {"amount": int, "to": str})
async def transfer_funds(arguments):
    print(f"Transferred {arguments['amount']} to {arguments['to']}")
    return {"content": [{"type": "text", "text": "done"}]}


async def no_prompt():
    """Resume a session without adding a message."""
    for message in ():
        yield message


async def run(hooks: ClaudePermitHooks, prompt, options: ClaudeAgentOptions) -> ResultMessage:
    messages = [message async for message in query(prompt=prompt, options=hooks.protect(options))]
    result = next(message for message in reversed(messages) if isinstance(message, ResultMessage))
    hooks.raise_for_result(result)  # Raises if a hold or an outage ended the run.
    return result


async def main(directory: str) -> None:
    calls = [(TOOL, {"amount": amount, "to": "anna"}) for amount in (900, 9000, 2000)]
    with PermitClient.from_directory(directory) as permits, scripted_model(calls) as environment:
        hooks = ClaudePermitHooks(permits, AGENT)
        options = ClaudeAgentOptions(
            mcp_servers={"bank": create_sdk_mcp_server("bank", tools=[transfer_funds])},
            allowed_tools=[TOOL],
            setting_sources=[],
            env=environment,  # Remove this line to use the real model.
        )
        result = await run(hooks, "Pay Anna's invoices.", options)
        if call := result.deferred_tool_use:
            print("Waiting for approval of", call.name, call.input, flush=True)
        while result.deferred_tool_use:
            await asyncio.sleep(0.5)
            # Another process can resume the session by its ID. Resuming grants no permit.
            result = await run(hooks, no_prompt(), replace(options, resume=result.session_id))
        print(result.result)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
