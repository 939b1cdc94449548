"""A voter's log of its verdicts to requests for permits: one SQLite file beside the ledger.

The log is cut into *segments* of consecutive numbers. The newest is open; the others are sealed, and their RFC 6962
roots go on record (`records.VerdictRoot`). Verdicts are written before they are sent, but synced only with the seal: a
killed process loses nothing, a power failure the end of the open segment, whose root then says `interrupted`.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from functools import reduce
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from replication._util.codec import MalformedError, decode, encode
from replication.consensus.families import covers
from replication.consensus.model import EVERY_TARGET
from replication.crypto.merkle import Tree, leaf_hash, node_hash
from replication.errors import StorageError
from replication.schema.permits import MAX_UNRECORDED_MS, MerklePath, PermitVerdict

SEARCHED_AT_ONCE: Final = 200_000
"""Verdicts that one search looks at before it ends its page, at the end of a segment: a fraction of a second."""

DROPPED_AT_ONCE: Final = 64
"""Batches that one call of `drop_oldest` deletes: some milliseconds."""

NEVER: Final = -1
"""In the place of an audit entry: the record has refused the segment for good."""

_TABLES: Final = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS batches (first INTEGER PRIMARY KEY, time_ms INTEGER, enforcer TEXT, lines BLOB);
CREATE TABLE IF NOT EXISTS segments (first INTEGER PRIMARY KEY, size INTEGER, root TEXT, interrupted INTEGER,
    began_ms INTEGER, ended_ms INTEGER, entry INTEGER);
CREATE INDEX IF NOT EXISTS unrecorded ON segments (first) WHERE entry IS NULL;
CREATE TABLE IF NOT EXISTS usage (enforcer TEXT PRIMARY KEY, bytes INTEGER) WITHOUT ROWID;
"""
_END: Final = "SELECT coalesce((SELECT first + size FROM segments ORDER BY first DESC LIMIT 1), 0)"
_USE: Final = "INSERT INTO usage VALUES (?, ?) ON CONFLICT (enforcer) DO UPDATE SET bytes = bytes + excluded.bytes"


class Segment(NamedTuple):
    """A sealed part of the log. `entry` is the audit entry with its root, None until there is one."""

    first: int
    size: int
    root: str
    interrupted: int
    began_ms: int
    ended_ms: int
    entry: int | None = None


@dataclass
class _OpenSegment:
    first: int
    began_ms: int
    ended_ms: int = 0
    size: int = 0
    usage: Counter[str] = field(default_factory=Counter)
    peaks: list[bytes] = field(default_factory=list)
    """Roots of its full subtrees, the largest first: all that the root needs (RFC 9162, section 2.1.2)."""

    def add(self, enforcer: str, leaves: Iterable[bytes], length: int, now_ms: int) -> None:
        self.usage[enforcer] += length
        self.ended_ms = now_ms
        for node in leaves:
            merges = self.size
            self.size = self.size + 1
            while merges & 1:
                node = node_hash(self.peaks.pop(), node)
                merges = merges >> 1
            self.peaks.append(node)


