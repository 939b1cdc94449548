"""All that a disk may hold after a power cut: what SQLite does to its files is recorded, then legal states are
enumerated.

What was written and not synced is, sector by sector, as it was after any of the writes since the last sync, or as it
was before them; the file's length likewise. Names change in order, and those that were not synced up to some point.
What was synced is there. (A write leaves the bytes around it alone, as SQLite assumes too.)

SQLite calls the system through a table of functions (`sqlite3_vfs`), which is changed for the time of a recording: so
it is the real program that writes and syncs, and nothing of it is imitated.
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
"""The files of the one directory by name."""


@dataclass(frozen=True)
class Change:
    """One operation. `number` names a file, whatever it is called."""

    kind: str
    number: int = 0
    offset: int = 0
    data: bytes = b""
    names: tuple[tuple[str, int], ...] = ()


@dataclass
class Recorder:
    """What happens to the files of one directory. `skipped` names syncs that are lies: nothing becomes durable by them."""

    directory: Path
    skipped: frozenset[str] = frozenset()
    changes: list[Change] = field(default_factory=list)
    names: dict[str, int] = field(default_factory=dict)
    unsynced: set[int] = field(default_factory=set)
    """Logs whose names become durable with their first sync, as SQLite has it on Unix."""
    _count: int = 0

    def opened(self, path: str) -> int | None:
        """A file is opened, and made if there is none; its number. None for one that need not survive."""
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
        """A file is synced."""
        if "sync" not in self.skipped:
            self.changes.append(Change("sync", number))
        if number in self.unsynced:
            self.unsynced.discard(number)
            self.directory_synced()

    def directory_synced(self) -> None:
        """The names are synced."""
        if "directory" not in self.skipped:
            self.changes.append(Change("sync_directory"))

    def removed(self, path: str) -> None:
        """A file is removed."""
        if Path(path).parent == self.directory and self.names.pop(Path(path).name, None) is not None:
            self._named()

    def renamed(self, source: Path, target: Path) -> None:
        """A file gets another name."""
        self.names[target.name] = self.names.pop(source.name)
        self._named()

    def _named(self) -> None:
        self.changes.append(Change("names", names=tuple(self.names.items())))


# ---------------------------------------------------------------------------------------------- between SQLite and Unix

_OPEN = ctypes.CFUNCTYPE(ctypes.c_int, *[ctypes.c_void_p] * 3, ctypes.c_int, ctypes.c_void_p)
_DELETE = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_char_p, ctypes.c_int)
_WRITE = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_int, ctypes.c_int64)
_TRUNCATE = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_int64)
_SYNC = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_int)


class _Methods(ctypes.Structure):
    """sqlite3_io_methods."""

    _fields_ = [("version", ctypes.c_int), ("calls", ctypes.c_void_p * 18)]


class _System(ctypes.Structure):
    """The beginning of sqlite3_vfs."""

    _fields_ = [
        ("version", ctypes.c_int), ("file_size", ctypes.c_int), ("longest_path", ctypes.c_int),
        ("following", ctypes.c_void_p),
        ("name", ctypes.c_char_p), ("own", ctypes.c_void_p), ("open", ctypes.c_void_p), ("delete", ctypes.c_void_p),
    ]  # fmt: skip


def library() -> Any:
    """The SQLite that Python uses; None where it is a part of Python."""
    with Path("/proc/self/maps").open(encoding="utf-8") as maps:
        found = {line.split()[-1] for line in maps if "libsqlite3" in line}
    return ctypes.CDLL(found.pop()) if found else None


@contextmanager
def recording(recorder: Recorder, sqlite: Any) -> Iterator[None]:
    """Have all that SQLite, and whoever renames files, does in a directory recorded."""
    sqlite.sqlite3_vfs_find.restype = ctypes.POINTER(_System)
    system = sqlite.sqlite3_vfs_find(None).contents
    real_open = _OPEN(system.open)
    real_delete = _DELETE(system.delete)
    before = (system.open, system.delete)
    kept = list[Any]()

    def opening(vfs: int, path: int, file: int, flags: int, out: int) -> int:
        code = real_open(vfs, path, file, flags, out)
        number = recorder.opened(os.fsdecode(ctypes.string_at(path))) if path and not code else None
        if number is not None:
            kept.append(_watch(file, number, recorder))
        return int(code)

    def deleting(vfs: int, path: bytes, is_synced: int) -> int:
        code = real_delete(vfs, path, is_synced)
        recorder.removed(os.fsdecode(path))
        if is_synced:
            recorder.directory_synced()
        return int(code)

    mine = (_OPEN(opening), _DELETE(deleting))
    system.open, system.delete = (ctypes.cast(call, ctypes.c_void_p) for call in mine)
    replace = os.replace
    fsync = os.fsync

    def replacing(source: Any, target: Any) -> None:
        replace(source, target)
        recorder.renamed(Path(source), Path(target))

    def syncing(descriptor: int) -> None:
        fsync(descriptor)
        recorder.directory_synced()

    os.replace, os.fsync = replacing, syncing  # type: ignore[assignment]
    try:
        yield
    finally:
        os.replace = replace
        os.fsync = fsync
        system.open, system.delete = before


def _watch(file: int, number: int, recorder: Recorder) -> Any:
    """Put functions in front of those by which SQLite writes to an open file. What is returned must be kept."""
    place = ctypes.cast(file, ctypes.POINTER(ctypes.POINTER(_Methods)))
    real = place[0].contents
    write = _WRITE(real.calls[2])
    truncate = _TRUNCATE(real.calls[3])
    sync = _SYNC(real.calls[4])

    def writing(of: int, data: int, size: int, offset: int) -> int:
        recorder.changes.append(Change("write", number, offset, ctypes.string_at(data, size)))
        return int(write(of, data, size, offset))

    def truncating(of: int, size: int) -> int:
        recorder.changes.append(Change("truncate", number, size))
        return int(truncate(of, size))

    def syncing(of: int, flags: int) -> int:
        code = int(sync(of, flags))
        recorder.synced(number)
        return int(code)

    watched = _Methods.from_buffer_copy(real)
    calls = (_WRITE(writing), _TRUNCATE(truncating), _SYNC(syncing))
    for index, call in enumerate(calls, 2):
        watched.calls[index] = ctypes.cast(call, ctypes.c_void_p).value
    place[0] = ctypes.pointer(watched)
    return calls, watched, real


# ----------------------------------------------------------------------------------------------------- what may be left


class Platter:
    """The disk while changes are played back: each file's contents since it was last synced, and the names since they
    were.
    """

    def __init__(self) -> None:
        self._names: list[tuple[tuple[str, int], ...]] = [()]
        self._versions: dict[int, list[bytes]] = {}

    def play(self, change: Change) -> None:
        """Take in the next change."""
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
        """Some disks that may be there when the power goes now: with all, with nothing, and with some of what was not
        synced.
        """
        picks: list[Callable[[Sequence[bytes]], bytes]] = [lambda versions: versions[-1], lambda versions: versions[0]]
        picks += [lambda versions: _mixed(versions, random)] * most
        for pick in picks:
            names = random.choice(self._names)
            yield {name: pick(self._versions.get(number, [b""])) for name, number in names}


def _mixed(versions: Sequence[bytes], random: Random) -> bytes:
    """A content of a file that had these since it was last synced: each sector of any of them."""
    size = random.choice([len(version) for version in versions])
    last = versions[-1]
    content = bytearray(last.ljust(size, b"\0"))
    for at in range(0, size, SECTOR):
        sectors = {version[at : at + SECTOR].ljust(SECTOR, b"\0") for version in versions}
        if len(sectors) > 1:
            content[at : at + SECTOR] = random.choice(sorted(sectors))
    return bytes(content[:size])
