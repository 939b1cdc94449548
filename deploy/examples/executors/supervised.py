#!/usr/bin/env python3
"""Confirm that an agent and its sub-agents, which ran under `acp supervise` on this host, have exited.

    acp service execute --node-dir fence-1 --command deploy/examples/executors/supervised.py --action terminate

The supervisor stops the processes. This script only looks for remaining supervisors, and for processes whose inherited
ACP_AGENT variable names one of the agents. To read their environments, the script must run as root, or as the agents'
user with that user's ID in AGENTS_UID. In acp-executor@.service, also set ProtectProc=default and PrivateUsers=no, and
for root CapabilityBoundingSet=CAP_SYS_PTRACE CAP_DAC_READ_SEARCH. A container needs the agents' process namespace.

The exit code is 0 if no process remains, and 75 if some processes are hidden from the script. It is 1 if a process
remains after SECONDS_FOR_PROCESSES (default 20), or after five sixths of the action's timeout if that is shorter.
"""

import json
import os
import re
import sys
import time
from itertools import pairwise
from pathlib import Path

TIMEOUT_SECONDS = float(os.environ.get("ACP_TIMEOUT_SECONDS", "60"))
SECONDS = min(TIMEOUT_SECONDS * 5 / 6, float(os.environ.get("SECONDS_FOR_PROCESSES", "20")))
AGENTS_UID = os.environ.get("AGENTS_UID")


def running_thread(process):
    """Return a directory that describes a process. Its own is blank once the main thread has exited."""
    if (process / "cmdline").read_bytes():
        return process
    return next((thread for thread in (process / "task").iterdir() if thread.name != process.name), process)


def stored_name(name):
    """Return an agent's name as the cluster stores it, with escapes for the characters outside ASCII."""
    return re.sub(r"[^\0-\x7f]", lambda text: "".join(f"%{byte:02X}" for byte in text[0].encode()), name)


def names(process):
    """Yield the names of the agents that a process may belong to. Raise PermissionError if the process is hidden."""
    argv = (process / "cmdline").read_text("utf-8", "replace").split("\0")
    supervisor_args = argv[: argv.index("--")] if "--" in argv else argv
    if any(Path(word).name in ("acp", "replication.cli") and verb == "supervise" for word, verb in pairwise(argv[:6])):
        options = [part for word in supervisor_args for part in word.split("=", 1)]
        agents = [value for option, value in pairwise(options) if option == "--agent"]
        if agents:
            yield agents[-1]
        else:  # The agent has the program's name. Without --, the program can be any argument.
            programs = argv[len(supervisor_args) + 1 :][:1] or argv[argv.index("supervise") + 1 :]
            yield from (Path(program).name for program in programs)
    if any(argv) and AGENTS_UID in (None, str(process.stat().st_uid)):  # Skip kernel threads and zombies.
        variables = (process / "environ").read_text(errors="replace").split("\0")
        yield from (variable.removeprefix("ACP_AGENT=") for variable in variables if variable.startswith("ACP_AGENT="))


def find_agent_processes(family):
    """Return the process IDs of an agent and its sub-agents, and whether any process is hidden."""
    pids = []
    is_hidden = not Path("/proc/1").exists()
    for process in Path("/proc").glob("[0-9]*"):
        try:
            agents = map(stored_name, names(running_thread(process)))
            if any(family in ("*", name) or name.startswith(f"{family}/") for name in agents):
                pids.append(process.name)
        except PermissionError:
            is_hidden = True
        except OSError:
            continue  # The process has exited.
    return pids, is_hidden


decision = json.load(sys.stdin)
target = decision["target"]
if decision["action"] != "terminate":
    sys.exit(f"this executor does not support the action {decision['action']}")
deadline = time.monotonic() + SECONDS
left, is_hidden = find_agent_processes(target)
pause = 0.05
while left:
    if time.monotonic() + pause > deadline:
        sys.exit(f"still running: process {', '.join(left)}")
    time.sleep(pause)
    pause = min(1, pause * 1.5)  # Hundreds of copies of this script can be reading all of /proc.
    left, is_hidden = find_agent_processes(target)
if is_hidden:
    print("no process of the agent was found, but some processes are hidden from this user; see supervised.py")
    sys.exit(75)
print("no supervised process is left on this host")
