"""Finds the restrictions that one voter must apply to a permit request.

A restriction is a hold that denies some of an agent's tools, or sends their calls to review, whatever the policy says.
It also covers sub-agents, so the lookup checks the agent's name and the name of each parent.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from agent_consensus.formats.names import lineage
from replication._util.bounded import remember
from replication.node.core.state_machine import Core
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.status_list import StatusList
from replication.protocol.schema.tool_calls.permits import VerdictValue

MAX_CACHED_NAMES: Final = 4096
"""The maximum number of names whose restrictions are cached. The cache is bounded because agents choose names."""


class RestrictionLookup:
    """Finds the restrictions that apply to a tool call, and caches the restrictions on each agent name.

    The node calls this object with the agent and the tool of a permit request. A restriction applies as soon as this
    voter has signed COMMIT for its block, because other nodes may already have committed that block. A release applies
    only once this node has committed it.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._cache = OrderedDict[tuple[str, str], list[tuple[str, Restriction]]]()
        """The proposal IDs and restrictions that reach one name, by status list root and name."""

    def __call__(self, agent: str, tool: str) -> tuple[VerdictValue, str] | None:
        """Return the mildest verdict that the restrictions leave for a tool call, and its reason.

        The result is None if no restriction matches the tool.

        Raises:
            NotSigningError: The node has not yet recovered which blocks it has signed.
        """
        review = None
        for state in self._core.possible_states():
            for name in lineage(agent):
                for proposal_id, restriction in self._restrictions(state.status_list, name):
                    if restriction.denies(tool):
                        return VerdictValue.DENY, f"the restriction {proposal_id} denies this tool for {name}"
                    if review is None and restriction.reviews(tool):
                        review = VerdictValue.REVIEW, f"the restriction {proposal_id} requires a review for {name}"
        return review

    def _restrictions(self, status_list: StatusList, name: str) -> list[tuple[str, Restriction]]:
        key = status_list.root, name
        restrictions = self._cache.get(key)
        if restrictions is None:
            holds = status_list.reaching(name)
            restrictions = [(hold.proposal_id, hold.restriction) for hold in holds if hold.restriction is not None]
            remember(self._cache, key, restrictions, MAX_CACHED_NAMES)
        return restrictions
