"""Combines the status of all nodes into one overview, and waits for a cluster to become ready or consistent.

A node is believed only about itself. What the overview says about the cluster, or about a voter that did not respond,
comes from the verified epoch or from more than f voters, so that no faulty voter can choose it.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Collection, Hashable, Mapping
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from replication.api.client.async_client import AsyncClient
from replication.api.client.config import ClientConfig
from replication.api.client.witnesses import at_least, confirmed
from replication.api.messages.cluster import ClusterStatus, VoterState
from replication.consensus.rules import max_byzantine_faults
from replication.errors import OperatorError
from replication.protocol.schema.epochs import Epoch

START_SECONDS: Final = 60.0
SIGNING_SECONDS: Final = 5.0
"""The time to wait for connected nodes to start signing. Their start-up check against their peers takes less."""

_POLL_SECONDS: Final = 0.05

_SHARED_NUMBERS: Final = ("pending_commands", "status_list_age_ms", "max_status_list_age_ms")
"""The fields of a status that are about the cluster, but can differ between correct nodes."""


@dataclass(frozen=True, slots=True)
class ClusterOverview:
    """The state of the cluster, combined from the reports of all nodes that responded."""

    status: ClusterStatus
    """The epoch, the view and the quorums. The coordinator is empty while the voters do not agree on one.

    The fields that describe a single node, such as `policy`, are the own word of the node `node_id`.
    """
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
    verified: bool = False
    """Whether the voters are those of a verified epoch, and a quorum of them has responded."""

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


def merge(
    statuses: Mapping[str, ClusterStatus], *, preferred: str | None = None, epoch: Epoch | None = None
) -> ClusterOverview:
    """Combine the statuses of one or more nodes into an overview. Nodes that are not voters are omitted.

    Args:
        statuses: The status of each node that responded, by voter ID.
        preferred: A node whose own, unverified view of the epoch and the coordinator to show.
        epoch: The current epoch, from `AsyncClient.epoch`. By default, it is the epoch that most nodes describe.
    """
    if not statuses:
        raise ValueError("a cluster overview requires the status of at least one node")
    status = statuses.get(preferred or "") or _agreed_status(statuses, epoch)
    reports = {voter.id: statuses[voter.id] for voter in status.voters if voter.id in statuses}
    voters = tuple(_state_of(voter, reports, status.n) for voter in status.voters)
    unheard = {
        voter: tuple(peer.id for peer in voters if (state := report.voter(peer.id)) and not state.reachable)
        for voter, report in reports.items()
    }
    return ClusterOverview(
        replace(status, voters=voters),
        voters,
        frozenset(reports),
        {voter: report.signing_disabled_reason for voter, report in reports.items() if report.signing_disabled_reason},
        {voter: report.suspected for voter, report in reports.items() if report.suspected},
        {voter: peers for voter, peers in unheard.items() if peers},
        {voter: report.volume_shortfall_bytes for voter, report in reports.items()},
        epoch is not None and preferred not in statuses and len(reports) >= epoch.quorum,
    )


def outvoted(voters: int, responses: int) -> int:
    """Return how many reports a statement must exceed: f, or all but one if no more than f voters have responded."""
    return min(max_byzantine_faults(voters), max(responses - 1, 0))


def agreed_view(reports: Collection[ClusterStatus], max_faulty: int) -> tuple[int, str]:
    """Return the newest view and its coordinator that more than `max_faulty` nodes report.

    Without such a view, the result has the view that a correct node has reached, and no coordinator.
    """
    claims = ((report.node_id, (report.epoch, report.view, report.coordinator)) for report in reports)
    reached = 0, at_least((report.view for report in reports), max_faulty), ""
    return max(confirmed(claims, max_faulty), default=reached)[1:]


def _agreed_status(statuses: Mapping[str, ClusterStatus], epoch: Epoch | None) -> ClusterStatus:
    """Return a node's status in which everything about the cluster is replaced by what the voters agree on."""
    ordered = sorted(statuses.values(), key=lambda report: (-report.epoch, report.node_id != report.coordinator))
    usual = confirmed(((report.node_id, _description(report)) for report in ordered), 0)[0]
    status = next(report for report in ordered if _description(report) == usual)
    if epoch is not None:
        status = replace(
            status,
            epoch=epoch.number,
            n=epoch.n,
            f=epoch.max_faulty,
            tally_quorum=epoch.voting.quorum_required(epoch.n),
            commit_quorum=epoch.quorum,
            voters=tuple(
                VoterState(voter.id, voter.address, False, 0, 0, "", voter.weight, 0) for voter in epoch.voters
            ),
        )
    reports = [report for report in ordered if status.voter(report.node_id)]
    max_faulty = outvoted(status.n, len(reports))
    view, coordinator = agreed_view([report for report in reports if report.epoch == status.epoch], max_faulty)
    numbers = {name: at_least((getattr(report, name) for report in reports), max_faulty) for name in _SHARED_NUMBERS}
    return replace(status, view=view, coordinator=coordinator, **numbers)


