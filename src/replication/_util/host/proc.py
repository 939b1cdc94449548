"""Reads what Linux reports about a process in /proc."""

from __future__ import annotations


def read_proc(pid: int, name: str, limit: int = -1) -> bytes:
    """Return a file of a process in /proc, or nothing if the process has exited or is hidden from this one."""
    try:  # pathlib and `suppress` would slow down the scans of all processes.
        with open(f"/proc/{pid}/{name}", "rb", buffering=0) as file:  # noqa: PTH123
            return file.read(limit)
    except OSError:
        return b""


def stat_fields(pid: int, count: int) -> list[bytes]:
    """Return `count` fields of a process's `stat` file, from its state onward, or none if it has exited (proc(5))."""
    after_name = read_proc(pid, "stat", 1024).rpartition(b") ")[2]  # The name can contain any byte.
    return after_name.split(maxsplit=count)[:count]
