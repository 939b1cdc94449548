"""Reads the cluster's state without trusting one node. `comparison` judges the replies that this module collects."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec.structs import replace

from replication._util.logs import LimitedLog
from replication._util.tasks import cancel_all, ignore_error, keep
from replication.api.client.comparison import ReplyComparison
from replication.api.client.config import ClientConfig
from replication.api.client.read_rules import Compared, rule_for
from replication.api.client.replies import CallTerms, CallTurn, NodeReply
from replication.api.client.transport import Transport, call_scope, require_timeout
from replication.api.messages.audit import GetHeadRequest, ListEntriesRequest
from replication.errors import DeadlineExceededError, RemoteError, ReplicationError, ResponseError, UsageError
from replication.protocol.schema.epochs import Epoch
from replication.protocol.verify.epochs import EpochChain

FIRST_PAUSE_SECONDS: Final = 0.02
MAX_PAUSE_SECONDS: Final = 0.5
"""The longest time before the voters are asked again. The pause doubles with each round."""

GRACE_SECONDS: Final = 1.0
"""The time for which a read waits for a quorum to return, before it gives an unverified result."""

SHORT_GRACE_SECONDS: Final = 0.1
"""The same time, if the read before has already found no quorum."""

_TESTIMONY: Final = CallTerms(min_height=0, is_testimony=True)

_log = logging.getLogger(__package__)


@dataclass(slots=True)
class ReadSeries:
    """What one page of a list passes on to the next, which then needs only f + 1 voters.

    Attributes:
        floor: The height from which replies count, once a quorum has attested it.
        seconds: How long each voter took for its latest reply. It is infinite while there is none, or a false one.
    """

    floor: int | None = None
    seconds: dict[str, float] = field(default_factory=dict)

    def first_voters(self, epoch: Epoch) -> Sequence[str]:
        """Return the voters to ask first. A long list moves on to others when a node limits the client's CPU time."""
        known = [voter for voter in epoch.ids if self.seconds.get(voter, math.inf) < math.inf]
        if self.floor is None or len(known) <= epoch.max_faulty:
            return epoch.ids
        return sorted(known, key=self.seconds.__getitem__)[: epoch.max_faulty + 1]


