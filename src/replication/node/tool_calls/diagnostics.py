"""The RPCs that tell an operator whether this node could permit a tool call, and how full its quotas and limits are.

A node can be reachable and still be unable to answer permit requests, for example because its policy process has died.
`acp doctor` therefore sends a *probe*: a made-up request that takes the same path as a real one, but is never allowed.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable
from itertools import islice

from replication._util.ratelimit import RateLimiter
from replication._util.times import host_time_ms
from replication.api.messages.health import ArchiveHealth
from replication.api.messages.tool_calls.permits import (
    LimitList,
    ListLimitsRequest,
    PermitHealth,
    PermitProbe,
    ProbePermitRequest,
    QuotaUsage,
)
from replication.node.core.dry_run import MAX_PARTIES, audit_log_usage, refusals
from replication.node.errors import RequestRejectedError
from replication.node.runtime.caller import Caller
from replication.node.runtime.driver import Driver
from replication.node.runtime.quotas import CALLER
from replication.node.runtime.status import RpcReason
from replication.node.tool_calls import permit_quotas
from replication.node.tool_calls.permit_quotas import EnforcerQuota
from replication.node.tool_calls.permit_service import MAX_PAUSE_SECONDS, PermitService
from replication.protocol.ledger.tool_calls.pending import account_slots
from replication.protocol.ledger.tool_calls.totals import Totals
from replication.protocol.schema.tool_calls.permits import probe_request
from replication.v1.permit_pb2 import RequestPermitsRequest


class PermitDiagnostics:
    """The handlers of `ProbePermit` and `ListLimits`. No tool call passes through this class.

    The server creates one instance, registers its handlers with gRPC, and calls `health` for the metrics.

    Args:
        service: The service on which the handlers report.
        driver: The driver, through which the handlers read the ledger.
        archives: A function that returns the state of the archive directory, which `health` includes.
    """

    def __init__(self, service: PermitService, driver: Driver, archives: Callable[[], ArchiveHealth | None]) -> None:
        self._service = service
        self._pipeline = service.pipeline
        self._driver = driver
        self._core = driver.core
        self._archives = archives
        self._probes = RateLimiter(1, 20, MAX_PAUSE_SECONDS)
        self._has_recalled_values = False

    async def probe_permit(self, rpc_request: ProbePermitRequest, caller: Caller) -> PermitProbe:
        """Send a probe along the path of a permit request, and report which proposals the ledger would refuse now."""
        request = probe_request(self._core.genesis.cluster, rpc_request.nonce, rpc_request.requested_ms)

        async def one_message() -> AsyncIterator[bytes]:
            yield RequestPermitsRequest(
                requests=[request.line], clock_skew_ms=rpc_request.clock_skew_ms
            ).SerializeToString()

        if not self._probes.try_acquire(caller.identity.uri, time.monotonic()):
            raise RequestRejectedError(RpcReason.TOO_MANY_CALLS, "A caller may request one probe per second.")
        async with CALLER.get().computing:
            verdicts = await self._service.answer_probe(one_message(), caller.identity.name)
        refused = await self._driver.read(lambda store: refusals(store.state, self._core.voter, host_time_ms()))
        totals = Totals.of(self._core.application.state, host_time_ms())
        refused += tuple(islice(self._pipeline.limits.refusals(totals), MAX_PARTIES))
        return PermitProbe(verdicts, self.health(), refused)

    async def list_limits(self, request: ListLimitsRequest, _caller: Caller) -> LimitList:
        """Return what is used and left of each limit."""
        if not self._has_recalled_values:
            self._pipeline.limits.recall(self._pipeline.log.limit_values())
            self._has_recalled_values = True
        usage = await self._driver.read(lambda _: self._pipeline.limit_usage(request.words, request.value_digests))
        return LimitList(self._core.voter, usage)

    def health(self) -> PermitHealth:
        """Return the fullest instance of each quota, and the recent problems."""
        usage = [*self._queue_usage(), *self._pending_usage(), self._pipeline.log.usage()]
        usage += audit_log_usage(self._core.application.state, self._core.voter)
        if archives := self._archives():
            # A directory that takes no archive counts as full, and one that never fills up as empty.
            used = 0 if archives.days_left is None else archives.used_bytes
            sizes = (1, 1) if archives.problem else (used, max(1, used + archives.room_bytes))
            usage.append(QuotaUsage("audit_log_archives", *sizes))
        fullest = {item.quota: item for item in sorted(usage, key=lambda item: item.used / item.limit)}
        return PermitHealth(
            quotas=tuple(fullest[quota] for quota in sorted(fullest)),
            problems=(*self._pipeline.problems.recent(), *self._pipeline.log.damage()),
            archives=archives,
        )

    def _queue_usage(self) -> list[QuotaUsage]:
        usage = []
        # The empty quota makes both rows appear even if there is no enforcement point to report on.
        for enforcer, quota in {"": EnforcerQuota(self._service.requests), **self._service.requests.quotas}.items():
            account, used = quota.largest_account()
            usage.append(QuotaUsage("enforcer_queue", quota.queued_bytes, permit_quotas.MAX_ENFORCER_BYTES, enforcer))
            usage.append(QuotaUsage("account_queue", used, permit_quotas.MAX_ACCOUNT_BYTES, enforcer, account))
        return usage

    def _pending_usage(self) -> list[QuotaUsage]:
        state = self._core.application.state
        rules = state.epoch.rules
        levels = (
            ("cluster_pending_calls", rules.max_pending_calls),
            ("enforcer_pending_calls", rules.max_pending_calls_per_enforcer),
            ("account_pending_calls", rules.max_pending_calls_per_account),
        )
        usage = [QuotaUsage(quota, 0, limit) for quota, limit in levels]
        for owner, used in state.pending_calls.items():
            # The owner is () for the cluster, (enforcer,) for an enforcement point, or (enforcer, account).
            quota, limit = levels[len(owner)]
            if quota == "account_pending_calls":  # Other accounts can leave it fewer slots than it already has.
                limit = max(used, account_slots(state, *owner))
            usage.append(QuotaUsage(quota, used, limit, *owner))
        return usage
