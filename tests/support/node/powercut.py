"""Simulates power cuts by recording SQLite's file operations and enumerating the disk states that could result.

Synced data always survives. Each unsynced sector may hold its contents from before or after any write since the last
sync, and the same applies to the file length. Directory changes persist in order, up to an arbitrary point after the
last directory sync. As SQLite also assumes, a write does not damage neighboring bytes.

SQLite performs I/O through a table of functions (`sqlite3_vfs`), which is patched during a recording. The real library
therefore performs every write and sync.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

SECTOR = 512

Disk = dict[str, bytes]
"""The contents of the files in the recorded directory, by file name."""


@dataclass(frozen=True)
class Change:
    """One recorded file operation. `number` identifies the file independently of its name."""

    kind: str
    number: int = 0
    offset: int = 0
    data: bytes = b""
    names: tuple[tuple[str, int], ...] = ()


@dataclass
class Recorder:
    """A recorder for the file operations in one directory.

    `skipped` names the kinds of sync to ignore ("sync", "directory"), which simulates a disk that does not honor them.
    """

    directory: Path
    skipped: frozenset[str] = frozenset()
    changes: list[Change] = field(default_factory=list)
    names: dict[str, int] = field(default_factory=dict)
    unsynced: set[int] = field(default_factory=set)
    """The journal files whose directory entry becomes durable with their first sync, as in SQLite on Unix."""
    _count: int = 0

    def opened(self, path: str) -> int | None:
        """Record that a file was opened or created, and return its number, or None if the file is not tracked."""
        name = Path(path).name
        if Path(path).parent != self.directory or name.endswith("-shm"):
            return None
        if name not in self.names:
            self._count += 1
            self.names[name] = self._count
            self._named()
            if "-" in name:
                self.unsynced.add(self._count)
        return self.names[name]

    def synced(self, number: int) -> None:
        """Record that a file was synced."""
        if "sync" not in self.skipped:
            self.changes.append(Change("sync", number))
        if number in self.unsynced:
            self.unsynced.discard(number)
            self.directory_synced()

    def directory_synced(self) -> None:
        """Record that the directory was synced."""
        if "directory" not in self.skipped:
            self.changes.append(Change("sync_directory"))

    def removed(self, path: str) -> None:
        """Record that a file was removed."""
        if Path(path).parent == self.directory and self.names.pop(Path(path).name, None) is not None:
            self._named()

    def renamed(self, source: Path, target: Path) -> None:
        """Record that a file was renamed."""
        self.names[target.name] = self.names.pop(source.name)
        self._named()

    def _named(self) -> None:
        self.changes.append(Change("names", names=tuple(self.names.items())))


# Intercepting SQLite's I/O.

_OPEN = ctypes.CFUNCTYPE(ctypes.c_int, *[ctypes.c_void_p] * 3, ctypes.c_int, ctypes.c_void_p)
_DELETE = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_char_p, ctypes.c_int)
_WRITE = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_int, ctypes.c_int64)
_TRUNCATE = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_int64)
_SYNC = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_int)


class _Methods(ctypes.Structure):
    """The C structure `sqlite3_io_methods`."""

    _fields_ = [("version", ctypes.c_int), ("calls", ctypes.c_void_p * 18)]


class _System(ctypes.Structure):
    """The leading fields of the C structure `sqlite3_vfs`."""

    _fields_ = [
        ("version", ctypes.c_int), ("file_size", ctypes.c_int), ("longest_path", ctypes.c_int),
        ("following", ctypes.c_void_p),
        ("name", ctypes.c_char_p), ("own", ctypes.c_void_p), ("open", ctypes.c_void_p), ("delete", ctypes.c_void_p),
    ]  # fmt: skip


def library() -> Any:
    """Return the SQLite shared library that Python uses, or None if SQLite is linked statically."""
    with Path("/proc/self/maps").open(encoding="utf-8") as maps:
        paths = {line.split()[-1] for line in maps if "libsqlite3" in line}
    return ctypes.CDLL(paths.pop()) if paths else None


@contextmanager
def recording(recorder: Recorder, sqlite: Any) -> Iterator[None]:
    """Record SQLite's file operations, `os.replace` and `os.fsync` while the context is active."""
    sqlite.sqlite3_vfs_find.restype = ctypes.POINTER(_System)
    system = sqlite.sqlite3_vfs_find(None).contents
    real_open = _OPEN(system.open)
    real_delete = _DELETE(system.delete)
    before = (system.open, system.delete)
    references = list[Any]()

    def opening(vfs: int, path: int, file: int, flags: int, out: int) -> int:
        code = real_open(vfs, path, file, flags, out)
        number = recorder.opened(os.fsdecode(ctypes.string_at(path))) if path and not code else None
        if number is not None:
            references.append(_watch(file, number, recorder))
        return int(code)

    def deleting(vfs: int, path: bytes, is_synced: int) -> int:
        code = real_delete(vfs, path, is_synced)
        recorder.removed(os.fsdecode(path))
        if is_synced:
            recorder.directory_synced()
        return int(code)

    hooks = (_OPEN(opening), _DELETE(deleting))
    system.open, system.delete = (ctypes.cast(call, ctypes.c_void_p) for call in hooks)
    replace = os.replace
    fsync = os.fsync

    def replacing(source: Any, target: Any) -> None:
        replace(source, target)
        recorder.renamed(Path(source), Path(target))

    def syncing(descriptor: int) -> None:
        fsync(descriptor)
        recorder.directory_synced()

    os.replace = replacing  # type: ignore[assignment]
    os.fsync = syncing  # type: ignore[assignment]
    try:
        yield
    finally:
        os.replace = replace
        os.fsync = fsync
        system.open, system.delete = before


