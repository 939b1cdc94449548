"""A voter's log of its verdicts on permit requests, stored in a separate SQLite file in the node directory.

The log is divided into segments of consecutive verdict numbers. The newest segment is open. Older segments are sealed,
and their RFC 6962 Merkle roots are committed to the audit log (`records.VerdictRoot`).

A verdict is written before it is sent, but is synced only when its segment is sealed. Killing the process loses
nothing. A power failure can lose the end of the open segment, whose root is then marked as `interrupted`.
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
from replication.schema.permits import MAX_UNCOMMITTED_VERDICT_MS, MerklePath, PermitVerdict

MAX_VERDICTS_PER_SEARCH: Final = 200_000
"""The number of scanned verdicts after which a search ends its page at the next segment boundary.

Scanning this many verdicts takes a fraction of a second.
"""

MAX_BATCHES_PER_DROP: Final = 64
"""The maximum number of batches that one `drop_oldest` call deletes, which takes a few milliseconds."""

REJECTED_ENTRY: Final = -1
"""The placeholder sequence number of a segment whose root the cluster permanently rejected."""

_TABLES: Final = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS batches (first INTEGER PRIMARY KEY, time_ms INTEGER, enforcer TEXT, lines BLOB);
CREATE TABLE IF NOT EXISTS segments (first INTEGER PRIMARY KEY, size INTEGER, root TEXT, interrupted INTEGER,
    began_ms INTEGER, ended_ms INTEGER, entry INTEGER);
CREATE INDEX IF NOT EXISTS unrecorded ON segments (first) WHERE entry IS NULL;
CREATE TABLE IF NOT EXISTS usage (enforcer TEXT PRIMARY KEY, bytes INTEGER) WITHOUT ROWID;
"""
_SEALED_END: Final = "SELECT coalesce((SELECT first + size FROM segments ORDER BY first DESC LIMIT 1), 0)"
_ADD_USAGE: Final = (
    "INSERT INTO usage VALUES (?, ?) ON CONFLICT (enforcer) DO UPDATE SET bytes = bytes + excluded.bytes"
)


class Segment(NamedTuple):
    """A finished range of consecutive verdicts in the verdict log, with their Merkle root.

    `entry` is the sequence number of its committed root, or None until then.
    """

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
    """The roots of the segment's complete subtrees, largest first, which suffice to compute its root (RFC 9162, 2.1.2).
    """

    def add(self, enforcer: str, leaves: Iterable[bytes], length: int, now_ms: int) -> None:
        self.usage[enforcer] += length
        self.ended_ms = now_ms
        for node in leaves:
            merges = self.size
            self.size += 1
            while merges & 1:
                node = node_hash(self.peaks.pop(), node)
                merges >>= 1
            self.peaks.append(node)


