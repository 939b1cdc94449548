"""The audit log of a voting session, in which every entry contains the hash of the previous entry.

A hash chain alone cannot reveal that its end was truncated or rewritten. The length and the last hash are therefore
stored separately and compared with the entries.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from replication.consensus.model import AuditEntry
from replication.errors import CanonicalJSONError


def verify_entries(entries: Sequence[AuditEntry], start: int = 0, prev_hash: str = "", first_sequence: int = 0) -> bool:
    """Return whether the audit entries from index `start` onward form an unbroken hash chain.

    `prev_hash` is the hash of the entry before `start`, or "" if `start` is 0.

    Recomputes every hash and checks every link and sequence number (entry i has `first_sequence` + i). Never raises:
    an entry that cannot be hashed is a broken one.
    """
    for sequence, entry in enumerate(entries[start:], first_sequence + start):
        try:
            is_linked = isinstance(entry, AuditEntry) and (entry.sequence, entry.prev_hash) == (sequence, prev_hash)
            if not is_linked or entry.hash != entry.compute_hash(prev_hash):
                return False
        except (AttributeError, CanonicalJSONError):  # a field was deleted or cannot be hashed
            return False
        prev_hash = entry.hash
    return True


class AuditChain:
    """An in-memory audit log that detects tampering with its entries.

    The list of entries is mutable, so the expected length and last hash are stored separately.
    """

    __slots__ = ("_checked", "_end", "_entries", "_is_shared")

    def __init__(self) -> None:
        self._entries: list[AuditEntry] = []
        self._is_shared = False  # whether other code has ever had access to the entries
        self._end = (0, "")  # the number of entries written, and the last hash
        self._checked = (0, "")  # likewise for the entries that `verify_new` has verified

    def __getstate__(self) -> object:
        self._is_shared = True  # A copy shares the entries, and a pickle can be edited.
        return super().__getstate__()

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def entries(self) -> list[AuditEntry]:
        """The entries themselves, which the caller can change at any later time."""
        self._is_shared = True
        return self._entries

    @entries.setter
    def entries(self, entries: list[AuditEntry]) -> None:
        self._entries, self._is_shared = entries, True

    def append(
        self, timestamp: float, event_type: str, proposal_id: str | None, actor_id: str | None, /, **data: Any
    ) -> None:
        """Append an event to the audit log.

        Raises:
            CanonicalJSONError: The event cannot be hashed. Nothing is appended.
        """
        sequence, prev_hash = self._end
        entry = AuditEntry(sequence, event_type, proposal_id, actor_id, data, timestamp, prev_hash)
        entry.hash = entry.compute_hash(prev_hash)
        self._entries.append(entry)
        self._end = (sequence + 1, entry.hash)

    def verify(self) -> bool:
        """Return whether the audit log is intact: every hash, every link, its length and its last hash."""
        return self._has_expected_end() and verify_entries(self._entries)

    def is_intact(self) -> bool:
        """Return what `verify` would, without hashing again the entries that no other code can have changed."""
        return self.verify() if self._is_shared else self.verify_new()

    def verify_new(self) -> bool:
        """Return whether the audit log is intact, checking only the entries added since the last successful call.

        Broken entries are checked again on the next call, so a failure is never forgotten.
        """
        if not self._has_expected_end() or not verify_entries(self._entries, *self._checked):
            return False
        self._checked = self._end
        return True

    def _has_expected_end(self) -> bool:
        count, last = self._end
        return len(self._entries) == count and (count == 0 or getattr(self._entries[-1], "hash", None) == last)
