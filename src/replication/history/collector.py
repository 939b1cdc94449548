"""Keeps the audit entries that a summary needs, so that a report on a long log holds only its end in memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from replication.protocol.schema.audit_chain import Entry
from replication.protocol.schema.ballots import InclusionProof
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.tally import Tally
from replication.protocol.verify.checkpoint import ExportedBlock, StateLine
from replication.protocol.verify.errors import read
from replication.protocol.verify.export import Export

HISTORY_EVENT_TYPES = ("governance", "equivocation")
"""The entry types that a report needs from the whole audit log, even if it covers only the newest entries."""

DECISION_EVENT_TYPES = ("propose", "tally")
"""The entry types that say what a decision means, if its proposal was made before the entries that a report covers."""

_EARLIER_EVENT_TYPES = frozenset(HISTORY_EVENT_TYPES + DECISION_EVENT_TYPES)


class CollectedEntries:
    """The audit entries for a report, which come from a node, or from exports while they are being verified.

    It keeps the newest `last` entries and all entries of the `HISTORY_EVENT_TYPES`. Of the earlier proposals, it keeps
    those that were still open, and each terminate with its tally, because it may supersede one of the former.

    A line is parsed only after the verifier has accepted it. Use `entries` only if the whole export was verified.

    Attributes:
        evidence: The evidence of the proposals, by proposal ID.
        start: The sequence number of the first entry that the report covers.
        still_open: The IDs of proposals whose tally cannot be in a missing archive.
        still_due: The IDs of proposals whose execution or release cannot be in a missing archive.
        epoch_numbers: The epoch in which an entry was committed, by sequence number, as far as the source tells.
    """

    def __init__(self, last: int) -> None:
        self.evidence: dict[str, dict[str, Any] | None] = {}
        self.start = 0
        self.still_open: set[str] = set()
        self.still_due: set[str] = set()
        self.epoch_numbers: dict[int, int] = {}
        self._entries: dict[int, Entry] = {}
        self._last = last
        self._dispensable: dict[str, int] = {}
        """The entries of the earlier proposals that are needed only until their voting ends, by proposal ID."""

    @property
    def entries(self) -> list[Entry]:
        """The collected entries in order. An entry that several exports contain appears once."""
        ordered = (entry for _, entry in sorted(self._entries.items()))
        return [entry for entry in ordered if self._may_need(entry)]

    def add(self, entries: Iterable[Entry], evidence: Mapping[str, dict[str, Any] | None]) -> None:
        """Add entries in the order of the log, and the evidence of their proposals."""
        for entry in entries:
            is_earlier = entry.sequence < self.start
            if (
                is_earlier
                and isinstance(entry.data, InclusionProof)
                and entry.data.item.kind is not ProposalKind.TERMINATION
            ):
                self._dispensable[entry.proposal_id] = entry.sequence
            if is_earlier and isinstance(entry.data, Tally) and entry.proposal_id in self._dispensable:
                del self._entries[self._dispensable.pop(entry.proposal_id)]
            elif self._may_need(entry):
                self._entries[entry.sequence] = entry
        self.evidence |= {name: value for name, value in evidence.items() if self.evidence.get(name) is None}

    def watch(self, lines: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the lines of an export unchanged, and collect their audit entries."""
        for line in lines:
            yield line
            block = read(line, Export | StateLine)  # type: ignore[arg-type]  # A union is no type.
            if isinstance(block, Export):
                self.start = max(self.start, block.size - self._last)
            elif isinstance(block, ExportedBlock) and block.entries:
                self.add(block.entries, block.disclosed() if block.entries[-1].sequence >= self.start else {})
                for entry in block.entries:
                    if entry.event_type in HISTORY_EVENT_TYPES and block.commit is not None:
                        self.epoch_numbers[entry.sequence] = block.commit.record.epoch

    def _may_need(self, entry: Entry) -> bool:
        return entry.sequence >= self.start or entry.event_type in _EARLIER_EVENT_TYPES
