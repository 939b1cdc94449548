"""Control over a process and all its descendants, including those that detach from it.

Two processes run above the program, and the program outlives neither:

    supervisor    the original process: forwards signals down and the exit code up
      keeper      a fork in its own session: suspends, resumes and terminates the tree
        program

Each of the two kills the tree if the other dies. With CAP_SYS_ADMIN, the keeper is the init process of a PID namespace.
No process in the tree can then signal the keeper or the supervisor, and the kernel kills the tree even if both die at
once (see pid_namespaces(7)).

The program runs in a cgroup if the caller provides one. The kernel then freezes and kills the tree in one step.

The keeper also adopts orphans (PR_SET_CHILD_SUBREAPER), so a process stays its descendant after a double fork, a new
session or a move to another cgroup. The tree is empty exactly when the keeper has no children left. Processes that a
service manager or container engine starts on the program's behalf are out of reach.

A program of another user gets no descriptor but its standard streams, and never the supervisor's terminal (`terminal`).

After the program has started, the keeper reads and writes only /proc, the cgroup and a non-blocking pipe.
"""

from __future__ import annotations

import ctypes
import errno
import logging
import os
import pwd
import re
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

from replication._util.grouping import group_by_key
from replication._util.host.linux import (
    CLONE_NEWNS,
    KEYCTL_JOIN_SESSION_KEYRING,
    PR_SET_CHILD_SUBREAPER,
    PR_SET_NO_NEW_PRIVS,
    PR_SET_PDEATHSIG,
    SYS_KEYCTL,
)
from replication._util.host.proc import read_proc, stat_fields
from replication.enforcer.supervisor.cgroup import Cgroup
from replication.enforcer.supervisor.terminal import Terminal
from replication.errors import CallerError

TERMINATION_GRACE_SECONDS: Final = 2.0
"""The time between SIGTERM and SIGKILL. It is long enough to close files, and short enough to limit harm."""

MAX_SCANS: Final = 20
"""The maximum number of times that the process table is scanned for new descendants while sending one signal."""

MAX_REAPED: Final = 1000
"""The maximum number of exited children that are collected at once. A fork loop can supply them indefinitely."""

PAUSE_SECONDS: Final = 0.1
"""The maximum time to wait for a child to exit before checking the process tree again."""

STOP_SECONDS: Final = 1.0
"""The total time for which a suspension waits for parents to stop before their children. A program can use it up."""

_CLONE_NEWPID: Final = 0x20000000
_MS_NOSUID_NODEV_NOEXEC: Final = 0xE
_MS_REC_SLAVE: Final = 0x84000

_NOT_STOPPED: Final = re.compile(rb"^State:\t[RS]", re.MULTILINE)
_ACTIVITY_FIELDS: Final = (b"State:", b"voluntary_ctxt_switches:", b"nonvoluntary_ctxt_switches:")

_TO_GROUP: Final = 0x80
"""The flag on a signal number in the keeper's pipe that directs the signal to the program's process group."""

_CTRL_C_TYPED: Final = 0
"""The message in the keeper's pipe for a Ctrl-C that went to the program's own terminal. It is the null signal."""

SENT_BY_KERNEL: Final = 0x80
"""The `si_code` of a signal from a terminal, which is meant for the whole foreground process group."""

TERMINATING: Final = frozenset({signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM})
FORWARDED: Final = TERMINATING | {signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH}
BLOCKED: Final = FORWARDED | {signal.SIGCHLD, signal.SIGCONT, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU}
"""The signals that are blocked and then received by `wait`.

Stop signals are among them, because the program would continue unsupervised if this process stopped.
"""

