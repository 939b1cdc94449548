"""A Claude agent that its monitors can stop.

    acp up --dir demo --detach
    python claude_agent.py "Tidy up /tmp"

Once three of the four monitors have approved `acp propose quarantine agent-7`, each of its tool calls is denied.
"""

from __future__ import annotations

import asyncio
import sys

from claude_agent_sdk import ClaudeAgentOptions, query

from replication.gate.gate import Gate
from replication.integrations.claude_agent_sdk import with_gate


def options(gate: Gate) -> ClaudeAgentOptions:
    """What the agent may do that the cluster knows as agent-7."""
    return with_gate(ClaudeAgentOptions(allowed_tools=["Read", "Bash"]), gate, "agent-7")


async def main(task: str) -> None:
    """Do a task, and print what the agent says."""
    async for message in query(prompt=task, options=options(Gate.from_directory("demo"))):
        print(message)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
