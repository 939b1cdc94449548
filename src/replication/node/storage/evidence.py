"""Stores the evidence of proposals in separate database tables, so that it can be erased later.

See PROTOCOL.md §16.

A disclosure is the evidence text together with its salt. The `evidence` table has one row for each proposal whose
disclosure the node has or still needs to fetch, and erasing the disclosure deletes that row. The `disclosures` table
holds the bytes. A proposal's `slot` is the ID of its row there, or NULL while the node still has to fetch them.

The tables are separate because of how SQLite deletes data. With `secure_delete`, SQLite overwrites the space of a
deleted row, but rebalancing a B-tree leaves stale copies of moved rows in unused parts of pages. Rows in `disclosures`
therefore never move: they are only appended, and are erased by setting them to an empty value. Neither operation causes
rebalancing. After a checkpoint, the remaining evidence is appended again, and the empty rows before it are deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from typing import Final

from msgspec import Raw

from replication._util.codec import decode
from replication.node.storage.database import Database
from replication.protocol.schema.blocks import Block
from replication.protocol.schema.evidence import Disclosure, attachment_digest

NEEDS_EVIDENCE: Final = (
    "status = 'open' OR EXISTS (SELECT 1 FROM status_list WHERE type = 'pendingaction' AND proposal = proposals.number)"
)
"""The SQL condition that matches the proposals whose evidence is kept regardless of age (§16).

Voters need the evidence of open proposals, and executors need the evidence of pending actions. A proposal that
stops matching never matches again. The evidence of the grants in force is kept too, but they have no table.
"""

BOUNDARY_ROWS: Final = 4096
"""The number of empty rows that separate the rows to delete from the remaining evidence.

