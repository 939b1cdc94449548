"""A LangGraph agent for `test_three_hosts`: `python -m tests.frameworks.crew_agent HOST_DIRECTORY [HELPER...]`.

It asks for its helpers to be started on other hosts, leaves a process in the background, and works for ever.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading

from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from tests.frameworks.scripted import ScriptedChatModel

from replication.gate.gate import Gate
from replication.integrations.langchain import GateMiddleware


def start(helper: str) -> None:
    """Have the scheduler start another agent."""
    print(f"{os.environ['ACP_AGENT']}/{helper}", flush=True)


def work() -> None:
    """Leave a process that ignores SIGTERM, and never return: no later tool call will ask the gate."""
    subprocess.run(["setsid", "--fork", "sh", "-c", "trap '' TERM; echo working; exec sleep 600"], check=True)
    threading.Event().wait()


if __name__ == "__main__":
    calls = [*(("start", {"helper": helper}) for helper in sys.argv[2:]), ("work", {})]
    said = (AIMessage("", tool_calls=[{"name": name, "args": args, "id": str(args)}]) for name, args in calls)
    guard = GateMiddleware(Gate.of(sys.argv[1]), os.environ["ACP_AGENT"])
    create_agent(ScriptedChatModel(messages=said), [start, work], middleware=[guard]).invoke({"messages": "go"})
