"""An agent of OpenAI Agents that its monitors can stop.

    acp up --dir demo --detach
    python openai_agent.py "Tidy up /tmp"

Once three of the four monitors have approved `acp propose quarantine agent-7`, the run ends.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from agents import Agent, Runner, function_tool

from replication.gate.gate import Gate
from replication.integrations.openai_agents import GateHooks


@function_tool
def delete_file(path: str) -> str:
    """Delete a file."""
    Path(path).unlink()
    return f"{path} is gone"


def run(model: Any, task: str, gate: Gate) -> str:
    """Have agent-7, as the cluster knows it, do a task."""
    agent = Agent(name="file keeper", model=model, tools=[delete_file])
    return str(Runner.run_sync(agent, task, hooks=GateHooks(gate, "agent-7")).final_output)


if __name__ == "__main__":
    print(run("gpt-5", sys.argv[1], Gate.from_directory("demo")))
