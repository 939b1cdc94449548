"""Load a node's settings and policy as its unit would, without starting or disturbing the node.

Usage, as root: load_policy.py UNIT FILE, where FILE is the node's config.toml or, before it has joined, its settings.

install.sh copies this program into each release, and runs it before that release becomes the current one. `acp join`
runs it before it uses a token. A policy can contain the operator's Python code, which must never run as root or with
root's terminal, and which may read variables or credentials when it is imported. This program therefore starts itself
again in a temporary copy of the node's unit.

Unlike `acp policy test`, it accepts a manual policy and runs no [[test]], because neither keeps a node from starting.
"""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from replication.errors import ReplicationError
from replication.node.setup.active_policy import ActivePolicy
from replication.node.setup.config import NodeConfig, read_config, read_settings

UNIT_DIR: Final = Path("/run/systemd/system")

OVERRIDES: Final = """
[Service]
Type=oneshot
Restart=no
RemainAfterExit=no
TimeoutStartSec=300
WatchdogSec=0
SuccessExitStatus=
ExecCondition=
ExecStartPre=
ExecStart=
ExecStart={command}
ExecStartPost=
ExecStop=
ExecStopPost=
PIDFile=
RuntimeDirectoryPreserve=yes
StandardOutput=append:{log}
StandardError=inherit
"""
"""What differs from the node's unit. The copy runs none of its commands, and removes none of its files."""


async def load(file: Path) -> None:
    """Load the policy that a config.toml or a settings file selects, and raise the error that would stop the node."""
    config = read_config(file) if file.name == "config.toml" else NodeConfig("node", "node:1", **read_settings(file))
    policy = ActivePolicy(config, file.parent)
    try:
        await policy.start()
    finally:
        await policy.end()


def copy_of(unit_text: str, command: str, log: Path) -> str:
    """Return a unit that runs a command in the environment of another unit, given the output of `systemctl cat`.

    Only the [Service] sections are copied, because the others could stop the node or page an operator.
    """
    sections = re.split(r"^(?=[ \t]*\[\w+\]\s*$)", unit_text, flags=re.M)
    kept = [section for section in sections if section.lstrip().startswith("[Service]")]
    return "".join(kept) + OVERRIDES.format(command=command, log=log)


def load_in_unit(unit: str, file: str) -> int:
    """Call `load` in a copy of a unit, print its output if it fails, and return the exit code."""
    # The copy has the same instance name, so that %i keeps its meaning.
    copy = UNIT_DIR / unit.replace("acp-node@", "acp-load-policy@")
    unit_text = subprocess.check_output(["systemctl", "cat", unit], text=True)
    os.umask(0o077)  # The unit and the output can contain secrets.
    with tempfile.NamedTemporaryFile(dir="/run", prefix="acp-load-policy.") as log:
        copy.write_text(copy_of(unit_text, f"{sys.executable} -P {__file__} {file}", Path(log.name)))
        try:
            subprocess.run(["systemctl", "daemon-reload"], check=True)
            result = subprocess.run(["systemctl", "start", copy.name], capture_output=True, check=False)
        finally:
            for action in ("stop", "reset-failed"):
                subprocess.run(["systemctl", action, copy.name], capture_output=True, check=False)
            copy.unlink()
        if result.returncode:
            # The node's user has written the output, and must not send control sequences to root's terminal.
            output = (log.read() or result.stderr).decode(errors="replace")[-10_000:]
            sys.stderr.write("".join(char for char in output if char.isprintable() or char == "\n"))
    return result.returncode


def main() -> None:
    """Run as root with a unit and a file, or inside the copy of that unit with only the file."""
    if len(sys.argv) == 3:
        sys.exit(load_in_unit(sys.argv[1], sys.argv[2]))
    try:
        asyncio.run(load(Path(sys.argv[1])))
    except ReplicationError as error:
        sys.exit(f"error: {error} [{error.reason}]")


if __name__ == "__main__":
    main()
