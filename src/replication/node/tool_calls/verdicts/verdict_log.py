"""A voter's log of its verdicts on permit requests, stored in a separate SQLite file in the node directory.

The log is divided into segments of consecutive verdict numbers. The newest segment is open. Older segments are sealed,
and their RFC 6962 Merkle roots are committed to the audit log (`VerdictRoot`).

An *account* is one agent, with its sub-agents, at one enforcement point. Within a segment, the verdicts of each account
form a Merkle subtree, and the roots of the subtrees are the leaves of the segment's tree. A subtree is stored with its
own path to the segment's root. The log can therefore drop the verdicts of one account, and still prove all other
verdicts. A full log also drops subtrees of the open segment, so its size does not depend on how fast the cluster
commits. The segment's root then omits them.

A verdict is written before it is sent, but is synced only by `sync` or `seal`. Killing the process loses nothing. A
power failure can lose the verdicts since then. The root of their segment is then marked as `interrupted`.

New verdicts go to a plain file beside the database, the tail, and move into the database in chunks. One write to that
file is much cheaper than an SQLite transaction. The index (`verdict_index`) and the counts per minute
are written with each chunk. `verdict_search` has the queries.
"""

from __future__ import annotations

import os
import sqlite3
import struct
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import reduce
from pathlib import Path
from typing import Final, NamedTuple, cast

from agent_consensus.formats.names import EVERY_TARGET
from replication._util.codec import decode, encode
from replication._util.errors import MalformedError
from replication._util.sqlite import (
    CONTENT_ERRORS,
    advice,
    connect_existing,
    connect_private,
    reports_damage,
    sqlite_code,
)
from replication.api.messages.tool_calls.verdicts import SeenAgent
from replication.errors import StorageError
from replication.node.errors import VerdictLogDamagedError
from replication.node.storage.volume import file_bytes, is_damage, reporting_full_disk
from replication.node.tool_calls.verdicts.limit_values import LimitValueTable
from replication.node.tool_calls.verdicts.seen_agents import SeenAgentTable
from replication.node.tool_calls.verdicts.verdict_index import (
    RECORD,
    details_of,
    key_of,
    line_of,
    name_terms,
    term,
    time_of,
    verdict_of,
)
from replication.protocol.crypto.merkle import Tree, leaf_hash, node_hash
from replication.protocol.ledger.sizes import PAGE_BYTES
from replication.protocol.schema.tool_calls.call_details import CallDetails
from replication.protocol.schema.tool_calls.explanations import Excerpt
from replication.protocol.schema.tool_calls.permits import MINUTE_MS, PROBES, MerkleStep, PermitVerdict

CHUNK_BYTES: Final = 128 * 1024
"""The size of the tail at which its verdicts move into the database. It is small, because a move blocks the node."""

DROP_BYTES: Final = 256 * 1024
"""One `trim` call may drop this many bytes, plus twice the bytes that were appended since the previous call."""

MAX_SUBTREES: Final = 1024
"""The number of an enforcement point's accounts that get their own subtree in one segment.

Further accounts share the subtree of the account `*`, which bounds the memory of the open segment.
"""

MAX_OPEN_SUBTREES: Final = 4096
"""A soft limit on the subtrees in a segment. Once it is reached, each enforcement point gets an equal share of it."""

MAX_SUBTREE_SIZE: Final = 512
"""The number of verdicts after which an account starts another subtree, which bounds the work to prove or drop one."""

MAX_SEGMENT_SIZE: Final = 2**18
"""The number of verdicts at which a segment is sealed early, which bounds the work to seal or recover one."""

MAX_WAL_BYTES: Final = 32 * 2**20
"""The part of the size limit that is left to the write-ahead log and the tail, but at most half of the limit."""

MAX_CHECKPOINT_BYTES: Final = 4 * 2**20
"""The size at which the write-ahead log moves into the database, but at most an eighth of the limit."""

MINUTE_BYTES: Final = 128
"""The space for the counts of one minute."""

ROW_BYTES: Final = 128
"""The space that a row of verdicts is charged for its keys and index entries."""

TERM_BYTES: Final = 32
"""The space that a row is charged for each *term*, which is the hash of a searchable value such as a tool's name."""

REQUEST_BYTES: Final = 48
"""The space that a verdict is charged for its entry in the index of requests."""

INSERT_ROWS: Final = 64
"""The number of rows per SQL statement. A statement for each row would double the cost of the indexes."""

SUBTREE_BYTES: Final = 1024
"""The space that a subtree is charged for its Merkle path, its names and its share of the segment's row."""

RESERVED_NUMBERS: Final = 256 * MAX_SEGMENT_SIZE
"""How many verdict numbers a segment reserves on disk after the clock was set back, so that a restart reuses none.
"""

MIN_ESTIMATE_FULLNESS: Final = 0.01
"""The used fraction of the size limit below which the log is too small to predict its own growth."""

