"""A LangGraph agent for `test_three_hosts`: `python -m tests.frameworks.crew_agent SIDECAR_ADDRESS [HELPER...]`.

The agent requests sub-agents on other hosts, starts a background process, and then blocks forever.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading

from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from tests.frameworks.scripted import ScriptedChatModel

from agent_consensus import Gate
from agent_consensus.integrations.langchain import PermitMiddleware


def start(helper: str) -> None:
    """Request a sub-agent by printing its name for the scheduler."""
    print(f"{os.environ['ACP_AGENT']}/{helper}", flush=True)


def work() -> None:
    """Start a process that ignores SIGTERM, and block forever so that no later tool call checks the gate."""
    subprocess.run(["setsid", "--fork", "sh", "-c", "trap '' TERM; echo working; exec sleep 600"], check=True)
    threading.Event().wait()


if __name__ == "__main__":
    calls = [*(("start", {"helper": helper}) for helper in sys.argv[2:]), ("work", {})]
    responses = (AIMessage("", tool_calls=[{"name": name, "args": args, "id": str(args)}]) for name, args in calls)
    middleware = PermitMiddleware(Gate(sys.argv[1]), os.environ["ACP_AGENT"])
    create_agent(ScriptedChatModel(messages=responses), [start, work], middleware=[middleware]).invoke(
        {"messages": "go"}
    )
