"""The part of a node's database that can be erased: the text and salt of evidence (PROTOCOL.md §16).

``evidence`` has a row for each proposal whose disclosure this node holds or still has to fetch; the row is deleted when
the disclosure is erased. ``disclosures`` has the bytes.

They are two tables because of how SQLite deletes. With ``secure_delete`` it overwrites the space that a row frees, but
when it rebalances a B-tree it leaves stale copies of the *moved* rows in the unused part of pages. So the rows of
``disclosures`` never move: they are only appended, and erased by setting them to the empty string. Neither rebalances.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from typing import Any, Final

from msgspec import Raw

from replication._util.codec import decode
from replication.schema.records import Block, Disclosure

TABLES: Final = """
CREATE TABLE evidence (number INTEGER PRIMARY KEY, height INTEGER NOT NULL, time_ms INTEGER NOT NULL,
    digest TEXT NOT NULL, slot INTEGER);
CREATE INDEX evidence_of_block ON evidence (height);
CREATE INDEX missing ON evidence (height) WHERE slot IS NULL;
CREATE TABLE disclosures (slot INTEGER PRIMARY KEY, line BLOB NOT NULL);
"""

SCAN_ROWS: Final = 1024
SCAN_BYTES: Final = 2 * 1024 * 1024
"""Most rows that one step of erasing examines, and most bytes that it overwrites: ordering waits meanwhile."""


class Disclosures:
    """The disclosures of one store, by the number of their proposal.

    `needed` is an SQL condition on ``proposals``: their evidence is kept whatever its age. Reads go through `guarded`,
    and raise what `Store.guarded` does. The methods that write run inside the store's transaction.
    """

    def __init__(
        self, connection: sqlite3.Connection, guarded: Callable[[Callable[[], Any]], Any], needed: str
    ) -> None:
        self._connection = connection
        self._guarded = guarded
        self._needed = f"EXISTS (SELECT 1 FROM proposals WHERE proposals.number = evidence.number AND ({needed}))"  # noqa: S608  # a constant

    def get(self, number: int) -> Disclosure | None:
        """The disclosure of a proposal; None if it has none, or if it is erased or not fetched yet."""
        return next((decode(line, Disclosure) for line in self._lines("number", number)), None)

    def of_block(self, height: int) -> tuple[Raw, ...]:
        """The disclosures held for the proposals that a block opened, in order, as canonical JSON."""
        return tuple(map(Raw, self._lines("height", height)))

    def first_missing(self, above: int, cutoff_ms: int) -> tuple[int, bool] | None:
        """The lowest height above `above` at which a disclosure is missing, and whether that one has expired (see
        `expired`); None if none is missing.
        """
        query = (
            f"SELECT height, time_ms < ? AND NOT {self._needed} FROM evidence INDEXED BY missing "  # noqa: S608  # constants
            "WHERE slot IS NULL AND height > ? ORDER BY height LIMIT 1"
        )
        return next(((height, bool(is_over)) for height, is_over in self._ask(query, cutoff_ms, above)), None)

    def found_in(self, block: Block) -> dict[int, bytes]:
        """The missing disclosures among a block's attachments. They are recognised by their digests, so the block may
        come from anybody.
        """
        missing = self._ask("SELECT number, digest FROM evidence WHERE slot IS NULL AND height = ?", block.height)
        lines = _by_digest(block) if missing else {}
        return {number: lines[digest] for number, digest in missing if digest in lines}

    def expired(self, after: int, cutoff_ms: int) -> tuple[list[int], int]:
        """One step of the search for evidence that was proposed before `cutoff_ms` and is no longer needed.

        Returns the proposal numbers found above `after`, and the `after` of the next step: 0 if this was the last.
        """
        query = (
            f"SELECT number, time_ms, {self._needed}, IFNULL(LENGTH(line), 0) "  # noqa: S608  # constants
            "FROM evidence LEFT JOIN disclosures USING (slot) WHERE number > ? ORDER BY number LIMIT ?"
        )
        rows = self._ask(query, after, SCAN_ROWS)
        numbers = list[int]()
        size = 0
        for number, time_ms, is_needed, length in rows:
            if time_ms >= cutoff_ms:  # block time only rises, so all later ones are younger
                return numbers, 0
            if not is_needed:
                numbers.append(number)
                size += length
            if size >= SCAN_BYTES:
                return numbers, number
        return numbers, rows[-1][0] if len(rows) == SCAN_ROWS else 0

    def add(self, block: Block, digests: Mapping[int, str]) -> None:
        """Register the salted digests of a committed block, by proposal number. Attachments that match one are stored,
        and all others dropped.
        """
        lines = _by_digest(block)
        place = (block.height, block.header.time_ms)
        slots = self._append({number: lines[digest] for number, digest in digests.items() if digest in lines})
        rows = [(number, *place, digest, slots.get(number)) for number, digest in digests.items()]
        self._connection.executemany("INSERT INTO evidence VALUES (?, ?, ?, ?, ?)", rows)

    def fill(self, number: int, line: bytes) -> None:
        """Store a disclosure that `found_in` returned, unless it is no longer missing."""
        if self._ask("SELECT 1 FROM evidence WHERE number = ? AND slot IS NULL", number):
            self._connection.execute(
                "UPDATE evidence SET slot = ? WHERE number = ?", (self._append({number: line})[number], number)
            )

    def erase(self, numbers: Sequence[int]) -> None:
        """Overwrite the disclosures of these proposals, and stop looking for those that are missing."""
        rows = [(number,) for number in numbers]
        slot = "(SELECT slot FROM evidence WHERE number = ?)"
        self._connection.executemany(f"UPDATE disclosures SET line = x'' WHERE slot = {slot}", rows)  # noqa: S608  # a constant
        self._connection.executemany("DELETE FROM evidence WHERE number = ?", rows)

    def _append(self, lines: Mapping[int, bytes]) -> dict[int, int]:
        """Store disclosures, and return their slots, both by proposal number."""
        [(first,)] = self._connection.execute("SELECT IFNULL(MAX(slot), 0) + 1 FROM disclosures")
        self._connection.executemany("INSERT INTO disclosures VALUES (?, ?)", enumerate(lines.values(), first))
        return {number: slot for slot, number in enumerate(lines, first)}

    def _lines(self, column: str, value: int) -> list[bytes]:
        query = (
            "SELECT number, digest, line FROM evidence LEFT JOIN disclosures USING (slot) "  # noqa: S608  # constants
            f"WHERE {column} = ? AND slot IS NOT NULL ORDER BY number"
        )
        lines: list[bytes] = self._guarded(
            lambda: [_checked(*row) for row in self._connection.execute(query, (value,)).fetchall()]
        )
        return lines

    def _ask(self, query: str, *values: int) -> list[tuple[Any, ...]]:
        rows: list[tuple[Any, ...]] = self._guarded(lambda: self._connection.execute(query, values).fetchall())
        return rows


def _checked(number: int, digest: str, line: bytes) -> bytes:
    if sha256(line).hexdigest() != digest:
        raise ValueError(f"the evidence of proposal {number} is not what its proposer has signed")
    return line


def _by_digest(block: Block) -> dict[str, bytes]:
    return {sha256(one.line).hexdigest(): one.line for one in block.attachments}
