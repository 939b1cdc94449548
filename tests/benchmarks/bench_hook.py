"""Measures a hook call, including its process start, relative to a cold `acp gate`. The target is at most 0.1.

Usage: `python -m tests.benchmarks.bench_hook [ROUNDS]`

The two commands alternate. The hook is the installed shell command, and it gets a permit for a `Read` from four voters
with the shipped policy for coding agents.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.support.enforcer.permits import running_sidecar
from tests.support.real_cluster import provisioned_cluster

from replication.enforcer.hooks.hook_config import hook_command
from replication.policy.settings import PolicyKind, PolicySettings

POLICY = Path(__file__).resolve().parents[2] / "src/replication/policies/coding-agents.toml"
WARM_UP_ROUNDS = 3


def milliseconds(command: list[str], project: Path, stdin: str = "") -> float:
    """Run a command that must succeed, and return its duration."""
    environment = {**os.environ, "CLAUDE_PROJECT_DIR": str(project)}
    started = time.perf_counter()
    subprocess.run(command, input=stdin.encode(), env=environment, capture_output=True, check=True)
    return (time.perf_counter() - started) * 1000


def measure(project: Path, rounds: int) -> list[tuple[float, float]]:
    """Return the durations of the hook and of `acp gate` in each round."""
    event = {"hook_event_name": "PreToolUse", "session_id": "s", "cwd": str(project), "tool_name": "Read"}
    with provisioned_cluster(project / "c", policy=PolicySettings(PolicyKind.FILE, str(POLICY))) as cluster:
        cluster.start_gate()
        with running_sidecar(cluster, "--agent", "claude-code", address=f"unix:{project}/s") as sidecar:
            hook = ["/bin/sh", "-c", hook_command("claude-code", sidecar.address, None)]
            gate = [str(Path(sys.executable).with_name("acp")), "gate", "claude-code", "--dir", str(cluster.directory)]
            events = ({**event, "tool_input": {"file_path": f"{number}.py"}} for number in range(rounds))
            return [(milliseconds(hook, project, json.dumps(call)), milliseconds(gate, project)) for call in events]


def main(rounds: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        durations = measure(Path(directory).resolve(), WARM_UP_ROUNDS + rounds)[WARM_UP_ROUNDS:]
    hook, gate = map(statistics.median, zip(*durations, strict=True))
    print(f"hook call p50 {hook:.1f} ms, cold acp gate p50 {gate:.0f} ms, ratio {hook / gate:.3f} (target: 0.1)")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 30)