class VerdictLog:
    """A voter's verdict log, stored in the file at `path`.

    The file is created if it does not exist. Every method raises `StorageError` if the file cannot be used.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._open: _OpenSegment | None = None
        with _guarded(path):
            path.touch(0o600)
            self._connection = sqlite3.connect(path)
            self._connection.executescript(_TABLES)
            self._end: int = self._connection.execute(_SEALED_END).fetchone()[0]
            self._usage = Counter[str](dict(self._connection.execute("SELECT * FROM usage")))
            self._total = self._usage.total()
            self.unrecorded = [Segment(*row) for row in self._connection.execute(
                "SELECT * FROM segments WHERE entry IS NULL ORDER BY first"
            )]  # fmt: skip
            """The sealed segments whose roots are not committed yet, oldest first."""
            unsealed = self._connection.execute("SELECT * FROM batches WHERE first >= ? ORDER BY first", (self._end,))
            for first, time_ms, enforcer, lines in unsealed:
                self._add_to_open_segment(first, enforcer, map(leaf_hash, lines.split(b"\n")), len(lines), time_ms)
        self.seal(interrupted=True)

    def close(self) -> None:
        """Finish the current segment of verdicts and close the file.

        The segment's root is committed after the next startup.
        """
        with closing(self._connection):
            self.seal()

    @property
    def unrecorded_since_ms(self) -> int | None:
        """The time of the oldest verdict whose Merkle root is not yet in the audit log, or None."""
        oldest = self.unrecorded[0] if self.unrecorded else self._open
        return None if oldest is None else oldest.began_ms

    def is_overdue(self, now_ms: int) -> bool:
        """Return whether the voter has gone too long without committing its verdicts to the audit log.

        The voter must then stop signing verdicts.
        """
        since_ms = self.unrecorded_since_ms
        return since_ms is not None and now_ms - since_ms > MAX_UNCOMMITTED_VERDICT_MS

    def has_room(self, enforcer: str, max_bytes: int) -> bool:
        """Return whether an enforcement point is within its disk quota in the verdict log.

        The quota is three times the log's remaining free space, which always leaves room for other enforcement points
        (dynamic thresholds, Choudhury and Hahne, 1998).
        """
        return self._usage[enforcer] < 3 * (max_bytes - self._total)

    def next_number(self, now_ms: int, recorded_end: int) -> int:
        """Return the number for the next verdict.

        `recorded_end` is the number after the voter's last committed verdict.
        """
        if self._open is not None:
            return self._open.first + self._open.size
        # A segment starts at the current time in microseconds. Continuing from the file could reuse a number after a
        # power failure or disk loss, and two verdicts with the same number prove that the voter equivocated.
        return max(1000 * now_ms, self._end, recorded_end)

    def append(self, enforcer: str, verdicts: Sequence[PermitVerdict], now_ms: int) -> None:
        """Write verdicts to the log, and count their size against an enforcement point's disk quota.

        The verdicts must be numbered consecutively from `next_number`.
        """
        first = verdicts[0].number
        lines = b"\n".join(verdict.line for verdict in verdicts)
        with _guarded(self._path), self._connection:
            self._connection.execute("INSERT INTO batches VALUES (?, ?, ?, ?)", (first, now_ms, enforcer, lines))
        self._add_to_open_segment(first, enforcer, (verdict.leaf for verdict in verdicts), len(lines), now_ms)

    def _add_to_open_segment(
        self, first: int, enforcer: str, leaves: Iterable[bytes], length: int, now_ms: int
    ) -> None:
        self._open = self._open or _OpenSegment(first, now_ms)
        self._open.add(enforcer, leaves, length, now_ms)
        self._usage[enforcer] += length
        self._total += length

    def seal(self, *, interrupted: bool = False) -> None:
        """Finish the current segment of verdicts, compute its Merkle root, and sync it to disk.

        The sync ensures that a committed root never covers lost verdicts. This method does nothing if no segment is
        open.
        """
        current = self._open
        if current is None:
            return
        root = reduce(lambda right, left: node_hash(left, right), reversed(current.peaks))
        segment = Segment(current.first, current.size, root.hex(), interrupted, current.began_ms, current.ended_ms)
        with _guarded(self._path):
            self._connection.execute("PRAGMA synchronous = FULL")
            with self._connection:
                self._connection.execute("INSERT INTO segments VALUES (?, ?, ?, ?, ?, ?, ?)", segment)
                self._connection.executemany(_ADD_USAGE, current.usage.items())
            self._connection.execute("PRAGMA synchronous = NORMAL")
        self.unrecorded.append(segment)
        self._open = None
        self._end = current.first + current.size

    def mark_recorded(self, entry: int) -> None:
        """Record which audit entry contains the Merkle root of the oldest pending segment.

        `entry` is the entry's sequence number, or `REJECTED_ENTRY` if the cluster rejected the root.
        """
        with _guarded(self._path), self._connection:
            self._connection.execute(
                "UPDATE segments SET entry = ? WHERE first = ?", (entry, self.unrecorded.pop(0).first)
            )

    def oldest_recorded(self) -> Segment | None:
        """Return the segment of verdicts that is next in line for deletion, or None.

        This is the oldest segment whose Merkle root the cluster has committed or rejected.
        """
        with _guarded(self._path):
            row = self._connection.execute(
                "SELECT * FROM segments WHERE entry NOT NULL ORDER BY first LIMIT 1"
            ).fetchone()
        return None if row is None else Segment(*row)

    def drop_oldest(self, segment: Segment) -> None:
        """Delete a limited number of verdicts from the oldest segment of the log.

        `segment` must come from `oldest_recorded`. The segment itself is deleted once it is empty.
        """
        with _guarded(self._path), self._connection:
            query = "SELECT first, enforcer, length(lines) FROM batches WHERE first < ? ORDER BY first LIMIT ?"
            batches = self._connection.execute(query, (segment.first + segment.size, MAX_BATCHES_PER_DROP)).fetchall()
            for first, enforcer, length in batches:
                self._connection.execute("DELETE FROM batches WHERE first = ?", (first,))
                self._connection.execute(_ADD_USAGE, (enforcer, -length))
                self._usage[enforcer] -= length
                self._total -= length
            if len(batches) < MAX_BATCHES_PER_DROP:
                self._connection.execute("DELETE FROM segments WHERE first = ?", (segment.first,))


class VerdictQuery(NamedTuple):
    """The filter for one page of a verdict log search.

    Attributes:
        limit: The maximum number of verdicts to return.
        before: The exclusive upper bound on verdict numbers.
        since_ms: The earliest verdict time, in milliseconds since the Unix epoch.
        until_ms: The latest verdict time, in milliseconds since the Unix epoch.
        agent: The agent to match, including its descendants.
        tool: The tool to match, or an empty string for any tool.
    """

    limit: int
    before: int = 2**53
    since_ms: int = 0
    until_ms: int = 2**53
    agent: str = EVERY_TARGET
    tool: str = ""


Matches = tuple[tuple[PermitVerdict, MerklePath], ...]


def search(path: Path, query: VerdictQuery) -> tuple[list[tuple[int | None, Matches]], int]:
    """Return one page of matching verdicts, newest first. This function is safe to call from any thread.

    Returns:
        The page, and the `before` value for the next page, which is 0 after the last page. For each segment, the page
        contains the audit sequence number of its root (None if it has none) and the matching verdicts with their Merkle
        paths.

    Raises:
        StorageError: The file cannot be read.
    """
    page: list[tuple[int | None, Matches]] = []
    with _guarded(path), closing(sqlite3.connect(path)) as connection:
        connection.execute("BEGIN")  # Read from one snapshot while the node continues to write.
        sealed_end = connection.execute(_SEALED_END).fetchone()[0]
        scanned = 0
        remaining = query.limit
        sealed = connection.execute(
            "SELECT first, size, entry FROM segments WHERE first < ? AND ended_ms >= ? AND began_ms <= ? "
            "ORDER BY first DESC LIMIT 1000",
            (query.before, query.since_ms, query.until_ms),
        ).fetchall()
        for first, size, entry in [(sealed_end, 0, None), *sealed]:
            verdicts = list(
                islice(_matching(connection, first, first + size if size else query.before, query), remaining)
            )
            if verdicts and entry in (None, REJECTED_ENTRY):
                page.append((None, tuple((verdict, ()) for verdict in verdicts)))
            elif verdicts:
                page.append((entry, _with_paths(connection, first, size, verdicts)))
            remaining -= len(verdicts)
            scanned += max(size, MAX_VERDICTS_PER_SEARCH // 1000)
            if not remaining or scanned >= MAX_VERDICTS_PER_SEARCH:
                return page, first if remaining else verdicts[-1].number
    return page, 0


def _matching(connection: sqlite3.Connection, first: int, end: int, query: VerdictQuery) -> Iterator[PermitVerdict]:
    agent = b'"agent":' + (b"" if query.agent == EVERY_TARGET else encode(query.agent)[:-1])
    tool = b'"tool":' + (encode(query.tool) if query.tool else b"")
    batches = connection.execute(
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


def _with_paths(connection: sqlite3.Connection, first: int, size: int, verdicts: Sequence[PermitVerdict]) -> Matches:
    rows = connection.execute(
        "SELECT lines FROM batches WHERE first >= ? AND first < ? ORDER BY first", (first, first + size)
    )
    leaves = [leaf_hash(line) for (lines,) in rows for line in lines.split(b"\n")]
    if len(leaves) < size:  # The segment has expired and is being deleted.
        return ()
    tree = Tree(leaves)
    return tuple((verdict, tuple(map(bytes.hex, tree.path(verdict.number - first)))) for verdict in verdicts)


@contextmanager
def _guarded(path: Path) -> Iterator[None]:
    try:
        yield
    except (sqlite3.Error, OSError, MalformedError) as error:
        raise StorageError(
            f"{path} cannot be used: {error}. Check the disk. If the file is damaged, stop the node and move "
            "the file away. The node then starts a new verdict log, and the other voters keep their own "
            "verdicts."
        ) from error
