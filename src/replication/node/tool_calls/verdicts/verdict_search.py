"""Queries of a voter's verdict log, whose cost does not grow with the size of the log.

`VerdictKeeper` runs one function for each RPC: `search` lists verdicts, `find` looks up the verdicts on given calls,
`count` builds a histogram, and `prove` adds Merkle proofs. `verdict_log` explains segments and subtrees, and
`verdict_index` explains chunks, rows and terms.

Each function opens its own connection, so it is safe to call from any thread. A query reads one snapshot, which has
the verdicts up to the last `VerdictLog.flush`. Every function raises `StorageError` if the file cannot be read.
"""

from __future__ import annotations

import re
import sqlite3
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from itertools import cycle
from pathlib import Path
from typing import Final, NamedTuple

from agent_consensus.formats.canonical import MAX_INTEGER
from agent_consensus.formats.names import EVERY_TARGET, covers
from replication._util.codec import decode, encode
from replication._util.paths import require_exclusive
from replication._util.search import Search
from replication._util.sqlite import connect_existing
from replication.api.messages.tool_calls.searches import call_matches
from replication.node.tool_calls.verdicts.verdict_index import (
    agent_terms,
    details_of,
    line_of,
    request_key,
    term,
    time_of,
    verdict_of,
)
from replication.node.tool_calls.verdicts.verdict_log import REJECTED_ENTRY, guarded
from replication.protocol.crypto.merkle import Tree, leaf_hash
from replication.protocol.schema.tool_calls.commands import VerdictCode
from replication.protocol.schema.tool_calls.explanations import LoggedExcerpt
from replication.protocol.schema.tool_calls.permits import (
    PROBES,
    VERDICT_RANKS,
    MerkleStep,
    PermitVerdict,
    VerdictValue,
)

MAX_SEARCH_STEPS: Final = 20_000
"""The number of index lookups and examined verdicts after which `search` and `prove` stop, within about 0.1 s."""

MAX_TIME_SCAN_ROWS: Final = 100_000
"""The number of rows that a search skips by their times in one statement, within about 0.02 s."""

_MINUTE: Final = len("2000-01-31 23:59")

_NEAREST_ROW: Final = {
    True: "SELECT min(first) FROM verdicts WHERE first >= ?",
    False: "SELECT max(first) FROM verdicts WHERE first <= ?",
}
_NEAREST_ENTRY: Final = {
    True: "SELECT min(first) FROM terms WHERE term = ? AND first >= ?",
    False: "SELECT max(first) FROM terms WHERE term = ? AND first <= ?",
}
"""The queries for the nearest row and the nearest row with a term, by whether the search runs forward."""


class VerdictQuery(NamedTuple):
    """The filter and the position of one page of verdicts.

    No query matches the test calls of `acp doctor`, or a verdict that only upholds an approval.

    `VerdictKeeper` builds a query from a `ListVerdicts` request, and passes it to `search`.

    Attributes:
        limit: The maximum number of verdicts to return.
        position: The verdict number at which a forward page starts, or below which a backward page starts. With 0, the
            page starts at the oldest or the newest verdict.
        is_forward: Whether to return the oldest verdicts first.
        since_ms: The earliest time at which a verdict was logged.
        until_ms: The latest time at which a verdict was logged.
        agent: The agent to match, including its descendants.
        tool: The tool to match, or an empty string for any tool.
        values: The values to match, or none for any value. A verdict from shadow mode matches both the value that it
            has (its `effect`) and the value that it would otherwise have had (its `opinion`).
        conversation: The conversation ID to match, or an empty string for any conversation.
        search: The terms to match.
        voters: The voters. The ID of any of them matches an objection, since a reader may look for several at once.
        proposals: The proposals that `search` names, by the digest of their request.
    """

    limit: int
    position: int = 0
    is_forward: bool = False
    since_ms: int = 0
    until_ms: int = MAX_INTEGER
    agent: str = EVERY_TARGET
    tool: str = ""
    values: Collection[str] = ()
    conversation: str = ""
    search: Search = Search()
    voters: Collection[str] = ()
    proposals: Mapping[str, str] = {}


