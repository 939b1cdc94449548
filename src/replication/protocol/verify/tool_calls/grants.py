"""An independent check of grants and revocations (PROTOCOL.md §17.13).

A grant is a remembered approval of one value, such as an email address, until a date. `replay` tracks the grants in
force with a `GrantReplay`, because the end of a grant must cancel the calls in review that rest on it. The rules and
their limits repeat `protocol.ledger.tool_calls` on purpose.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from replication.protocol.schema.evidence import Inline
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.tool_calls.commands import PendingCall
from replication.protocol.verify.errors import require

_LONGEST_MS = 90 * 86_400_000


def check_grant(proposal: Proposal) -> None:
    """Check that a `grant` proposal has a scope, one agent and erasable evidence. Other actions must have no scope."""
    is_grant = proposal.action == "grant"
    require((proposal.grant is not None) == is_grant, "only a grant proposal has the scope of a grant, and it must")
    if is_grant:
        require(proposal.target != "*", "a grant must target one agent, not *")
        require(not isinstance(proposal.evidence, Inline), "the grant has no evidence")


@dataclass
class GrantReplay:
    """The grants during the replay of an audit log.

    Attributes:
        in_force: The agent and the end time of each grant, by proposal number.
        revoked: The agents that have lost a grant to a revocation in the current block.
        has_changed: Whether the current block has begun or ended a grant.
    """

    in_force: dict[int, tuple[str, int]] = field(default_factory=dict)
    revoked: set[str] = field(default_factory=set)
    has_changed: bool = False
    _time_ms: int = 0

    def begin_block(self, time_ms: int) -> None:
        """Drop the grants that have expired at the time of the next block."""
        self.has_changed = any(ends_ms <= time_ms for _, ends_ms in self.in_force.values())
        self.in_force = {number: grant for number, grant in self.in_force.items() if grant[1] > time_ms}
        self.revoked = set()
        self._time_ms = time_ms

    def check_proposal(self, proposal: Proposal) -> None:
        """Check a new proposal of any action."""
        check_grant(proposal)
        if proposal.grant is not None:
            require(0 < proposal.grant.ends_ms - self._time_ms <= _LONGEST_MS, "the grant's end time is out of range")
            require(not self._is_full(proposal.target), "the agent or the cluster has too many grants")

    def approve(self, number: int, agent: str, ends_ms: int) -> None:
        """Put an approved grant in force, unless it has already expired."""
        self.has_changed = True
        if ends_ms > self._time_ms:
            self.in_force[number] = agent, ends_ms

    def revoke(self, number: int) -> None:
        """End a grant."""
        require(number in self.in_force, "the revocation does not refer to a grant that is in force")
        self.revoked.add(self.in_force.pop(number)[0])
        self.has_changed = True

    def has_ended_for(self, call: PendingCall) -> bool:
        """Return whether a call in review rests on a grant that is no longer in force.

        Each verdict lists the grants that its voter applied. The call rests on those that at least half of them list.
        """
        lists = [verdict.grants for verdict in call.verdicts.values()]
        ended = {number for listed in lists for number in listed if number not in self.in_force}
        return any(2 * sum(number in listed for listed in lists) >= len(lists) for number in ended)

    def cancels(self, agent: str) -> bool:
        """Return whether the current block cancels the open grant proposals of an agent."""
        return agent in self.revoked or self._is_full(agent)

    def _is_full(self, agent: str) -> bool:
        return len(self.in_force) >= 4096 or sum(owner == agent for owner, _ in self.in_force.values()) >= 256
