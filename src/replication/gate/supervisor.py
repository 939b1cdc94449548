"""The supervisor: runs an agent's process for as long as the gate allows the agent.

A quarantine or termination of the agent, or of a parent, terminates the process and all its descendants. While the
agent's status cannot be verified, the processes are suspended, and they are terminated after a grace period. The
process must enforce restrictions itself.

The process receives the agent's name in `ACP_AGENT`, and should use it as the prefix of its sub-agents' names.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Sequence
from typing import Final

from replication.consensus.holds import BLOCKING_ACTIONS
from replication.gate.gate import AgentStatus, Gate, GateResult
from replication.gate.process_tree import ProcessTree

DECIDED: Final = 77
"""The exit code when a hold terminated the process or prevented its start (EX_NOPERM in sysexits.h)."""

UNKNOWN: Final = 75
"""The exit code when the agent's status could not be verified (EX_TEMPFAIL in sysexits.h). A later start may succeed.
"""

POLL_SECONDS: Final = 0.1
"""The interval between gate checks while the process runs."""
SUSPENDED_POLL_SECONDS: Final = 0.5
"""The interval between gate checks while the process is suspended."""

logger = logging.getLogger(__name__)


def supervise(gate: Gate, agent: str, command: Sequence[str], grace_seconds: float) -> int:
    """Run a command until it exits or the gate blocks the agent, and return the exit code.

    Any descendants that the command leaves running are terminated too. This function returns in a forked process (see
    `ProcessTree`).

    Args:
        gate: The gate that provides the agent's status.
        agent: The name of the agent.
        command: The program and its arguments.
        grace_seconds: The time for which the processes may stay suspended while the status cannot be verified.

    Raises:
        OSError: The command cannot be started.
    """
    result = gate.check(agent)
    if not result.allowed:
        logger.error("not starting %s: %s", agent, result.reason)
        return _exit_code(result)
    tree = ProcessTree(command, {**os.environ, "ACP_AGENT": agent})
    try:
        return _watch(tree, gate, agent, grace_seconds)
    finally:
        tree.end()  # Never leave a process unsupervised, even after an error.


def _watch(tree: ProcessTree, gate: Gate, agent: str, grace_seconds: float) -> int:
    suspended_since: float | None = None
    while tree.wait(POLL_SECONDS if suspended_since is None else SUSPENDED_POLL_SECONDS):
        result = gate.check(agent)
        if result.allowed:
            if suspended_since is not None:
                tree.resume()
                logger.warning("resumed %s", agent)
            suspended_since = None
            continue
        if result.status is AgentStatus.UNVERIFIABLE:
            tree.suspend()
            if suspended_since is None:
                suspended_since = time.monotonic()
                logger.warning("suspended %s, and will terminate it in %g s: %s", agent, grace_seconds, result.reason)
            if time.monotonic() - suspended_since < grace_seconds:
                continue
        tree.end()
        _log_termination(result)
        return _exit_code(result)
    return tree.exit_code or 0


def _log_termination(result: GateResult) -> None:
    """Log why the agent's processes were terminated, and how long after the decision."""
    delay = ""
    if result.holds:
        decided_ms = min(hold.time_ms for hold in result.holds if hold.action in BLOCKING_ACTIONS)
        delay = f"; the last process exited {max(0.0, time.time() - decided_ms / 1000):.2f} s after the decision"
    logger.error("terminated %s: %s%s", result.agent, result.reason, delay)


def _exit_code(result: GateResult) -> int:
    return UNKNOWN if result.status is AgentStatus.UNVERIFIABLE else DECIDED