logger = logging.getLogger(__name__)
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class User:
    """The unprivileged user that a program runs as."""

    uid: int
    gid: int
    groups: tuple[int, ...]
    environment: Mapping[str, str]
    """The values of `HOME`, `USER` and `LOGNAME`."""

    @classmethod
    def resolve(cls, name: str) -> User:
        """Look up a user by name or ID. An ID without an account gets the group with the same ID.

        Raises:
            CallerError: The user does not exist or is root, or this process cannot change its user.
        """
        user = cls._look_up(name)
        if user.uid == 0:
            raise CallerError(f"The user {name!r} is root and could stop the supervisor. Choose an unprivileged user.")
        if os.geteuid() != 0:
            raise CallerError(f"Only root can run a program as the user {name!r}. Run the supervisor as root.")
        return user

    @classmethod
    def _look_up(cls, name: str) -> User:
        # The largest ID means "unchanged" in the system calls that set the user.
        is_id = name.isascii() and name.isdigit() and int(name) < 2**32 - 1
        try:
            account = pwd.getpwuid(int(name)) if is_id else pwd.getpwnam(name)
        except KeyError:
            if is_id:
                return cls(int(name), int(name), (), {"HOME": "/", "USER": name, "LOGNAME": name})
            raise CallerError(f"The user {name!r} does not exist. Create the user, or give a numeric ID.") from None
        environment = {"HOME": account.pw_dir, "USER": account.pw_name, "LOGNAME": account.pw_name}
        return cls(account.pw_uid, account.pw_gid, tuple(os.getgrouplist(account.pw_name, account.pw_gid)), environment)

    def become(self) -> None:
        """Change the calling process to this user permanently. Set-user-ID programs such as sudo then gain nothing."""
        _libc.syscall(SYS_KEYCTL, KEYCTL_JOIN_SESSION_KEYRING, None)  # Root's session keyring can hold its secrets.
        os.setgroups(self.groups)
        os.setresgid(self.gid, self.gid, self.gid)
        os.setresuid(self.uid, self.uid, self.uid)
        if _libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0):
            raise OSError(ctypes.get_errno(), "cannot set no_new_privs")


