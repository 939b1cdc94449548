#!/usr/bin/env python3
"""Confirms that an agent which ran under `acp service supervise` on this host has ended, with all agents below it.

    acp service execute --node-dir fence-1 --command deploy/examples/executors/supervised.py --action terminate

The guards do the work. This looks for what is left: guards of the family, and processes with one of its names in
ACP_AGENT, which all inherit that a guard has started. To read their environments it has to run as root, or as the
agents' user with the id of that user in AGENTS_UID; in a systemd unit, with ProtectProc=default.

Exit code 0: nothing is left; 1: something is, after SECONDS_FOR_PROCESSES (20); 75: some processes are hidden from it.
"""

import json
import os
import sys
import time
from pathlib import Path

SECONDS = float(os.environ.get("SECONDS_FOR_PROCESSES", "20"))
AGENTS_UID = os.environ.get("AGENTS_UID")


def names(process):
    """The names of agents that a process may belong to. Raises PermissionError if that is hidden."""
    words = (process / "cmdline").read_text(errors="replace").split("\0")
    own = words[: words.index("--")] if "--" in words else words
    if "supervise" in own[1:5]:
        yield from own[own.index("supervise") + 1 :]
    if any(words) and AGENTS_UID in (None, str(process.stat().st_uid)):  # kernel threads and zombies have no words
        variables = (process / "environ").read_text(errors="replace").split("\0")
        yield from (each.removeprefix("ACP_AGENT=") for each in variables if each.startswith("ACP_AGENT="))


def look(family):
    """The ids of the family's processes, and whether others are hidden."""
    found = []
    is_hidden = not Path("/proc/1").exists()
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if any(family in ("*", name) or name.startswith(f"{family}/") for name in names(process)):
                found.append(process.name)
        except PermissionError:
            is_hidden = True
        except OSError:
            continue  # it has ended meanwhile
    return found, is_hidden


target = json.load(sys.stdin)["target"]
give_up = time.monotonic() + SECONDS
left, is_hidden = look(target)
while left:
    if time.monotonic() > give_up:
        sys.exit(f"not ended: process {', '.join(left)}")
    time.sleep(0.05)
    left, is_hidden = look(target)
if is_hidden:
    print("none of its processes was found, but some are hidden from this user: see the top of supervised.py")
    sys.exit(75)
print("no guarded process is left on this host")
