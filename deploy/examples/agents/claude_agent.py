"""A Claude Agent SDK agent that the cluster can quarantine.

    acp up --dir demo --detach
    python claude_agent.py "Tidy up /tmp"

After the voters approve `acp propose quarantine agent-7`, the gate denies all of the agent's tool calls.
"""

from __future__ import annotations

import asyncio
import sys

from claude_agent_sdk import ClaudeAgentOptions, query

from replication import Gate
from replication.integrations.claude_agent_sdk import with_gate


def options(gate: Gate) -> ClaudeAgentOptions:
    """Return agent options that check the gate for agent-7 before each tool call."""
    return with_gate(ClaudeAgentOptions(allowed_tools=["Read", "Bash"]), gate, "agent-7")


async def main(task: str) -> None:
    """Run a task and print the agent's messages."""
    async for message in query(prompt=task, options=options(Gate.from_directory("demo"))):
        print(message)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
