"""A program and every process that came of it, wherever it went: `ProcessTree`.

Two processes stand above the program, so that it outlives neither:

    supervisor    the process that was started: passes signals down and the exit code up
      keeper      its fork, in a session of its own: suspends, resumes and ends the tree
        program

Each kills the tree if the other dies. Where the kernel allows it (CAP_SYS_ADMIN), the keeper is the first process of a
PID namespace: then nothing in the tree can signal either of them, and the kernel kills the tree even if both die at
once (pid_namespaces(7)).

Orphans go to the keeper (PR_SET_CHILD_SUBREAPER), so nobody leaves the tree by forking twice or by a session of its
own, and it is empty exactly when there is no child left to wait for. Out of reach are processes that somebody else
starts for the program (a service manager, a container engine), and those of another user, unless the keeper is root.
"""

from __future__ import annotations

import ctypes
import logging
import os
import signal
import subprocess
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NoReturn

LAST_SECONDS: Final = 2.0
"""Between SIGTERM and SIGKILL: enough to close files, and little to do harm."""

ROUNDS: Final = 20

PAUSE_SECONDS: Final = 0.1
"""Between two rounds, unless a process ends before."""

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36
_CLONE_NEWNS: Final = 0x20000
_CLONE_NEWPID: Final = 0x20000000
_MS_NOSUID_NODEV_NOEXEC: Final = 0xE
_MS_REC_SLAVE: Final = 0x84000

_TO_GROUP: Final = 0x80
"""Added to a signal's number in the pipe to the keeper: it is meant for the program's process group."""

_SENT_BY_KERNEL: Final = 0x80
"""`si_code` of what a terminal sends: to the whole foreground group, and not to one process."""

_ENDING: Final = frozenset({signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM})
_FORWARDED: Final = _ENDING | {signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH}
_HELD: Final = _FORWARDED | {signal.SIGCHLD, signal.SIGCONT, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU}
"""Taken by `wait`. Those that would stop this process have no effect: the program would go on without it."""

logger = logging.getLogger(__name__)
_libc = ctypes.CDLL(None, use_errno=True)


