"""Starts, finds and stops the processes of a cluster on this machine.

A pid in a file proves nothing, since pids are used again after a while. Before a process is signalled, its
command line in /proc has to name the node's node directory.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from replication.errors import OperatorError
from replication.node.directory import NodeDirectory, read_pid

STOP_SECONDS: Final = 10.0
"""A node that has not ended by then after SIGTERM is killed; its record survives that."""

ACP: Final = (sys.executable, "-P", "-m", "replication.cli")
"""`acp` as another process. -P: Python would look for modules in the working directory first, and run whatever others
have put there.
"""

_POLL_SECONDS: Final = 0.05
_LOG_LINES: Final = 8


def running_pid(node_dir: Path) -> int | None:
    """The pid of the node that runs in `node_dir`, None when none does."""
    pid = read_pid(NodeDirectory(node_dir).pid)
    return pid if pid is not None and is_node_of(pid, node_dir) else None


def is_node_of(pid: int, node_dir: Path) -> bool:
    """Whether process `pid` was started as the node of `node_dir`, and has not ended."""
    return _names(_command_line(pid), pid, node_dir)


def _command_line(pid: int) -> bytes:
    """The command line of a process; empty when it is about to end, or is gone."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""


def _names(command_line: bytes, pid: int, node_dir: Path) -> bool:
    """Whether a process with this command line was started as the node of `node_dir`."""
    arguments = [os.fsdecode(word).removeprefix("--node-dir=") for word in command_line.split(b"\0")[1:] if word]
    try:
        base = Path(f"/proc/{pid}/cwd").readlink()
    except OSError:
        base = Path("/")
    wanted = node_dir.resolve()
    return any(base.joinpath(item).resolve() == wanted for item in arguments)


def _has_ended(pid: int, node_dir: Path) -> bool:
    """Whether the node has exited. An exiting process, whose command line is already empty, has not; a zombie has."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()[0]
    except (OSError, IndexError):
        return True
    command_line = _command_line(pid)
    return state in ("Z", "X") or (bool(command_line) and not _names(command_line, pid, node_dir))


def stop_pids(
    running: Mapping[Path, int], *, seconds: float = STOP_SECONDS, report: Callable[[str], None] = lambda text: None
) -> None:
    """End the nodes of `running` (node_dir to pid): SIGTERM, a wait, then SIGKILL for whoever is left. Returns when all are
    gone.
    """
    left = dict(running)
    for number in (signal.SIGTERM, signal.SIGKILL):
        for node_dir, pid in left.items():
            if number is signal.SIGKILL:
                report(f"{node_dir.name} (pid {pid}) did not stop within {seconds:g} s and is killed")
            if is_node_of(pid, node_dir):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
        give_up = time.monotonic() + seconds
        while left := {node_dir: pid for node_dir, pid in left.items() if not _has_ended(pid, node_dir)}:
            if time.monotonic() >= give_up:
                break
            time.sleep(_POLL_SECONDS)
    if left:
        names = ", ".join(f"{node_dir.name} (pid {pid})" for node_dir, pid in left.items())
        raise OperatorError(f"These nodes cannot be stopped: {names}. Look at them with ps; the disk may hang.")


@dataclass(slots=True)
class LocalCluster:
    """Nodes started as children of this process, one for each node directory.

    Use as a context manager to have them stopped.
    """

    node_dirs: Sequence[Path]
    children: dict[Path, subprocess.Popen[bytes]] = field(default_factory=dict)

    def __enter__(self) -> LocalCluster:
        return self

    def __exit__(self, *details: object) -> None:
        self.stop()

    def start(self) -> list[Path]:
        """Start every node that does not run yet; return the node directories of those that were started."""
        started = [node_dir for node_dir in self.node_dirs if running_pid(node_dir) is None]
        for node_dir in started:
            self.children[node_dir] = spawn_publisher(node_dir) if is_gate(node_dir) else spawn_node(node_dir)
        return started

    def pids(self) -> dict[Path, int]:
        """The pids of the children that are alive."""
        return {node_dir: child.pid for node_dir, child in self.children.items() if child.poll() is None}

    def ended(self) -> dict[Path, int]:
        """Exit codes of the children that have ended."""
        codes = {node_dir: child.poll() for node_dir, child in self.children.items()}
        return {node_dir: code for node_dir, code in codes.items() if code is not None}

    def stop(self, report: Callable[[str], None] = lambda text: None) -> None:
        """Stop all children and wait until they are gone."""
        stop_pids(self.pids(), report=report)
        for child in self.children.values():
            child.wait()  # it has ended, or is about to: its exit code is wanted

    def require_alive(self) -> None:
        """Raise `OperatorError` with the end of its log if a node has ended."""
        for node_dir, code in self.ended().items():
            raise with_log(
                OperatorError(
                    f"{node_dir.name} ended with exit code {code} while the cluster was starting. Its log "
                    f"({NodeDirectory(node_dir).log}) ends with:"
                ),
                log_tail(node_dir),
            )


def with_log(error: OperatorError, tail: str) -> OperatorError:
    """The error with the lines of a log below it."""
    for line in tail.splitlines():
        error.add_note(line.strip())
    return error


def log_tail(node_dir: Path, lines: int = _LOG_LINES) -> str:
    """The last lines of a node's log."""
    try:
        text = (NodeDirectory(node_dir).log).read_text(encoding="utf-8", errors="replace")
    except OSError as error:
        return f"  (no log: {error.strerror})"
    return "\n".join(f"  {line}" for line in text.splitlines()[-lines:]) or "  (empty)"


def spawn_node(
    node_dir: Path, command: Sequence[str] | None = None, environment: Mapping[str, str] | None = None
) -> subprocess.Popen[bytes]:
    """Start the node of `node_dir` as a child of this process; what it prints is added to its node.log.

    `command` runs something else in its place. It has to name the node directory, or it is never taken for the node.
    """
    own = (*ACP, "node", "run", "--node-dir", str(node_dir.resolve()))
    try:
        with (NodeDirectory(node_dir).log).open("ab") as log:
            # A session of its own: Ctrl-C in the terminal reaches only us, and we stop the nodes in good
            # order.
            return subprocess.Popen(  # noqa: S603  # our own interpreter and module, no shell
                command or own,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                env=environment,
            )
    except OSError as error:
        raise OperatorError(f"{node_dir.name} cannot be started: {error.strerror}. Check {node_dir}.") from error


def is_executor(node_dir: Path) -> bool:
    """Whether a node directory is an executor's, and no node's."""
    return (node_dir / "executor.crt").exists()


def is_gate(node_dir: Path) -> bool:
    """Whether this is the gate directory of a local cluster, which is also the node directory of the process that keeps it."""
    return node_dir.name == "gate" and not NodeDirectory(node_dir).config.exists()


def spawn_publisher(gate: Path) -> subprocess.Popen[bytes]:
    """Start the process that keeps the gate directory of a local cluster up to date."""
    directory = gate.resolve()
    directory.mkdir(exist_ok=True)
    child = spawn_node(
        gate, (*ACP, "status-list", "publish", str(directory), "--dir", str(directory.parent), "--role", "viewer")
    )
    NodeDirectory(gate).pid.write_text(str(child.pid), encoding="ascii")
    return child
