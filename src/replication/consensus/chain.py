"""The audit chain: every entry carries the hash of the one before, so that an edit shows in all that follow.

A chain of hashes alone cannot show that its end was cut off, or that someone rewrote it from some entry on. So the
length and the last hash are kept apart from the entries, and compared with them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from replication.consensus.errors import CanonicalJSONError
from replication.consensus.model import AuditEntry


def verify_entries(entries: Sequence[AuditEntry], start: int = 0, prev_hash: str = "") -> bool:
    """Return whether `entries[start:]` is an unbroken chain that begins behind `prev_hash` ("" for the first entry).

    Recomputes every hash and checks every link and sequence number (entry i has sequence i). Never raises: an entry
    that cannot be hashed is a broken one.
    """
    for sequence in range(start, len(entries)):
        entry = entries[sequence]
        try:
            is_linked = isinstance(entry, AuditEntry) and (entry.sequence, entry.prev_hash) == (sequence, prev_hash)
            if not is_linked or entry.hash != entry.compute_hash(prev_hash):
                return False
        except (AttributeError, CanonicalJSONError):  # a field was deleted, or is nothing that can be hashed
            return False
        prev_hash = entry.hash
    return True


class AuditChain:
    """A mutable list of entries, with its expected length and head kept apart to detect edits."""

    __slots__ = ("_checked", "_end", "entries")

    def __init__(self) -> None:
        self.entries: list[AuditEntry] = []
        self._end = (0, "")  # how many entries were written, and the hash of the last
        self._checked = (0, "")  # the same of those that `verify_new` has found right

    def append(
        self, timestamp: float, event_type: str, proposal_id: str | None, actor_id: str | None, /, **data: Any
    ) -> None:
        """Write an event. Raises `CanonicalJSONError`, with nothing written, if it has no hash."""
        sequence, prev_hash = self._end
        entry = AuditEntry(sequence, event_type, proposal_id, actor_id, data, timestamp, prev_hash)
        entry.hash = entry.compute_hash(prev_hash)
        self.entries.append(entry)
        self._end = (sequence + 1, entry.hash)

    def verify(self) -> bool:
        """Return whether the entries are what was written: every hash, every link, length and end."""
        return self._ends_right() and verify_entries(self.entries)

    def verify_new(self) -> bool:
        """Return the same, trusting the entries that an earlier call found right. Costs O(new entries).

        Entries that are found broken are checked again next time, so one broken entry is not forgotten.
        """
        if not self._ends_right() or not verify_entries(self.entries, *self._checked):
            return False
        self._checked = self._end
        return True

    def _ends_right(self) -> bool:
        count, last = self._end
        return len(self.entries) == count and (count == 0 or getattr(self.entries[-1], "hash", None) == last)
