"""Submits, looks up and withdraws stored calls at the voters, and records the results in the store.

A pending call exists in two places: in this host's store, and as a proposal that approvers see. A client can disconnect
or the voters can be down between the two updates, which would leave approvers with a call that can no longer run. This
module therefore finishes such work in its own tasks, and repeats a withdrawal until it arrives or the call has expired.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from agent_consensus.pending import CallStatus
from replication._util.tasks import cancel_all, keep, share, wait_at_most
from replication._util.times import host_time_ms
from replication.consensus.model import Decision
from replication.enforcer.gate.gate import Gate
from replication.enforcer.permits.approvals import Approvals, ReviewStatus
from replication.enforcer.permits.store import KEEP_FINISHED_MS, CallStore, StepEnding, StoredCall
from replication.enforcer.permits.witnessed import WitnessedCalls
from replication.errors import ReplicationError, StorageError
from replication.protocol.schema.tool_calls.permits import Permit

POLL_SECONDS: Final = 1.0
"""The longest interval between two checks of a pending call's agent."""

MAX_WITHDRAWAL_DELAY_SECONDS: Final = 10.0
"""The longest interval between two attempts to deliver a withdrawal."""

SHUTDOWN_SECONDS: Final = 5.0
"""The time that the sidecar of a Kubernetes pod (a *replica*) has to withdraw its pending calls when it stops."""

_STATUSES: Final[dict[Decision | None, CallStatus]] = {
    Decision.APPROVED: "approved",
    Decision.REJECTED: "denied",
    Decision.NO_QUORUM: "expired",
}

logger = logging.getLogger(__name__)