REJECTED_ENTRY: Final = -1
"""The placeholder sequence number of a segment whose root will never be in the audit log."""

_TABLES: Final = """
PRAGMA page_size = 4096;
PRAGMA auto_vacuum = FULL;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS segments (first INTEGER PRIMARY KEY, size INTEGER, root TEXT, interrupted INTEGER,
    began_ms INTEGER, ended_ms INTEGER, entry INTEGER);
CREATE INDEX IF NOT EXISTS unrecorded ON segments (first) WHERE entry IS NULL;
CREATE INDEX IF NOT EXISTS segments_by_end ON segments (ended_ms);

-- A subtree is identified by the number of its first verdict.
CREATE TABLE IF NOT EXISTS subtrees (first INTEGER PRIMARY KEY, segment INTEGER, enforcer TEXT, account TEXT,
    size INTEGER, proof BLOB);
CREATE INDEX IF NOT EXISTS subtrees_by_account ON subtrees (enforcer, account);

-- One row has the records of one subtree in one chunk. A chunk is identified by the number of its first verdict.
-- `last`, `began_ms` and `ended_ms` describe the whole chunk. `terms` lists the row's entries in the index.
CREATE TABLE IF NOT EXISTS verdicts (first INTEGER PRIMARY KEY, chunk INTEGER, last INTEGER, began_ms INTEGER,
    ended_ms INTEGER, subtree INTEGER, enforcer TEXT, account TEXT, terms BLOB, records BLOB);
CREATE INDEX IF NOT EXISTS verdicts_by_subtree ON verdicts (subtree);
CREATE TABLE IF NOT EXISTS terms (term INTEGER, first INTEGER, PRIMARY KEY (term, first)) WITHOUT ROWID;

-- The place of the first verdict with each `request_key` in each row. `start` is the offset of its record.
CREATE TABLE IF NOT EXISTS requests (key BLOB, first INTEGER, start INTEGER, PRIMARY KEY (key, first)) WITHOUT ROWID;

-- The number of verdicts by minute since the Unix epoch. A full log drops verdicts, but keeps their counts.
CREATE TABLE IF NOT EXISTS counts (minute INTEGER, value TEXT, count INTEGER, PRIMARY KEY (minute, value))
    WITHOUT ROWID;

-- The space that the sealed verdicts of each account take.
CREATE TABLE IF NOT EXISTS usage (enforcer TEXT, account TEXT, bytes INTEGER, PRIMARY KEY (enforcer, account))
    WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS usage_by_size ON usage (enforcer, bytes);

CREATE TABLE IF NOT EXISTS marks (name TEXT PRIMARY KEY, number INTEGER) WITHOUT ROWID;
"""
# The table `marks` has named positions in the sequence of verdict numbers, such as the end of the sealed verdicts.
_SEALED_END: Final = "SELECT coalesce((SELECT number FROM marks WHERE name = 'sealed'), 0)"
_SET_MARK: Final = "INSERT OR REPLACE INTO marks VALUES (?, ?)"
_RAISE_MARK: Final = (
    "INSERT INTO marks VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET number = max(number, excluded.number)"
)
_ADD_USAGE: Final = (
    "INSERT INTO usage VALUES (?, ?, ?) ON CONFLICT (enforcer, account) DO UPDATE SET bytes = bytes + excluded.bytes"
)
_ADD_COUNT: Final = (
    "INSERT INTO counts VALUES (?, ?, ?) ON CONFLICT (minute, value) DO UPDATE SET count = count + excluded.count"
)

_WAL_MAGIC: Final = b"\x37\x7f\x06"


class Segment(NamedTuple):
    """A finished range of verdict numbers in the verdict log, with the Merkle root of its verdicts.

    `VerdictLog.seal` creates a segment, and `VerdictKeeper` commits its root to the audit log.

    `entry` is the sequence number of its committed root, or None until then.
    """

    first: int
    size: int
    root: str
    interrupted: int
    began_ms: int
    ended_ms: int
    entry: int | None = None


class _SealedSubtree(NamedTuple):
    """The verdicts of one account in a sealed segment. `VerdictLog.trim` deletes them together."""

    first: int
    segment: int
    enforcer: str
    account: str
    size: int


@dataclass(slots=True, eq=False)
class _OpenSubtree:
    """The Merkle tree of the verdicts of one account in the open segment. The log calls `add` for each verdict."""

    first: int
    enforcer: str
    account: str
    size: int = 0
    charged_bytes: int = 0
    peaks: list[bytes] = field(default_factory=list)
    """The roots of the complete Merkle trees so far, largest first, which suffice for the root (RFC 9162, 2.1.2)."""

    def add(self, node: bytes) -> None:
        merges = self.size
        self.size += 1
        while merges & 1:
            node = node_hash(self.peaks.pop(), node)
            merges >>= 1
        self.peaks.append(node)

    @property
    def root(self) -> bytes:
        return reduce(lambda right, left: node_hash(left, right), reversed(self.peaks))


