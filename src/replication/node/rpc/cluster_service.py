"""The handlers for the client calls that describe the cluster: its status, its members, and how its voters vote."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import TypeVar

from replication.api.messages.cluster import (
    Approvers,
    ClusterStatus,
    FailedVotes,
    GetStatusRequest,
    ListApproversRequest,
    ListFailedVotesRequest,
    ListVotersRequest,
    Membership,
)
from replication.api.messages.voting import (
    Agreement,
    Blocs,
    GetAgreementRequest,
    GetBlocsRequest,
    GetSummaryRequest,
    Summary,
)
from replication.consensus.analysis import BLOC_THRESHOLD
from replication.node.core.failures import FAILURE_PREFIX, stored_failures
from replication.node.rpc.cluster_responses import agreement, approvers, blocs, membership, summary
from replication.node.runtime.caller import Caller
from replication.node.runtime.driver import Driver
from replication.node.runtime.quotas import CALLER

T = TypeVar("T")


class ClusterInfoService:
    """The gRPC handlers for one node's view of the cluster. `cluster_responses` builds their responses."""

    def __init__(self, driver: Driver, status: Callable[[], ClusterStatus], requested_ms: Mapping[str, int]) -> None:
        self._driver = driver
        self._status = status
        self._requested_ms = requested_ms
        """The time at which each executor last requested the status list. Only `StatusListService` changes it."""
        self._computing = asyncio.Lock()
        """Held by the one computation that runs in a thread."""

    async def get_status(self, _request: GetStatusRequest, _caller: Caller) -> ClusterStatus:
        """Return the cluster's view, quorums and voters, and this node's counters."""
        return self._status()

    async def list_failed_votes(self, _request: ListFailedVotesRequest, _caller: Caller) -> FailedVotes:
        """Return the proposals on which this node's policy has failed."""
        stored = await self._driver.read(lambda store: store.hard_state.with_prefix(FAILURE_PREFIX))
        return FailedVotes(await self._computed(lambda: stored_failures(stored)))

    async def list_voters(self, _request: ListVotersRequest, _caller: Caller) -> Membership:
        """Return the voters, pending voters and executors of the current epoch."""
        return await self._driver.read(lambda store: membership(store, self._requested_ms))

    async def list_approvers(self, _request: ListApproversRequest, _caller: Caller) -> Approvers:
        """Return the enrolled approvers and their devices."""
        return await self._driver.read(lambda store: approvers(store.state))

    async def get_summary(self, _request: GetSummaryRequest, _caller: Caller) -> Summary:
        """Return the counts of voters, proposals and audit entries."""
        return await self._driver.read(summary)

    async def get_agreement(self, _request: GetAgreementRequest, _caller: Caller) -> Agreement:
        """Return how often each pair of voters has voted the same way."""
        voters = self._driver.core.application.epoch.ids
        counts = await self._driver.read(lambda store: store.counts.agreement.copy())
        return await self._computed(lambda: agreement(counts, voters))

    async def get_blocs(self, request: GetBlocsRequest, _caller: Caller) -> Blocs:
        """Return the groups of voters that vote alike."""
        voters = self._driver.core.application.epoch.ids
        counts = await self._driver.read(lambda store: store.counts.agreement.copy())
        return await self._computed(lambda: blocs(counts, voters, request.threshold or BLOC_THRESHOLD))

    async def _computed(self, function: Callable[[], T]) -> T:
        """Run a long computation in a thread. Computations run one at a time, alternating between callers."""
        async with CALLER.get().computing, self._computing:
            return await asyncio.to_thread(function)
