"""Runs an agent's program as long as the cluster lets the agent run.

A decision against it, or against a name above it, ends the program with all that it has started. While the gate cannot
tell what is decided, everything is suspended; if that lasts, it ends too. A restriction is for the program to apply.

The program finds its agent's name in `ACP_AGENT`, and names the agents that it starts after it.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Sequence
from typing import Final

from replication.consensus.holds import BLOCKING_ACTIONS
from replication.gate.gate import Gate, GateState, GateStatus
from replication.gate.process_tree import ProcessTree

DECIDED: Final = 77
"""Exit code when a decision has ended the program, or kept it from starting: EX_NOPERM of sysexits.h."""

UNKNOWN: Final = 75
"""Exit code when nobody knew what is decided: EX_TEMPFAIL. Starting it again later may work."""

LOOK_SECONDS: Final = 0.1
SUSPENDED_SECONDS: Final = 0.5
"""Between two looks at the gate, while the program runs and while it stands still."""

logger = logging.getLogger(__name__)


def guard(gate: Gate, agent: str, command: Sequence[str], grace_seconds: float) -> int:
    """Run a program until it ends or has to end; the exit code. `grace_seconds` is how long it may stand still.

    What it has left running ends with it. Returns in a fork (`ProcessTree`). Raises OSError if it cannot be started.
    """
    answer = gate.check(agent)
    if not answer.is_open:
        logger.error("%s is not started: %s", agent, answer.why)
        return _code(answer)
    tree = ProcessTree(command, {**os.environ, "ACP_AGENT": agent})
    try:
        return _watch(tree, gate, agent, grace_seconds)
    finally:
        tree.end()  # nothing runs without a guard, whatever went wrong


def _watch(tree: ProcessTree, gate: Gate, agent: str, grace_seconds: float) -> int:
    doubtful_since: float | None = None
    while tree.wait(LOOK_SECONDS if doubtful_since is None else SUSPENDED_SECONDS):
        answer = gate.check(agent)
        if answer.is_open:
            if doubtful_since is not None:
                tree.resume()
                logger.warning("%s goes on", agent)
            doubtful_since = None
            continue
        if answer.state is GateState.UNVERIFIABLE:
            tree.suspend()
            if doubtful_since is None:
                doubtful_since = time.monotonic()
                logger.warning("%s stands still, and ends in %g s: %s", agent, grace_seconds, answer.why)
            if time.monotonic() - doubtful_since < grace_seconds:
                continue
        tree.end()
        _say_ended(answer)
        return _code(answer)
    return tree.exit_code or 0


def _say_ended(answer: GateStatus) -> None:
    """Say why, and how long it took since the decision, by the clocks of the cluster and this host."""
    since = ""
    if answer.holds:
        decided_ms = min(hold.time_ms for hold in answer.holds if hold.action in BLOCKING_ACTIONS)
        since = f"; the last process was gone {max(0.0, time.time() - decided_ms / 1000):.2f} s after the decision"
    logger.error("%s was ended: %s%s", answer.target, answer.why, since)


def _code(answer: GateStatus) -> int:
    return UNKNOWN if answer.state is GateState.UNVERIFIABLE else DECIDED
