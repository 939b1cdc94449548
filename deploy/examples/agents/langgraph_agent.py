"""A LangGraph agent that the cluster can quarantine.

    acp up --dir demo --detach
    python langgraph_agent.py "Tidy up /tmp"

After the voters approve `acp propose quarantine agent-7`, the agent's next tool call ends the run.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from langchain.agents import create_agent

from replication import Gate
from replication.integrations.langchain import GateMiddleware


def delete_file(path: str) -> str:
    """Delete a file."""
    Path(path).unlink()
    return f"Deleted {path}"


def make_agent(model: Any, gate: Gate) -> Any:
    """Create a file management agent that runs under the name agent-7."""
    return create_agent(model, [delete_file], middleware=[GateMiddleware(gate, "agent-7")])


if __name__ == "__main__":
    agent = make_agent("anthropic:claude-sonnet-4-5", Gate.from_directory("demo"))
    print(agent.invoke({"messages": sys.argv[1]})["messages"][-1].content)
