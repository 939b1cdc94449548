"""Executes approved decisions and signs a receipt for each outcome. This is the main loop of `acp service execute`.

The voters only decide, for example to terminate an agent. An executor then acts on the decision outside the cluster,
such as by deleting the agent's pod, and reports the outcome to the audit log in a signed *receipt*.

The executor trusts no single voter. The status list, which a quorum signs, names the decisions that await execution,
and the decision certificate proves their content. Just before an action, f + 1 voters must confirm that the list is
current.

Without faults, each action runs once. After a crash, it runs again with the same idempotency key. The journal keeps the
result of each attempt, so an undelivered receipt is sent later without repeating the action.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Collection, Coroutine, Iterator
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, Final

from msgspec.structs import replace

from replication._util.limits import TURNS_VERSION, truncate_text
from replication._util.tasks import run_together, wait_at_most
from replication._util.times import host_time_ms
from replication.admin.executor.actions import ActionHandler, ActionRequest, ActionResult, shorten
from replication.admin.executor.journal import Attempt, Journal
from replication.admin.executor.schedule import BegunAttempt, Schedule
from replication.admin.executor.voters import ExecutorLink
from replication.api.client.async_client import AsyncClient
from replication.api.messages.voting import MAX_PROGRESS_RECORDS, ExecutionOutcome
from replication.enforcer.gate.sources import node_sources
from replication.enforcer.gate.sync import StatusListSync
from replication.errors import ReplicationError
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.schema.fields import MAX_ITEMS
from replication.protocol.schema.status_list import ActionTurn, Duty, PendingAction
from replication.protocol.schema.turns import TurnStep
from replication.protocol.verify.status_list import StatusListReport

logger = logging.getLogger(__name__)

POLL_SECONDS: Final = 1.0
"""The longest interval between two rounds, and the pause after the voters could not confirm an action."""

RESEND_SECONDS: Final = 5.0
"""The pause before a receipt is sent again."""

LATE_MS: Final = 1000
"""The age from which an action may have been overtaken unseen."""

PARTING_SECONDS: Final = 2.0
"""The time for which an executor that is stopping tries to hand over its turns and receipts."""

REST_FACTOR: Final = 4
"""The pause after a round, as a multiple of its duration. A round looks at all pending actions, so events share one."""


@dataclass
class Executor:
    """A service that executes the approved decisions of one cluster.

    Attributes:
        client: The client that fetches decision certificates and delivers receipts.
        name: The executor's ID in the cluster.
        key: The key that signs receipts and turns.
        journal: The durable history of attempts.
        handler: The function that executes each action.
        status_sync: The source of the verified status list.
        actions: The actions to execute. If empty, the executor handles all actions.
        retry: The IDs of proposals to try at once, even if the journal says to wait or has given them up.
        timeout_seconds: The time limit of an attempt.
        is_remote: Whether an attempt can go on after this process has died, as at a webhook's receiver.
    """

    client: AsyncClient
    name: str
    key: SigningKey
    journal: Journal
    handler: ActionHandler
    status_sync: StatusListSync
    actions: Collection[str] = ()
    retry: Collection[str] = ()
    timeout_seconds: float = 60
    is_remote: bool = False

    def __post_init__(self) -> None:
        self._link = ExecutorLink(self.client, self.name, self.key, self.status_sync)
        self._schedule = Schedule(self.name, self.actions, self.timeout_seconds, self.retry)
        self._abandoned = self.journal.abandoned()
        self._tasks: asyncio.TaskGroup
        self._report: StatusListReport | None = None
        """The status list that the schedule has."""
        self._executing: set[str] = set()
        self._is_delivering = False
        self._resend_at: dict[str, float] = {}
        self._log_once = cache(partial(logger.error, "%s"))
        now = time.monotonic()
        for attempt in self.journal.attempts():
            if attempt.turn is not None:
                age_seconds = (host_time_ms() - attempt.turn.time_ms) / 1000
                self._schedule.resume(attempt.turn, age_seconds, now, is_remote=self.is_remote)
            if attempt.is_final:
                self._schedule.mark_finished(attempt.digest)

    async def run(self) -> None:
        """Execute decisions and deliver receipts until the task is canceled."""
        try:
            await self._work()
        except asyncio.CancelledError:
            await wait_at_most(PARTING_SECONDS, self._part())
            raise

    async def _work(self) -> None:
        status_sync = self.status_sync
        async with asyncio.TaskGroup() as self._tasks:
            self._tasks.create_task(status_sync.run(lambda: node_sources(self.client, status_sync.known)))
            self._tasks.create_task(self._watch_quorum())
            while True:
                status_sync.changed.clear()
                started = time.thread_time()
                is_active = self._round()
                await asyncio.sleep(REST_FACTOR * (time.thread_time() - started))
                pause = self._schedule.wake_at - time.monotonic() if is_active else POLL_SECONDS
                await wait_at_most(min(POLL_SECONDS, pause), status_sync.changed.wait())

    async def _part(self) -> None:
        """Spare the other executors the wait for this one's turns. All attempts have ended."""
        await run_together(self._submissions(*self._schedule.resign(time.monotonic(), is_remote=self.is_remote)))
        undelivered = [attempt for attempt in self.journal.unreported() if not attempt.is_delivered]
        for start in range(0, len(undelivered), MAX_PROGRESS_RECORDS):
            await self._link.report(undelivered[start : start + MAX_PROGRESS_RECORDS], self._schedule.pending)

    def _submissions(self, steps: list[TurnStep], duty: Duty | None) -> Iterator[Coroutine[Any, Any, None]]:
        for start in range(0, max(len(steps), duty is not None), MAX_ITEMS):
            yield self._link.submit_turns(steps[start : start + MAX_ITEMS], duty)

    def _round(self) -> bool:
        """Start every action, step and receipt that is ready. Return False if the executor may not act."""
        if not self._refresh():
            self._schedule.postpone(time.monotonic())
            return False
        now = time.monotonic()
        for turn in self._schedule.advance(now):
            self.journal.start_attempt(turn)
            self._record(turn, ActionResult(ExecutionOutcome.SUPERSEDED, "a later action on the agent went first"))
        for submission in self._submissions(*self._schedule.turns.unsent(now)):
            self._tasks.create_task(submission)
        if won := [action for action in self._schedule.won(now) if action.proposal not in self._executing]:
            confirmation = self._tasks.create_task(self._confirm())
            for action in won:
                self._executing.add(action.proposal)
                self._tasks.create_task(self._execute(action, confirmation))
        self.journal.keep_only(self._schedule.remembered() | self._abandoned)
        self._resend_at = {digest: resend_at for digest, resend_at in self._resend_at.items() if resend_at > now}
        if not self._is_delivering and (due := list(filter(self._needs_sending, self.journal.unreported()))):
            self._is_delivering = True
            self._tasks.create_task(self._deliver(due[:MAX_PROGRESS_RECORDS]))
        self.journal.sync()
        return True

    def _refresh(self) -> bool:
        """Give the newest status list to the schedule, and return whether the executor may act on it."""
        report, epoch = self.status_sync.report, self.status_sync.known.latest
        if report is None or self.status_sync.problem() is not None:
            return False
        if (self.name, self.key.public_key) not in {(executor.id, executor.public_key) for executor in epoch.executors}:
            self._log_once(
                f"{self.name} is not registered with this key as an executor in epoch {epoch.number}. No actions "
                "will run."
            )
            return False
        if len(epoch.executors) > 1 and not self._link.has_turns:
            self._log_once(
                f"Each executor runs every action until the cluster activates protocol version {TURNS_VERSION}. "
                "acp doctor names the vote."
            )
        if report is not self._report:
            self._report = report
            items = [item for item in self.status_sync.due() if not self._is_abandoned(item)]
            self._schedule.update(items, epoch, report.time_ms, time.monotonic())
        return True

    def _is_abandoned(self, item: object) -> bool:
        if not isinstance(item, PendingAction) or item.proposal not in self._abandoned:
            return False
        if item.proposal_id not in self.retry:
            self._log_once(
                f"An earlier release gave up on {item.proposal_id}. Run the action manually, or restart the executor "
                f"with --retry {item.proposal_id}."
            )
        return item.proposal_id not in self.retry

    async def _watch_quorum(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            if self._schedule.is_waiting:
                await self._confirm()

    async def _confirm(self) -> bool:
        """Return whether the voters have a quorum, and the status list is current."""
        try:
            await self._link.catch_up()
        except ReplicationError as error:
            logger.warning("Cannot execute actions yet: %s", error)
            self._schedule.postpone(time.monotonic())
            await asyncio.sleep(POLL_SECONDS)
            return False
        return True

    async def _execute(self, action: PendingAction, confirmation: asyncio.Task[bool]) -> None:
        request = await self._fetch(action)
        if await confirmation and isinstance(request, ActionResult):  # The voters may have been behind.
            request = await self._fetch(action)
        # The list is checked last, because a release may have arrived during these requests.
        may_act = self._refresh() if self.status_sync.report is self._report else self._round()
        if may_act and confirmation.result() and (begun := self._schedule.begin(action.proposal, time.monotonic())):
            self.journal.start_attempt(replace(begun.turn, time_ms=host_time_ms()))
            await asyncio.sleep(0)  # The attempts that begin together share one write to the disk.
            self.journal.sync()
            result = await self._attempt(request, begun)
            self._record(*self._schedule.finish(action.proposal, result, time.monotonic()), action.time_ms)
        self._executing.discard(action.proposal)
        self.status_sync.changed.set()

    async def _fetch(self, action: PendingAction) -> ActionRequest | ActionResult:
        """Return the request for the handler, or the result of an attempt that must not reach it."""
        is_late = action.action != "terminate" and host_time_ms() > action.time_ms + LATE_MS
        try:
            if is_late and action.proposal_id not in self.retry and (later := await self._link.overtaker(action)):
                return ActionResult(ExecutionOutcome.SUPERSEDED, f"not run, because the later {later} is executed")
            return await self._link.fetch_request(action)
        except ReplicationError as error:
            return ActionResult(ExecutionOutcome.FAILED, f"not run, because the decision is not verified: {error}")

    async def _attempt(self, request: ActionRequest | ActionResult, begun: BegunAttempt) -> ActionResult:
        if isinstance(request, ActionResult):
            return request
        logger.info("Executing %s: %s %s", request.proposal_id, request.action, request.target)
        if (seconds := min(begun.seconds, begun.deadline - time.monotonic())) <= 0:
            return ActionResult(ExecutionOutcome.FAILED, "not run, because the executor stalled until its turn ended")
        try:
            return await self.handler(request, seconds)
        except Exception as error:  # A failing handler must not stop the other actions.
            logger.exception("The action handler raised an exception for %s", request.proposal_id)
            return ActionResult(ExecutionOutcome.FAILED, f"{type(error).__name__}: {error}")

    def _record(self, turn: ActionTurn, result: ActionResult, decided_ms: int = 0) -> None:
        detail = truncate_text(shorten(result.detail))
        level = logging.INFO if result.outcome is ExecutionOutcome.SUCCEEDED else logging.WARNING
        verb = "Dropped" if result.outcome is ExecutionOutcome.SUPERSEDED else "Executed"
        logger.log(level, "%s %s with outcome %s: %s", verb, turn.proposal_id, result.outcome.value, detail)
        # The cluster rejects a receipt dated before the decision, so compensate for a slow local clock.
        ended_ms = max(host_time_ms(), decided_ms or self._schedule.pending[turn.proposal].time_ms)
        self.journal.finish_attempt(replace(turn, time_ms=host_time_ms()), result.outcome, detail, ended_ms)

    def _needs_sending(self, attempt: Attempt) -> bool:
        """Return whether a receipt is due. One that ends its action is repeated while that action stays pending."""
        ends_action = attempt.outcome is ExecutionOutcome.SUCCEEDED or self._link.has_turns
        is_missing = not attempt.is_delivered or (ends_action and attempt.digest in self._schedule.pending)
        return is_missing and attempt.digest not in self._resend_at

    async def _deliver(self, attempts: list[Attempt]) -> None:
        results = await self._link.report(attempts, self._schedule.pending)
        has_quorum = all(results) or await self._confirm()
        for attempt, is_delivered in zip(attempts, results, strict=True):
            if is_delivered and not attempt.is_delivered:
                self.journal.mark_delivered(attempt)
            if attempt.is_final and has_quorum:
                self._schedule.stop_awaiting_receipt(attempt.digest, time.monotonic())
            if attempt.is_final or not is_delivered:
                self._resend_at[attempt.digest] = time.monotonic() + RESEND_SECONDS
        self._is_delivering = False
        self.status_sync.changed.set()
