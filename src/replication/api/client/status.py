"""Combines the status of all nodes into one overview, and waits for a cluster to become ready or consistent.

A node learns its peers' heights only from heartbeats. The overview therefore uses each node's own report if the node
responds, and otherwise the newest report from a peer.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from replication.api.client.async_client import AsyncClient
from replication.api.client.config import ClientConfig
from replication.api.messages.cluster import ClusterStatus, VoterState
from replication.errors import OperatorError

START_SECONDS: Final = 60.0
SIGNING_SECONDS: Final = 5.0
"""The time to wait for connected nodes to start signing. Their start-up check against their peers takes less."""

_POLL_SECONDS: Final = 0.05


@dataclass(frozen=True, slots=True)
class ClusterOverview:
    """The state of the cluster, combined from the reports of all nodes that responded."""

    status: ClusterStatus
    """The report from which the epoch, view and coordinator are taken."""
    voters: tuple[VoterState, ...]
    """The best available state of each voter."""
    answered: frozenset[str]
    """The IDs of the voters whose own nodes responded."""
    signing_disabled_reason: Mapping[str, str] = field(default_factory=dict)
    """For each node that does not sign, the reason that it reported."""
    suspected: Mapping[str, str] = field(default_factory=dict)
    """For each node that suspects the coordinator, the reason that it reported."""
    unheard: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """For each node that cannot reach all its peers, the IDs of the unreachable peers."""
    volume_shortfall_bytes: Mapping[str, int] = field(default_factory=dict)
    """For each node that responded, the space that its volume lacks for the audit log, or 0."""

    @property
    def signing(self) -> int:
        """The number of voters that are reachable and able to sign, according to the nodes that responded."""
        return sum(voter.reachable and voter.id not in self.signing_disabled_reason for voter in self.voters)

    @property
    def can_decide(self) -> bool:
        """Whether enough voters are reachable and able to sign to form a commit quorum."""
        return self.signing >= self.status.commit_quorum

    @property
    def settled(self) -> bool:
        """Whether all nodes that responded have the same audit log."""
        heads = {
            (voter.height, voter.audit_size, voter.audit_head) for voter in self.voters if voter.id in self.answered
        }
        return len(heads) == 1

    @property
    def all_connected(self) -> bool:
        """Whether every node responded and can reach all its peers."""
        return len(self.answered) == self.status.n and not self.unheard


def merge(statuses: Mapping[str, ClusterStatus], *, preferred: str | None = None) -> ClusterOverview:
    """Combine the statuses of one or more nodes, keyed by voter ID, into an overview.

    The view and the coordinator come from the `preferred` node, or else from the status with the highest epoch and
    view, preferably the coordinator's own. Nodes that are not voters in that epoch are omitted.
    """
    if not statuses:
        raise ValueError("a cluster overview requires the status of at least one node")
    status = statuses.get(preferred or "") or max(
        statuses.values(),
        key=lambda report: (report.epoch, report.view, report.node_id == report.coordinator),
    )
    voters = tuple(_state_of(voter, statuses) for voter in status.voters)
    answered = {voter.id: statuses[voter.id] for voter in voters if voter.id in statuses}
    unheard = {
        voter: tuple(state.id for state in report.voters if not state.reachable) for voter, report in answered.items()
    }
    return ClusterOverview(
        status,
        voters,
        frozenset(answered),
        {voter: report.signing_disabled_reason for voter, report in answered.items() if report.signing_disabled_reason},
        {voter: report.suspected for voter, report in answered.items() if report.suspected},
        {voter: peers for voter, peers in unheard.items() if peers},
        {voter: report.volume_shortfall_bytes for voter, report in answered.items()},
    )


def _state_of(voter: VoterState, statuses: Mapping[str, ClusterStatus]) -> VoterState:
    """Return the state of a voter as its own node reports it, or as a peer does if that node did not respond.

    Among peers, the most up-to-date report is used.
    """
    own = statuses.get(voter.id)
    if own is not None:
        return own.voter(voter.id) or voter
    reports = [state for state in (report.voter(voter.id) for report in statuses.values()) if state is not None]
    return max(reports, key=lambda state: (state.reachable, state.height), default=voter)


async def wait_until_ready(
    config: ClientConfig, require_alive: Callable[[], None] | None = None, seconds: float = START_SECONDS
) -> ClusterOverview:
    """Wait until every node responds, reaches all its peers and signs.

    The wait for signing lasts for `SIGNING_SECONDS` at most.

    Args:
        config: The connection settings.
        require_alive: A function that is called while waiting, and that raises to abort the wait.
        seconds: The time limit.

    Raises:
        OperatorError: The cluster is not ready in time. The message names the problem.
    """
    signing_deadline = math.inf
    overview = None
    async with AsyncClient(config) as client:
        async for overview in _poll_overviews(client, seconds):
            if require_alive is not None:
                require_alive()
            if overview is not None and overview.all_connected:
                signing_deadline = min(signing_deadline, time.monotonic() + SIGNING_SECONDS)
                if not overview.signing_disabled_reason or time.monotonic() >= signing_deadline:
                    return overview
    answered = frozenset[str]() if overview is None else overview.answered
    unresponsive = [str(endpoint) for endpoint in config.endpoints if endpoint.voter_id not in answered]
    problem = (
        f"these nodes do not respond: {', '.join(unresponsive)}"
        if unresponsive
        else "not all voters are connected to each other"
    )
    raise OperatorError(f"The cluster is not ready after {seconds:g} s: {problem}. Check each node's node.log.")


async def wait_until_settled(client: AsyncClient, seconds: float, answering: int = 1) -> ClusterOverview | None:
    """Wait until at least `answering` nodes respond and all have the same audit log. Return None on timeout."""
    async for overview in _poll_overviews(client, seconds):
        if overview is not None and overview.settled and len(overview.answered) >= answering:
            return overview
    return None


async def _poll_overviews(client: AsyncClient, seconds: float) -> AsyncIterator[ClusterOverview | None]:
    """Yield an overview of the cluster repeatedly for `seconds`, or None whenever no node responds."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        statuses = await client.survey(timeout_seconds=1.0)
        yield merge(statuses) if statuses else None
        await asyncio.sleep(_POLL_SECONDS)