class ProcessTree:
    """A program that runs in its own session with this process's standard streams, together with its descendants.

    Create only one instance, in a single-threaded process.
    """

    def __init__(self, cgroup: Cgroup | None) -> None:
        self._cgroup = cgroup
        self._activity: dict[str, bytes] = {}
        """The result of `_activity` at the last call of `is_still`."""
        self._is_suspended = False
        self._stopped_jobs: set[int] = set()
        """The processes that were already stopped when signals suspended the tree. They stay stopped afterwards."""
        self._is_init = False
        """Whether this process is the init process of a PID namespace that contains only the tree."""
        self._out_of_reach: set[int] = set()
        self._terminal: Terminal | None = None
        self.exit_code: int | None = None
        """The program's exit code as a shell reports it, or None while the program runs."""

    def start(self, command: Sequence[str], environment: Mapping[str, str], user: User | None) -> None:
        """Fork like daemon(3), and start the program.

        This method returns in the keeper. The calling process later exits with the keeper's exit code.

        Raises:
            OSError: The program cannot be started.
        """
        if user and (streams := [stream for stream in (0, 1, 2) if os.isatty(stream)]):
            self._terminal = Terminal(streams, user.uid)
            self._own_pids = os.open("/proc/self/ns/pid", os.O_RDONLY)
        has_namespace = _unshare_pids()
        self._fork_keeper()
        self._is_init = has_namespace
        if has_namespace and not _mount_proc():
            raise OSError(ctypes.get_errno(), "cannot mount /proc in the agent's PID namespace")
        self._spawn(command, environment, user)

    def _fork_keeper(self) -> None:
        """Fork, and return only in the keeper. The calling process supervises the keeper until both exit."""
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # If SIGCHLD stayed ignored, exit codes would be lost.
        self._original_mask = signal.pthread_sigmask(signal.SIG_BLOCK, BLOCKED)
        _adopt_orphans()
        self._from_supervisor, self._to_keeper = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._child = os.fork()
        if self._child:
            self._supervise()
        os.close(self._to_keeper)
        os.setsid()  # A shell's `kill -9 %1` signals a whole process group, and must not kill both processes.
        _adopt_orphans()  # A fork does not inherit the subreaper setting.

    def _spawn(self, command: Sequence[str], environment: Mapping[str, str], user: User | None) -> None:
        def prepare() -> None:
            if self._cgroup:
                self._cgroup.join()
            if self._terminal:
                self._terminal.attach()
            if user:
                user.become()
            _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)  # A change of user would clear this setting.
            signal.pthread_sigmask(signal.SIG_SETMASK, self._original_mask)

        try:
            self._program = subprocess.Popen(  # noqa: S603  # The caller chooses the command.
                command, env=environment, close_fds=user is not None, start_new_session=True, preexec_fn=prepare
            )
        except subprocess.SubprocessError as error:
            raise OSError(errno.EPERM, "cannot enter the cgroup or change the user") from error
        self._child = self._program.pid

    def _supervise(self) -> NoReturn:
        if self._terminal:
            _libc.setns(self._own_pids, _CLONE_NEWPID)  # Linux starts no thread while children get another namespace.
            self._terminal.start(lambda: self._tell_keeper(_CTRL_C_TYPED))
        while self._reap() and self.exit_code is None:
            received = signal.sigwaitinfo(BLOCKED)
            if self._terminal and received.si_signo == signal.SIGWINCH:
                self._terminal.resize()  # The program's terminal then sends the signal.
            elif received.si_signo in FORWARDED:
                self._tell_keeper(received.si_signo | (_TO_GROUP if received.si_code == SENT_BY_KERNEL else 0))
            os.kill(self._child, signal.SIGCONT)  # Wake the keeper, even if another process has stopped it.
        self._kill()
        if self._terminal:
            self._terminal.stop()
        os._exit(self.exit_code or 0)

    def _tell_keeper(self, message: int) -> None:
        with suppress(BlockingIOError):
            os.write(self._to_keeper, bytes([message]))

    def wait(self, seconds: float) -> bool:
        """Wait for up to `seconds`, forward any received signals, and return whether the program is still running."""
        signal.sigtimedwait(BLOCKED, seconds)
        with suppress(BlockingIOError):
            if not (signals := os.read(self._from_supervisor, 64)):  # End of file means that the supervisor has died.
                self._kill()
            for message in signals:
                number = message & ~_TO_GROUP
                if self._is_suspended and number in (*TERMINATING, _CTRL_C_TYPED):
                    number = signal.SIGKILL  # A stopped process cannot handle any other signal.
                kill = os.killpg if message & _TO_GROUP else os.kill
                with suppress(PermissionError, ProcessLookupError):
                    kill(self._child, number)
        self._reap()
        return self.exit_code is None

    def suspend(self) -> None:
        """Freeze the cgroup or, without a cgroup, send SIGSTOP to every process in the tree."""
        if not self._cgroup and not self._is_suspended:
            self._stopped_jobs = {int(thread) for thread, status in _activity().items() if b"State:\tT" in status}
            _stop_parents_first()
        self._is_suspended = True
        if self._cgroup:
            self._cgroup.set_frozen(True)
        else:
            self._send(signal.SIGSTOP)

    def is_still(self) -> bool:
        """Return whether the suspended tree has stayed suspended since the last call, and suspend it again.

        A process can undo SIGSTOP with a timer that sends SIGCONT. A process with the supervisor's privileges can leave
        the cgroup or thaw it. Without a cgroup, the first calls return False while the processes come to a stop.
        """
        if self._cgroup:
            is_still = self._cgroup.is_frozen() and all(map(self._cgroup.contains, descendants()))
        else:
            previous = self._activity
            self._activity = _activity()
            is_running = any(status.startswith(b"State:\tR") for status in self._activity.values())
            is_still = self._activity == previous and not is_running
        self.suspend()
        return is_still

    def resume(self) -> None:
        """Undo `suspend`."""
        self._is_suspended = False
        if self._cgroup:
            self._cgroup.set_frozen(False)
            return
        # Parents continue last, for the same reason that they stop first.
        for pid in reversed(descendants()):
            if pid not in self._stopped_jobs:
                with suppress(PermissionError, ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)

    def end(self) -> None:
        """Terminate every process in the tree, and wait until all have exited. A suspended tree never runs again."""
        try:
            if self._reap() and not self._is_suspended:
                self._request_exit()
        finally:
            self._kill()

    def _request_exit(self) -> None:
        deadline = time.monotonic() + TERMINATION_GRACE_SECONDS
        if self._cgroup:
            self._cgroup.set_frozen(True)  # Frozen processes cannot fork, or take CPU time from the scan.
        self._send(signal.SIGTERM, signal.SIGCONT)  # A stopped process handles SIGTERM only after SIGCONT.
        if self._cgroup:
            self._cgroup.set_frozen(False)
        while self._reap() and time.monotonic() < deadline:
            signal.sigtimedwait({signal.SIGCHLD}, PAUSE_SECONDS)

    def _kill(self) -> None:
        if self._cgroup:
            self._cgroup.kill()
        while self._reap():
            self._send(signal.SIGKILL)
            signal.sigtimedwait({signal.SIGCHLD}, PAUSE_SECONDS)
        if self._cgroup:
            self._cgroup.remove()

    def _reap(self) -> bool:
        """Collect up to `MAX_REAPED` children that have exited, and return whether any child may remain."""
        for _ in range(MAX_REAPED):
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return False
            if pid == 0:
                break
            if pid == self._child and self.exit_code is None:  # A later process can get the same PID.
                code = os.waitstatus_to_exitcode(status)
                self.exit_code = code if code >= 0 else 128 - code
        return True

    def _send(self, *numbers: signal.Signals) -> None:
        """Send signals to every process in the tree, rescanning for new processes up to `MAX_SCANS` times."""
        if self._is_init:
            with suppress(ProcessLookupError):
                for number in numbers:
                    os.kill(-1, number)  # Signals the whole namespace atomically, so a fork cannot escape.
            return
        signaled: set[int] = set()
        for _ in range(MAX_SCANS):
            self._reap()  # Zombie processes would make each scan slower.
            if not (new_pids := [pid for pid in descendants() if pid not in signaled]):
                return
            signaled.update(new_pids)
            for pid in new_pids:
                try:
                    for number in numbers:
                        os.kill(pid, number)
                except ProcessLookupError:
                    continue
                except PermissionError:
                    if not self._cgroup and pid not in self._out_of_reach:
                        logger.error(
                            "cannot signal process %d because it belongs to another user. Run the supervisor as root",
                            pid,
                        )
                    self._out_of_reach.add(pid)


