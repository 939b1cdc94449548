"""Gets the permits for the connections of one sandboxed program (PROTOCOL.md §17.14)."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from functools import partial
from typing import Final

from agent_consensus.calls import permit_error
from agent_consensus.errors import CallStatusUnknownError
from agent_consensus.pending import PendingCall
from replication._util.codec import encode
from replication._util.ratelimit import RateLimiter
from replication._util.tasks import share
from replication.enforcer.permits.enforcer import PermitEnforcer
from replication.enforcer.permits.feed import LONG_POLL_SECONDS
from replication.enforcer.permits.redemption import newest_hold_height
from replication.enforcer.permits.requester import CallEvaluation, ConnectionCall
from replication.enforcer.permits.tracker import POLL_SECONDS
from replication.errors import (
    PermitDeniedError,
    PermitError,
    PermitPendingError,
    PermitUnavailableError,
    ReplicationError,
    ReviewExpiredError,
)
from replication.protocol.schema.connections import CONNECT, Connection, Destination
from replication.protocol.schema.permits import Permit, VerdictValue

MAX_OPEN_REVIEWS: Final = 8
"""The number of one program's destinations that can wait for approvers."""

REQUESTS_PER_SECOND: Final = 100
"""The rate and the burst of one program's permit requests. Other agents share the enforcement point's quotas."""

CLOSE_SECONDS: Final = 3.0
"""The time for which `close` waits for withdrawals."""