Deleting rows rebalances the neighboring pages. The empty rows fill more pages than that, so no evidence moves.
"""

SCAN_ROWS: Final = 1024
"""The maximum number of rows that one erasure step examines. Ordering is blocked during a step."""
SCAN_BYTES: Final = 2 * 1024 * 1024
"""The number of bytes to overwrite after which an erasure step ends. Ordering is blocked during a step."""


class Disclosures:
    """The evidence stored in a node's database, by proposal number.

    Methods that write must run inside the store's transaction.

    Args:
        database: The node's database.
        granted: A function that returns the proposal numbers of the grants in force, whose evidence is also kept.
    """

    def __init__(self, database: Database, granted: Callable[[], Container[int]]) -> None:
        self._connection = database.connection
        self._database = database
        self._granted = granted
        # The first parameter of each query is the cutoff. A permit needs the evidence of a call after its approval.
        kept = f"approved_ms >= ?1 OR {NEEDS_EVIDENCE}"
        self._needed = f"EXISTS (SELECT 1 FROM proposals WHERE proposals.number = evidence.number AND ({kept}))"  # noqa: S608  # a constant

    def get(self, number: int) -> Disclosure | None:
        """Return a proposal's evidence and salt, or None if the evidence is absent, erased or not fetched yet."""
        return next((decode(line, Disclosure) for line in self._lines("number", number)), None)

    def of_block(self, height: int) -> tuple[Raw, ...]:
        """Return the stored evidence of the proposals in a block as canonical JSON, in proposal order."""
        return tuple(map(Raw, self._lines("height", height)))

    def first_missing(self, above: int, cutoff_ms: int) -> tuple[int, bool] | None:
        """Find the first block after height `above` for which this node lacks some evidence.

        Returns:
            The block's height and whether the missing evidence has expired (see `expired`), or None if no evidence is
            missing.
        """
        query = (
            f"SELECT number, height, time_ms < ?1 AND NOT {self._needed} FROM evidence INDEXED BY missing "  # noqa: S608  # constants
            "WHERE slot IS NULL AND height > ?2 ORDER BY height LIMIT 1"
        )
        for number, height, is_expired in self._database.query(query, cutoff_ms, above):
            return height, bool(is_expired) and number not in self._granted()
        return None

    def missing_in(self, block: Block) -> dict[int, bytes]:
        """Return the evidence in a fetched block that this node lacks, by proposal number.

        Attachments are matched by digest, so the block may come from an untrusted source.
        """
        missing = self._database.query(
            "SELECT number, digest FROM evidence WHERE slot IS NULL AND height = ?", block.height
        )
        lines = _by_digest(block) if missing else {}
        return {number: lines[digest] for number, digest in missing if digest in lines}

    def expired(self, after: int, cutoff_ms: int) -> tuple[list[int], int]:
        """Scan the next batch of proposals for evidence that can be erased.

        Evidence can be erased if it was proposed before `cutoff_ms` and is no longer needed. An approved call must
        also have been approved before that time.

        Returns:
            The matching proposal numbers above `after`, and the `after` value for the next step, which is 0 after the
            last step.
        """
        query = (
            f"SELECT number, time_ms, {self._needed}, IFNULL(LENGTH(line), 0) "  # noqa: S608  # constants
            "FROM evidence LEFT JOIN disclosures USING (slot) WHERE number > ?2 ORDER BY number LIMIT ?3"
        )
        rows = self._database.query(query, cutoff_ms, after, SCAN_ROWS)
        numbers = list[int]()
        size = 0
        for number, time_ms, is_needed, length in rows:
            if time_ms >= cutoff_ms:  # `lower_times` keeps the rows in the order of their times.
                return numbers, 0
            if not is_needed and number not in self._granted():
                numbers.append(number)
                size += length
            if size >= SCAN_BYTES:
                return numbers, number
        return numbers, rows[-1][0] if len(rows) == SCAN_ROWS else 0

    def add(self, block: Block, digests: Mapping[int, str]) -> None:
        """Store the evidence of the proposals in a committed block.

        Every digest in `digests` is recorded. Evidence is stored only if the block has an attachment that matches its
        digest, and otherwise counts as missing.
        """
        lines = _by_digest(block)
        position = (block.height, block.header.time_ms)
        slots = self._append({number: lines[digest] for number, digest in digests.items() if digest in lines})
        rows = [(number, *position, digest, slots.get(number)) for number, digest in digests.items()]
        self._connection.executemany("INSERT INTO evidence VALUES (?, ?, ?, ?, ?)", rows)

    def lower_times(self, repair_ms: int) -> None:
        """Date all later evidence at the time of a clock repair, from which its retention period then counts."""
        self._connection.execute("UPDATE evidence SET time_ms = ?1 WHERE time_ms > ?1", (repair_ms,))

    def fill(self, number: int, line: bytes) -> None:
        """Store a proposal's evidence that was fetched from a peer, if the evidence is still missing.

        `line` must come from `missing_in`.
        """
        if self._database.query("SELECT 1 FROM evidence WHERE number = ? AND slot IS NULL", number):
            self._connection.execute(
                "UPDATE evidence SET slot = ? WHERE number = ?", (self._append({number: line})[number], number)
            )

    def erase(self, numbers: Sequence[int]) -> None:
        """Erase the evidence of the given proposals by overwriting it.

        If some of that evidence is missing, the node stops fetching it.
        """
        rows = [(number,) for number in numbers]
        slot = "(SELECT slot FROM evidence WHERE number = ?)"
        self._connection.executemany(f"UPDATE disclosures SET line = x'' WHERE slot = {slot}", rows)  # noqa: S608  # a constant
        self._connection.executemany("DELETE FROM evidence WHERE number = ?", rows)

    def add_boundary(self) -> int:
        """Append empty rows, and return the slot of the first. Earlier rows can be deleted once all are empty."""
        return self._append(dict.fromkeys(range(BOUNDARY_ROWS), b""))[0]

    def move_to_end(self, number: int) -> int:
        """Append a proposal's evidence again, overwrite the old row, and return the number of bytes written."""
        (line,) = self._lines("number", number)
        execute = self._connection.execute
        execute(
            "UPDATE disclosures SET line = x'' WHERE slot = (SELECT slot FROM evidence WHERE number = ?)", (number,)
        )
        execute("UPDATE evidence SET slot = ? WHERE number = ?", (self._append({number: line})[number], number))
        return 2 * len(line)

    def _append(self, lines: Mapping[int, bytes]) -> dict[int, int]:
        """Append evidence to the `disclosures` table, and return the new row IDs by proposal number."""
        [(first,)] = self._connection.execute("SELECT IFNULL(MAX(slot), 0) + 1 FROM disclosures")
        self._connection.executemany("INSERT INTO disclosures VALUES (?, ?)", enumerate(lines.values(), first))
        return {number: slot for slot, number in enumerate(lines, first)}

    def _lines(self, column: str, value: int) -> list[bytes]:
        query = (
            "SELECT number, digest, line FROM evidence LEFT JOIN disclosures USING (slot) "  # noqa: S608  # constants
            f"WHERE {column} = ? AND slot IS NOT NULL ORDER BY number"
        )
        return self._database.guarded(
            lambda: [_checked(*row) for row in self._connection.execute(query, (value,)).fetchall()]
        )


def _checked(number: int, digest: str, line: object) -> bytes:
    if not isinstance(line, bytes) or attachment_digest(line) != digest:
        raise ValueError(f"the evidence of proposal {number} does not match the digest that the proposer signed")
    return line


def _by_digest(block: Block) -> dict[str, bytes]:
    return {attachment_digest(attachment.line): attachment.line for attachment in block.attachments}
