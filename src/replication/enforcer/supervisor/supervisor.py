"""The supervisor, which starts an agent's process and ends that process when the cluster stops the agent.

A quarantine or termination of the agent, or of a parent, terminates the process and all its descendants. While the
agent's status cannot be verified, the processes are suspended, and they are terminated after a grace period. The
supervisor does not see tool calls, so it does not enforce restrictions.

The thread that controls the processes never touches a file that the agent could make block. One background thread reads
the gate directory, and another writes the log. If the first stalls, the agent's status counts as unverifiable. If the
second stalls, log lines are lost.

The process receives the agent's name in `ACP_AGENT`, and should use it as the prefix of its sub-agents' names.
"""

from __future__ import annotations

import logging
import os
import queue
import re
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from agent_consensus.results import AgentStatus
from replication.consensus.holds import BLOCKING_ACTIONS
from replication.enforcer.errors import CgroupUnavailableError
from replication.enforcer.gate.gate import Gate, GateResult
from replication.enforcer.supervisor.cgroup import Cgroup
from replication.enforcer.supervisor.process_tree import ProcessTree, User

DECIDED: Final = 77
"""The exit code when a hold terminated the process or prevented its start (EX_NOPERM in sysexits.h)."""

UNKNOWN: Final = 75
"""The exit code when the agent's status could not be verified (EX_TEMPFAIL in sysexits.h). A later start may succeed.
"""

POLL_SECONDS: Final = 0.1
"""The interval between gate checks."""

STALL_SECONDS: Final = 3.0
"""The age at which the result of a gate check no longer lets the agent run."""

PROBE_SECONDS: Final = 0.5
"""The interval between checks that the suspended processes do not run."""

MAX_FAILED_PROBES: Final = 4
"""The number of those checks that may fail during one suspension. Processes can take a moment to stop."""

MAX_QUEUED_LOG_LINES: Final = 100
"""The number of log lines that are kept while standard error blocks."""

LOG_FLUSH_SECONDS: Final = 2.0
"""The time for which the supervisor waits for its last log lines to be written before it exits."""

_SESSION_VARIABLE: Final = re.compile(
    r"(?:SUDO|DOAS|PKEXEC|XDG_SESSION)_.*|SSH_(?:AGENT_PID|AUTH_SOCK|CLIENT|CONNECTION|TTY)|GPG_(?:AGENT_INFO|TTY)"
    r"|LISTEN_(?:FDS|FDNAMES|PID)|DBUS_SESSION_BUS_ADDRESS|KRB5CCNAME|MAIL|STY|TMUX|TMUX_PANE|XAUTHORITY|XDG_RUNTIME_DIR"
)
"""The variables that describe root's login or descriptors, which a program of another user does not get."""

logger = logging.getLogger(__name__)


def supervise(
    gate: Gate,
    agent: str,
    command: Sequence[str],
    grace_seconds: float,
    *,
    user: User | None = None,
    require_cgroup: bool = False,
) -> int:
    """Run a command until it exits or the gate blocks the agent.

    Any descendants that the command leaves running are terminated too. Once the command has started, this function ends
    the calling process instead of returning, because an ordinary exit would wait for blocked output.

    Args:
        gate: The gate that provides the agent's status.
        agent: The name of the agent.
        command: The program and its arguments.
        grace_seconds: The time for which the processes may stay suspended while the status cannot be verified.
        user: The user to run the command as. By default, the command runs as the supervisor's user.
        require_cgroup: Whether the lack of a cgroup is an error instead of a warning.

    Returns:
        The exit code, if the gate prevented the start of the command.

    Raises:
        CgroupUnavailableError: A cgroup is required and cannot be created.
        OSError: The command cannot be started.
    """
    checked_at = time.monotonic()
    result = gate.check(agent)
    if not result.allowed:
        logger.error("not starting %s: %s", agent, result.reason)
        return _exit_code(result)
    log = _BackgroundLog()
    cgroup = _create_cgroup(require_cgroup)
    if user is None:
        logger.warning("%s runs as the supervisor's user, so it can disable the supervisor. Use --user", agent)
    inherited = {name: value for name, value in os.environ.items() if not (user and _SESSION_VARIABLE.fullmatch(name))}
    environment = {**inherited, **(user.environment if user else {}), "ACP_AGENT": agent}
    tree = ProcessTree(cgroup)
    tree.start(command, environment, user)
    os._exit(_keep(tree, _GateReader(gate, result, checked_at), log, grace_seconds))


def _keep(tree: ProcessTree, reader: _GateReader, log: _BackgroundLog, grace_seconds: float) -> int:
    """Enforce the agent's status until no process of the tree is left, and return the exit code."""
    try:
        log.start()
        code = _watch(tree, reader, grace_seconds)
    except Exception:
        logger.exception("terminating %s because the supervisor failed", reader.result().agent)
        code = UNKNOWN
    finally:
        tree.end()
    log.drain()
    return code


