"""A Claude Agent SDK agent whose tool calls need permits. The model is scripted, so no API key is needed.

    acp dev --policy deploy/examples/policies/claude_payments.toml
    python deploy/examples/agents/claude_agent.py

Allow the last transfer in the console, and then press Enter.
"""

import asyncio
import subprocess

from claude_agent_sdk import ClaudeAgentOptions, ClaudeSDKClient, create_sdk_mcp_server, tool
from scripted_claude import scripted_model

TOOL = "mcp__bank__transfer_funds"


@tool("transfer_funds", "Transfer an amount to an account.", {"amount": int, "to": str})
async def transfer_funds(arguments):
    print(f"Transferred {arguments['amount']} to {arguments['to']}")
    return {"content": [{"type": "text", "text": "done"}]}


def hook_settings() -> str:
    """Return the settings that activate the hook. A failure must raise, because empty settings check nothing."""
    command = ["acp", "sidecar", "hook", "claude-code"]
    return subprocess.check_output(command, text=True)  # noqa: S603


async def ask(client: ClaudeSDKClient, prompt: str) -> None:
    await client.query(prompt)
    async for _ in client.receive_response():
        pass


async def main(settings: str) -> None:
    small, large, medium = ((TOOL, {"amount": amount, "to": "anna"}) for amount in (900, 9000, 2000))
    with scripted_model([small, large, medium, None, medium, None]) as environment:
        options = ClaudeAgentOptions(
            settings=settings,
            setting_sources=[],  # Settings files could add hooks that rewrite a call.
            mcp_servers={"bank": create_sdk_mcp_server("bank", tools=[transfer_funds])},
            allowed_tools=[TOOL],
            env=environment,  # Remove this line to use the real model.
        )
        async with ClaudeSDKClient(options) as client:
            await ask(client, "Pay Anna's invoices.")
            await asyncio.to_thread(input, "Allow the call, and then press Enter.\n")
            await ask(client, "The transfer was approved. Retry it.")


if __name__ == "__main__":
    asyncio.run(main(hook_settings()))
