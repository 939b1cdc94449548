"""Gets the voters' decision on automatic calls, which a limit covers and which need no approver (PROTOCOL.md §17.9).

An automatic call is never stored. Only the coroutine that created its request knows the nonce, so no other caller can
use its approval. If that coroutine or its process ends, the tool does not run, but an approval still counts.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from typing import Final
from weakref import WeakValueDictionary

from replication.permits.approvals import Approvals, Review
from replication.schema.epochs import Epoch
from replication.schema.permits import Permit
from replication.schema.voting_rules import AUTOMATIC_CALL_SLOTS

DECISION_SECONDS: Final = 6.0
"""The time for which a call waits for a slot, and then for its decision. It leaves time to replace a coordinator."""

MAX_ATTEMPTS: Final = 3
"""The number of proposals that one tool call can get while it loses races for a limit or stays undecided."""


class LostRaceError(Exception):
    """A call's proposal gave neither a usable approval nor a human's rejection.

    Typically, concurrent calls used up a limit first. `PermitEnforcer.admit` then retries with a new request.
    """

    def __init__(self, review: Review) -> None:
        super().__init__(review.proposal_id)
        self.review = review


class AutomaticCalls:
    """The automatic calls of one enforcement point, for use on one event loop."""

    def __init__(self, approvals: Approvals) -> None:
        self._approvals = approvals
        self._slots = WeakValueDictionary[str, asyncio.Semaphore]()
        self.tasks: set[asyncio.Task[Review]] = set()
        """The calls that the voters are deciding."""

    async def decide(self, permit: Permit, withdrawal_key: str, voters: Epoch) -> Review:
        """Submit a call, and return its status. The status has not ended only if the voters are unavailable.

        The call first waits here for its slots in the ledger, because a node can only refuse a call that has none.
        """
        request = permit.request
        _, per_enforcer, per_account = AUTOMATIC_CALL_SLOTS
        async with AsyncExitStack() as slots:
            try:
                async with asyncio.timeout(DECISION_SECONDS):
                    for owner, size in (request.account, per_account), ("", per_enforcer):
                        await slots.enter_async_context(self._slots.setdefault(owner, asyncio.Semaphore(size)))
            except TimeoutError:
                return Review(None, reasons={request.enforcer: "too many calls under a limit wait for the voters"})
            # The task takes over the slots, because the proposal stays open even if the caller disconnects.
            task = asyncio.create_task(self._await_end(permit, withdrawal_key, voters, slots.pop_all()))
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
        return await asyncio.shield(task)

    async def _await_end(self, permit: Permit, withdrawal_key: str, voters: Epoch, slots: AsyncExitStack) -> Review:
        async with slots:
            with suppress(TimeoutError):
                async with asyncio.timeout(DECISION_SECONDS):
                    while True:
                        review = await self._approvals.request(permit, voters, DECISION_SECONDS)
                        if review.has_ended:
                            return review
            # An open call reserves its amount. If the voters approve it first, the response is that approval.
            return await self._approvals.withdraw(permit, withdrawal_key, voters)
