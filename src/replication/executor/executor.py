"""Carrying out decisions: an executor follows the list, acts on what is due, and signs a receipt for the outcome.

No voter's word counts. That a decision is due is proven by a fresh list, and what it says by its certificate.

Each target has one order at a time, and a slow action holds up nothing but its target. An action happens at least once:
after a crash between the act and its receipt it happens again, with the same idempotency key. The log keeps how
attempts ended, so that a receipt that could not be delivered is delivered later and the action is not repeated.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from random import SystemRandom
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from replication._util.limits import shortened
from replication.api.messages import ExecutionOutcome
from replication.client.async_client import AsyncClient
from replication.client.errors import ConflictError, ResponseError
from replication.crypto.keys import SigningKey
from replication.errors import ReplicationError
from replication.executor.journal import ActionLog, Attempt
from replication.gate.sources import nodes_of
from replication.gate.sync import StatusListSync
from replication.schema.records import Receipt, Signed
from replication.schema.status_list import PendingAction

logger = logging.getLogger(__name__)

POLL_SECONDS: Final = 2.0
"""Between two looks for what can be retried."""

MAX_ATTEMPTS: Final = 4
"""Half of the failures that the record takes from one executor, so that those after --retry can be reported too."""

FIRST_RETRY_SECONDS: Final = 5.0
"""Doubled with every attempt."""

AT_ONCE: Final = 8
"""Targets whose orders are carried out at a time."""


class Order(Struct, frozen=True):
    """A decision that is due, once its certificate has verified. Commands and webhooks get it as JSON. `key` is the
    idempotency key: the proposal's digest.
    """

    key: str = field(name="idempotency_key")
    proposal_id: str
    action: str
    target: str
    evidence: Mapping[str, object]
    height: int
    decided_ms: int
    certificate: str


class Result(Struct, frozen=True):
    outcome: ExecutionOutcome
    detail: str = ""


Act = Callable[[Order], Awaitable[Result]]
"""Carries an order out. What it raises counts as failed."""


@dataclass
class Executor:
    """One executor of one cluster. `actions` limits what it acts on; without, it takes all that is due. `retry` are the
    ids of proposals that get `MAX_ATTEMPTS` more attempts when they are given up.
    """

    client: AsyncClient
    name: str
    key: SigningKey
    log: ActionLog
    act: Act
    follower: StatusListSync
    actions: Collection[str] = ()
    retry: Collection[str] = ()

    def __post_init__(self) -> None:
        self._to_retry = set(self.retry)
        self._tasks: asyncio.TaskGroup
        self._acting: set[str] = set()
        """Targets that are acted upon."""
        self._not_before: dict[str, float] = {}
        """When a decision may be tried again, and a receipt be brought again."""
        self._done: dict[str, Attempt] = {}
        """Successes that were reported and are still listed as due: only their receipts are brought again."""
        self._told: set[str] = set()

    async def run(self) -> None:
        """Work until cancelled."""
        follower = self.follower
        async with asyncio.TaskGroup() as self._tasks:
            self._tasks.create_task(follower.run(lambda: nodes_of(self.client, follower.known.latest)))
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_SECONDS):
                        await follower.changed.wait()
                follower.changed.clear()
                self._begin()

    def _begin(self) -> None:
        """Begin whatever may be done now."""
        now = time.monotonic()
        listed = {due.proposal: due for due in self.follower.due()}
        self._not_before = {key: at for key, at in self._not_before.items() if at > now}
        self._done = {digest: attempt for digest, attempt in self._done.items() if digest in listed}
        self._told &= {self.name, *listed}
        if not self._may_act():
            return
        for digest, attempt in (*self.log.undelivered(), *self._done.items()):
            if (receipt := f"receipt on {digest}") not in self._not_before:
                self._not_before[receipt] = math.inf
                self._tasks.create_task(self._deliver(receipt, digest, attempt))
        oldest: dict[
            str, PendingAction
        ] = {}  # orders about one target keep their order, also while one waits for a retry
        for due in sorted(filter(self._is_to_do, listed.values()), key=lambda due: due.sequence):
            oldest.setdefault(due.target or due.proposal, due)
        unreported = dict(self.log.undelivered())
        for target, due in oldest.items():
            must_wait = target in self._acting or due.proposal in self._not_before or due.proposal in unreported
            if not must_wait and len(self._acting) < AT_ONCE:
                self._acting.add(target)
                self._tasks.create_task(self._carry_out(target, due))

    def _may_act(self) -> bool:
        epoch = self.follower.known.latest
        # After a start, the quickest voter could show a list that is still fresh but from before a release.
        heard = sum(progress.report is not None for progress in self.follower.sources.values())
        if self.follower.problem() is not None or heard <= epoch.max_faulty:
            return False
        if (self.name, self.key.public_key) not in {(one.id, one.public_key) for one in epoch.executors}:
            self._tell(self.name, f"{self.name} is no executor of epoch {epoch.number} with this key: nothing is done")
            return False
        return True

    def _is_to_do(self, due: PendingAction) -> bool:
        attempts = self.log.attempts(due.proposal)
        has_succeeded = due.proposal in self._done or any(one.outcome is ExecutionOutcome.SUCCEEDED for one in attempts)
        if has_succeeded or (self.actions and due.action not in self.actions):
            return False
        if len(attempts) >= MAX_ATTEMPTS and attempts[-1].is_delivered and due.proposal_id not in self._to_retry:
            advice = f"Act by hand, or start the executor with --retry {due.proposal_id}."
            self._tell(due.proposal, f"{due.proposal_id} is given up: {len(attempts)} attempts failed. {advice}")
            return False
        return True

    async def _carry_out(self, target: str, due: PendingAction) -> None:
        self._not_before[due.proposal] = time.monotonic() + POLL_SECONDS
        order = await self._first_order(due)
        if order is not None and due in self.follower.due() and self._may_act():  # a release may have come meanwhile
            await self._attempt(order)
        self._acting.discard(target)
        self.follower.changed.set()

    async def _first_order(self, due: PendingAction) -> Order | None:
        """The order from the first voter whose certificate verifies."""
        voters = self._draw(self.follower.known.latest.max_faulty + 1)
        asked = [asyncio.ensure_future(self._order(due, voter)) for voter in voters]
        problem = "no voter answers"
        try:
            for answer in asyncio.as_completed(asked):
                try:
                    return await answer
                except ReplicationError as error:
                    problem = str(error)
        finally:
            for question in asked:
                question.cancel()
            await asyncio.gather(*asked, return_exceptions=True)
        logger.warning("%s is not acted upon yet: %s", due.proposal_id, problem)
        return None

    async def _order(self, due: PendingAction, voter: str) -> Order:
        found = await self.client.certificate(due.proposal_id, known=self.follower.known.copy(), node=voter)
        report = found.report
        if report is None or report.digest != due.proposal or not report.authorizes:
            raise ResponseError(f"the certificate from {voter} is not that of the decision on the list")
        if report.evidence is None:  # correct voters keep it while the decision is due
            raise ResponseError(f"the certificate from {voter} comes without the evidence")
        facts = report.action, report.target, report.evidence, report.height, due.time_ms
        return Order(due.proposal, due.proposal_id, *facts, found.text)

    async def _attempt(self, order: Order) -> None:
        attempts = len(self.log.attempts(order.key))
        if attempts >= MAX_ATTEMPTS:
            logger.info("%s is tried again, as asked", order.proposal_id)
            self._to_retry.discard(order.proposal_id)
            self._told.discard(order.key)
            self.log.again(order.key)
            attempts = 0
        logger.info("acting on %s: %s %s", order.proposal_id, order.action, order.target)
        self.log.begin(order.key)
        try:
            result = await self.act(order)
        except Exception as error:  # whatever a command or webhook does must not stop the others
            logger.exception("acting on %s raised", order.proposal_id)
            result = Result(ExecutionOutcome.FAILED, f"{type(error).__name__}: {error}")
        detail = shortened(result.detail)
        logger.info("%s of %s: %s", result.outcome.value, order.proposal_id, detail)
        # Nothing was done before it was decided, whatever this clock says.
        self.log.end(order.key, result.outcome, detail, max(time.time_ns() // 1_000_000, order.decided_ms))
        self._not_before[order.key] = time.monotonic() + FIRST_RETRY_SECONDS * 2**attempts

    async def _deliver(self, receipt: str, digest: str, attempt: Attempt) -> None:
        """Report an attempt to so many nodes that f + 1 of them are correct, and note it.

        Each of those nodes times the coordinator, and f + 1 nodes can replace a coordinator that withholds the receipt.
        """
        voters = self._draw(2 * self.follower.known.latest.max_faulty + 1)
        if any(await asyncio.gather(*(self._report(digest, attempt, voter) for voter in voters))):
            if attempt.outcome is ExecutionOutcome.SUCCEEDED:
                self._done[digest] = replace(attempt, is_delivered=True)
            if attempt.is_undelivered:
                self.log.delivered(digest)
        self._not_before[receipt] = time.monotonic() + FIRST_RETRY_SECONDS

    async def _report(self, digest: str, attempt: Attempt, voter: str) -> bool:
        """Whether a voter has taken the receipt, or refused it for good."""
        try:
            epoch = (await self.client.voters(node=voter)).epoch  # a rejoin changes it, and leaves no link
            outcome = attempt.outcome.value, attempt.detail, attempt.ended_ms
            receipt = Receipt(self.follower.known.genesis.cluster, epoch, digest, *outcome)
            await self.client.report_execution(Signed.by(self.name, self.key, receipt), node=voter)
        except ReplicationError as error:
            logger.warning("%s has not taken the receipt on %s: %s", voter, digest[:16], error)
            return isinstance(error, ConflictError) and error.reason != "EPOCH_OVER"
        return True

    def _draw(self, count: int) -> list[str]:
        """Choose at random up to `count` of the voters that answer."""
        epoch = self.follower.known.latest
        voters = [name for name, progress in self.follower.sources.items() if name in epoch and not progress.problem]
        return SystemRandom().sample(voters, min(len(voters), count))

    def _tell(self, subject: str, text: str) -> None:
        """Log once for each subject."""
        if subject not in self._told:
            self._told.add(subject)
            logger.error("%s", text)