class ProcessTree:
    """Starts a program in a session of its own, with the standard streams of this process. Raises OSError.

    Forks as daemon(3) does: the constructor returns in the keeper, and the calling process exits with the keeper's exit
    code. So make only one, in a process without other threads.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        self._is_suspended = False
        self._is_init = False
        """Whether this is the first process of a PID namespace that holds the tree and nothing else."""
        self._out_of_reach: set[int] = set()
        self.exit_code: int | None = None
        """That of the program, as a shell has it, once it has ended."""
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it was inherited as ignored, no exit code would arrive
        before = signal.pthread_sigmask(signal.SIG_BLOCK, _HELD)
        self._become_keeper()

        def prepare() -> None:
            _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

        self._program = subprocess.Popen(  # noqa: S603  # what to run is for the caller to say
            command, env=environment, start_new_session=True, close_fds=False, preexec_fn=prepare
        )
        self._child = self._program.pid

    def _become_keeper(self) -> None:
        _adopt_orphans()
        has_namespace = _unshare_pids()
        self._from_supervisor, to_keeper = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._child = os.fork()
        if self._child:
            self._supervise(to_keeper)
        os.close(to_keeper)
        os.setsid()  # a shell's `kill -9 %1` hits a whole process group, and must not hit both
        _adopt_orphans()  # a fork does not inherit it
        self._is_init = has_namespace
        if has_namespace and not _mount_proc():
            raise OSError(ctypes.get_errno(), "/proc cannot be mounted in its PID namespace")

    def _supervise(self, to_keeper: int) -> NoReturn:
        while self._reap() and self.exit_code is None:
            found = signal.sigwaitinfo(_HELD)
            if found.si_signo in _FORWARDED:
                with suppress(BlockingIOError):
                    os.write(to_keeper, bytes([found.si_signo | _TO_GROUP * (found.si_code == _SENT_BY_KERNEL)]))
            os.kill(self._child, signal.SIGCONT)  # wakes the keeper, also if somebody has stopped it
        self._kill()
        os._exit(self.exit_code or 0)

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds`, and pass on the signals that came. Whether the program still runs."""
        signal.sigtimedwait(_HELD, seconds)
        with suppress(BlockingIOError):
            if not (signals := os.read(self._from_supervisor, 64)):  # end of file: the supervisor is dead
                self._kill()
            for each in signals:
                number = each & ~_TO_GROUP
                if self._is_suspended and number in _ENDING:
                    number = signal.SIGKILL  # it could not follow any other
                with suppress(PermissionError):
                    (os.killpg if each & _TO_GROUP else os.kill)(self._child, number)
        self._reap()
        return self.exit_code is None

    def suspend(self) -> None:
        """Stop all processes where they are. Repeat it: one that forked just then may have been missed."""
        self._is_suspended = True
        self._send(signal.SIGSTOP)

    def resume(self) -> None:
        """Have them go on."""
        self._is_suspended = False
        self._send(signal.SIGCONT)

    def end(self) -> None:
        """End all processes, and return when the last one is gone."""
        if self._reap():
            self._send(signal.SIGTERM, signal.SIGCONT)  # who stands still would not notice the first
        give_up = time.monotonic() + LAST_SECONDS
        while self._reap() and time.monotonic() < give_up:
            signal.sigtimedwait({signal.SIGCHLD}, PAUSE_SECONDS)
        self._kill()

    def _kill(self) -> None:
        while self._reap():
            self._send(signal.SIGKILL)
            signal.sigtimedwait({signal.SIGCHLD}, PAUSE_SECONDS)

    def _reap(self) -> bool:
        """Take note of those that have ended. Whether any is left."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return False
            if pid == 0:
                return True
            if pid == self._child:
                code = os.waitstatus_to_exitcode(status)
                self.exit_code = code if code >= 0 else 128 - code

    def _send(self, *numbers: signal.Signals) -> None:
        """Send signals to each process of the tree, until no other turns up, or they come and go too fast."""
        if self._is_init:
            with suppress(ProcessLookupError):
                for number in numbers:
                    os.kill(-1, number)  # all others in the namespace, in one step that no fork can overtake
            return
        told: set[int] = set()
        for _ in range(ROUNDS):
            self._reap()  # or those that have ended would make each round longer
            if not (found := _descendants() - told):
                return
            told |= found
            for pid in found:
                try:
                    for number in numbers:
                        os.kill(pid, number)
                except ProcessLookupError:
                    continue
                except PermissionError:
                    if pid not in self._out_of_reach:
                        logger.error("process %d is another user's: only root can stop it", pid)
                    self._out_of_reach.add(pid)


def _adopt_orphans() -> None:
    if _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "orphans cannot be kept in the tree")


def _unshare_pids() -> bool:
    """Make the next fork the first process of a new PID namespace. False if that is not allowed."""
    return bool(
        _libc.unshare(_CLONE_NEWNS) == 0
        # The host's later mounts still show here; the new /proc must not show on the host.
        and _libc.mount(None, b"/", None, ctypes.c_ulong(_MS_REC_SLAVE), None) == 0
        # A trial, since the next step cannot be undone, and programs need a /proc that matches their ids.
        and _mount_proc()
        and _libc.umount(b"/proc") == 0
        and _libc.unshare(_CLONE_NEWPID) == 0
    )


def _mount_proc() -> bool:
    return bool(_libc.mount(b"proc", b"/proc", b"proc", ctypes.c_ulong(_MS_NOSUID_NODEV_NOEXEC), None) == 0)


def _descendants() -> set[int]:
    """The processes below this one."""
    children = defaultdict[int, list[int]](list)
    # Without pathlib, which takes five times as long: who forks in haste must not be faster.
    for pid in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208
        try:
            with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:  # noqa: PTH123
                facts = file.read(1024).rpartition(b") ")[2]  # the name before it can hold anything
        except OSError:
            continue  # it has ended meanwhile
        children[int(facts.split(b" ", 2)[1])].append(int(pid))
    found = set[int]()
    ahead = [os.getpid()]
    while ahead:
        below = children.pop(ahead.pop(), [])
        found.update(below)
        ahead += below
    return found
