"""Starts, finds and stops the processes of a cluster on this host, for `acp up`, `acp dev` and `acp down`.

Each process has a directory with its PID file and its log. For a node, that is the node directory. The cluster's
sidecar uses the directory `gate` in the same way, so the functions that take a `node_dir` also find and stop it.

The kernel reuses PIDs, so a PID file alone does not identify a node. A process is signaled only if its command line in
/proc contains the node directory.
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

from agent_consensus._discovery import SOCKET_FILE
from replication._util.addresses import UNIX
from replication._util.files import write_file
from replication._util.host.linux import PR_SET_PDEATHSIG
from replication._util.host.proc import read_proc, stat_fields
from replication._util.paths import claim_directory, open_file, read_bytes, remove_file
from replication.errors import OperatorError
from replication.node.setup.directory import NodeDirectory, read_pid

STOP_TIMEOUT_SECONDS: Final = 10.0
"""How long a node has to exit after SIGTERM before it is killed. The database survives a kill."""

ACP: Final = (sys.executable, "-P", "-m", "replication.cli")
"""The command that runs `acp` in a subprocess.

Without -P, Python would search the working directory first and could import modules that another user put there.
"""

_POLL_SECONDS: Final = 0.05
_LOG_LINES: Final = 8


def running_pid(node_dir: Path) -> int | None:
    """Return the PID of the node that is running in `node_dir`, or None if no node is running."""
    pid = read_pid(NodeDirectory(node_dir).pid)
    return pid if pid is not None and is_node_of(pid, node_dir) else None


def remove_stale_pid_file(node_dir: Path) -> None:
    """Remove a PID file whose process has exited. Neither the sidecar nor a killed node removes its own."""
    if running_pid(node_dir) is None:
        with contextlib.suppress(OSError):
            remove_file(NodeDirectory(node_dir).pid)


def is_node_of(pid: int, node_dir: Path) -> bool:
    """Return whether a PID belongs to a live process that was started as the node of `node_dir`."""
    return _has_node_dir_argument(read_proc(pid, "cmdline"), pid, node_dir)


def _has_node_dir_argument(command_line: bytes, pid: int, node_dir: Path) -> bool:
    """Return whether any argument of a process's command line resolves to `node_dir`."""
    arguments = [os.fsdecode(word).removeprefix("--node-dir=") for word in command_line.split(b"\0")[1:] if word]
    try:
        base = Path(f"/proc/{pid}/cwd").readlink()
    except OSError:
        base = Path("/")
    resolved = node_dir.resolve()
    return any(base.joinpath(item).resolve() == resolved for item in arguments)


def _has_ended(pid: int, node_dir: Path) -> bool:
    """Return whether a node process has exited.

    A zombie counts as exited. A process that is still exiting does not, although its command line is already empty.
    """
    if stat_fields(pid, 1) in ([], [b"Z"], [b"X"]):
        return True
    command_line = read_proc(pid, "cmdline")
    return bool(command_line) and not _has_node_dir_argument(command_line, pid, node_dir)


def stop_pids(
    running: Mapping[Path, int],
    *,
    seconds: float = STOP_TIMEOUT_SECONDS,
    report: Callable[[str], None] = lambda text: None,
) -> None:
    """Stop node processes with SIGTERM, then with SIGKILL after a timeout, and wait until they have exited.

    Args:
        running: The PID of each node, by node directory.
        seconds: How long to wait after each signal.
        report: A function that receives a message for each process that must be killed.

    Raises:
        OperatorError: A process is still running after SIGKILL.
    """
    remaining = dict(running)
    for signal_number in (signal.SIGTERM, signal.SIGKILL):
        for node_dir, pid in remaining.items():
            if signal_number is signal.SIGKILL:
                report(f"{node_dir.name} (pid {pid}) did not stop within {seconds:g} s; sending SIGKILL")
            if is_node_of(pid, node_dir):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal_number)
        deadline = time.monotonic() + seconds
        while remaining := {node_dir: pid for node_dir, pid in remaining.items() if not _has_ended(pid, node_dir)}:
            if time.monotonic() >= deadline:
                break
            time.sleep(_POLL_SECONDS)
    for node_dir in running.keys() - remaining.keys():
        remove_stale_pid_file(node_dir)
    if remaining:
        names = ", ".join(f"{node_dir.name} (pid {pid})" for node_dir, pid in remaining.items())
        raise OperatorError(f"Cannot stop these nodes: {names}. Inspect them with ps. They may be blocked on disk I/O.")