class CallTracker:
    """Keeps the store and the voters in agreement about the pending calls. It never uses up an approval.

    `PermitEnforcer` creates and closes one. `PendingCalls` uses it to submit, look up and withdraw calls, and to wait
    for a user's answer. `PendingCallFeed` calls `refresh` to learn of decisions. `look_up` and `withdraw` run in the
    tracker's own tasks, so they continue when a client disconnects.
    """

    def __init__(self, gate: Gate, store: CallStore, approvals: Approvals, witnessed: WitnessedCalls) -> None:
        self._gate = gate
        self._store = store
        self._approvals = approvals
        self._witnessed = witnessed
        self._lookups: dict[str, asyncio.Task[ReviewStatus]] = {}
        """The running request to the voters for each pending call, by the digest of the permit request."""
        self._withdrawals: set[asyncio.Task[None]] = set()
        """The withdrawals that have not reached the voters yet."""
        self._answers = WeakValueDictionary[str, asyncio.Event]()
        """The event that announces the user's answer to each call, by the digest of the permit request."""

    async def close(self) -> None:
        """Cancel the running lookups and withdrawals."""
        await cancel_all([*self._lookups.values(), *self._withdrawals])

    async def look_up(self, stored: StoredCall, permit: Permit) -> ReviewStatus:
        """Submit or look up a pending call. Concurrent callers share one request, which outlives their cancellation."""
        lookup = share(self._lookups, stored.request, partial(self._request_review, stored, permit))
        return await asyncio.shield(lookup)

    async def _request_review(self, stored: StoredCall, permit: Permit) -> ReviewStatus:
        review = await self._approvals.request(permit, self._gate.voters())
        if review.decision is Decision.PENDING and review.proposal_id:  # A stop would have closed the review.
            self._witnessed.watch(stored)
        if stored.proposal_id:  # The call was submitted earlier, so this was only a lookup.
            return review
        if review.proposal_id:
            if not await self._store.run(self._store.set_proposal, stored, review.proposal_id, review.deadline_ms):
                await self._send_withdrawal(permit, stored)  # The call was withdrawn while it was submitted.
        elif review.is_unproposed and await self._store.run(self._store.finish, stored):
            # The voters refused to propose the call. Without a withdrawal, a faulty voter could propose it later.
            await self._send_withdrawal(permit, stored)
        return review

    async def poll(self, permit: Permit, wait_seconds: float) -> ReviewStatus:
        """Wait for up to `wait_seconds` for the decision on a submitted call, and return the call's status."""
        return await self._approvals.request(permit, self._gate.voters(), wait_seconds)

    async def refresh(self, key: str, wait_seconds: float) -> bool:
        """Ask the voters about a call in review, store its status, and return whether the call is still undecided."""
        stored = await self._store.run(self._store.find, key)
        if stored is None or stored.permit is None or stored.status != "pending":
            return False
        if stored.asks_user:
            if host_time_ms() < stored.deadline_ms:
                return not await self.await_answer(stored, wait_seconds)
            review = ReviewStatus(Decision.NO_QUORUM)
        elif wait_seconds and stored.proposal_id:
            review = await self.poll(stored.permit, wait_seconds)
        else:
            review = await self.look_up(stored, stored.permit)
        if (status := _STATUSES.get(review.decision)) is not None:
            await self._store.run(self._store.set_status, stored, status)
        return status is None

    async def await_answer(self, stored: StoredCall, seconds: float) -> bool:
        """Return whether the user answers through this process within some time, and before the call expires."""
        answer = self._answers.setdefault(stored.request, asyncio.Event())
        await wait_at_most(min(seconds, (stored.deadline_ms - host_time_ms()) / 1000), answer.wait())
        return answer.is_set()

    def announce_answer(self, stored: StoredCall) -> None:
        """Wake the callers of `await_answer`, after a call has been confirmed or withdrawn."""
        self._answers.pop(stored.request, asyncio.Event()).set()

    async def withdraw(self, stored: StoredCall, step: str = "", declined_ms: int = 0) -> None:
        """Withdraw a call in a task that continues even if the caller disconnects.

        If the withdrawal stopped halfway, a retry would find the call finished in the store and never tell the voters.
        """
        task = keep(self._withdrawals, asyncio.create_task(self._finish_and_withdraw(stored, step, declined_ms)))
        await asyncio.shield(task)

    async def withdraw_all(self) -> None:
        """Withdraw the undecided calls, which can no longer run, so that other replicas can request them again."""
        try:
            async with asyncio.timeout(SHUTDOWN_SECONDS):
                await asyncio.gather(*map(self.withdraw, await self._store.run(self._store.undecided)))
                await asyncio.gather(*self._withdrawals)
        except (TimeoutError, StorageError):
            logger.warning("some pending calls were not withdrawn. They stay in review until their deadlines")

    async def _finish_and_withdraw(self, stored: StoredCall, step: str, declined_ms: int) -> None:
        if stored.permit is None:
            return
        # The voters cannot withdraw a proposal that is still on its way to them.
        if (lookup := self._lookups.get(stored.request)) is not None:
            await asyncio.wait([lookup])
        finish = partial(self._store.finish, stored, step=step, ending=StepEnding.WITHDRAWN, declined_ms=declined_ms)
        self._witnessed.forget(stored.request)
        if await self._store.run(finish) and not stored.asks_user:
            await self._send_withdrawal(stored.permit, stored)
        self.announce_answer(stored)

    async def _send_withdrawal(self, permit: Permit, stored: StoredCall) -> None:
        """Withdraw a call from the approvers. During an outage, keep trying in the background."""
        if not await self._try_withdrawal(permit, stored):
            logger.warning("a withdrawn call of %s stays visible until the voters can be reached", permit.request.agent)
            keep(self._withdrawals, asyncio.create_task(self._retry_withdrawal(permit, stored)))

    async def _retry_withdrawal(self, permit: Permit, stored: StoredCall) -> None:
        delay = POLL_SECONDS
        while host_time_ms() < stored.keep_until_ms - KEEP_FINISHED_MS:
            await asyncio.sleep(delay)
            if await self._try_withdrawal(permit, stored):
                return
            delay = min(2 * delay, MAX_WITHDRAWAL_DELAY_SECONDS)

    async def _try_withdrawal(self, permit: Permit, stored: StoredCall) -> bool:
        try:
            review = await self._approvals.withdraw(permit, stored.withdrawal_key, self._gate.voters())
        except ReplicationError:
            return False
        return review.has_ended
