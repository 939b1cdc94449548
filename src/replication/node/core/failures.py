"""The record of the proposals on which this voter's policy has failed, which `acp audit report` counts.

The audit log cannot show a failure, because a failing policy casts no vote. The record is therefore the node's own
word. It is stored with the hard state, so that it outlives a restart, but no decision depends on it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from replication._util.limits import parse_proposal_id
from replication.api.messages.cluster import FailedVote

FAILURE_PREFIX: Final = "failure "
"""The start of a failure's storage key. The proposal's ID follows."""

MAX_FAILURES: Final = 10_000
MAX_ERROR_BYTES: Final = 200
"""The number of failures that a node keeps, and the length of each description. All fit into one response."""


class FailureLog:
    """The first failure on each of the newest `MAX_FAILURES` proposals that had one."""

    def __init__(self, stored_keys: Iterable[str] = ()) -> None:
        self._ids = dict.fromkeys(_ids_in(stored_keys))
        self.writes: dict[str, bytes | None] = {}
        """The changes that the core has not stored yet. None deletes a key."""

    def add(self, proposal_id: str, error: str) -> None:
        """Record a failure, unless the policy has failed on that proposal before."""
        if proposal_id in self._ids:
            return
        self._ids[proposal_id] = None
        self.writes[FAILURE_PREFIX + proposal_id] = error.encode()[:MAX_ERROR_BYTES]
        if len(self._ids) > MAX_FAILURES:
            oldest = next(iter(self._ids))
            del self._ids[oldest]
            self.writes[FAILURE_PREFIX + oldest] = None

    def take_writes(self) -> dict[str, bytes | None]:
        """Return and reset the changes that have to be stored."""
        writes, self.writes = self.writes, {}
        return writes


def stored_failures(stored: Mapping[str, bytes]) -> tuple[FailedVote, ...]:
    """Return the failures in the hard state's items with `FAILURE_PREFIX`, oldest proposal first."""
    return tuple(FailedVote(name, stored[FAILURE_PREFIX + name].decode(errors="ignore")) for name in _ids_in(stored))


def _ids_in(keys: Iterable[str]) -> list[str]:
    return sorted((key.removeprefix(FAILURE_PREFIX) for key in keys), key=parse_proposal_id)