class VerdictLog:
    """The log in `path`, which is made if it is missing. Every method raises StorageError if the file fails."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._open: _OpenSegment | None = None
        with _guarded(path):
            path.touch(0o600)
            self._file = sqlite3.connect(path)
            self._file.executescript(_TABLES)
            self._end: int = self._file.execute(_END).fetchone()[0]
            self._usage = Counter[str](dict(self._file.execute("SELECT * FROM usage")))
            self._total = self._usage.total()
            self.unrecorded = [Segment(*row) for row in self._file.execute(
                "SELECT * FROM segments WHERE entry IS NULL ORDER BY first"
            )]  # fmt: skip
            """Sealed segments that are not on record, oldest first."""
            left = self._file.execute("SELECT * FROM batches WHERE first >= ? ORDER BY first", (self._end,))
            for first, time_ms, enforcer, lines in left:
                self._note(first, enforcer, map(leaf_hash, lines.split(b"\n")), len(lines), time_ms)
        self.seal(interrupted=True)

    def close(self) -> None:
        """Seal what is open. It goes on record after the next start."""
        with closing(self._file):
            self.seal()

    @property
    def unrecorded_since_ms(self) -> int | None:
        """When the oldest verdict was given that is not on record; None if all are."""
        oldest = self.unrecorded[0] if self.unrecorded else self._open
        return None if oldest is None else oldest.began_ms

    def is_overdue(self, now_ms: int) -> bool:
        """Whether an verdict has waited too long for the record, so that no more may be signed."""
        since_ms = self.unrecorded_since_ms
        return since_ms is not None and now_ms - since_ms > MAX_UNRECORDED_MS

    def has_room(self, enforcer: str, max_bytes: int) -> bool:
        """Whether an enforcer is within its share: three times what is still free, so that there is always room for others
        (dynamic thresholds: Choudhury and Hahne, 1998).
        """
        return self._usage[enforcer] < 3 * (max_bytes - self._total)

    def next_number(self, now_ms: int, recorded_end: int) -> int:
        """The number of the next verdict. `recorded_end` is where this voter's numbers end on record."""
        if self._open is not None:
            return self._open.first + self._open.size
        # A segment starts at the time in microseconds. Counting on from the file would, after a power failure or a lost
        # disk, give a number to a second verdict, and that is evidence against the voter.
        return max(1000 * now_ms, self._end, recorded_end)

    def append(self, enforcer: str, verdicts: Sequence[PermitVerdict], now_ms: int) -> None:
        """Write verdicts, numbered from `next_number` on, at the expense of an enforcer."""
        first = verdicts[0].number
        lines = b"\n".join(verdict.line for verdict in verdicts)
        with _guarded(self._path), self._file:
            self._file.execute("INSERT INTO batches VALUES (?, ?, ?, ?)", (first, now_ms, enforcer, lines))
        self._note(first, enforcer, (verdict.leaf for verdict in verdicts), len(lines), now_ms)

    def _note(self, first: int, enforcer: str, leaves: Iterable[bytes], length: int, now_ms: int) -> None:
        self._open = self._open or _OpenSegment(first, now_ms)
        self._open.add(enforcer, leaves, length, now_ms)
        self._usage[enforcer] += length
        self._total += length

    def seal(self, *, interrupted: bool = False) -> None:
        """End the open segment, if there is one, and sync it: no root goes on record whose leaves could be lost."""
        last = self._open
        if last is None:
            return
        root = reduce(lambda right, left: node_hash(left, right), reversed(last.peaks))
        segment = Segment(last.first, last.size, root.hex(), interrupted, last.began_ms, last.ended_ms)
        with _guarded(self._path):
            self._file.execute("PRAGMA synchronous = FULL")
            with self._file:
                self._file.execute("INSERT INTO segments VALUES (?, ?, ?, ?, ?, ?, ?)", segment)
                self._file.executemany(_USE, last.usage.items())
            self._file.execute("PRAGMA synchronous = NORMAL")
        self.unrecorded.append(segment)
        self._open = None
        self._end = last.first + last.size

    def mark_recorded(self, entry: int) -> None:
        """The root of the oldest `unrecorded` segment is in this audit entry, or will `NEVER` be in one."""
        with _guarded(self._path), self._file:
            self._file.execute("UPDATE segments SET entry = ? WHERE first = ?", (entry, self.unrecorded.pop(0).first))

    def oldest_recorded(self) -> Segment | None:
        """The segment that is dropped next."""
        with _guarded(self._path):
            row = self._file.execute("SELECT * FROM segments WHERE entry NOT NULL ORDER BY first LIMIT 1").fetchone()
        return None if row is None else Segment(*row)

    def drop_oldest(self, segment: Segment) -> None:
        """Delete some verdicts of the `oldest_recorded` segment, and the segment itself once it is empty."""
        with _guarded(self._path), self._file:
            query = "SELECT first, enforcer, length(lines) FROM batches WHERE first < ? ORDER BY first LIMIT ?"
            batches = self._file.execute(query, (segment.first + segment.size, DROPPED_AT_ONCE)).fetchall()
            for first, enforcer, length in batches:
                self._file.execute("DELETE FROM batches WHERE first = ?", (first,))
                self._file.execute(_USE, (enforcer, -length))
                self._usage[enforcer] -= length
                self._total -= length
            if len(batches) < DROPPED_AT_ONCE:
                self._file.execute("DELETE FROM segments WHERE first = ?", (segment.first,))


