"""Decides which proposals answer an auditor's question. It only selects, so no question changes a proposal's state."""

from __future__ import annotations

from dataclasses import dataclass

from agent_consensus.formats.names import covers, may_stop
from replication._util.search import Search
from replication.api.heights import HEIGHTS_VERSION
from replication.consensus.approval import GOVERNANCE, PERMIT
from replication.consensus.holds import STATUS_ACTIONS
from replication.errors import UsageError
from replication.protocol.schema.voting_rules import ClusterRules


@dataclass(frozen=True, slots=True)
class ProposalFilter:
    """The filters of `acp audit report` and `acp proposal list`. The default selects every proposal, and is false.

    Attributes:
        agents: The stored names of the wanted agents, or none for all agents.
        actions: The wanted actions, or none for all actions.
        since_ms: The first time of the period in milliseconds since the Unix epoch, or 0 if it has no start.
        until_ms: The last time of the period, or 0 if it has no end.
    """

    agents: tuple[str, ...] = ()
    actions: tuple[str, ...] = ()
    since_ms: int = 0
    until_ms: int = 0

    def __bool__(self) -> bool:
        return self != ProposalFilter()

    def matches(self, action: str, target: str, proposed_ms: int | None, decided_ms: int | None) -> bool:
        """Return whether a proposal has a wanted action, concerns an agent, and was made or decided in the period."""
        return (
            (not self.actions or action in self.actions)
            and (not self.agents or any(_concerns(agent, action, target) for agent in self.agents))
            and self.includes(proposed_ms, decided_ms)
        )

    def includes(self, *times_ms: int | None) -> bool:
        """Return whether the period is unlimited, or includes one of the times. None and 0 stand for no time."""
        is_unlimited = not self.since_ms and not self.until_ms
        return is_unlimited or any(at and self.since_ms <= at <= (self.until_ms or at) for at in times_ms)


def require_search(search: Search, rules: ClusterRules) -> None:
    """Raise `UsageError` for a search while the cluster may have a node that would ignore it, and list everything."""
    if search and rules.protocol_version < HEIGHTS_VERSION:
        raise UsageError(
            f"A search for words in proposals needs protocol version {HEIGHTS_VERSION}, which the voters have not "
            "activated. Until they do, look for a proposal by its ID or by the whole name of its agent."
        )


def _concerns(agent: str, action: str, target: str) -> bool:
    if action == GOVERNANCE:  # Its target can be an approver with the same name as an agent.
        return False
    if action in STATUS_ACTIONS and may_stop(target, agent):  # It may name the agent in another spelling.
        return True
    # A decision about a parent or about `*` also applies to the agent, but a parent's tool call does not.
    return covers(agent, target) or (action != PERMIT and covers(target, agent))