def _watch(file: int, number: int, recorder: Recorder) -> Any:
    """Intercept SQLite's writes, truncations and syncs of an open file. The caller must keep the result alive."""
    methods_pointer = ctypes.cast(file, ctypes.POINTER(ctypes.POINTER(_Methods)))
    real = methods_pointer[0].contents
    write = _WRITE(real.calls[2])
    truncate = _TRUNCATE(real.calls[3])
    sync = _SYNC(real.calls[4])

    def writing(handle: int, data: int, size: int, offset: int) -> int:
        recorder.changes.append(Change("write", number, offset, ctypes.string_at(data, size)))
        return int(write(handle, data, size, offset))

    def truncating(handle: int, size: int) -> int:
        recorder.changes.append(Change("truncate", number, size))
        return int(truncate(handle, size))

    def syncing(handle: int, flags: int) -> int:
        code = int(sync(handle, flags))
        recorder.synced(number)
        return int(code)

    watched = _Methods.from_buffer_copy(real)
    calls = (_WRITE(writing), _TRUNCATE(truncating), _SYNC(syncing))
    for index, call in enumerate(calls, 2):
        watched.calls[index] = ctypes.cast(call, ctypes.c_void_p).value
    methods_pointer[0] = ctypes.pointer(watched)
    return calls, watched, real


# Possible disk states after a power cut.


class Platter:
    """A simulated disk that tracks every version of each file and of the directory since their last sync."""

    def __init__(self) -> None:
        self._names: list[tuple[tuple[str, int], ...]] = [()]
        self._versions: dict[int, list[bytes]] = {}

    def play(self, change: Change) -> None:
        """Apply the next recorded operation."""
        versions = self._versions.setdefault(change.number, [b""])
        if change.kind == "names":
            self._names.append(change.names)
        elif change.kind == "sync_directory":
            del self._names[:-1]
        elif change.kind == "sync":
            del versions[:-1]
        elif change.kind == "truncate":
            versions.append(versions[-1][: change.offset])
        else:
            content = versions[-1].ljust(change.offset, b"\0")
            versions.append(content[: change.offset] + change.data + content[change.offset + len(change.data) :])

    def cuts(self, random: Random, most: int) -> Iterator[Disk]:
        """Yield possible disk states after a power cut at this point.

        The states contain all unsynced data, no unsynced data, and `most` random mixtures.
        """
        picks: list[Callable[[Sequence[bytes]], bytes]] = [lambda versions: versions[-1], lambda versions: versions[0]]
        picks += [lambda versions: _mixed(versions, random)] * most
        for pick in picks:
            names = random.choice(self._names)
            yield {name: pick(self._versions.get(number, [b""])) for name, number in names}


def _mixed(versions: Sequence[bytes], random: Random) -> bytes:
    """Return file contents in which each sector comes from a randomly chosen version."""
    size = random.choice([len(version) for version in versions])
    last = versions[-1]
    content = bytearray(last.ljust(size, b"\0"))
    for offset in range(0, size, SECTOR):
        sectors = {version[offset : offset + SECTOR].ljust(SECTOR, b"\0") for version in versions}
        if len(sectors) > 1:
            content[offset : offset + SECTOR] = random.choice(sorted(sectors))
    return bytes(content[:size])