class Reader:
    """Sends a read to the voters, and returns what their replies prove, marked as `verified`.

    If no proof is possible, the result is the best answer available, and a warning is logged.
    """

    def __init__(self, config: ClientConfig, transport: Transport, epochs: EpochChain | None) -> None:
        self._config = config
        self._transport = transport
        self._epochs = epochs
        self._calls: set[asyncio.Task[NodeReply]] = set()
        """The calls in progress. The slowest outlive their read, because a node evicts a client that cancels many."""
        self._absent: set[str] = set()
        """The voters that have not replied since a read ended without a quorum."""
        self._warnings = LimitedLog(_log, 60.0)

    async def close(self) -> None:
        """End the calls that no read waits for."""
        await cancel_all(list(self._calls))

    def can_confirm(self, node: str | None = None) -> bool:
        """Return whether a read may ask every voter. `node` is the only voter that the caller allows, if any."""
        if self._epochs is None:
            return False
        if node is None and (self._config.discover_voters or self._config.confirm_with_voters):
            return True
        return set(self._epochs.latest.ids) <= ({node} if node else {item.voter_id for item in self._config.endpoints})

    async def read(
        self, request: Any, seconds: float, node: str | None = None, series: ReadSeries | None = None
    ) -> Any:
        """Return the response to a request, or raise the error with which the voters refuse it."""
        answer, is_verified = await self.answer(request, seconds, node, series)
        if not is_verified:
            self.warn(node)
        if isinstance(answer, RemoteError):
            raise answer if is_verified else doubted(answer)
        return marked(answer) if is_verified else answer

    async def pages(self, request: Any, seconds: float, node: str | None) -> AsyncGenerator[Any, None]:
        """Yield the pages of a list. The time limit applies to each."""
        series = ReadSeries()
        while request is not None:
            page = await self.read(request, seconds, node, series)
            yield page
            request = _next_request(request, page)

    def warn(self, node: str | None = None) -> None:
        """Log that a result is unverified, unless the caller has asked this very call for one node's word."""
        if self.can_confirm():
            cause = "" if node else "fewer than a quorum of voters have responded. Check acp status"
        elif self._epochs is None:
            cause = "this client has no genesis file"
        else:
            cause = f"only {', '.join(item.voter_id for item in self._config.endpoints)} may be contacted"
        if cause:
            self._warnings.warning("Unverified: what no certificate proves is one node's word, because %s.", cause)

    async def answer(
        self, request: Any, seconds: float, node: str | None = None, series: ReadSeries | None = None
    ) -> tuple[Any, bool]:
        """Return a response or the voters' refusal, and whether it is verified."""
        rule = rule_for(request)
        if not isinstance(rule, Compared):
            raise UsageError(f"The voters' responses to {type(request).__name__} cannot be compared. Use call instead.")
        require_timeout(seconds)
        deadline = time.monotonic() + seconds
        with call_scope():
            for is_last in (False, True):
                while self._epochs is not None and self.can_confirm(node):
                    epoch = self._epochs.latest
                    if outcome := await self._poll(self._epochs, request, rule, deadline, series or ReadSeries()):
                        return outcome
                    if self._epochs.latest is epoch:
                        break
                # No reply is of use. This call waits for one, tries the configured endpoints, and explains a failure.
                min_height = None if isinstance(request, GetHeadRequest) else self._transport.height
                try:
                    reply = await self._transport.reply(request, time_left(deadline), node, CallTerms(min_height))
                except RemoteError as error:
                    if error.reason in ("UNKNOWN_PROPOSAL", "ARCHIVED", "UNKNOWN_VOTER"):
                        self.warn(node)
                        doubted(error)
                    raise
                if is_last or not self.can_confirm(node):
                    break
        return reply.value, False

    async def _poll(
        self, epochs: EpochChain, request: Any, rule: Compared, deadline: float, series: ReadSeries
    ) -> tuple[Any, bool] | None:
        """Ask the voters until their replies prove an answer. Return None if none is of use, or the voters change."""
        epoch = epochs.latest
        seen = self._transport.height
        comparison = ReplyComparison(request, rule, epoch, series.floor)
        pending: dict[asyncio.Task[NodeReply], str] = {}
        failed = set[str]()

        def ask(voters: Sequence[str]) -> None:
            for voter in voters:
                if voter not in pending.values():
                    pending[self._start(voter, request, deadline, series)] = voter

        now = started = time.monotonic()
        give_up_at = started + (SHORT_GRACE_SECONDS if self._absent else GRACE_SECONDS)
        pause = FIRST_PAUSE_SECONDS
        round_at = started + MAX_PAUSE_SECONDS
        ask(series.first_voters(epoch))
        while now < deadline:
            for task in await _first_done(pending, min(round_at, deadline) - now):
                voter = pending.pop(task)
                try:
                    if not task.exception() and voter not in comparison.voters:  # The others may be farther away.
                        give_up_at = max(give_up_at, 2 * time.monotonic() - started)
                    comparison.add(task.result())
                    failed.discard(voter)
                except ReplicationError as error:
                    failed.add(voter)
                    series.seconds[voter] = math.inf
                    if isinstance(error, ResponseError):
                        self._transport.avoid(voter, str(error))
            if epochs.latest is not epoch:
                return None
            result = comparison.result()
            for voter in sorted(comparison.dissenters):
                series.seconds[voter] = math.inf
                self._transport.avoid(voter, "its answer contradicts what the other voters report for the same block")
            if result is not None:
                self._absent.clear()
                if (
                    series.floor is None and comparison.floor is not None and comparison.floor < seen
                ):  # The voters were restored.
                    self._transport.height = 0
                self._transport.has_seen(comparison.height)
                series.floor = comparison.floor
                return result, True
            now = time.monotonic()
            awaited = set(epoch.ids) - failed - self._absent - set(comparison.voters)
            is_ready = comparison.floor is not None or comparison.is_possible()
            if not comparison.voters and not awaited:
                return None
            if not awaited and not comparison.is_possible() and now >= give_up_at:
                break
            if now >= round_at:
                # A voter's second reply helps only once there is a floor, and every voter has been asked.
                is_repeated = is_ready and awaited <= set(pending.values())
                ask([voter for voter in epoch.ids if is_repeated or voter not in comparison.attested])
                round_at = now + MAX_PAUSE_SECONDS
                pause = min(2 * pause, MAX_PAUSE_SECONDS)
            elif is_ready or not awaited:
                round_at = min(round_at, now + (max(pause, now - started) if pending and awaited else pause))
        if not comparison.voters:
            return None
        self._absent = set() if comparison.is_possible() else set(epoch.ids) - set(comparison.voters)
        own_voter = "" if self._config.discover_voters else self._config.endpoints[0].voter_id
        answer, is_common = comparison.best_guess(own_voter, seen)
        # The time may just have been too short for the correct voters, and a faulty one can be the fastest.
        if now >= deadline and (comparison.is_possible() or not is_common):
            raise DeadlineExceededError(
                f"The call timed out before {epoch.max_faulty + 1} voters had confirmed an answer. "
                f"{', '.join(comparison.voters)} responded. Check acp status, or allow more time."
            )
        return None if answer is None else (answer, False)

    def _start(self, voter: str, request: Any, deadline: float, series: ReadSeries) -> asyncio.Task[NodeReply]:
        async def call() -> NodeReply:
            started, series.seconds[voter] = time.monotonic(), math.inf
            reply = await self._transport.reply(
                request, time_left(deadline), voter, _TESTIMONY, CallTurn(is_brief=True)
            )
            series.seconds[voter] = time.monotonic() - started
            self._absent.discard(voter)
            return reply

        task = keep(self._calls, asyncio.create_task(call()))
        task.add_done_callback(ignore_error)
        return task