class StoredVerdict(NamedTuple):
    """A verdict that `search` or `find` has read from the log.

    `record` is the stored line, which also has the time, the call's details and the excerpt.
    """

    verdict: PermitVerdict
    record: bytes

    @classmethod
    def read(cls, record: bytes) -> StoredVerdict:
        """Decode a record."""
        return cls(decode(line_of(record), PermitVerdict), record)

    @property
    def excerpt(self) -> LoggedExcerpt | None:
        """The explanation of the voter's objection, whose digest the verdict contains, or None."""
        # In `verdict_index.RECORD`, the excerpt is an optional field between the first three fields and the verdict.
        return next((decode(part, LoggedExcerpt) for part in self.record.split(b"\t")[3:-1]), None)


class SearchPage(NamedTuple):
    """One page of verdicts, as `search` returns it.

    Attributes:
        next: The `position` of the next page.
        has_more: Whether the search stopped before the end of the log. The page may then be short or empty.
        deleted_end: The number after the newest verdict that the log has deleted, or 0.
        reached_ms: The time of the verdicts at which `MAX_SEARCH_STEPS` ended the search, or 0.
    """

    verdicts: list[StoredVerdict]
    next: int
    has_more: bool
    deleted_end: int
    reached_ms: int = 0


Matches = tuple[tuple[PermitVerdict, tuple[MerkleStep, ...]], ...]


class SegmentMatches(NamedTuple):
    """The requested verdicts of one segment with their proofs, as `prove` returns them.

    Attributes:
        entry: The audit sequence number of the segment's root, or None if the root is not in the audit log.
        verdicts: The verdicts with their Merkle proofs.
        excerpts: The excerpts that the verdicts sign.
    """

    entry: int | None
    verdicts: Matches
    excerpts: tuple[LoggedExcerpt, ...]


@contextmanager
def _snapshot(path: Path) -> Iterator[sqlite3.Connection]:
    require_exclusive(path)
    with guarded(path, is_query=True), closing(connect_existing(path)) as connection:
        connection.execute("BEGIN")  # Read from one snapshot while the node continues to write.
        yield connection


def _number(connection: sqlite3.Connection, query: str, *parameters: int) -> int | None:
    row = connection.execute(query, parameters).fetchone()
    return None if row is None else row[0]


def _chunk_of(connection: sqlite3.Connection, number: int) -> int:
    """Return the row ID at which a scan must start to find all verdicts from `number` on."""
    return _number(connection, "SELECT chunk FROM verdicts WHERE first <= ? ORDER BY first DESC LIMIT 1", number) or 0


# ------------------------------------------------------------------------------------------------------------ searching


def search(path: Path, query: VerdictQuery) -> SearchPage:
    """Return one page of matching verdicts, in the order of their numbers."""
    with _snapshot(path) as connection:
        deleted_end = _number(connection, "SELECT number FROM marks WHERE name = 'deleted'") or 0
        index = _IndexSearch(connection, query)
        return SearchPage(*index.page(), deleted_end, index.reached_ms)


