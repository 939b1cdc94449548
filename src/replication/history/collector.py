"""Holds the audit entries of several exports, which are verified newest first and then replayed oldest first."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from msgspec import json

from replication._util.codec import decode
from replication._util.limits import parse_proposal_id
from replication.history.scratch import ScratchDatabase
from replication.protocol.schema.audit_chain import AuditEventType, CommittedBallot, Entry
from replication.protocol.verify.checkpoint import ExportedBlock, StateLine
from replication.protocol.verify.errors import read, require
from replication.protocol.verify.export import Export

_SCHEMA = """
CREATE TABLE entries (sequence INTEGER PRIMARY KEY, line BLOB, epoch, is_newest, oldest, opened, evidence);
CREATE INDEX by_opened ON entries (opened) WHERE opened IS NOT NULL;
"""
"""`oldest` is the lowest proposal number that an entry mentions, and `opened` is that of the proposal that it opens."""


class CollectedEntry(NamedTuple):
    """An audit entry, with the number of the epoch in which it was committed.

    `is_newest` is true if the newest export has the entry. A checkpoint keeps every proposal that is open or awaits
    execution, with its tally and its receipts, so no missing archive can hide what became of a proposal in that export.
    """

    entry: Entry
    epoch: int
    is_newest: bool


class CollectedEntries(ScratchDatabase):
    """The audit entries for a report. An entry that several exports contain appears once.

    Add each export inside `with collected.connection`, which forgets its entries unless all of it has been verified.

    Attributes:
        start: The sequence number of the first entry that the report covers.
        size: The length of the audit log according to the newest export, or 0 while that export is being added.
    """

    def __init__(self) -> None:
        super().__init__(_SCHEMA)
        self.start = 0
        self.size = 0

    def __iter__(self) -> Iterator[CollectedEntry]:
        rows = self.connection.execute("SELECT line, epoch, is_newest FROM entries ORDER BY sequence")
        return (CollectedEntry(decode(line, Entry), epoch, bool(is_newest)) for line, epoch, is_newest in rows)

    def add(self, entries: Iterable[Entry], epoch: int, evidence: Mapping[str, dict[str, Any] | None]) -> None:
        """Add entries of one epoch, and the evidence of their proposals by proposal ID."""
        rows = []
        for entry in entries:
            if self.size and entry.sequence >= self.size:
                break
            names = entry.data.proposals if isinstance(entry.data, CommittedBallot) else [entry.proposal_id]
            oldest = min(map(_number, filter(None, names)), default=None)
            opened = oldest if entry.event_type == AuditEventType.PROPOSE else None
            rows.append((entry.sequence, entry.line, epoch, not self.size, oldest, opened))
        self.connection.executemany("INSERT OR IGNORE INTO entries VALUES (?, ?, ?, ?, ?, ?, NULL)", rows)
        disclosed = ((json.encode(value), _number(name)) for name, value in evidence.items() if value is not None)
        self.connection.executemany("UPDATE entries SET evidence = ? WHERE opened = ?", disclosed)

    def add_block(self, block: ExportedBlock) -> None:
        """Add the entries of a block, and the evidence that matches their salted digests."""
        self.add(block.entries, 0 if block.commit is None else block.commit.record.header.epoch, block.disclosed())

    def watch(self, lines: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the lines of an export to a verifier, and add the entries of each line that it has accepted."""
        for line in lines:
            yield line
            if isinstance(block := read(line, Export | StateLine), ExportedBlock):  # type: ignore[arg-type]  # A union is no type.
                self.add_block(block)

    def entry(self, sequence: int) -> Entry | None:
        """Return the entry with a sequence number, or None if it has not been collected."""
        line = self._one("SELECT line FROM entries WHERE sequence = ?", sequence)
        return line and decode(line, Entry)

    def evidence(self, proposal_id: str) -> dict[str, Any] | None:
        """Return the evidence of a proposal, or None if no export has disclosed it."""
        text = self._one("SELECT evidence FROM entries WHERE opened = ?", parse_proposal_id(proposal_id))
        return text and json.decode(text)  # type: ignore[no-any-return]

    def next_undisclosed(self, start: int) -> Entry | None:
        """Return the first entry from `start` on in which the newest export opens a proposal without its evidence."""
        condition = "sequence >= ? AND is_newest AND +opened AND evidence IS NULL"
        sequence = self._one(f"SELECT sequence FROM entries WHERE {condition} ORDER BY sequence", start)  # noqa: S608  # a constant
        return None if sequence is None else self.entry(sequence)

    @property
    def needed(self) -> int:
        """The first sequence number that the report needs, which may precede `start`.

        A report tells the whole history of every proposal that its entries mention, so that its range changes no state.
        """
        oldest = self.start and self._one("SELECT min(oldest) FROM entries WHERE sequence >= ?", self.start)
        opened = self._one("SELECT sequence FROM entries WHERE opened = ?", oldest) if oldest else self.start
        return min(self.start, opened or 0)

    @property
    def gap(self) -> int:
        """The number of needed entries that have not been collected."""
        needed = self.needed
        return self.size - needed - int(self._one("SELECT count(*) FROM entries WHERE sequence >= ?", needed))

    def _one(self, query: str, value: int) -> Any:
        return next(self.connection.execute(query, (value,)), (None,))[0]


@lru_cache(1024)  # The proposal, its ballots and its tally are usually close together.
def _number(proposal_id: str) -> int:
    """Return the number of a proposal whose ID comes from an entry that may yet turn out to be forged."""
    require(re.fullmatch("prop-[0-9]{4,16}", proposal_id), f"{proposal_id!r:.40} is not a proposal ID")
    return parse_proposal_id(proposal_id)
