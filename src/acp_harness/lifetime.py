"""Ties the life of each child process to its parent, so that nothing outlives the harness, even after SIGKILL.

The module also runs as a script, which replaces itself with a command, and so it imports only the standard library:

    python lifetime.py PARENT_PID PROGRAM [ARGUMENT...]
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from typing import Any, Final

PR_SET_PDEATHSIG: Final = 1
"""The `prctl` option that sets the parent-death signal, from <linux/prctl.h>."""

POLICY_WORKER: Final = "replication.policy.worker_main"


def end_with_parent(parent_pid: int, number: signal.Signals = signal.SIGKILL) -> None:
    """Make the kernel send this process a signal when the thread that started it ends."""
    # Only Linux has prctl. Elsewhere the process still works, but an orphan must be stopped manually.
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(number), 0, 0, 0)
    if os.getppid() != parent_pid:
        sys.exit(f"the parent (pid {parent_pid}) exited before this process started")


def attached(command: Sequence[str | bytes | os.PathLike[str]]) -> list[str]:
    """Return a command that runs `command`, in the same process, until the thread that starts it ends.

    A `preexec_fn` could do the same, but is unsafe in a process that has gRPC's threads.
    """
    return [sys.executable, "-I", "-S", __file__, str(os.getpid()), *map(os.fsdecode, command)]


@contextlib.contextmanager
def attaching_children() -> Iterator[None]:
    """Attach every process that asyncio starts. That includes policy workers, which a slow function keeps alive."""
    from asyncio import BaseEventLoop  # The script would take several times longer to start.

    original = BaseEventLoop.subprocess_exec

    def subprocess_exec(loop: BaseEventLoop, protocol: Any, *command: str, **options: Any) -> Any:
        return original(loop, protocol, *attached(command), **options)

    BaseEventLoop.subprocess_exec = subprocess_exec  # type: ignore[assignment]
    try:
        yield
    finally:
        BaseEventLoop.subprocess_exec = original  # type: ignore[method-assign]


def _end_group_with_leader() -> None:
    """Fork a process that kills this one's process group when this one ends, and with it whatever a voter started."""
    leader = os.getpid()
    if os.fork():
        return
    try:
        os.closerange(0, os.sysconf("SC_OPEN_MAX"))  # The node waits for the end of its worker's pipes.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        end_with_parent(leader, signal.SIGTERM)
        signal.sigwait([signal.SIGTERM])
    finally:
        os.killpg(leader, signal.SIGKILL)


if __name__ == "__main__":
    end_with_parent(int(sys.argv[1]))
    if sys.platform == "linux" and POLICY_WORKER in sys.argv and os.getpgrp() == os.getpid():
        _end_group_with_leader()
    os.execvp(sys.argv[2], sys.argv[2:])  # noqa: S606  # The harness's own command, without a shell.