@dataclass(slots=True)
class LocalCluster(contextlib.AbstractContextManager["LocalCluster"]):
    """A group of nodes that run as child processes, one per node directory.

    When used as a context manager, it stops the nodes on exit.

    Attributes:
        node_dirs: The directories of the nodes and of the sidecar.
        children: The processes that `start` has started.
        is_attached: Whether the kernel kills the processes when the thread that started them ends.
        sidecar_options: Additional options for `acp sidecar`.
    """

    node_dirs: Sequence[Path]
    children: dict[Path, subprocess.Popen[bytes]] = field(default_factory=dict)
    is_attached: bool = False
    sidecar_options: Sequence[str] = ()

    def __exit__(self, *details: object) -> None:
        self.stop()

    def start(self, only: Sequence[Path] | None = None) -> list[Path]:
        """Start every node that is not already running, or `only` some, and return the directories of those started."""
        started = [node_dir for node_dir in (self.node_dirs if only is None else only) if running_pid(node_dir) is None]
        for node_dir in started:
            if is_gate(node_dir):
                self.children[node_dir] = spawn_sidecar(node_dir, self.sidecar_options, is_attached=self.is_attached)
            else:
                self.children[node_dir] = spawn_node(node_dir, is_attached=self.is_attached)
        return started

    def is_early(self) -> bool:
        """Return whether `start` has started every node, and none of them listens on its local socket yet."""
        from replication._util.listener import is_listening  # The commands that only find a node need no listener.

        sockets = [NodeDirectory(node_dir.resolve()).socket for node_dir in self.node_dirs if not is_gate(node_dir)]
        has_started_all = bool(sockets) and self.children.keys() >= set(self.node_dirs)
        return has_started_all and not any(is_listening(f"{UNIX}{socket}") for socket in sockets)

    def pids(self) -> dict[Path, int]:
        """Return the PIDs of the running child processes, by node directory."""
        return {node_dir: child.pid for node_dir, child in self.children.items() if child.poll() is None}

    def ended(self) -> dict[Path, int]:
        """Return the exit codes of the child processes that have exited, by node directory."""
        codes = {node_dir: child.poll() for node_dir, child in self.children.items()}
        return {node_dir: code for node_dir, code in codes.items() if code is not None}

    def stop(self, report: Callable[[str], None] = lambda text: None) -> None:
        """Stop all child processes and wait until they have exited."""
        stop_pids(self.pids(), report=report)
        for node_dir, child in self.children.items():
            child.wait()  # Reap the child so that its exit code is available.
            remove_stale_pid_file(node_dir)

    def require_alive(self) -> None:
        """Raise `OperatorError`, with the last lines of the node's log, if any node has exited."""
        for node_dir, code in self.ended().items():
            raise with_log(
                OperatorError(
                    f"{node_dir.name} exited with code {code} while the cluster was starting. Last lines of "
                    f"{NodeDirectory(node_dir).log}:"
                ),
                log_tail(node_dir),
            )


def with_log(error: OperatorError, tail: str) -> OperatorError:
    """Attach log lines to an error as exception notes, and return the error."""
    for line in tail.splitlines():
        error.add_note(line.strip())
    return error


def log_tail(node_dir: Path, lines: int = _LOG_LINES) -> str:
    """Return the last lines of a node's log file, indented for display."""
    try:
        text = read_bytes(NodeDirectory(node_dir).log).decode(errors="replace")
    except OSError as error:
        return f"  (no log: {error.strerror})"
    return "\n".join(f"  {line}" for line in text.splitlines()[-lines:]) or "  (empty)"


def spawn_node(
    node_dir: Path,
    command: Sequence[str] | None = None,
    environment: Mapping[str, str] | None = None,
    *,
    is_attached: bool = False,
) -> subprocess.Popen[bytes]:
    """Start a node as a child process, and append its output to node.log in the node directory.

    Args:
        node_dir: The node directory.
        command: A command to run instead of `acp node run`. It must have the node directory as an argument, or the
            process is not recognized as the node.
        environment: The environment of the process. By default, it is inherited.
        is_attached: Whether the kernel kills the process when the calling thread ends, even by SIGKILL.
    """
    default_command = (*ACP, "node", "run", "--node-dir", str(node_dir.resolve()))
    try:
        with open_file(NodeDirectory(node_dir).log, "ab") as log:
            # In a new session the node does not receive Ctrl-C from the terminal, so this process can shut it down in
            # order.
            return subprocess.Popen(  # noqa: S603  # Runs this interpreter without a shell.
                command or default_command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                env=environment,
                preexec_fn=_attach_to_this_process() if is_attached else None,
            )
    except OSError as error:
        raise OperatorError(
            f"Cannot start {node_dir.name}: {error.strerror}. Check that {node_dir} exists and is writable."
        ) from error


def _attach_to_this_process() -> Callable[[], None]:
    """Return the function with which a forked child asks the kernel to kill it when this process ends."""
    import ctypes

    prctl = ctypes.CDLL(None).prctl
    parent = os.getpid()

    def attach() -> None:
        prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != parent:  # The parent ended before the request.
            os._exit(1)

    return attach


def is_executor(node_dir: Path) -> bool:
    """Return whether a directory belongs to an executor rather than a node."""
    return (node_dir / "executor.crt").exists()


def is_gate(node_dir: Path) -> bool:
    """Return whether a directory is the gate directory of a local cluster.

    The gate directory also holds the PID file and the log of the sidecar that writes the status list.
    """
    return node_dir.name == "gate" and not NodeDirectory(node_dir).config.exists()


def sidecar_address(directory: Path) -> str:
    """Return the address at which agents reach the sidecar of the local cluster in `directory`."""
    return f"{UNIX}{directory.resolve() / SOCKET_FILE}"


def spawn_sidecar(gate: Path, options: Sequence[str] = (), *, is_attached: bool = False) -> subprocess.Popen[bytes]:
    """Start the sidecar of a local cluster, which serves agents and keeps the status list in `gate` up to date."""
    claim_directory(gate)
    directory = gate.resolve()
    listener = f"--agent=*={sidecar_address(directory.parent)}"
    command = (*ACP, "sidecar", "--dir", str(directory.parent), "--gate-dir", str(directory), listener, *options)
    child = spawn_node(gate, command, is_attached=is_attached)
    write_file(NodeDirectory(gate).pid, str(child.pid).encode())
    return child