class _IndexSearch:
    """The state of one search. `search` creates it, and calls `page` once.

    Each term of the query, such as a tool, has a sorted list of rows in the index. The search finds the rows that are
    in all lists by skipping ahead in each list in turn (leapfrogging, Veldhuizen 2014).
    """

    def __init__(self, connection: sqlite3.Connection, query: VerdictQuery) -> None:
        self._connection = connection
        self._query = query
        self.reached_ms = 0
        self._steps = 0
        self._step = 1 if query.is_forward else -1
        self._agent = b"" if query.agent == EVERY_TARGET else b'"agent":' + encode(query.agent)[:-1]
        self._tool = b'"tool":' + encode(query.tool) if query.tool else b""
        self._values = [b':"%b"' % value.encode() for value in VerdictValue if value.shown in query.values] or [b""]
        if VerdictValue.DENY in query.values:
            self._values.append(VerdictCode.UNAUTHORIZED_AGENT.encode())
        groups = (
            [term("value", value) for value in query.values],
            [term("tool", query.tool)] if query.tool else [],
            [term("conversation", query.conversation)] if query.conversation else [],
            [*agent_terms(query.agent)[-1:]] if self._agent else [],
        )
        self._groups = [group for group in groups if group]
        """A row can match only if it has a term of each group."""
        pieces = (piece for word in query.search.words for piece in re.split(r'["\\\x00-\x1f]', word))
        self._coarse = Search("", tuple(pieces), query.search.ids, tuple(date[:_MINUTE] for date in query.search.dates))
        """The search without JSON's escapes and without seconds, which finds at least every chunk with a match."""

    def page(self) -> tuple[list[StoredVerdict], int, bool]:
        """Return the verdicts, the position of the next page, and whether there is one."""
        query = self._query
        low, high = self._row_range()
        verdicts = list[StoredVerdict]()
        row = low if query.is_forward else high
        while (start := self._seek(row)) is not None and low <= start <= high:
            # The rows of a chunk are not ordered by verdict, so the search reads the whole chunk.
            chunk = "SELECT chunk, last, began_ms, ended_ms FROM verdicts WHERE first = ?"
            first, last, began_ms, ended_ms = self._connection.execute(chunk, (start,)).fetchone()
            verdicts += self._matches(first, last, began_ms, ended_ms)
            if len(verdicts) >= query.limit:
                del verdicts[query.limit :]
                return verdicts, verdicts[-1].verdict.number + query.is_forward, True
            row = last + 1 if query.is_forward else first - 1
            position = row if query.is_forward else first
            if self._steps >= MAX_SEARCH_STEPS and self._is_ahead(position):
                self.reached_ms = began_ms
                return verdicts, position, True
        if verdicts:
            return verdicts, verdicts[-1].verdict.number + query.is_forward, False
        end = _number(self._connection, "SELECT number FROM marks WHERE name = 'flushed'") or 0
        return verdicts, max(query.position, end) if query.is_forward else query.position, False

    def _is_ahead(self, position: int) -> bool:
        return not self._query.position or (position - self._query.position) * self._step > 0

    def _row_range(self) -> tuple[int, int]:
        """Return the lowest and the highest ID of the rows that can match the query's position and time range."""
        connection = self._connection
        query = self._query
        low = _chunk_of(connection, query.position) if query.is_forward else 0
        high = MAX_INTEGER if query.is_forward or not query.position else query.position - 1
        sealed_end = _number(connection, "SELECT number FROM marks WHERE name = 'sealed'") or 0
        # The clock can be set back, so times are not sorted. The segments narrow the range, and then their rows.
        if query.since_ms:
            since = "SELECT min(first) FROM segments INDEXED BY segments_by_end WHERE ended_ms >= ?"
            low = max(low, _number(connection, since, query.since_ms) or sealed_end)
            low = self._skip_rows("first >= ?1 ORDER BY first", low, "ended_ms >= ?2", query.since_ms) or MAX_INTEGER
        if query.until_ms < MAX_INTEGER:
            if not self._skip_rows("first >= ?1 ORDER BY first", sealed_end, "began_ms <= ?2", query.until_ms):
                until = "SELECT first + size - 1 FROM segments WHERE began_ms <= ? ORDER BY first DESC LIMIT 1"
                high = min(high, _number(connection, until, query.until_ms) or 0)
            high = self._skip_rows("first <= ?1 ORDER BY first DESC", high, "began_ms <= ?2", query.until_ms) or 0
        return low, high

    def _skip_rows(self, order: str, row: int, condition: str, time_ms: int) -> int | None:
        """Return the first row in an order that meets a condition, or the row after `MAX_TIME_SCAN_ROWS` others."""
        rows = f"SELECT first, began_ms, ended_ms FROM verdicts WHERE {order}"  # noqa: S608  # constants
        matching = f"SELECT first FROM ({rows} LIMIT ?3) WHERE {condition} LIMIT 1"  # noqa: S608
        match = _number(self._connection, matching, row, time_ms, MAX_TIME_SCAN_ROWS)
        return match or _number(self._connection, f"{rows} LIMIT 1 OFFSET ?2", row, MAX_TIME_SCAN_ROWS)

    def _seek(self, row: int) -> int | None:
        """Return the nearest row from `row` on that has a term of each group, or None.

        After `MAX_SEARCH_STEPS`, return the row that the search has reached, even if that row does not match.
        """
        is_forward = self._query.is_forward
        self._steps += 1
        if not self._groups:
            return _number(self._connection, _NEAREST_ROW[is_forward], row)
        nearest = _NEAREST_ENTRY[is_forward]
        agreeing = 0
        for group in cycle(self._groups):
            self._steps += len(group)
            rows = [found for item in group if (found := _number(self._connection, nearest, item, row)) is not None]
            if not rows:
                break
            candidate = min(rows) if is_forward else max(rows)
            agreeing = agreeing + 1 if candidate == row else 1
            row = candidate
            if agreeing == len(self._groups) or self._steps >= MAX_SEARCH_STEPS:
                return row
        return None

    def _matches(self, first: int, last: int, began_ms: int, ended_ms: int) -> list[StoredVerdict]:
        """Return the matching verdicts of one chunk, in the order of the search."""
        rows = self._connection.execute(self._select_rows(), (first, last, PROBES))
        records = [record for (records,) in rows for record in records.splitlines()]
        self._steps += len(records)
        if self._query.search:
            text = b"\n".join(records).decode()
            proposals = (name for request, name in self._query.proposals.items() if request in text)
            if not self._coarse.matches((text, *self._query.voters, *proposals), began_ms, ended_ms):
                return []
        candidates = map(StoredVerdict.read, filter(self._may_match, records))
        return sorted(filter(self._is_match, candidates), key=lambda item: self._step * item.verdict.number)

    def _select_rows(self) -> str:
        conditions = (
            f" AND first IN (SELECT first FROM terms WHERE term IN ({', '.join(map(str, group))}) "  # noqa: S608  # integers
            "AND first BETWEEN ?1 AND ?2)"
            for group in self._groups
        )
        return "".join(("SELECT records FROM verdicts WHERE first BETWEEN ?1 AND ?2 AND enforcer != ?3", *conditions))

    def _may_match(self, record: bytes) -> bool:
        """Rule out most records without decoding them."""
        return (
            self._agent in record
            and self._tool in record
            and any(value in record for value in self._values)
            and self._query.since_ms <= time_of(record) <= self._query.until_ms
            and (not self._query.conversation or details_of(record).conversation == self._query.conversation)
            and (not self._query.search or self._is_found(record))
        )

    def _is_found(self, record: bytes) -> bool:
        query = self._query
        verdict, details = verdict_of(record), details_of(record)
        is_objection = verdict.opinion in (VerdictValue.DENY, VerdictValue.REVIEW)
        labels = query.proposals.get(verdict.request, ""), *(query.voters if is_objection else ())
        names = verdict.agent, verdict.tool, details.conversation
        return call_matches(query.search, names, details.arguments, time_of(record), labels)

    def _is_match(self, stored: StoredVerdict) -> bool:
        query = self._query
        verdict = stored.verdict
        return (
            (verdict.number >= query.position if query.is_forward else self._is_ahead(verdict.number))
            and (query.agent == EVERY_TARGET or (covers(query.agent, verdict.agent) and not verdict.is_unauthorized))
            and query.tool in ("", verdict.tool)
            and not verdict.is_repetition
            and (not query.values or verdict.effect in query.values or verdict.shadow in query.values)
        )


