#!/usr/bin/env python3
"""Confirm that an agent and its sub-agents, which ran under `acp supervise` on this host, have exited.

    acp service execute --node-dir fence-1 --command deploy/examples/executors/supervised.py --action terminate

The supervisor stops the processes. This script only looks for remaining supervisors, and for processes whose inherited
ACP_AGENT variable names one of the agents. To read their environments, the script must run as root, or as the agents'
user with that user's ID in AGENTS_UID. A systemd unit needs ProtectProc=default.

The exit code is 0 if no process remains, 1 if a process remains after SECONDS_FOR_PROCESSES (default 20), and 75 if
some processes are hidden from the script.
"""

import json
import os
import sys
import time
from itertools import pairwise
from pathlib import Path

SECONDS = float(os.environ.get("SECONDS_FOR_PROCESSES", "20"))
AGENTS_UID = os.environ.get("AGENTS_UID")


def names(process):
    """Yield the names of the agents that a process may belong to. Raise PermissionError if the process is hidden."""
    argv = (process / "cmdline").read_text(errors="replace").split("\0")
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
            if any(family in ("*", name) or name.startswith(f"{family}/") for name in names(process)):
                pids.append(process.name)
        except PermissionError:
            is_hidden = True
        except OSError:
            continue  # The process has exited.
    return pids, is_hidden


target = json.load(sys.stdin)["target"]
deadline = time.monotonic() + SECONDS
left, is_hidden = find_agent_processes(target)
while left:
    if time.monotonic() > deadline:
        sys.exit(f"still running: process {', '.join(left)}")
    time.sleep(0.05)
    left, is_hidden = find_agent_processes(target)
if is_hidden:
    print("no process of the agent was found, but some processes are hidden from this user; see supervised.py")
    sys.exit(75)
print("no supervised process is left on this host")
