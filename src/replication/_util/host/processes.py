"""Finds and kills the processes that a program has started, on Linux and macOS and without privileges.

A process group is not enough for that, because `timeout` and shells with job control create their own groups. They stay
in the program's session, but no system call signals a session, so the members are looked up in the process table.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import signal
import sys
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import cached_property
from itertools import product
from typing import Final

from replication._util.grouping import group_by_key
from replication._util.host.proc import read_proc, stat_fields

KILL_SECONDS: Final = 2.0
"""The longest wait for killed processes to disappear. One can belong to another user, or be stuck in the kernel."""

_SCAN_SECONDS: Final = 0.002

_PROC_PIDT_SHORTBSDINFO: Final = 13
"""The request for macOS's `struct proc_bsdshortinfo`, which has 16 words of 32 bits. The second is the parent's ID."""

_MAX_MACOS_PID: Final = 99_999

if sys.platform == "darwin":
    _libc = ctypes.CDLL(None)

    def _process_ids() -> Iterable[int]:
        pids = (ctypes.c_int * _MAX_MACOS_PID)()
        return filter(None, pids[: _libc.proc_listallpids(pids, ctypes.sizeof(pids))])

    def _parent(pid: int) -> int:
        info = (ctypes.c_uint32 * 16)()
        _libc.proc_pidinfo(pid, _PROC_PIDT_SHORTBSDINFO, ctypes.c_uint64(0), info, ctypes.sizeof(info))
        return int(info[1])

else:

    def _process_ids() -> Iterable[int]:
        return map(int, filter(str.isdigit, os.listdir("/proc")))  # noqa: PTH208  # pathlib is several times slower.

    def _parent(pid: int) -> int:
        fields = stat_fields(pid, 2)
        return int(fields[1]) if fields else 0


class ProcessTable:
    """The processes of this host at one moment. Their parents cost more to read, and are read only if needed."""

    def __init__(self) -> None:
        self.taken_ns = time.monotonic_ns()
        self.session_of: dict[int, int] = {}
        for pid in sorted(_process_ids()):  # Parents come first, unless the IDs have wrapped around.
            with suppress(OSError):
                self.session_of[pid] = os.getsid(pid)
        self._members = group_by_key((session, pid) for pid, session in self.session_of.items())

    @cached_property
    def children(self) -> dict[int, list[int]]:
        """The IDs of each process's children."""
        return group_by_key((_parent(pid), pid) for pid in self.session_of)

    @cached_property
    def own_children(self) -> dict[int, set[bytes]]:
        """The children of this process, each with the `NAME=value` entries of its environment if /proc has them."""
        return {pid: set(read_proc(pid, "environ").split(b"\0")) for pid in self.children.get(os.getpid(), ())}

    def family(self, sessions: Iterable[int]) -> list[int]:
        """Return the members of the sessions, followed by the members of all sessions that their descendants began."""
        queue, family = list(dict.fromkeys(sessions)), []
        for session in queue:
            for pid in self._members.get(session, ()):
                family.append(pid)
                queue += {self.session_of[child] for child in self.children.get(pid, ())}.difference(queue)
        return family


class SessionKiller:
    """Kills sessions. Concurrent calls share their scans, so that the cost does not grow with the square of a load."""

    def __init__(self) -> None:
        self._table = ProcessTable()

    async def kill(self, sessions: Collection[int], find_more: Callable[[ProcessTable], list[int]] | None) -> list[int]:
        """Kill the families of `sessions` and of the sessions from `find_more`, and return any surviving processes."""
        deadline, pause = time.monotonic() + KILL_SECONDS, 0.0
        while True:
            asked_ns = time.monotonic_ns()
            await asyncio.sleep(pause)
            if self._table.taken_ns <= asked_ns:
                self._table = ProcessTable()
            family = self._table.family([*sessions, *(find_more(self._table) if find_more else ())])
            sessions = dict.fromkeys(self._table.session_of[pid] for pid in family)
            # All are stopped before any dies, because a script would go on to its next line when its child ends.
            # The signal to a session's first group also reaches a process that was forked after the scan.
            for number, pid in product((signal.SIGSTOP, signal.SIGKILL), (*(-leader for leader in sessions), *family)):
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, number)
            if not family or (pause and time.monotonic() > deadline):
                return family
            pause = pause * 1.5 or _SCAN_SECONDS
