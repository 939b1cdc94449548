"""The console's cache of the cluster's state, and of a voter's votes that were submitted here.

A voter's console believes that voter. The console of approvers believes what f + 1 voters say alike, since one alone
could show a harmless proposal with the digest of a grave one. Only the nodes' health and policies are their own word.

A voter's vote stays uncommitted while there is no quorum. So each is submitted by its own task, and the page shows
whether it is pending, signed or refused.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Final, TypeVar

from replication.api import messages
from replication.api.messages import Membership, ProposalInfo, VoteValue
from replication.client import AsyncClient, ClusterOverview, merge
from replication.client.errors import UnavailableError
from replication.errors import ReplicationError
from replication.schema.epochs import Epoch
from replication.schema.voting_rules import Rules
from replication.ui.text.describe import Description, matter_of
from replication.ui.text.status import SHOWN, followers
from replication.verify import EpochChain

T = TypeVar("T")

LATELY: Final = 8
"""Number of recent decisions shown."""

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
"""Error reasons which mean that this certificate may never cast the voter's vote."""

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class Handed:
    """A submitted vote. `problem` says why it failed or its outcome is unknown."""

    value: VoteValue
    is_signed: bool = False
    problem: str = ""


class ConsoleCache:
    """The state of the cluster for all pages, up to date while it is `kept`; `changes` tells of updates. `voter` is
    the one whose console this is; empty for that of approvers.
    """

    def __init__(self, client: AsyncClient, voter: str) -> None:
        self.client = client
        self.voter = voter
        genesis = client.handle.genesis
        self.cluster = "" if genesis is None else genesis.cluster
        self.known: EpochChain | None = None if genesis is None else client.succession()
        self.approvers: tuple[messages.ApproverInfo, ...] = ()
        self.follows: dict[str, messages.FollowsInfo] = {}
        """The voters that say that they vote as approvers do."""
        self.open: tuple[ProposalInfo, ...] = ()
        self.lately: tuple[ProposalInfo, ...] = ()
        self.unconfirmed = 0
        self.membership: Membership | None = None
        self.picture: ClusterOverview | None = None
        self.trouble = "It was not asked yet."
        """Why the state could not be read; empty when it could."""
        self._total = 0
        self._is_stale = asyncio.Event()
        self.bar = ""
        """Why no vote is taken here at all, once the node has said so."""
        self._handed: dict[str, Handed] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._news = asyncio.Event()
        """Set at the next change, and then replaced by a new event."""

    @property
    def rules(self) -> Rules:
        """The current rules; the defaults if there is no genesis file to verify them with."""
        return Rules() if self.known is None else self.known.latest.rules

    def matter(self, proposal: ProposalInfo) -> Description:
        return matter_of(proposal, self.known)

    def followers(self, proposal: ProposalInfo) -> str:
        """What the voters that follow approvers wait for."""
        if self.known is None:
            return ""
        return followers(proposal, self.follows, self.approvers, self.known.latest.max_faulty)

    async def ask(self, request: messages.Request[T]) -> T:
        """The answer that this console may believe."""
        answer: T = await (self.client.ask(request) if self.voter else self.client.agreed(request))
        return answer

    async def decisions(self, search: str, count: int, before: int = 0) -> messages.ProposalPage:
        """Decided proposals that contain `search`, backwards from the number `before`, or from the newest."""
        return await self.ask(
            messages.ListProposalsRequest(page_size=count, before=before or self._total + 1, search=search)
        )

    async def certificate(self, proposal_id: str) -> str:
        """A decision's certificate from the first voter that gives one that verifies."""
        *others, last = (self.voter,) if self.voter or self.known is None else self.known.latest.ids
        for node in others:
            with contextlib.suppress(ReplicationError):
                return (await self.client.certificate(proposal_id, node=node)).text
        return (await self.client.certificate(proposal_id, node=last)).text

    async def read_approvers(self) -> None:
        self.approvers = (await self.ask(messages.ListApproversRequest())).items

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

    def shown(
        self, waits: Callable[[ProposalInfo], bool], start: int
    ) -> tuple[list[ProposalInfo], list[ProposalInfo], int]:
        """One page of open proposals from index `start`, most urgent first: each that `waits` for the reader, the
        others, and the total number of the former.
        """
        urgent = sorted(self.open, key=lambda one: (one.ends_ms, one.id))
        mine = [one for one in urgent if waits(one)]
        done = [one for one in urgent if not waits(one)]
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
                self._is_stale.set()
                async for _ in self.client.watch(size):
                    self._is_stale.set()
            except ReplicationError as error:
                _log.info("the record cannot be watched: %s", error)
                self._is_stale.set()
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
        if self.follows or not self.voter:
            await self.read_approvers()  # like every agreed answer, this brings `known` up to date
        if self.voter and self.known is not None:
            await self.client.epoch()
        self.membership = await self.client.voters() if self.known is None else _membership(self.known.latest)
        pages = [await self.ask(messages.ListProposalsRequest("open"))]
        while pages[-1].next:
            pages.append(await self.ask(messages.ListProposalsRequest("open", after=pages[-1].next)))
        self.open = tuple(item for page in pages for item in page.items)
        summary = await self.ask(messages.GetSummaryRequest())
        self.unconfirmed = summary.unconfirmed
        self._total = summary.total_proposals
        self.lately = (await self.decisions("", LATELY)).items
        self.trouble = ""
        self.tell()

    def _lost(self, error: ReplicationError) -> None:
        _log.info("%s does not answer: %s", self.voter or "the cluster", error)
        if self.trouble != str(error):
            self.trouble = str(error)
            self.tell()

    async def _survey(self) -> None:
        """Poll the status of all nodes; signal a change only if the pages would show it."""
        sizes: dict[str, int] = {}
        while True:
            try:
                answers = await self.client.survey(timeout_seconds=SURVEY_SECONDS)
                if not self.voter and self.known is not None:
                    answers = {node: one for node, one in answers.items() if _is_of(one, self.known.latest)}
                before, self.picture = self.picture, merge(answers) if answers else None
                policies = self.follows | {node: one.follows for node, one in answers.items()}
                self.follows = {node: policy for node, policy in policies.items() if policy}
                sizes, seen = {node: getattr(one.voter(node), "audit_size", 0) for node, one in answers.items()}, sizes
                if sizes != seen or self.trouble:  # the node that is watched may keep news to itself
                    self._is_stale.set()
                if _shown(before) != _shown(self.picture):
                    self.tell()
            except ReplicationError as error:  # the certificate has expired, say
                self._lost(error)
            await asyncio.sleep(SURVEY_SECONDS)


def _membership(epoch: Epoch) -> Membership:
    voters = tuple(messages.VoterInfo(one.id, one.address, one.public_key, one.weight) for one in epoch.voters)
    return Membership(
        epoch.number, 0, voters, tuple(messages.ExecutorInfo(one.id, one.public_key) for one in epoch.executors)
    )


def _is_of(status: messages.ClusterStatus, epoch: Epoch) -> bool:
    """Whether a voter describes the verified epoch. With one of its own it could tell approvers that voting is futile."""
    said = status.n, status.commit_quorum, sorted(voter.id for voter in status.voters)
    return status.node_id in epoch and said == (epoch.n, epoch.quorum, sorted(epoch.ids))


def _shown(picture: ClusterOverview | None) -> object:
    if picture is None:
        return None
    return (
        picture.can_decide,
        picture.signing_disabled_reason,
        [(voter.id, voter.reachable) for voter in picture.voters],
    )


def _problem(error: ReplicationError) -> str:
    unknown = isinstance(error, UnavailableError) or error.reason == "DEADLINE_EXCEEDED"
    return f"{error} Vote the same again: nothing happens twice." if unknown else str(error)