def _description(status: ClusterStatus) -> Hashable:
    """Return the part of a status that is the same at all correct nodes of an epoch."""
    voters = tuple((voter.id, voter.address, voter.weight) for voter in status.voters)
    quorums = status.n, status.f, status.tally_quorum, status.commit_quorum
    return status.cluster_id, status.name, status.epoch, quorums, voters


def _state_of(voter: VoterState, reports: Mapping[str, ClusterStatus], voter_count: int) -> VoterState:
    """Return the state of a voter as its own node reports it, or as enough peers do if that node did not respond."""
    if voter.id in reports:
        own = reports[voter.id].voter(voter.id) or voter
        return replace(own, address=voter.address, weight=voter.weight, reachable=True, silent_ms=0)
    max_faulty = outvoted(voter_count, len(reports))
    seen = {node: state for node, report in reports.items() if (state := report.voter(voter.id))}
    in_contact = {node: state for node, state in seen.items() if state.reachable}
    is_reachable = len(in_contact) > max_faulty
    states = in_contact if is_reachable else seen
    height = at_least((state.height for state in states.values()), max_faulty)
    heads = ((node, state.audit_head) for node, state in states.items() if state.height == height)
    return replace(
        voter,
        reachable=is_reachable,
        height=height,
        audit_size=at_least((state.audit_size for state in states.values()), max_faulty),
        audit_head=next(iter(confirmed(heads, max_faulty)), ""),
        silent_ms=at_least((state.silent_ms for state in states.values()), max_faulty),
    )


async def wait_until_ready(
    config: ClientConfig,
    require_alive: Callable[[], None] | None = None,
    seconds: float = START_SECONDS,
    is_early: Callable[[], bool] = lambda: False,
) -> ClusterOverview:
    """Wait until every node responds, reaches all its peers and signs.

    The wait for signing lasts for `SIGNING_SECONDS` at most.

    Args:
        config: The connection settings.
        require_alive: A function that is called while waiting, and that raises to abort the wait.
        seconds: The time limit.
        is_early: A function that returns True while no node can respond yet. Calls would take CPU time from the nodes
            that are starting, and lengthen the pauses between attempts to connect.

    Raises:
        OperatorError: The cluster is not ready in time. The message names the problem.
    """
    signing_deadline = math.inf
    overview = None
    async with AsyncClient(config) as client:
        async for overview in _poll_overviews(client, seconds, is_early):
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


async def _poll_overviews(
    client: AsyncClient, seconds: float, is_early: Callable[[], bool] = lambda: False
) -> AsyncIterator[ClusterOverview | None]:
    """Yield an overview of the cluster repeatedly for `seconds`, or None whenever no node responds."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        statuses = {} if is_early() else await client.survey(timeout_seconds=1.0)
        yield merge(statuses) if statuses else None
        await asyncio.sleep(_POLL_SECONDS)