def _create_cgroup(is_required: bool) -> Cgroup | None:
    try:
        return Cgroup()
    except CgroupUnavailableError as error:
        if is_required:
            raise
        logger.warning(
            "%s. Using signals instead: a suspended process can resume itself for a few seconds before it is killed, "
            "and a process that forks rapidly can delay its termination. Use --require-cgroup to make this an error",
            error,
        )
        return None


class _BackgroundLog(logging.Handler):
    """Replaces the root logger's handlers, and passes records to them on a background thread."""

    def __init__(self) -> None:
        super().__init__()
        self._records = queue.Queue[logging.LogRecord | None](MAX_QUEUED_LOG_LINES)
        self._handlers = logging.root.handlers
        self._is_drained = threading.Event()
        logging.root.handlers = [self]

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(queue.Full):
            self._records.put_nowait(record)

    def start(self) -> None:
        """Start writing. A process must not start a thread before it forks."""
        threading.Thread(target=self._write, name="log", daemon=True).start()

    def drain(self) -> None:
        """Wait until all records are written, for at most `LOG_FLUSH_SECONDS`."""
        with suppress(queue.Full):
            self._records.put_nowait(None)
        self._is_drained.wait(LOG_FLUSH_SECONDS)

    def _write(self) -> None:
        while record := self._records.get():
            for handler in self._handlers:
                handler.handle(record)
        self._is_drained.set()


class _GateReader:
    """Checks the gate on a background thread, until a hold blocks the agent."""

    def __init__(self, gate: Gate, result: GateResult, checked_at: float) -> None:
        self._gate = gate
        self._latest = result, checked_at
        threading.Thread(target=self._read, args=(result.agent,), name="gate", daemon=True).start()

    def result(self) -> GateResult:
        """Return the latest result without blocking. A result that allows the agent expires after `STALL_SECONDS`."""
        result, checked_at = self._latest
        if result.allowed and time.monotonic() - checked_at > STALL_SECONDS:
            reason = f"reading the gate directory has taken more than {STALL_SECONDS:g} s. Check its file system"
            return GateResult(result.agent, AgentStatus.UNVERIFIABLE, reason)
        return result

    def _read(self, agent: str) -> None:
        while True:
            checked_at = time.monotonic()
            result = self._gate.check(agent)
            self._latest = result, checked_at
            if not result.allowed and result.status is not AgentStatus.UNVERIFIABLE:
                return
            time.sleep(POLL_SECONDS)


def _watch(tree: ProcessTree, reader: _GateReader, grace_seconds: float) -> int:
    while tree.wait(POLL_SECONDS):
        result = reader.result()
        if result.status is AgentStatus.UNVERIFIABLE:
            result = _suspend(tree, reader, result, grace_seconds)
        if tree.exit_code is None and not result.allowed:
            tree.end()
            _log_termination(result)
            return _exit_code(result)
    return tree.exit_code or 0


def _suspend(tree: ProcessTree, reader: _GateReader, result: GateResult, grace_seconds: float) -> GateResult:
    """Suspend the processes while the agent's status is unverifiable, and return the last result.

    The processes are resumed if that result allows the agent. They stay suspended if a hold blocks the agent, the grace
    period ends, or they evade the suspension.
    """
    tree.suspend()
    logger.warning("suspended %s, and will terminate it in %g s: %s", result.agent, grace_seconds, result.reason)
    deadline = time.monotonic() + grace_seconds
    probed_at = time.monotonic()
    failed_probes = 0
    while result.status is AgentStatus.UNVERIFIABLE and time.monotonic() < deadline and tree.wait(POLL_SECONDS):
        if time.monotonic() - probed_at >= PROBE_SECONDS:
            failed_probes += not tree.is_still()
            probed_at = time.monotonic()
        if failed_probes > MAX_FAILED_PROBES:
            logger.error("%s keeps running although it is suspended", result.agent)
            break
        result = reader.result()
    if result.allowed:
        tree.resume()
        logger.warning("resumed %s", result.agent)
    return result


def _log_termination(result: GateResult) -> None:
    """Log why the agent's processes were terminated, and how long after the decision."""
    delay = ""
    if decided_ms := min((hold.time_ms for hold in result.holds if hold.action in BLOCKING_ACTIONS), default=0):
        delay = f"; the last process exited {max(0.0, time.time() - decided_ms / 1000):.2f} s after the decision"
    logger.error("terminated %s: %s%s", result.agent, result.reason, delay)


def _exit_code(result: GateResult) -> int:
    return UNKNOWN if result.status is AgentStatus.UNVERIFIABLE else DECIDED
