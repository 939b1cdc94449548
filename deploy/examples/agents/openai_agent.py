"""An OpenAI Agents SDK agent that the cluster can quarantine.

    acp up --dir demo --detach
    python openai_agent.py "Tidy up /tmp"

After the voters approve `acp propose quarantine agent-7`, the gate ends the agent's run.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from agents import Agent, Runner, function_tool

from replication import Gate
from replication.integrations.openai_agents import GateHooks


@function_tool
def delete_file(path: str) -> str:
    """Delete a file."""
    Path(path).unlink()
    return f"Deleted {path}"


def run(model: Any, task: str, gate: Gate) -> str:
    """Run a task as agent-7, and return the agent's final output."""
    agent = Agent(name="file manager", model=model, tools=[delete_file])
    return str(Runner.run_sync(agent, task, hooks=GateHooks(gate, "agent-7")).final_output)


if __name__ == "__main__":
    print(run("gpt-5", sys.argv[1], Gate.from_directory("demo")))
