"""The commands with which `make run` ends."""

from __future__ import annotations

import os
import subprocess
import tempfile
from pathlib import Path


def follow_next_steps(output: str, directory: Path) -> None:
    """Paste the commands at the end of the demo's output into a shell in which no environment is activated."""
    _, *commands = output[output.index("Next, ") :].splitlines()
    cleanup = f"""trap '[ -z "$ACP_DIR" ] || {commands[-2]}' EXIT"""
    script = "\n".join([cleanup, *(f"{command} || exit" for command in commands)])
    with tempfile.TemporaryDirectory() as scratch:
        result = subprocess.run(
            ["bash", "-c", script],
            cwd=directory,
            env={"PATH": os.defpath, "HOME": scratch, "TMPDIR": scratch},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            check=False,
        )
    assert result.returncode == 0, result.stdout
    assert "prop-0001 is decided: approved" in result.stdout
    assert "PASSED" in result.stdout
