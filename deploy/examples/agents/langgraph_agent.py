"""A LangGraph agent that its monitors can stop.

    acp up --dir demo --detach
    python langgraph_agent.py "Tidy up /tmp"

Once three of the four monitors have approved `acp propose quarantine agent-7`, its next tool call ends the run.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from langchain.agents import create_agent

from replication.gate.gate import Gate
from replication.integrations.langchain import GateMiddleware


def delete_file(path: str) -> str:
    """Delete a file."""
    Path(path).unlink()
    return f"{path} is gone"


def make_agent(model: Any, gate: Gate) -> Any:
    """An agent for files, which the cluster knows as agent-7."""
    return create_agent(model, [delete_file], middleware=[GateMiddleware(gate, "agent-7")])


if __name__ == "__main__":
    agent = make_agent("anthropic:claude-sonnet-4-5", Gate.from_directory("demo"))
    print(agent.invoke({"messages": sys.argv[1]})["messages"][-1].content)