class VerdictQuery(NamedTuple):
    """At most `limit` verdicts with numbers below `before`, given in a span of time, about an agent or one below it, and
    about a tool (empty: any).
    """

    limit: int
    before: int = 2**53
    since_ms: int = 0
    until_ms: int = 2**53
    agent: str = EVERY_TARGET
    tool: str = ""


Matches = tuple[tuple[PermitVerdict, MerklePath], ...]


def search(path: Path, query: VerdictQuery) -> tuple[list[tuple[int | None, Matches]], int]:
    """One page of a log, newest first: for each segment its audit entry (None: it has none) and what matches, with
    paths; and the `before` of the next page, 0 after the last. For any thread. Raises StorageError.
    """
    page: list[tuple[int | None, Matches]] = []
    with _guarded(path), closing(sqlite3.connect(path)) as file:
        file.execute("BEGIN")  # one snapshot, while the node goes on writing
        sealed_end = file.execute(_END).fetchone()[0]
        looked_at = 0
        room = query.limit
        sealed = file.execute(
            "SELECT first, size, entry FROM segments WHERE first < ? AND ended_ms >= ? AND began_ms <= ? "
            "ORDER BY first DESC LIMIT 1000",
            (query.before, query.since_ms, query.until_ms),
        ).fetchall()
        for first, size, entry in [(sealed_end, 0, None), *sealed]:
            verdicts = list(islice(_matching(file, first, first + size if size else query.before, query), room))
            if verdicts and entry in (None, NEVER):
                page.append((None, tuple((verdict, ()) for verdict in verdicts)))
            elif verdicts:
                page.append((entry, _with_paths(file, first, size, verdicts)))
            room = room - len(verdicts)
            looked_at = looked_at + max(size, SEARCHED_AT_ONCE // 1000)
            if not room or looked_at >= SEARCHED_AT_ONCE:
                return page, first if room else verdicts[-1].number
    return page, 0


def _matching(file: sqlite3.Connection, first: int, end: int, query: VerdictQuery) -> Iterator[PermitVerdict]:
    agent = b'"agent":' + (b"" if query.agent == EVERY_TARGET else encode(query.agent)[:-1])
    tool = b'"tool":' + (encode(query.tool) if query.tool else b"")
    batches = file.execute(
        "SELECT lines FROM batches WHERE first >= ? AND first < ? AND time_ms BETWEEN ? AND ? AND instr(lines, ?) "
        "AND instr(lines, ?) ORDER BY first DESC",
        (first, min(end, query.before), query.since_ms, query.until_ms, agent, tool),
    )
    for (lines,) in batches:
        for line in reversed(lines.split(b"\n")):
            if agent in line and tool in line:
                verdict = decode(line, PermitVerdict)
                if verdict.number < query.before and covers(query.agent, verdict.agent):
                    yield verdict


def _with_paths(file: sqlite3.Connection, first: int, size: int, verdicts: Sequence[PermitVerdict]) -> Matches:
    rows = file.execute(
        "SELECT lines FROM batches WHERE first >= ? AND first < ? ORDER BY first", (first, first + size)
    )
    leaves = [leaf_hash(line) for (lines,) in rows for line in lines.split(b"\n")]
    if len(leaves) < size:  # its days are over, and it is being dropped
        return ()
    tree = Tree(leaves)
    return tuple((verdict, tuple(map(bytes.hex, tree.path(verdict.number - first)))) for verdict in verdicts)


@contextmanager
def _guarded(path: Path) -> Iterator[None]:
    try:
        yield
    except (sqlite3.Error, OSError, MalformedError) as error:
        raise StorageError(
            f"{path} cannot be used: {error}. Check the disk. If the file is damaged, stop the node and move it away: "
            "the node begins a new one, and the other voters still have their verdicts."
        ) from error