@dataclass(slots=True)
class _Chunk:
    """The verdicts in the tail file, which `VerdictLog.flush` moves into the database together.

    They were all logged in the same minute.
    """

    began_ms: int
    ended_ms: int
    rows: defaultdict[_OpenSubtree, list[tuple[PermitVerdict, bytes]]] = field(
        default_factory=lambda: defaultdict(list)
    )
    """The verdicts with their records, by subtree."""

    def include(self, time_ms: int) -> None:
        self.began_ms = min(self.began_ms, time_ms)  # The clock may have been set back.
        self.ended_ms = max(self.ended_ms, time_ms)


@dataclass(slots=True)
class _OpenSegment:
    """The segment to which `VerdictLog` appends verdicts until `seal`. `end` is the number of the next verdict."""

    first: int
    end: int
    began_ms: int
    ended_ms: int = 0
    subtrees: dict[int, _OpenSubtree] = field(default_factory=dict)
    """All subtrees by the number of their first verdict, oldest first."""
    newest: defaultdict[str, dict[str, _OpenSubtree]] = field(default_factory=lambda: defaultdict(dict))
    """The subtrees that can still grow, by enforcement point and account."""
    usage: defaultdict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    """The space that the subtrees take, by enforcement point and account."""

    def subtree(self, enforcer: str, account: str, number: int) -> _OpenSubtree:
        """Return the subtree of an account. A new subtree starts with the verdict `number`."""
        by_account = self.newest[enforcer]
        if account not in by_account and len(by_account) >= self._subtree_limit():
            account = EVERY_TARGET
        if account not in by_account or by_account[account].size >= MAX_SUBTREE_SIZE:
            by_account[account] = self.begin_subtree(enforcer, account, number)
        return by_account[account]

    def _subtree_limit(self) -> int:
        is_crowded = len(self.subtrees) >= MAX_OPEN_SUBTREES
        return min(MAX_SUBTREES, MAX_OPEN_SUBTREES // len(self.newest) or 1) if is_crowded else MAX_SUBTREES

    def begin_subtree(self, enforcer: str, account: str, number: int) -> _OpenSubtree:
        subtree = _OpenSubtree(number, enforcer, account)
        self.subtrees[number] = subtree
        self.charge(subtree, SUBTREE_BYTES)
        return subtree

    def charge(self, subtree: _OpenSubtree, length: int) -> None:
        subtree.charged_bytes += length
        self.usage[subtree.enforcer][subtree.account] += length

    def remove_oldest(self, enforcer: str, account: str) -> _OpenSubtree:
        subtree = next(item for item in self.subtrees.values() if (item.enforcer, item.account) == (enforcer, account))
        del self.subtrees[subtree.first]
        self.charge(subtree, -subtree.charged_bytes)
        if not self.usage[enforcer][account]:
            del self.usage[enforcer][account]
            self.newest[enforcer].pop(account, None)
        return subtree


class VerdictLog:
    """A voter's verdict log, stored in the file at `path`.

    `VerdictKeeper` opens the log, and calls `next_number` and `append` for each batch of verdicts. In the background,
    it calls `seal` when a segment is due, `mark_recorded` when the root is committed, and `trim` to free space.

    The file is created if it does not exist. Every method raises `StorageError` if the file cannot be used.

    Attributes:
        unrecorded: The sealed segments whose roots are not committed yet, oldest first.
        agents: The agents that the verdicts are about, up to the last `flush`.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._open: _OpenSegment | None = None
        self._chunk: _Chunk | None = None
        self._tail_bytes = 0
        self._synced_end = 0
        self._appended_bytes = 0
        self._checkpoint_bytes = MAX_CHECKPOINT_BYTES
        with guarded(path):
            tail = path.with_name(f"{path.name}-tail")
            _reject_unnoticed_damage(path, tail)
            self._connection = connect_private(path)
            self._connection.executescript(_TABLES)
            self._limit_wal(MAX_CHECKPOINT_BYTES)
            self.agents = SeenAgentTable(self._connection)
            self.limit_values = LimitValueTable(self._connection)
            query = self._connection.execute
            self._end: int = query(_SEALED_END).fetchone()[0]
            self._usage = Counter[str](dict(query("SELECT enforcer, sum(bytes) FROM usage GROUP BY enforcer")))
            self.unrecorded = [Segment(*row) for row in query("SELECT * FROM segments WHERE entry IS NULL ORDER BY 1")]
            tail.touch(0o600)
            self._tail = tail.open("r+b", buffering=0)
            self._recover()
            self.seal(interrupted=True)
            self._tail.truncate(0)
            self._end = query("SELECT coalesce(max(number), 0) FROM marks").fetchone()[0]

    def _recover(self) -> None:
        """Rebuild the segment that was open when the process was killed."""
        query = "SELECT subtree, enforcer, account, terms, records FROM verdicts WHERE first >= ? ORDER BY first"
        for first, enforcer, account, terms, records in self._connection.execute(query, (self._end,)):
            for record in records.splitlines():
                segment = self._extend_segment(decode(line_of(record), PermitVerdict).number, time_of(record))
                subtree = segment.subtrees.get(first) or segment.begin_subtree(enforcer, account, first)
                subtree.add(leaf_hash(line_of(record)))
            segment.charge(subtree, _row_bytes(terms, records))
        end = self._end if self._open is None else self._open.end
        with suppress(*CONTENT_ERRORS):  # A power failure can leave any bytes.
            for line in self._tail.readall().splitlines():
                name, _, record = line.partition(b"\t")
                verdict = decode(line_of(record), PermitVerdict)
                details_of(record)  # Damage must end the recovery here, and not fail the next flush.
                if (number := verdict.number) >= end:
                    enforcer, account = name.decode(), record.split(b"\t")[1].decode()
                    subtree = self._extend_segment(number, time_of(record)).subtree(enforcer, account, number)
                    subtree.add(verdict.leaf)
                    self._chunk_at(time_of(record)).rows[subtree].append((verdict, record + b"\n"))
                    self.agents.note(enforcer, [account], [verdict], time_of(record))
                    end = number + 1

    def _extend_segment(self, number: int, time_ms: int) -> _OpenSegment:
        segment = self._open or _OpenSegment(number, number, time_ms)
        segment.end = max(segment.end, number + 1)
        segment.ended_ms = max(segment.ended_ms, time_ms)
        self._open = segment
        return segment

    def close(self) -> None:
        """Finish the current segment of verdicts and close the file.

        The segment's root is committed after the next startup.
        """
        with closing(self._connection), self._tail:
            self.seal()

    @property
    def open_since_ms(self) -> int | None:
        """The time of the first verdict in the open segment, or None if no segment is open."""
        return None if self._open is None else self._open.began_ms

    @property
    def used_bytes(self) -> int:
        """The size that the database will have once the open segment is sealed. See `database_limit`."""
        with guarded(self._path):
            pages: int = self._connection.execute("PRAGMA page_count").fetchone()[0]
        return PAGE_BYTES * pages + (0 if self._open is None else SUBTREE_BYTES * len(self._open.subtrees))

    @property
    def has_grown(self) -> bool:
        """Whether the database has received enough verdicts to need another `trim`."""
        return self._appended_bytes > self._checkpoint_bytes // 4

    def is_due(self, now_ms: int, max_age_ms: int) -> bool:
        """Return whether a segment is open, and is old or large enough to be sealed."""
        segment = self._open
        # The age is negative if the clock was set back.
        return segment is not None and (
            abs(now_ms - segment.began_ms) >= max_age_ms or segment.end - segment.first >= MAX_SEGMENT_SIZE
        )

    # ---------------------------------------------------------------------------------------------------------- writing

    def next_number(self, now_ms: int, recorded_end: int) -> int:
        """Return the number for the next verdict.

        `recorded_end` is the number after the voter's last committed verdict.
        """
        if self._open is not None:
            return self._open.end
        # A segment starts at the current time in microseconds. Continuing from the file could reuse a number after a
        # power failure or disk loss, and two verdicts with the same number prove that the voter equivocated.
        if recorded_end > max(self._end, 1000 * now_ms):
            # The numbers are ahead of the clock, and their reservation was lost with the disk. The lost verdicts began
            # at `recorded_end`, or a whole reservation later for each restart.
            return recorded_end + RESERVED_NUMBERS // 2
        return max(1000 * now_ms, self._end, recorded_end)

    def append(
        self,
        enforcer: str,
        accounts: Sequence[str],
        verdicts: Sequence[PermitVerdict],
        now_ms: int,
        excerpts: Iterable[Excerpt] = (),
        details: Sequence[CallDetails] = (),
    ) -> None:
        """Write verdicts to the log.

        Args:
            enforcer: The enforcement point that is charged for the space.
            accounts: The account within that enforcement point of each verdict.
            verdicts: The verdicts, numbered consecutively from `next_number`.
            now_ms: The current time.
            excerpts: The excerpts that the verdicts sign. Their passages are not stored.
            details: The details of the call of each verdict, or nothing if they must not be kept.
        """
        stored = {excerpt.digest: encode(excerpt.logged) + b"\t" for excerpt in excerpts}
        segment = self._open or self._begin_segment(verdicts[0].number, now_ms)
        records = [
            RECORD % (now_ms, account.encode(), encode(call), stored.get(verdict.excerpt, b""), verdict.line)
            for account, verdict, call in zip(
                accounts, verdicts, details or [CallDetails()] * len(verdicts), strict=True
            )
        ]
        if self._chunk is not None and self._chunk.began_ms // MINUTE_MS != now_ms // MINUTE_MS:
            self.flush()
        prefix = enforcer.encode() + b"\t"
        self._write_tail(prefix + prefix.join(records))
        self.agents.note(enforcer, accounts, verdicts, now_ms)
        chunk = self._chunk_at(now_ms)
        current = None
        subtree = None
        for account, verdict, record in zip(accounts, verdicts, records, strict=True):
            if subtree is None or account != current or subtree.size >= MAX_SUBTREE_SIZE:
                current = account
                subtree = segment.subtree(enforcer, account, verdict.number)
                row = chunk.rows[subtree]
            subtree.add(verdict.leaf)
            row.append((verdict, record))
        segment.end = verdicts[-1].number + 1
        segment.began_ms = min(segment.began_ms, now_ms)  # The clock may have been set back.
        segment.ended_ms = max(segment.ended_ms, now_ms)
        self._open = segment
        if self._tail_bytes >= CHUNK_BYTES:
            self.flush()

    def _chunk_at(self, time_ms: int) -> _Chunk:
        self._chunk = self._chunk or _Chunk(time_ms, time_ms)
        self._chunk.include(time_ms)
        return self._chunk

    def _begin_segment(self, first: int, now_ms: int) -> _OpenSegment:
        if first > 1000 * now_ms:
            # The clock was set back. A restart derives its first number from the clock and could reuse these numbers,
            # so reserve them on disk.
            with self._synced_transaction():
                self._connection.execute(_SET_MARK, ("reserved", first + RESERVED_NUMBERS))
        return _OpenSegment(first, first, now_ms)

    def _write_tail(self, data: bytes) -> None:
        written = 0
        try:
            while written < len(data):
                written += os.pwrite(self._tail.fileno(), data[written:], self._tail_bytes + written)
        except OSError:
            # Enter `guarded` only after a failure, because entering it for every write would slow permits down.
            with guarded(self._path):
                raise
        self._tail_bytes += written

    def flush(self) -> None:
        """Move the verdicts in the tail into the database, where `verdict_search` finds them."""
        segment = self._open
        chunk = self._chunk
        if segment is None or chunk is None:
            return
        with guarded(self._path, reads_records=False):
            with self._connection:
                sizes = self._insert(chunk, segment.end)
                self.agents.write()
            for subtree, size in sizes.items():
                segment.charge(subtree, size)
                self._appended_bytes += size + SUBTREE_BYTES
            self._chunk = None
            self._tail.truncate(0)
            self._tail_bytes = 0

    def prepare_search(self) -> None:
        """Flush the log. Call this method before each query of `verdict_search`, while no other query runs.

        SQLite cannot reuse its write-ahead log during a query, so consecutive queries would let that file grow forever.
        """
        self.flush()
        with guarded(self._path):
            if file_bytes(Path(f"{self._path}-wal")) > 2 * self._checkpoint_bytes:
                self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
                with self._connection:  # The first write after a checkpoint restarts and truncates the file.
                    self._connection.execute("PRAGMA user_version = 0")

    def _insert(self, chunk: _Chunk, end: int) -> dict[_OpenSubtree, int]:
        """Insert a chunk's rows, their index entries and their counts, and return the space by subtree."""
        summary = min(items[0][0].number for items in chunk.rows.values()), end - 1, chunk.began_ms, chunk.ended_ms
        rows = list[object]()
        entries = list[int]()
        requests = list[object]()
        opinions = list[str]()
        sizes = {}
        for subtree, items in chunk.rows.items():
            first = items[0][0].number
            terms = set[int]()
            content = bytearray()
            names = None
            for verdict, record in items:
                if subtree.enforcer != PROBES:
                    agent = "" if verdict.is_unauthorized else verdict.agent
                    effect = verdict.effect
                    if (current := (agent, verdict.tool, effect, verdict.shadow)) != names:
                        names = current
                        terms |= name_terms(*current)
                    if conversation := details_of(record).conversation:
                        terms.add(term("conversation", conversation))
                    requests += key_of(verdict), first, len(content)
                    if not verdict.approval:  # The review has counted the call.
                        opinions.append(verdict.shadow or effect)
                content += record
            packed = bytearray(struct.pack(f"<{len(terms)}q", *terms))
            rows += first, *summary, subtree.first, subtree.enforcer, subtree.account, packed, content
            for item in terms:
                entries += item, first
            sizes[subtree] = _row_bytes(packed, content)
        minute = chunk.began_ms // MINUTE_MS
        self._insert_many("INSERT INTO verdicts", 10, rows)
        self._insert_many("INSERT INTO terms", 2, entries)
        self._insert_many("INSERT OR IGNORE INTO requests", 3, requests)
        self._connection.executemany(_ADD_COUNT, [(minute, *item) for item in Counter(opinions).items()])
        self._connection.execute(_SET_MARK, ("flushed", end))
        return sizes

    def _insert_many(self, statement: str, columns: int, values: Sequence[object]) -> None:
        """Insert rows whose values are concatenated."""
        row = f"({','.join('?' * columns)})"
        done = 0
        for count in (INSERT_ROWS, 1):
            step = count * columns
            batches = [values[start : start + step] for start in range(done, len(values) - step + 1, step)]
            if batches:
                self._connection.executemany(f"{statement} VALUES {','.join([row] * count)}", batches)
            done += step * len(batches)

    def sync(self) -> None:
        """Write the verdicts of the open segment to disk, so that they survive a power failure."""
        if self._open is not None and self._open.end != self._synced_end:
            self.flush()
            with self._synced_transaction():  # SQLite syncs only if the transaction changes something.
                self._connection.execute(_SET_MARK, ("synced", self._open.end))
            self._synced_end = self._open.end

    def seal(self, *, interrupted: bool = False) -> None:
        """Finish the current segment of verdicts, compute its Merkle root, and sync it to disk.

        The sync ensures that a committed root never covers lost verdicts. This method does nothing if no segment is
        open.
        """
        current = self._open
        if current is None:
            return
        self.flush()
        subtrees = list(current.subtrees.values())
        tree = Tree([leaf_hash(subtree.root) for subtree in subtrees])
        size = current.end - current.first
        segment = Segment(current.first, size, tree.root.hex(), interrupted, current.began_ms, current.ended_ms)
        with self._synced_transaction():
            execute = self._connection.execute
            execute("INSERT INTO segments VALUES (?, ?, ?, ?, ?, ?, ?)", segment)
            execute(_SET_MARK, ("sealed", current.end))
            for index, (subtree, path) in enumerate(zip(subtrees, tree.hex_paths(), strict=True)):
                row = _SealedSubtree(subtree.first, current.first, subtree.enforcer, subtree.account, subtree.size)
                proof = encode(MerkleStep(index, len(subtrees), path))
                execute("INSERT INTO subtrees VALUES (?, ?, ?, ?, ?, ?)", (*row, proof))
                execute(_ADD_USAGE, (subtree.enforcer, subtree.account, subtree.charged_bytes))
        for subtree in subtrees:
            self._usage[subtree.enforcer] += subtree.charged_bytes
        self.unrecorded.append(segment)
        self._open = None
        self._end = current.end

    @contextmanager
    def _synced_transaction(self) -> Iterator[None]:
        with guarded(self._path):
            self._connection.execute("PRAGMA synchronous = FULL")
            with self._connection:
                yield
            self._connection.execute("PRAGMA synchronous = NORMAL")

    def mark_recorded(self, entry: int) -> None:
        """Record which audit entry contains the Merkle root of the oldest pending segment.

        `entry` is the entry's sequence number, or `REJECTED_ENTRY` if the root will never have one.
        """
        with guarded(self._path), self._connection:
            first = self.unrecorded.pop(0).first
            self._connection.execute("UPDATE segments SET entry = ? WHERE first = ?", (entry, first))
            self._delete_if_empty(first)

    # --------------------------------------------------------------------------------------------------------- dropping

    def largest_account(self) -> tuple[str, str] | None:
        """Return the enforcement point whose verdicts take the most space and its largest account, or None.

        The candidates are the largest account of the sealed segments and the largest account of the open segment.
        """
        unsealed = {} if self._open is None else self._open.usage
        totals = self._usage + Counter({enforcer: accounts.total() for enforcer, accounts in unsealed.items()})
        if not totals:
            return None
        [(enforcer, _)] = totals.most_common(1)
        sizes = Counter(unsealed.get(enforcer, {}))
        query = "SELECT account, bytes FROM usage WHERE enforcer = ?"
        with guarded(self._path):
            sealed = dict(self._connection.execute(f"{query} ORDER BY bytes DESC LIMIT 1", (enforcer,)))
            for account, _ in sizes.most_common(1):
                sealed.update(self._connection.execute(f"{query} AND account = ?", (enforcer, account)))
        sizes.update(sealed)
        return enforcer, sizes.most_common(1)[0][0]

    def retention_ms(self, max_bytes: int, max_age_ms: int, now_ms: int) -> int:
        """Return how long the `largest_account` keeps its verdicts, which is at most `max_age_ms`.

        In a full log, this is the age of that account's oldest verdict. Until then, it is an extrapolation of that age.
        """
        fullness = self.used_bytes / database_limit(max_bytes)
        if fullness < MIN_ESTIMATE_FULLNESS or (owner := self.largest_account()) is None:
            return max_age_ms
        with guarded(self._path):
            if oldest := self._first_subtree("enforcer = ? AND account = ?", *owner):
                query = "SELECT began_ms FROM verdicts WHERE first = ?"
                since_ms: int = self._connection.execute(query, (oldest.first,)).fetchone()[0]
            else:
                since_ms = self.open_since_ms or now_ms
        return min(max(round((now_ms - since_ms) / fullness), 1), max_age_ms)

    def trim(self, max_bytes: int, expired_ms: int = 0) -> tuple[bool, Counter[tuple[str, str]]]:
        """Delete some of the verdicts that have expired or that exceed the size limit, and return their space.

        While the log is too large, the `largest_account` loses its oldest verdicts, even before they are committed.
        One call deletes more than was appended since the previous call, so deletion keeps up with any rate.

        Args:
            max_bytes: The size limit of all of the log's files together.
            expired_ms: The time up to which committed segments have expired, or 0 to apply only the size limit.

        Returns:
            Whether more verdicts may be ready for deletion, and the number of verdicts that were dropped before they
            expired, by enforcement point and account.
        """
        dropped = Counter[tuple[str, str]]()
        budget = DROP_BYTES + 2 * self._appended_bytes
        self._appended_bytes = 0
        limit = database_limit(max_bytes)
        with guarded(self._path):
            if (checkpoint_bytes := min(max_bytes // 8, MAX_CHECKPOINT_BYTES)) != self._checkpoint_bytes:
                self._limit_wal(checkpoint_bytes)
            has_more = self._trim_summaries(limit, expired_ms)
            while budget > 0:
                if (subtree := self._expired(expired_ms)) is not None:
                    budget -= self._drop(subtree)
                elif self.used_bytes > limit and (owner := self.largest_account()):
                    count, freed = self._drop_oldest(*owner)
                    dropped[owner] += count
                    budget -= freed
                else:
                    break
            if file_bytes(self._path) > limit + self._checkpoint_bytes:  # The file shrinks only at a checkpoint.
                self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
        return has_more or budget <= 0, dropped

    def lower_times(self, now_ms: int) -> None:
        """After a clock repair, keep false times from delaying the expiry of verdicts. Signed times stay."""
        self.seal()
        with guarded(self._path), self._connection:
            execute = self._connection.execute
            execute("UPDATE segments SET began_ms = min(began_ms, ?1), ended_ms = ?1 WHERE ended_ms > ?1", (now_ms,))
            execute("DELETE FROM counts WHERE minute > ?", (now_ms // MINUTE_MS,))
            self.agents.lower_times(now_ms)

    def _limit_wal(self, checkpoint_bytes: int) -> None:
        self._checkpoint_bytes = checkpoint_bytes
        self._connection.execute(f"PRAGMA wal_autocheckpoint = {max(checkpoint_bytes // PAGE_BYTES, 1)}")
        self._connection.execute(f"PRAGMA journal_size_limit = {2 * checkpoint_bytes}")

    def _trim_summaries(self, limit: int, expired_ms: int) -> bool:
        """Keep the agents within a quarter of `limit` and the counts within an eighth. Return whether work remains."""
        with self._connection:
            if expired_ms:
                self.agents.expire(expired_ms)
            self._connection.execute(
                "DELETE FROM counts WHERE minute < max(?, (SELECT max(minute) FROM counts) - ?)",
                (expired_ms // MINUTE_MS, limit // 8 // MINUTE_BYTES),
            )
            return self.agents.resize(limit // 4)

    def read_agents(self, read: Callable[[SeenAgentTable], list[SeenAgent]]) -> list[SeenAgent]:
        """Flush the log, and run a short query on the table of agents."""
        self.flush()
        with guarded(self._path, is_query=True):
            return read(self.agents)

    def _expired(self, expired_ms: int) -> _SealedSubtree | None:
        oldest = self._connection.execute("SELECT entry, ended_ms FROM segments ORDER BY first LIMIT 1").fetchone()
        has_expired = oldest is not None and oldest[0] is not None and oldest[1] <= expired_ms
        return self._first_subtree("true") if has_expired else None

    def _first_subtree(self, condition: str, *parameters: object) -> _SealedSubtree | None:
        query = f"SELECT first, segment, enforcer, account, size FROM subtrees WHERE {condition} ORDER BY first LIMIT 1"  # noqa: S608  # The conditions are constants.
        row = self._connection.execute(query, parameters).fetchone()
        return None if row is None else _SealedSubtree(*row)

    def _drop_oldest(self, enforcer: str, account: str) -> tuple[int, int]:
        """Delete an account's oldest subtree, and return its number of verdicts and the bytes freed."""
        if (sealed := self._first_subtree("enforcer = ? AND account = ?", enforcer, account)) is not None:
            return sealed.size, self._drop(sealed)
        self.flush()
        subtree = cast("_OpenSegment", self._open).remove_oldest(enforcer, account)
        with self._connection:
            return subtree.size, self._delete_rows(subtree.first)

    def _drop(self, subtree: _SealedSubtree) -> int:
        """Delete a sealed subtree, and return the bytes freed. One transaction each keeps the write-ahead log small."""
        execute = self._connection.execute
        with self._connection:
            freed = self._delete_rows(subtree.first)
            execute("DELETE FROM subtrees WHERE first = ?", (subtree.first,))
            self._delete_if_empty(subtree.segment)
            execute(_ADD_USAGE, (subtree.enforcer, subtree.account, -freed))
            execute("DELETE FROM usage WHERE enforcer = ? AND bytes <= 0", (subtree.enforcer,))
        self._usage -= Counter({subtree.enforcer: freed})
        return freed

    def _delete_if_empty(self, segment: int) -> None:
        execute = self._connection.execute
        if execute("SELECT segment FROM subtrees WHERE first >= ? LIMIT 1", (segment,)).fetchone() != (segment,):
            execute("DELETE FROM segments WHERE first = ? AND entry IS NOT NULL", (segment,))

    def _delete_rows(self, subtree: int) -> int:
        query = "SELECT first, last, terms, records FROM verdicts WHERE subtree = ?"
        rows = self._connection.execute(query, (subtree,)).fetchall()
        return SUBTREE_BYTES + sum(self._delete_row(*row) for row in rows)

    def _delete_row(self, first: int, last: int, terms: bytes, records: bytes) -> int:
        keys = [(key_of(verdict_of(record)), first) for record in records.splitlines()]
        self._connection.executemany("DELETE FROM requests WHERE key = ? AND first = ?", keys)
        entries = [(item, first) for (item,) in struct.iter_unpack("<q", terms)]
        self._connection.executemany("DELETE FROM terms WHERE term = ? AND first = ?", entries)
        self._connection.execute("DELETE FROM verdicts WHERE first = ?", (first,))
        self._connection.execute(_RAISE_MARK, ("deleted", last + 1))
        return _row_bytes(terms, records)


def database_limit(max_bytes: int) -> int:
    """Return the limit of `VerdictLog.used_bytes` at which all of the log's files fit into `max_bytes`."""
    return max_bytes - min(max_bytes // 2, MAX_WAL_BYTES)


def _row_bytes(terms: bytes | bytearray, records: bytes | bytearray) -> int:
    """Return the space that a row is charged, from its packed terms and its records."""
    return ROW_BYTES + TERM_BYTES * (len(terms) // 8) + REQUEST_BYTES * records.count(b"\n") + len(records)


def _reject_unnoticed_damage(path: Path, tail: Path) -> None:
    """Raise `MalformedError` for an emptied database or an overwritten write-ahead log, which SQLite ignores."""
    with suppress(FileNotFoundError), Path(f"{path}-wal").open("rb") as file:
        if not _WAL_MAGIC.startswith(file.read(len(_WAL_MAGIC))):
            raise MalformedError("the write-ahead log has no header")
    if tail.exists() and path.exists() and not file_bytes(path):  # The tail is created after the tables.
        raise MalformedError("the file is empty")


def forget_roots(path: Path, size: int) -> None:
    """Have a stopped node commit its Merkle roots again, if a restore has cut its audit log to `size` entries."""
    with guarded(path), closing(connect_existing(path)) as connection, connection:
        connection.execute("UPDATE segments SET entry = NULL WHERE entry >= ?", (size,))


def damage_note(path: Path) -> Path:
    """Return the file whose existence says that the verdict log at `path` must be replaced. It names the damage."""
    return path.with_name(f"{path.name}.damaged")


@contextmanager
def guarded(path: Path, *, is_query: bool = False, reads_records: bool = True) -> Iterator[None]:
    """Convert a failure to use the verdict log at `path` into a `StorageError`. Proven damage gets a `damage_note`.

    A client chooses a query, and must not be able to have the whole file checked at will. An error in a query is
    therefore examined only if it reports damage. Without `reads_records`, a malformed record is not from the file.
    """
    try:
        with reporting_full_disk(path.parent):
            yield
    except (sqlite3.Error, OSError, *CONTENT_ERRORS, ValueError, LookupError, TypeError, struct.error) as error:
        if (reports_damage(error) or not is_query) and is_damage(error, path, CONTENT_ERRORS if reads_records else ()):
            # The text of another error can quote the arguments of a tool call.
            problem = str(error) if sqlite_code(error) else "the content is malformed"
            with guarded(path):
                damage_note(path).write_text(problem, encoding="utf-8")
            raise VerdictLogDamagedError(f"{path} is damaged: {problem}. The node replaces it. Try again.") from error
        raise StorageError(f"{path} cannot be used: {error}. {advice(error)} Then restart the node.") from error
