"""Send the tool calls of an imaginary Claude Code session to the real hook. No tool runs, and no API key is needed.

Usage: python hook_demo.py

Start `acp dev` in the same directory first. The last call waits until you allow it in the console.
"""

import json
import os
import subprocess
import sys
import time
import uuid
from pathlib import Path

SESSION = str(uuid.uuid4())
PROJECT = Path.cwd()


def run_hook(command: str, tool: str, arguments: dict[str, str]) -> str:
    """Run the hook as Claude Code does, and return "permitted" or the text that the model would read."""
    event = {"hook_event_name": "PreToolUse", "session_id": SESSION, "cwd": str(PROJECT)}
    event_json = json.dumps({**event, "tool_name": tool, "tool_input": arguments})
    environment = {**os.environ, "CLAUDE_PROJECT_DIR": str(PROJECT)}
    hook = subprocess.run(command, shell=True, input=event_json, env=environment, capture_output=True, text=True)  # noqa: S602
    return "permitted" if hook.returncode == 0 else hook.stderr.splitlines()[0]


def main() -> None:
    acp = [sys.executable, "-m", "replication.cli"]
    printed = subprocess.check_output([*acp, "sidecar", "hook", "claude-code"])  # noqa: S603
    command = json.loads(printed)["hooks"]["PreToolUse"][0]["hooks"][0]["command"]

    print("Read README.md:", run_hook(command, "Read", {"file_path": str(PROJECT / "README.md")}))
    print("Read admin.key:", run_hook(command, "Read", {"file_path": str(PROJECT / ".acp/clients/admin.key")}))
    result = run_hook(command, "Bash", {"command": "git push --force"})
    print("git push --force:", result, flush=True)
    while "waiting for human approval" in result:
        time.sleep(0.5)
        result = run_hook(command, "Bash", {"command": "git push --force"})
    print("git push --force:", result)


if __name__ == "__main__":
    main()