class ConnectionPermits:
    """The permits for the network connections of one run of a sandboxed program.

    `acp run` creates one on the enforcer's event loop. Its egress proxy awaits `require` before it opens a connection.

    The approvers' decision on a destination lasts until `close`. For every other destination, the voters judge each
    connection again.

    Args:
        enforcer: The enforcement point.
        agent: The agent's name, all of which is fixed.
        on_pending: A function that is called once for each review, as soon as the review has a proposal.
    """

    def __init__(
        self, enforcer: PermitEnforcer, agent: str, on_pending: Callable[[Destination, PendingCall], None]
    ) -> None:
        self._enforcer = enforcer
        self._agent = agent
        self._on_pending = on_pending
        self._requests: dict[Connection, asyncio.Task[asyncio.Task[None] | None]] = {}
        self._reviews: dict[Connection, asyncio.Task[None]] = {}
        self._approved: dict[Connection, int] = {}
        """The block height up to which the verdicts of each approved connection reflect the holds."""
        self._denied: dict[Connection, PermitDeniedError] = {}
        self._rate = RateLimiter(REQUESTS_PER_SECOND, REQUESTS_PER_SECOND)
        self._turn = asyncio.Lock()
        self._is_closed = False

    async def require(self, destination: Destination, *, listed_only: bool = False) -> None:
        """Return once the program may connect to a destination, which can take as long as a review.

        Canceling this coroutine leaves the review open, so that a client which has timed out can try again.

        Args:
            destination: The host and the port.
            listed_only: Whether the host is an address that is not public, which only `hosts` can allow.

        Raises:
            PermitError: The program must not connect. The message is only the cause, without the destination.
        """
        connection = Connection(destination, listed_only)
        try:
            while (review := await self._ask(connection)) is not None:
                await asyncio.wait([review])
                if not review.cancelled():
                    review.result()
                    return
        except ReplicationError as error:
            raise self._refusal(error) from error

    async def close(self) -> None:
        """Refuse all further connections, and withdraw the open reviews. Close the enforcer afterward."""
        self._is_closed = True
        reviews = list(self._reviews.values())
        for review in reviews:
            _withdraw(review)
        if tasks := [*reviews, *self._requests.values()]:
            await asyncio.wait(tasks, timeout=CLOSE_SECONDS)

    async def _ask(self, connection: Connection) -> asyncio.Task[None] | None:
        """Return the review that a connection needs, or None. Simultaneous connections share one request."""
        async with self._turn:
            while not self._rate.try_acquire(self._agent, asyncio.get_running_loop().time()):
                await asyncio.sleep(1 / REQUESTS_PER_SECOND)
        if self._is_approved(connection):
            return None
        request = share(self._requests, connection, partial(self._request, connection))
        return await asyncio.shield(request)

    def _is_approved(self, connection: Connection) -> bool:
        """Return whether an approval is in force. Raise `PermitError` after a denial in review, or after `close`."""
        if self._is_closed:
            raise PermitUnavailableError("the program has ended")
        if connection in self._denied:
            raise copy(self._denied[connection])  # The traceback of one exception would grow with each attempt.
        status = self._enforcer.gate.check(self._agent)
        return status.allowed and newest_hold_height(status) <= self._approved.get(connection, -1)

    async def _request(self, connection: Connection) -> asyncio.Task[None] | None:
        call = ConnectionCall(
            agent=self._agent,
            tool=CONNECT,
            arguments=encode(connection.arguments),
            idempotency_key=secrets.token_hex(16),
            fixed_parts=self._agent.count("/") + 1,
        )
        evaluation = await self._enforcer.requester.evaluate(call)
        if self._is_approved(connection):  # A review may have ended meanwhile.
            return None
        review = self._reviews.get(connection)
        if self._enforcer.requester.finish(evaluation) is not None:
            if review is not None:  # The destination was listed or granted during its review.
                _withdraw(review)
            return None
        if review is None and len(self._reviews) >= MAX_OPEN_REVIEWS:
            raise PermitUnavailableError(
                f"{MAX_OPEN_REVIEWS} other destinations are waiting for approvers. Decide on them with acp approve or "
                "acp deny, and try again"
            )
        return share(self._reviews, connection, partial(self._review, connection, evaluation))

    async def _review(self, connection: Connection, evaluation: CallEvaluation) -> None:
        try:
            permit = await self._await_decision(connection.destination, evaluation)
        except BaseException as error:
            if isinstance(error, PermitDeniedError) and error.proposal_id and not isinstance(error, ReviewExpiredError):
                self._denied[connection] = error
            with suppress(PermitError):
                await self._enforcer.pending.withdraw(evaluation.call)
            raise
        voters = self._enforcer.gate.voters()
        verdicts = [proof.verdict for proof in permit.verdicts.values()]
        heights = sorted((verdict.height for verdict in verdicts if verdict.value is VerdictValue.REVIEW), reverse=True)
        # Remember the approval only if a correct voter asked for the review. Faulty voters could otherwise send a
        # granted destination to review, and its approval would remain after the grant has ended.
        if len(heights) > voters.max_faulty:
            self._approved[connection] = heights[voters.max_faulty]

    async def _await_decision(self, destination: Destination, evaluation: CallEvaluation) -> Permit:
        await self._enforcer.pending.add(evaluation.call, evaluation)
        announced = ""
        while True:
            try:
                return await self._enforcer.admit(evaluation.call, LONG_POLL_SECONDS if announced else 0)
            except (PermitPendingError, CallStatusUnknownError) as error:
                if isinstance(error, PermitPendingError) and error.proposal_id not in ("", announced):
                    announced = error.proposal_id
                    self._on_pending(destination, error.call)
            if not announced:
                await asyncio.sleep(POLL_SECONDS)

    def _refusal(self, error: ReplicationError) -> PermitError:
        """Return an error without the enforcer's opening phrase, which speaks of a tool."""
        cause = error if isinstance(error, PermitError) else PermitUnavailableError(str(error))
        kind = type(cause)
        detail = str(cause).removeprefix(str(permit_error(kind, self._agent, CONNECT, "")))
        return kind(detail, reasons=cause.reasons, proposal_id=cause.proposal_id)


def _withdraw(review: asyncio.Task[None]) -> None:
    if not review.cancelling():  # A second cancellation would interrupt the withdrawal.
        review.cancel()
