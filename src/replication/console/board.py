"""The console's cache of the cluster's state, as one member reports it, and of the votes submitted here.

A vote stays uncommitted for as long as there is no quorum. So each is submitted by its own task, and the page shows
whether it is pending, signed or refused.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

from replication.api import Membership, ProposalInfo, VoteValue
from replication.client import AsyncClient, ClusterPicture, merge
from replication.client.errors import UnavailableError
from replication.client.standing import SHOWN, waiting_for
from replication.errors import ReplicationError
from replication.identity.rules import Rules

LATELY: Final = 8
"""Number of recent decisions shown."""

RECENT_ENTRIES: Final = 500
"""How far back in the record they are looked for at the start."""

SURVEY_SECONDS: Final = 2.0
PAUSE_SECONDS: Final = 0.1
"""Minimum interval between refreshes; a busy cluster commits hundreds of entries a second."""

RETRY_SECONDS: Final = 1.0

AGAIN_SECONDS: Final = 0.2

PATIENCE_SECONDS: Final = 2.0
"""How long a form submission waits for the vote's outcome, which usually takes milliseconds."""

SIGNED: Final = frozenset({"NO_QUORUM_OF_NODES"})
"""Error reasons which mean that the vote is signed, and will be ordered when possible."""

BARRED: Final = frozenset({"MAY_NOT_VOTE", "ROLE_NOT_ALLOWED"})
"""Error reasons which mean that this certificate may never cast the member's vote."""

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class Handed:
    """A submitted vote. `problem` says why it failed or its outcome is unknown."""

    value: VoteValue
    is_signed: bool = False
    problem: str = ""


class Board:
    """The state of the cluster for all pages, up to date while it is `kept`; `changes` tells of updates."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.member = client.handle.single().member_id
        self.open: tuple[ProposalInfo, ...] = ()
        self.lately: tuple[ProposalInfo, ...] = ()
        self.unconfirmed = 0
        self.membership: Membership | None = None
        self.rules = Rules()
        """The current rules; the defaults if there is no genesis file to verify them with."""
        self._rules_of = -1
        self.picture: ClusterPicture | None = None
        self.trouble = "It was not asked yet."
        """Why the member does not answer; empty when it does."""
        self._decided: deque[str] = deque(maxlen=LATELY)
        self._is_stale = asyncio.Event()
        self.bar = ""
        """Why no vote is taken here at all, once the node has said so."""
        self._handed: dict[str, Handed] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._news = asyncio.Event()
        """Set at the next change, and then replaced by a new event."""

    @contextlib.asynccontextmanager
    async def kept(self) -> AsyncIterator[None]:
        """Follow the record and the nodes' health while the context is open."""
        tasks = {asyncio.create_task(work) for work in (self._follow(), self._read_again(), self._survey())}
        try:
            yield
        finally:
            while tasks:  # again: what ends in the same moment swallows a cancellation (asyncio.wait_for before 3.12)
                for task in tasks:
                    task.cancel()
                _, tasks = await asyncio.wait(tasks, timeout=AGAIN_SECONDS)

    async def changes(self, patience_seconds: float) -> AsyncIterator[None]:
        """Yield at once, after each change, and after `patience_seconds` without one."""
        while True:
            news = self._news
            yield
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(patience_seconds):
                    await news.wait()

    def tell(self) -> None:
        """Wake all readers of `changes`."""
        self._news.set()
        self._news = asyncio.Event()

    def shown(self, start: int) -> tuple[list[ProposalInfo], list[ProposalInfo], int]:
        """One page of open proposals from index `start`, most urgent first: those awaiting this member's vote, those it
        has voted on, and the total number of the former.
        """
        mine = waiting_for(self.member, self.open)
        done = sorted((one for one in self.open if one.vote_of(self.member) is not None), key=lambda one: one.ends_ms)
        end = start + SHOWN
        return mine[start:end], done[max(start - len(mine), 0) : max(end - len(mine), 0)], len(mine)

    def handed(self, proposal_id: str) -> Handed | None:
        """The last vote submitted here on a proposal, or None."""
        return self._handed.get(proposal_id)

    async def hand_in(self, proposal_id: str, value: VoteValue, reason: str) -> None:
        """Submit a vote. Returns when its outcome is known, or after `PATIENCE_SECONDS`."""
        vote = self._handed[proposal_id] = Handed(value)
        task = asyncio.create_task(self._cast(proposal_id, vote, reason))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        await asyncio.wait([task], timeout=PATIENCE_SECONDS)

    async def _cast(self, proposal_id: str, vote: Handed, reason: str) -> None:
        try:
            await self.client.vote(proposal_id, vote.value, reason)
            vote.is_signed = True
        except ReplicationError as error:
            vote.is_signed = error.reason in SIGNED
            vote.problem = "" if vote.is_signed else _problem(error)
            self.bar = str(error) if error.reason in BARRED else self.bar
        self.tell()

    async def _follow(self) -> None:
        """Mark the cache stale at each committed entry, reconnecting when the stream ends."""
        while True:
            try:
                size = (await self.client.audit_head()).audit_size
                recent = await self.client.audit_entries(
                    max(0, size - RECENT_ENTRIES), RECENT_ENTRIES, event_type="tally"
                )
                self._decided.extend(entry.proposal_id for entry in recent.items)
                self._is_stale.set()
                async for entry in self.client.watch(size):
                    if entry.event_type == "tally":
                        self._decided.append(entry.proposal_id)
                    self._is_stale.set()
            except ReplicationError as error:
                self._lost(error)
            await asyncio.sleep(RETRY_SECONDS)

    async def _read_again(self) -> None:
        while True:
            await self._is_stale.wait()
            self._is_stale.clear()
            try:
                await self._read()
            except ReplicationError as error:
                self._lost(error)
            await asyncio.sleep(PAUSE_SECONDS)

    async def _read(self) -> None:
        self.open = tuple([item async for item in self.client.list_proposals("open")])
        names = list(dict.fromkeys(reversed(self._decided)))
        self.lately = tuple([await self.client.get_proposal(name) for name in names])
        self.unconfirmed = (await self.client.summary()).unconfirmed
        self.membership = await self.client.members()
        if self.client.handle.genesis is not None and self._rules_of != self.membership.epoch:
            self.rules, self._rules_of = (await self.client.epoch()).rules, self.membership.epoch
        self.trouble = ""
        self.tell()

    def _lost(self, error: ReplicationError) -> None:
        _log.info("%s does not answer: %s", self.member, error)
        if self.trouble != str(error):
            self.trouble = str(error)
            self.tell()

    async def _survey(self) -> None:
        """Poll the status of all nodes; signal a change only if the pages would show it."""
        while True:
            try:
                answers = await self.client.survey(timeout_seconds=SURVEY_SECONDS)
                before, self.picture = self.picture, merge(answers) if answers else None
                if _shown(before) != _shown(self.picture):
                    self.tell()
            except ReplicationError as error:  # the certificate has expired, say
                self._lost(error)
            await asyncio.sleep(SURVEY_SECONDS)


def _shown(picture: ClusterPicture | None) -> object:
    if picture is None:
        return None
    return picture.can_decide, picture.why_silent, [(member.id, member.reachable) for member in picture.members]


def _problem(error: ReplicationError) -> str:
    unknown = isinstance(error, UnavailableError) or error.reason == "DEADLINE_EXCEEDED"
    return f"{error} Vote the same again: nothing happens twice." if unknown else str(error)