def find(path: Path, calls: Iterable[tuple[str, str, int]]) -> list[StoredVerdict]:
    """Return the verdicts on each call, which is given by its request digest, enforcement point and request time.

    Of several verdicts on one request, the result has the first by `PermitVerdict.precedence`. If their values differ,
    it also has one with the least permissive value. A call costs two index lookups and at most two rows.
    """
    wanted = set(calls)
    entries = "SELECT key, first, start FROM requests WHERE key BETWEEN ? AND ? ORDER BY"
    starts = defaultdict[int, set[int]](set)
    verdicts = list[StoredVerdict]()
    with _snapshot(path) as connection:
        for request, _, requested_ms in wanted:
            keys = request_key(request, requested_ms, 0), request_key(request, requested_ms, len(VERDICT_RANKS))
            if best := connection.execute(f"{entries} key, first LIMIT 1", keys).fetchone():
                worst = connection.execute(f"{entries} key DESC, first DESC LIMIT 1", keys).fetchone()
                for _key, row, start in (best,) if best[0] == worst[0] else (best, worst):
                    starts[row].add(start)
        for row, offsets in starts.items():
            (records,) = connection.execute("SELECT records FROM verdicts WHERE first = ?", (row,)).fetchone()
            verdicts += (StoredVerdict.read(records[start : records.index(b"\n", start)]) for start in offsets)
    return [
        item for item in verdicts if (item.verdict.request, item.verdict.enforcer, item.verdict.requested_ms) in wanted
    ]


# ------------------------------------------------------------------------------------------------------------- counting


def count(path: Path, start_minute: int, bucket_minutes: int, buckets: int) -> dict[VerdictValue, list[int]]:
    """Return the numbers of verdicts in consecutive periods, by `PermitVerdict.opinion`. Probes are not counted.

    The query reads at most four rows for each minute of the retention period, whatever the number of verdicts.
    """
    counts = {value: [0] * buckets for value in VerdictValue}
    with _snapshot(path) as connection:
        rows = connection.execute(
            "SELECT (minute - ?1) / ?2, value, sum(count) FROM counts WHERE minute >= ?1 AND minute < ?1 + ?2 * ?3 "
            "GROUP BY 1, 2",
            (start_minute, bucket_minutes, buckets),
        )
        for bucket, value, total in rows:
            counts[VerdictValue(value)][bucket] = total
    return counts


