"""The part of the replicated state that lists the grants in force (PROTOCOL.md §17.13).

A grant is a remembered approval of one value, such as an email address, until a date. The table is `State.grants`. It
omits the values, because they are evidence, which nodes can erase and which must therefore not affect a block's result.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from replication._util.codec import CanonicalStruct, cached
from replication.protocol.schema.tool_calls.grants import GrantScope

MAX_GRANTS_PER_AGENT: Final = 256
MAX_GRANTS: Final = 4096
"""The number of grants in force in a cluster. Every node keeps them in memory, and every snapshot saves them."""


class ApprovedGrant(CanonicalStruct, frozen=True):
    """A grant without its value, which is the evidence of the proposal `number`."""

    number: int
    agent: str
    scope: GrantScope


class GrantTable(CanonicalStruct, frozen=True):
    """The grants in force, in the order of their approval. States share one table until a grant begins or ends."""

    items: tuple[ApprovedGrant, ...] = ()

    @cached
    def by_number(self) -> dict[int, ApprovedGrant]:
        """The grants by proposal number."""
        return {grant.number: grant for grant in self.items}

    @cached
    def _counts(self) -> Counter[str]:
        return Counter(grant.agent for grant in self.items)

    @cached
    def _first_end_ms(self) -> int:
        return min(grant.scope.ends_ms for grant in self.items)

    def has_room(self, agent: str) -> bool:
        """Return whether the agent and the cluster can both have another grant."""
        return self._counts[agent] < MAX_GRANTS_PER_AGENT and len(self.items) < MAX_GRANTS

    def at(self, time_ms: int) -> GrantTable:
        """Return the grants that have not expired at the given time."""
        if not self.items or time_ms < self._first_end_ms:
            return self
        return GrantTable(tuple(grant for grant in self.items if time_ms < grant.scope.ends_ms))

    def without(self, number: int) -> GrantTable:
        """Return the table after a revocation."""
        return GrantTable(tuple(grant for grant in self.items if grant.number != number))


NO_GRANTS: Final = GrantTable()
