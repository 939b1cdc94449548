"""Keeps the audit entries that a summary needs, so that a report on a long log holds only its end in memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from replication.protocol.schema.audit_chain import (
    Entry,
)
from replication.protocol.verify.checkpoint import ExportedBlock, StateLine
from replication.protocol.verify.errors import read
from replication.protocol.verify.export import Export

HISTORY_EVENT_TYPES = ("governance", "equivocation")
"""The entry types that a report needs from the whole audit log, even if it covers only the newest entries."""


class ExportedEntries:
    """A collector that gathers audit entries for a report while an audit log export is being verified.

    It keeps the newest `last` entries and all entries of the `HISTORY_EVENT_TYPES`. A line is parsed only after the
    verifier has accepted it. Use `entries` only if the whole export passed verification.
    """

    def __init__(self, last: int) -> None:
        self.evidence: dict[str, dict[str, Any] | None] = {}
        self.start = 0
        self._entries: dict[int, Entry] = {}
        self._last = last

    @property
    def entries(self) -> list[Entry]:
        """The collected entries in order. An entry that several exports contain appears once."""
        ordered = (entry for _, entry in sorted(self._entries.items()))
        return [entry for entry in ordered if entry.sequence >= self.start or entry.event_type in HISTORY_EVENT_TYPES]

    def add(self, entries: Iterable[Entry], evidence: Mapping[str, dict[str, Any] | None]) -> None:
        """Add entries, and the evidence of their proposals."""
        self._entries.update((entry.sequence, entry) for entry in entries)
        self.evidence |= {name: value for name, value in evidence.items() if self.evidence.get(name) is None}

    def watch(self, lines: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the lines of an export unchanged, and collect their audit entries."""
        for line in lines:
            yield line
            block = read(line, Export | StateLine)  # type: ignore[arg-type]  # A union is no type.
            if isinstance(block, Export):
                self.start = max(self.start, block.size - self._last)
            elif isinstance(block, ExportedBlock) and block.entries and block.entries[-1].sequence >= self.start:
                self.add(block.entries, block.disclosed())
            elif isinstance(block, ExportedBlock):
                self.add((entry for entry in block.entries if entry.event_type in HISTORY_EVENT_TYPES), {})