# -------------------------------------------------------------------------------------------------------------- proving


def prove(path: Path, numbers: Collection[int]) -> list[SegmentMatches]:
    """Return the retained verdicts with the given numbers, with their Merkle proofs if their segment is committed.

    After `MAX_SEARCH_STEPS`, the remaining numbers are not looked up. The result is empty only if none can be returned.
    """
    by_entry = defaultdict[int | None, list[tuple[StoredVerdict, tuple[MerkleStep, ...]]]](list)
    with _snapshot(path) as connection:
        for subtree, verdicts in _provable(connection, numbers).items():
            if subtree.entry is None:
                by_entry[None] += [(stored, ()) for stored in verdicts]
            else:
                in_segment = decode(subtree.proof, MerkleStep)
                by_entry[subtree.entry] += _with_proofs(connection, subtree.first, in_segment, verdicts)
        return [_segment_matches(entry, items) for entry, items in by_entry.items()]


class _Subtree(NamedTuple):
    """The Merkle subtree that contains a verdict, as `prove` reads it.

    `entry` is the audit sequence number of the segment's root, or None if that root is not committed.
    """

    first: int
    entry: int | None = None
    size: int = 0
    proof: bytes = b""


def _provable(connection: sqlite3.Connection, numbers: Collection[int]) -> dict[_Subtree, list[StoredVerdict]]:
    """Return the verdicts with the lowest of the given numbers, until their subtrees use up `MAX_SEARCH_STEPS`."""
    query = (
        "SELECT subtrees.first, nullif(entry, ?), subtrees.size, proof FROM subtrees "
        "JOIN segments ON segments.first = segment WHERE subtrees.first = ?"
    )
    steps = 0
    by_subtree = defaultdict[_Subtree, list[StoredVerdict]](list)
    for first, stored in _locate(connection, sorted(set(numbers))):
        subtree = _Subtree(*connection.execute(query, (REJECTED_ENTRY, first)).fetchone() or (first,))
        if subtree not in by_subtree:
            if steps >= MAX_SEARCH_STEPS:
                break
            steps += 0 if subtree.entry is None else subtree.size
        by_subtree[subtree].append(stored)
    return by_subtree


def _locate(connection: sqlite3.Connection, numbers: Iterable[int]) -> Iterator[tuple[int, StoredVerdict]]:
    """Yield each retained verdict with the ID of its subtree. A number costs one byte search in at most one chunk."""
    query = "SELECT subtree, records FROM verdicts WHERE first BETWEEN ? AND ? AND instr(records, ?)"
    for number in numbers:
        member = b',"number":%d,' % number  # JSON escapes the quotes in strings, so no text can imitate this.
        if row := connection.execute(query, (_chunk_of(connection, number), number, member)).fetchone():
            subtree, records = row
            offset = records.index(member)
            record = records[records.rfind(b"\n", 0, offset) + 1 : records.index(b"\n", offset)]
            yield subtree, StoredVerdict.read(record)


def _with_proofs(
    connection: sqlite3.Connection, subtree: int, in_segment: MerkleStep, verdicts: Sequence[StoredVerdict]
) -> Iterator[tuple[StoredVerdict, tuple[MerkleStep, ...]]]:
    rows = connection.execute("SELECT records FROM verdicts WHERE subtree = ? ORDER BY first", (subtree,))
    leaves = [leaf_hash(line_of(record)) for (records,) in rows for record in records.splitlines()]
    tree = Tree(leaves)
    indexes = {leaf: index for index, leaf in enumerate(leaves)}
    for stored in verdicts:
        index = indexes[stored.verdict.leaf]
        yield stored, (MerkleStep(index, len(leaves), tuple(map(bytes.hex, tree.path(index)))), in_segment)


def _segment_matches(entry: int | None, items: list[tuple[StoredVerdict, tuple[MerkleStep, ...]]]) -> SegmentMatches:
    items.sort(key=lambda item: item[0].verdict.number)
    excerpts = tuple(excerpt for stored, _ in items if (excerpt := stored.excerpt) is not None)
    return SegmentMatches(entry, tuple((stored.verdict, steps) for stored, steps in items), excerpts)