def _adopt_orphans() -> None:
    if _libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError(
            ctypes.get_errno(), "cannot become a child subreaper, which is required to track orphaned processes"
        )


def _unshare_pids() -> bool:
    """Make the next forked child the init process of a new PID namespace, and return whether that is permitted."""
    return bool(
        _libc.unshare(CLONE_NEWNS) == 0
        # Later mounts on the host stay visible here, but the new /proc must not propagate to the host.
        and _libc.mount(None, b"/", None, ctypes.c_ulong(_MS_REC_SLAVE), None) == 0
        # Test the mount first: the next step is irreversible, and programs need a /proc that matches their PIDs.
        and _mount_proc()
        and _libc.umount(b"/proc") == 0
        and _libc.unshare(_CLONE_NEWPID) == 0
    )


def _mount_proc() -> bool:
    return bool(_libc.mount(b"proc", b"/proc", b"proc", ctypes.c_ulong(_MS_NOSUID_NODEV_NOEXEC), None) == 0)


def _stop_parents_first() -> None:
    """Stop one generation at a time. A shell that saw its child stop would move that job to the background.

    The order of the signals is not enough: a shell that waits for a child looks at that child before it obeys SIGSTOP.
    Each generation needs a new scan, because a process outside the tree can get one of the PIDs during a wait.
    """
    deadline = time.monotonic() + STOP_SECONDS
    depth = 0
    while time.monotonic() < deadline and depth < len(generations := _generations()):
        for pid in generations[depth]:
            with suppress(PermissionError, ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
        for pid in generations[depth]:
            while time.monotonic() < deadline and _NOT_STOPPED.search(read_proc(pid, "status")):
                time.sleep(0.001)
        depth += 1


def _activity() -> dict[str, bytes]:
    """Return the state and context switch counts of every thread in the tree. They change when a thread runs."""
    activity = {}
    for pid in descendants():
        with suppress(OSError):  # The process has exited.
            for thread in Path(f"/proc/{pid}/task").iterdir():
                lines = (thread / "status").read_bytes().split(b"\n")
                activity[thread.name] = b" ".join(line for line in lines if line.startswith(_ACTIVITY_FIELDS))
    return activity


def descendants() -> list[int]:
    """Return the PIDs of this process's descendants, parents first."""
    return [pid for generation in _generations() for pid in generation]


def _generations() -> list[list[int]]:
    """Return the PIDs of this process's children, then those of its grandchildren, and so on."""
    # pathlib is five times slower, and the scan must keep up with a process that forks rapidly.
    pids = map(int, filter(str.isdigit, os.listdir("/proc")))  # noqa: PTH208
    children = group_by_key((int(fields[1]), pid) for pid in pids if (fields := stat_fields(pid, 2)))
    generations = [[os.getpid()]]
    while generation := [pid for parent in generations[-1] for pid in children.pop(parent, [])]:
        generations.append(generation)
    return generations[1:]
