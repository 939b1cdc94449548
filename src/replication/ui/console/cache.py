"""The console's cache of the cluster state and of the votes submitted through the console.

A voter console trusts its own node. The approver console trusts only responses on which f + 1 voters agree, because a
single Byzantine voter could show a harmless proposal with the digest of a dangerous proposal. Node health and node
policies are self-reported and cannot be verified.

A vote stays uncommitted while the cluster has no quorum. Each vote is therefore submitted by its own task, and the page
shows whether the vote is pending, signed or rejected.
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
from replication.consensus.approval import PERMIT
from replication.errors import ReplicationError, UnavailableError
from replication.schema.epochs import Epoch
from replication.schema.voting_rules import ClusterRules
from replication.ui.text.describe import Description, describe_proposal
from replication.ui.text.status import MAX_LISTED_PROPOSALS, describe_awaited_approvals, urgency
from replication.verify import EpochChain

T = TypeVar("T")

RECENT_DECISIONS: Final = 8
"""The number of recent decisions that a page shows."""

SURVEY_SECONDS: Final = 2.0
MIN_REFRESH_SECONDS: Final = 0.1
"""The minimum interval between cache refreshes. A busy cluster commits hundreds of entries per second."""

RETRY_SECONDS: Final = 1.0

CANCEL_RETRY_SECONDS: Final = 0.2

VOTE_WAIT_SECONDS: Final = 2.0
"""How long a form submission waits for the result of a vote, which usually takes milliseconds."""

SIGNED_REASONS: Final = frozenset({"NO_QUORUM_OF_NODES"})
"""The error codes that mean the vote was signed and will be committed once the cluster has a quorum."""

FORBIDDEN_REASONS: Final = frozenset({"VOTE_NOT_ALLOWED", "ROLE_NOT_ALLOWED"})
"""The error codes that mean the console's TLS certificate is not allowed to cast the voter's vote."""

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class SubmittedVote:
    """A vote submitted through the console. `problem` explains why it failed or why its result is unknown."""

    value: VoteValue
    is_signed: bool = False
    problem: str = ""


class ConsoleCache:
    """The cluster state that all console pages share.

    The cache stays current inside the `running` context, and `changes` yields after each update. `voter` is the voter
    of a voter console, or empty for the approver console.
    """

    def __init__(self, client: AsyncClient, voter: str) -> None:
        self.client = client
        self.voter = voter
        genesis = client.config.genesis
        self.cluster = "" if genesis is None else genesis.cluster
        self.epochs: EpochChain | None = None if genesis is None else client.epoch_chain()
        self.approvers: tuple[messages.ApproverInfo, ...] = ()
        self.approver_policies: dict[str, messages.ApproverPolicyInfo] = {}
        """The self-reported policy of each voter that uses the `approvers` policy."""
        self.open: tuple[ProposalInfo, ...] = ()
        self.recent_decisions: tuple[ProposalInfo, ...] = ()
        self.unconfirmed = 0
        self.membership: Membership | None = None
        self.overview: ClusterOverview | None = None
        self.read_error = "The console has not connected yet."
        """The error from the latest refresh, or an empty string if the refresh succeeded."""
        self._total = 0
        self._is_stale = asyncio.Event()
        self.forbidden_reason = ""
        """The node's error message if this console is not allowed to vote, otherwise an empty string."""
        self._submitted_votes: dict[str, SubmittedVote] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()
        """An event that is set at the next change and then replaced."""

    @property
    def rules(self) -> ClusterRules:
        """The current voting rules, or the default rules if there is no genesis file to verify them."""
        return ClusterRules() if self.epochs is None else self.epochs.latest.rules

    def description(self, proposal: ProposalInfo) -> Description:
        return describe_proposal(proposal, self.epochs)

    def describe_awaited_approvals(self, proposal: ProposalInfo) -> str:
        """Describe the approvals that nodes with the `approvers` policy are waiting for."""
        if self.epochs is None:
            return ""
        return describe_awaited_approvals(
            proposal, self.approver_policies, self.approvers, self.epochs.latest.max_faulty
        )

    async def ask(self, request: messages.Request[T]) -> T:
        """Send a request to the cluster, and return a response that the console can trust.

        The voter console asks only its own node. The approver console requires f + 1 matching responses.
        """
        response: T = await (self.client.call(request) if self.voter else self.client.call_confirmed(request))
        return response

    async def decisions(self, search: str, count: int, before: int = 0) -> messages.ProposalPage:
        """Return one page of the decided proposals that match `search`, newest first.

        If `before` is given, only proposals with a lower number are returned.
        """
        return await self.ask(
            messages.ListProposalsRequest(page_size=count, before=before or self._total + 1, search=search)
        )

    async def certificate(self, proposal_id: str) -> str:
        """Fetch a proposal's decision certificate, trying each voter until one returns a valid certificate."""
        *others, last = (self.voter,) if self.voter or self.epochs is None else self.epochs.latest.ids
        for node in others:
            with contextlib.suppress(ReplicationError):
                return (await self.client.certificate(proposal_id, node=node)).text
        return (await self.client.certificate(proposal_id, node=last)).text

    async def read_approvers(self) -> None:
        self.approvers = (await self.ask(messages.ListApproversRequest())).items

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Keep the cache current with the audit log and node health while the context is open."""
        tasks = {
            asyncio.create_task(work) for work in (self._watch_audit_log(), self._refresh_forever(), self._survey())
        }
        try:
            yield
        finally:
            while tasks:  # Cancel repeatedly: before Python 3.12, `asyncio.wait_for` can swallow a cancellation.
                for task in tasks:
                    task.cancel()
                _, tasks = await asyncio.wait(tasks, timeout=CANCEL_RETRY_SECONDS)

    async def changes(self, timeout_seconds: float) -> AsyncIterator[None]:
        """Yield whenever a page should be rendered again.

        The iterator yields immediately, after every change to the cache, and after `timeout_seconds` without a change.
        """
        while True:
            changed = self._changed
            yield
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_seconds):
                    await changed.wait()

    def notify_changed(self) -> None:
        """Wake every task that is iterating over `changes`."""
        self._changed.set()
        self._changed = asyncio.Event()

    def open_page(
        self, awaits_vote: Callable[[ProposalInfo], bool], start: int
    ) -> tuple[list[ProposalInfo], list[ProposalInfo], int]:
        """Return one page of open proposals, most urgent first, starting at index `start`.

        Returns:
            The page's proposals that await the user's vote, the page's other proposals, and the total number of
            proposals that await the user's vote.
        """
        urgent = sorted(self.open, key=urgency)
        awaiting = {proposal.id for proposal in urgent if awaits_vote(proposal)}
        # Tool calls cannot push any other proposal off the page, even one on which the user has already voted.
        urgent.sort(key=lambda proposal: (proposal.action == PERMIT, proposal.id not in awaiting))
        page = urgent[start : start + MAX_LISTED_PROPOSALS]
        own = [proposal for proposal in page if proposal.id in awaiting]
        return own, [proposal for proposal in page if proposal.id not in awaiting], len(awaiting)

    def submitted_vote(self, proposal_id: str) -> SubmittedVote | None:
        """Return the latest vote that was submitted through this console for a proposal, or None."""
        return self._submitted_votes.get(proposal_id)

    async def submit_vote(self, proposal_id: str, value: VoteValue, reason: str) -> None:
        """Submit a vote in the background, and wait up to `VOTE_WAIT_SECONDS` for the result."""
        vote = SubmittedVote(value)
        self._submitted_votes[proposal_id] = vote
        task = asyncio.create_task(self._cast(proposal_id, vote, reason))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        await asyncio.wait([task], timeout=VOTE_WAIT_SECONDS)

    async def _cast(self, proposal_id: str, vote: SubmittedVote, reason: str) -> None:
        try:
            await self.client.vote(proposal_id, vote.value, reason)
            vote.is_signed = True
        except ReplicationError as error:
            vote.is_signed = error.reason in SIGNED_REASONS
            vote.problem = "" if vote.is_signed else _problem(error)
            self.forbidden_reason = str(error) if error.reason in FORBIDDEN_REASONS else self.forbidden_reason
        self.notify_changed()

    async def _watch_audit_log(self) -> None:
        """Mark the cache stale at each committed entry, reconnecting when the stream ends."""
        while True:
            try:
                size = (await self.client.audit_head()).audit_size
                self._is_stale.set()
                async for _ in self.client.watch(size):
                    self._is_stale.set()
            except ReplicationError as error:
                _log.info("cannot watch the audit log: %s", error)
                self._is_stale.set()
            await asyncio.sleep(RETRY_SECONDS)

    async def _refresh_forever(self) -> None:
        while True:
            await self._is_stale.wait()
            self._is_stale.clear()
            try:
                await self._refresh()
            except ReplicationError as error:
                self._set_read_error(error)
            await asyncio.sleep(MIN_REFRESH_SECONDS)

    async def _refresh(self) -> None:
        if self.approver_policies or not self.voter:
            await self.read_approvers()  # Every agreed request also updates `epochs`.
        if self.voter and self.epochs is not None:
            await self.client.epoch()
        self.membership = await self.client.voters() if self.epochs is None else _membership(self.epochs.latest)
        pages = [await self.ask(messages.ListProposalsRequest(messages.ProposalStatus.OPEN))]
        while pages[-1].next:
            pages.append(
                await self.ask(messages.ListProposalsRequest(messages.ProposalStatus.OPEN, after=pages[-1].next))
            )
        self.open = tuple(item for page in pages for item in page.items)
        summary = await self.ask(messages.GetSummaryRequest())
        self.unconfirmed = summary.unconfirmed
        self._total = summary.total_proposals
        self.recent_decisions = (await self.decisions("", RECENT_DECISIONS)).items
        self.read_error = ""
        self.notify_changed()

    def _set_read_error(self, error: ReplicationError) -> None:
        _log.info("%s is unreachable: %s", self.voter or "the cluster", error)
        if self.read_error != str(error):
            self.read_error = str(error)
            self.notify_changed()

    async def _survey(self) -> None:
        """Poll the status of all nodes, and signal a change only if it affects what the pages show."""
        sizes: dict[str, int] = {}
        while True:
            try:
                statuses = await self.client.survey(timeout_seconds=SURVEY_SECONDS)
                if not self.voter and self.epochs is not None:
                    statuses = {
                        node: status for node, status in statuses.items() if _matches_epoch(status, self.epochs.latest)
                    }
                before = self.overview
                self.overview = merge(statuses) if statuses else None
                policies = self.approver_policies | {node: status.approver_policy for node, status in statuses.items()}
                self.approver_policies = {node: policy for node, policy in policies.items() if policy}
                previous_sizes = sizes
                sizes = {node: getattr(status.voter(node), "audit_size", 0) for node, status in statuses.items()}
                if sizes != previous_sizes or self.read_error:  # The watched node may withhold new entries.
                    self._is_stale.set()
                if _displayed_state(before) != _displayed_state(self.overview):
                    self.notify_changed()
            except ReplicationError as error:  # For example, the TLS certificate expired.
                self._set_read_error(error)
            await asyncio.sleep(SURVEY_SECONDS)


def _membership(epoch: Epoch) -> Membership:
    voters = tuple(
        messages.VoterInfo(identity.id, identity.address, identity.public_key, identity.weight)
        for identity in epoch.voters
    )
    return Membership(
        epoch.number,
        0,
        voters,
        tuple(messages.ExecutorInfo(identity.id, identity.public_key) for identity in epoch.executors),
    )


def _matches_epoch(status: messages.ClusterStatus, epoch: Epoch) -> bool:
    """Return whether a node's status is consistent with the verified epoch.

    A Byzantine node could otherwise report a false membership to convince approvers that voting is pointless.
    """
    reported = status.n, status.commit_quorum, sorted(voter.id for voter in status.voters)
    return status.node_id in epoch and reported == (epoch.n, epoch.quorum, sorted(epoch.ids))


def _displayed_state(overview: ClusterOverview | None) -> object:
    if overview is None:
        return None
    return (
        overview.can_decide,
        overview.signing_disabled_reason,
        [(voter.id, voter.reachable) for voter in overview.voters],
    )


def _problem(error: ReplicationError) -> str:
    unknown = isinstance(error, UnavailableError) or error.reason == "DEADLINE_EXCEEDED"
    return f"{error} It is safe to submit the same vote again." if unknown else str(error)