def time_left(deadline: float) -> float:
    """Return the time limit of a call that must end by a monotonic deadline."""
    return max(deadline - time.monotonic(), 0.001)


def doubted(refusal: RemoteError) -> RemoteError:
    """Make an error that only one node stands for say so, and return it."""
    refusal.args = (f"{str(refusal).rstrip('.')}. This is unverified: it is one node's word.",)
    return refusal


def marked(response: Any) -> Any:
    """Return a response that says that it is verified, as do those of its items that can."""
    items = getattr(response, "items", ())
    if items and hasattr(items[0], "verified"):
        response = replace(response, items=tuple(replace(item, verified=True) for item in items))
    return replace(response, verified=True)


async def _first_done(tasks: dict[asyncio.Task[NodeReply], str], seconds: float) -> list[asyncio.Task[NodeReply]]:
    """Wait until a task has ended or the time is up, and return those that have ended in the order of their start."""
    if tasks:
        await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
    else:
        await asyncio.sleep(seconds)
    return [task for task in tasks if task.done()]


def _next_request(request: Any, page: Any) -> Any:
    """Return the request for the page after `page`, or None. Raise `ResponseError` if the list would never end."""
    if isinstance(request, ListEntriesRequest):
        last = page.items[-1].sequence if page.items else 0
        cursor = "before" if request.before else "from_sequence"
        position = last if request.before else (last + 1) * bool(page.items and last + 1 < page.audit_size)
    else:
        cursor = "before" if getattr(request, "is_search", False) else "after"
        position = page.next
    current = getattr(request, cursor)
    if position and (0 < current <= position if cursor == "before" else position <= current):
        raise ResponseError(f"the node repeated the page at {current} instead of advancing to the next page")
    return replace(request, **{cursor: position}) if position else None
