"""Keeps the cluster state that all console pages share, and tracks the votes submitted through the console.

Pages update live, and would overload the nodes if each browser asked for everything itself. Three background loops
therefore serve them all: one watches the audit log, one then reads the proposals again, and one *surveys* the nodes,
which means that it asks each for its status.

Every read is verified, also by a console on a voter's own host. Without a quorum, the pages say that they are
unverified (see `ConsoleCache.ask`). Node health and node policies are self-reported and cannot be verified.

A vote stays uncommitted while the cluster has no quorum. Each vote is therefore submitted by its own task, and the page
shows whether the vote is pending, signed or rejected.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncIterator, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, TypeVar, cast

from msgspec import structs

from replication._util.bounded import remember
from replication._util.codec import encode
from replication._util.limits import MAX_PAGE_SIZE, parse_proposal_id
from replication._util.tasks import keep, wait_at_most
from replication._util.times import host_time_ms
from replication.admin.doctor.health import ClusterHealth, assess
from replication.admin.doctor.policy_status import failed_votes
from replication.api.client import AsyncClient, ClusterOverview, merge
from replication.api.client.reads import marked
from replication.api.client.witnesses import confirmed
from replication.api.messages.cluster import (
    ApproverInfo,
    ApproverPolicy,
    ClusterStatus,
    ExecutorInfo,
    ListApproversRequest,
    ListVotersRequest,
    Membership,
    VoterInfo,
    shadow_agents,
)
from replication.api.messages.common import Request
from replication.api.messages.voting import (
    GetProposalRequest,
    ListProposalsRequest,
    ProposalInfo,
    ProposalPage,
)
from replication.consensus.model import ProposalStatus, VoteValue
from replication.errors import NotFoundError, ReplicationError, UnavailableError
from replication.policy.needs import Deciders
from replication.protocol.schema.audit_chain import AuditEventType
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.voting_rules import ClusterRules
from replication.ui.activity.voters import set_absent
from replication.ui.console.histories import Histories
from replication.ui.console.problems import explain
from replication.ui.text.describe import Description, describe_proposal
from replication.ui.text.status import find_vote, has_chosen

T = TypeVar("T")

RECENT_DECISIONS: Final = 8
"""The number of recent decisions that a page shows."""

SEARCHED_DECISIONS: Final = 50
"""The number of newest decided proposals that are sorted by the time of their decision. Nodes list them by ID."""

NEWEST: Final = 10**15
"""A position beyond every proposal and audit entry."""

INBOX_PAGE_SIZE: Final = 50
"""The number of rows in the Inbox, and so the most calls in one vote. Their signatures must fit in one form."""

MAX_REMEMBERED: Final = 500
"""The number of calls, and of submitted votes, that the cache keeps."""

MAX_CONCURRENT_READS: Final = 4
"""The number of pending calls that are read at once, which keeps the console within its quota at the nodes."""

MAX_CONCURRENT_DECIDED_READS: Final = 2
"""The same for decided calls. They have their own limit, so that a page of history cannot delay the Inbox."""

CALL_READ_SECONDS: Final = 3.0

KEEP_CALL_MS: Final = 3_600_000
"""The age up to which the arguments of a decided call are cached. Nodes erase evidence after a day at the earliest."""

SURVEY_SECONDS: Final = 2.0
UNVIEWED_SECONDS: Final = 8.0
"""The additional time between two surveys of the nodes while no user requests a page."""

MIN_REFRESH_SECONDS: Final = 0.1
"""The minimum interval between cache refreshes. A busy cluster commits hundreds of entries per second."""

RETRY_SECONDS: Final = 1.0

CANCEL_RETRY_SECONDS: Final = 0.2

VOTE_WAIT_SECONDS: Final = 2.0
"""How long a form submission waits for the result of a vote, which usually takes milliseconds."""

SIGNED_REASONS: Final = frozenset({"NO_QUORUM_OF_NODES"})
"""The error codes that mean the vote was signed and will be committed once the cluster has a quorum."""

FORBIDDEN_REASONS: Final = frozenset({"VOTE_NOT_ALLOWED", "ROLE_NOT_ALLOWED"})
"""The error codes that mean the console is not allowed to cast the voter's vote."""

CALL_EVENTS: Final = frozenset({AuditEventType.VERDICTS, AuditEventType.CHARGE})
"""The audit entries of ordinary tool calls. They change no proposal, and are most of a busy cluster's entries."""

PROPOSAL_EVENTS: Final = frozenset({"propose", "vote", "approval", "tally", "expired", "execute"})
"""The audit entries that name the proposals which they change."""

SELF_CONTAINED: Final = (ProposalKind.HOLD, ProposalKind.TERMINATION, ProposalKind.TASK, ProposalKind.CALL)
"""The kinds of proposal that change the list's rows of no others of these kinds, except through an audit entry."""

ROWS_PER_READ: Final = 20
"""The number of rows in a list that cost as much as reading one proposal by itself."""

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class SubmittedVote:
    """A vote submitted through the console. `problems` explains, by voter, why it failed or is not yet confirmed."""

    value: VoteValue
    is_signed: bool = False
    late_count: int = 0
    """The number of voters whose votes were recorded after the decision."""
    problems: dict[str, str] = field(default_factory=dict)

    @property
    def problem(self) -> str:
        """The problems of all voters, or an empty string."""
        return " ".join(dict.fromkeys(self.problems[voter] for voter in sorted(self.problems)))


class ConsoleCache:
    """The cluster state that all console pages share.

    The cache stays current inside the `running` context.

    Args:
        client: A client for all voters.
        own_node: The only voter for which the operator votes, or None. Its node is believed while there is no quorum.
    """

    def __init__(self, client: AsyncClient, own_node: str | None) -> None:
        self.client = client
        self.own_node = own_node
        self.epochs = client.epoch_chain()
        self.cluster = self.epochs.genesis.cluster
        self.approvers: tuple[ApproverInfo, ...] = ()
        self.approver_policies: dict[str, ApproverPolicy] = {}
        """The self-reported policy of each voter that uses the `approvers` policy."""
        self.open: tuple[ProposalInfo, ...] = ()
        self.recent_decisions: tuple[ProposalInfo, ...] = ()
        self.membership: Membership | None = None
        self.overview: ClusterOverview | None = None
        self.statuses: dict[str, ClusterStatus] = {}
        """The self-reported status of each voter that responded to the latest survey."""
        self.read_error = "The console has not connected yet."
        """The error from the latest refresh, or an empty string if the refresh succeeded."""
        self.histories = Histories(client)
        self._refreshed_at = 0.0
        """The monotonic time at which the latest successful refresh began."""
        self._unverified_at = -math.inf
        """The monotonic time of the latest response that was not verified."""
        self._is_stale = asyncio.Event()
        self._changed: set[str] = set()
        """The IDs of the proposals that have changed since the latest refresh began, and "" if any may have."""
        self.was_viewed = asyncio.Event()
        """Whether a user has requested a page since the latest survey."""
        self.forbidden_reason = ""
        """The node's error message if this console may not vote, until the node pins other keys. Otherwise empty."""
        self._submitted_votes: dict[str, SubmittedVote] = {}
        """The votes by the digest of their proposal, because a restore of the only voter reuses proposal IDs."""
        self._tasks: set[asyncio.Task[None]] = set()
        """The votes and the other work in progress."""
        self._calls: dict[str, ProposalInfo] = {}
        """The calls that a page has shown, with the arguments and verdicts that lists omit, by digest."""
        self._call_reads = asyncio.Semaphore(MAX_CONCURRENT_READS)
        self._decided_call_reads = asyncio.Semaphore(MAX_CONCURRENT_DECIDED_READS)

    @property
    def rules(self) -> ClusterRules:
        """The current voting rules."""
        return self.epochs.latest.rules

    @property
    def max_faulty(self) -> int:
        """The number of faulty voters that the cluster tolerates."""
        return self.epochs.latest.max_faulty

    @property
    def voters(self) -> tuple[str, ...]:
        """The voters of the newest verified epoch."""
        return tuple(self.epochs.latest.ids)

    @property
    def deciders(self) -> Deciders:
        """The voters, policies and approvers that determine what an open proposal still needs."""
        membership = self.membership or _membership(self.epochs.latest)
        return Deciders(self.epochs, membership, self.approver_policies, self.approvers)

    @property
    def health(self) -> ClusterHealth:
        """The condition of the voters according to the latest survey, without their proven faults."""
        return assess(self.voters, self.statuses)

    @property
    def shadow_agents(self) -> list[str]:
        """The agents that more than f nodes report as in shadow mode."""
        claims = ((node, agent) for node, status in self.statuses.items() for agent in shadow_agents([status]))
        return sorted(confirmed(claims, self.max_faulty))

    def description(self, proposal: ProposalInfo) -> Description:
        return describe_proposal(proposal, self.epochs)

    def failed_votes(self, proposal: ProposalInfo) -> dict[str, str]:
        """Return why each node's policy has failed on a proposal, as the node itself reports it."""
        return failed_votes({node: status.policy for node, status in self.statuses.items()}, proposal.id)

    def is_verified(self, since: float) -> bool:
        """Return whether the cached state is verified, as is everything that was read since a monotonic time."""
        return self._unverified_at < min(since, self._refreshed_at)

    async def ask(self, request: Request[T]) -> T:
        """Return the verified response to a read or, without a quorum, the best one, which `is_verified` then reports.

        Users can vote during an outage, but one faulty voter could show them a harmless proposal with the digest of a
        dangerous one. A response without a quorum therefore keeps the mark `verified`, which allows a vote, only if it
        comes from the operator's own node or from f + 1 voters. It may still be out of date.
        """
        response: Any = await self.client.read(request)
        if not response.verified:
            self._unverified_at = time.monotonic()
            self._mark_stale()
            response = await self._vouched_for(request) or response
        return cast("T", response)

    async def _vouched_for(self, request: Request[Any]) -> Any:
        nodes = [self.own_node] if self.own_node in self.statuses else list(self.statuses)
        reads = (self.client.read(request, node=node, timeout_seconds=SURVEY_SECONDS) for node in nodes)
        results = zip(nodes, await asyncio.gather(*reads, return_exceptions=True), strict=True)
        responses = {node: result for node, result in results if not isinstance(result, BaseException)}
        claims = [(node, encode(response)) for node, response in responses.items()]
        agreed = confirmed(claims, 0 if self.own_node in responses else self.max_faulty)
        return next((marked(responses[node]) for node, text in claims if text in agreed), None)

    async def decisions(self, agent: str, count: int) -> ProposalPage:
        """Return the newest decided proposals about an agent and its sub-agents, or about any target for ""."""
        return await self.ask(ListProposalsRequest(page_size=count, before=NEWEST, agent=agent))

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start work that outlives a request, and that is canceled when the `running` context ends."""
        return keep(self._tasks, asyncio.create_task(work))

    async def read_approvers(self) -> None:
        """Update the approvers. Their devices can sign in, so another node's word is never enough."""
        if (approvers := await self.ask(ListApproversRequest())).verified:
            self.approvers = approvers.items

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Keep the cache current with the audit log and node health while the context is open."""
        loops = (self._watch_audit_log(), self._refresh_forever(), self._survey_forever())
        tasks = {asyncio.create_task(work) for work in loops}
        try:
            yield
        finally:
            tasks.update(self._tasks, self.histories.tasks)
            while tasks:  # Cancel repeatedly: before Python 3.12, `asyncio.wait_for` can swallow a cancellation.
                for task in tasks:
                    task.cancel()
                _, tasks = await asyncio.wait(tasks, timeout=CANCEL_RETRY_SECONDS)

    async def reread(self, call: ProposalInfo) -> ProposalInfo:
        """Return the current state of a proposal, or `call` itself if that cannot be read within `CALL_READ_SECONDS`.

        The list of open proposals is updated too, so that the next page shows a vote even if the refresh is slow.
        """
        with contextlib.suppress(ReplicationError, TimeoutError):
            async with asyncio.timeout(CALL_READ_SECONDS):
                call = await self.ask(GetProposalRequest(call.id))
            current = (call if item.id == call.id else item for item in self.open)
            self.open = tuple(item for item in current if not item.decided)
            self._changed.add(call.id)  # A refresh may have overtaken this read.
        return call

    async def with_calls(self, proposals: Sequence[ProposalInfo], *, has_evidence: bool = False) -> list[ProposalInfo]:
        """Add the arguments and the verdicts to the calls among some listed proposals.

        With `has_evidence`, every other proposal gets its evidence too.
        A call that was erased, or cannot be verified within `CALL_READ_SECONDS`, is returned without them.
        """
        self._forget_old_calls()
        calls = {item.digest: self._calls[item.digest] for item in proposals if item.digest in self._calls}
        wanted = (item for item in proposals if has_evidence or item.kind is ProposalKind.CALL)
        missing = [item for item in wanted if item.digest not in calls]
        await wait_at_most(CALL_READ_SECONDS, asyncio.gather(*(self._read_call(item, calls) for item in missing)))
        return [
            structs.replace(item, evidence=call.evidence, verdicts=call.verdicts, grant_offers=call.grant_offers)
            if (call := calls.get(item.digest))
            else item
            for item in proposals
        ]

    async def _read_call(self, listed: ProposalInfo, calls: dict[str, ProposalInfo]) -> None:
        async with self._decided_call_reads if listed.decided else self._call_reads:
            with contextlib.suppress(ReplicationError):
                proposal = await self.ask(GetProposalRequest(listed.id))
                if proposal.evidence is None or not proposal.verified:
                    return
                calls[proposal.digest] = proposal
                if not proposal.decided or _is_recent(proposal):
                    remember(self._calls, proposal.digest, proposal, MAX_REMEMBERED)

    def _forget_old_calls(self) -> None:
        """Drop the arguments of decided calls long before the nodes can erase them."""
        pending = {item.digest for item in self.open}
        self._calls = {digest: call for digest, call in self._calls.items() if digest in pending or _is_recent(call)}

    def submitted_vote(self, proposal: ProposalInfo) -> SubmittedVote | None:
        """Return the latest vote that was submitted through this console for a proposal, or None.

        A node can cast a vote although its response was lost, and an operator can vote in another way. A problem
        therefore lasts only until `proposal` has that voter's vote, and the audit log then speaks for itself.
        """
        vote = self._submitted_votes.get(proposal.digest)
        if vote is None or not vote.problems:
            return vote
        problems = {voter: text for voter, text in vote.problems.items() if not self._has_voted(proposal, voter, vote)}
        return replace(vote, problems=problems) if problems else None

    def _has_voted(self, proposal: ProposalInfo, voter: str, submitted: SubmittedVote) -> bool:
        """Return whether the audit log has a submitted vote, or another vote that the voter cannot change."""
        is_final = proposal.decided or not self.rules.allow_vote_change
        return has_chosen(proposal, voter, submitted.value) or (is_final and find_vote(proposal, voter) is not None)

    async def submit_vote(
        self, proposal: ProposalInfo, voters: Sequence[str], value: VoteValue, reason: str
    ) -> SubmittedVote:
        """Submit the same vote for several voters in the background, and wait up to `VOTE_WAIT_SECONDS` for them."""
        vote = SubmittedVote(value)
        remember(self._submitted_votes, proposal.digest, vote, MAX_REMEMBERED)
        tasks = [self.start(self._cast(proposal, voter, vote, reason)) for voter in voters]
        await asyncio.wait(tasks, timeout=VOTE_WAIT_SECONDS)
        return vote

    async def _cast(self, proposal: ProposalInfo, voter: str, vote: SubmittedVote, reason: str) -> None:
        """Instruct one voter's node once. A later retry could cast a vote that the operator no longer wants."""
        try:
            proposal = await self._vote_when_known(proposal, voter, vote.value, reason)
        except ReplicationError as error:
            if error.reason in FORBIDDEN_REASONS:
                self.forbidden_reason = vote.problems[voter] = str(error)
            elif error.reason in SIGNED_REASONS:
                vote.is_signed = True
            elif isinstance(error, UnavailableError) or error.reason == "DEADLINE_EXCEEDED":
                vote.problems[voter] = f"{voter} did not respond to the vote. Vote again when it is online."
            else:
                vote.problems[voter] = explain(error)
            return
        vote.is_signed = True
        vote.late_count += any(late.voter_id == voter for late in proposal.late_votes)
        if proposal.decided:  # The next page must not offer the proposal again, even if the refresh is slow.
            self.open = tuple(item for item in self.open if item.id != proposal.id)

    async def _vote_when_known(self, proposal: ProposalInfo, voter: str, value: VoteValue, reason: str) -> ProposalInfo:
        """Vote, and allow the node a moment to learn of a grant that was proposed just now."""
        deadline = time.monotonic() + VOTE_WAIT_SECONDS
        while time.monotonic() < deadline:
            with contextlib.suppress(NotFoundError):
                return await self.client.vote(proposal.id, value, reason, digest=proposal.digest, node=voter)
            await asyncio.sleep(MIN_REFRESH_SECONDS)
        return await self.client.vote(proposal.id, value, reason, digest=proposal.digest, node=voter)

    def _mark_stale(self, proposal_ids: Iterable[str] = ("",)) -> None:
        self._changed.update(proposal_ids)
        self._is_stale.set()

    async def _watch_audit_log(self) -> None:
        """Mark the cache stale at each committed entry that can change it, reconnecting when the stream ends."""
        while True:
            try:
                size = (await self.client.audit_head()).audit_size
                self._mark_stale()
                async for entry in self.client.watch(size):
                    if entry.event_type in PROPOSAL_EVENTS:
                        self._mark_stale(entry.data.get("proposals", [entry.proposal_id]))
                    elif entry.event_type not in CALL_EVENTS:
                        self._mark_stale()
            except ReplicationError as error:
                _log.info("cannot watch the audit log: %s", error)
                self._mark_stale()
            await asyncio.sleep(RETRY_SECONDS)

    async def _refresh_forever(self) -> None:
        while True:
            await self._is_stale.wait()
            self._is_stale.clear()
            started = time.monotonic()
            try:
                await self._refresh()
                # A long list of open proposals must not keep the nodes and the console busy all the time.
                await asyncio.sleep(max(MIN_REFRESH_SECONDS, min(2 * (time.monotonic() - started), SURVEY_SECONDS)))
            except ReplicationError as error:
                self._set_read_error(error)
                await asyncio.sleep(MIN_REFRESH_SECONDS)

    async def _refresh(self) -> None:
        started = time.monotonic()
        changed, self._changed = self._changed, set()
        await self.read_approvers()  # Every read also updates `epochs`.
        voters = await self.ask(ListVotersRequest())
        self.membership = voters if voters.verified else _membership(self.epochs.latest)
        if self.read_error or not await self._update_open(changed):
            request = ListProposalsRequest(ProposalStatus.OPEN, MAX_PAGE_SIZE)
            pages = [await self.ask(request)]
            while pages[-1].next and pages[-1].verified:  # One node could invent pages without end.
                pages.append(await self.ask(structs.replace(request, after=pages[-1].next)))
            self.open = tuple(item for page in pages for item in page.items)
        decided = (await self.decisions("", SEARCHED_DECISIONS)).items
        self.recent_decisions = tuple(sorted(decided, key=lambda item: -item.decided_ms))
        self._refreshed_at = started
        self.read_error = ""

    async def _update_open(self, changed: set[str]) -> bool:
        """Read only some of the open proposals again. Return False if that is not enough, or would save no time."""
        names = changed | {item.id for item in self.open if item.kind not in SELF_CONTAINED}
        if "" in names or len(names) * ROWS_PER_READ >= len(self.open):
            return False
        current: dict[str, ProposalInfo] = {}
        for name in names:
            page = await self.client.read(ListProposalsRequest(None, 1, parse_proposal_id(name) - 1))
            current |= {item.id: item for item in page.items if item.verified}
            if name not in current or (name in changed and current[name].kind not in SELF_CONTAINED):
                return False
        merged = ({item.id: item for item in self.open} | current).values()
        in_order = sorted(merged, key=lambda item: (item.kind is ProposalKind.CALL, parse_proposal_id(item.id)))
        self.open = tuple(item for item in in_order if not item.decided)
        return True

    def _set_read_error(self, error: ReplicationError) -> None:
        _log.info("the cluster is unreachable: %s", error)
        self.read_error = explain(error)

    async def _survey_forever(self) -> None:
        while True:
            await self._survey()
            self._forget_old_calls()
            await asyncio.sleep(SURVEY_SECONDS)
            await wait_at_most(UNVIEWED_SECONDS, self.was_viewed.wait())
            self.was_viewed.clear()

    async def _survey(self) -> None:
        try:
            statuses = await self.client.survey(timeout_seconds=SURVEY_SECONDS)
        except ReplicationError as error:  # For example, the TLS certificate expired.
            self._set_read_error(error)
        else:
            self._set_statuses(statuses)

    def _set_statuses(self, reported: Mapping[str, ClusterStatus]) -> None:
        statuses = {node: status for node, status in reported.items() if _matches_epoch(status, self.epochs.latest)}
        if statuses.keys() != self.statuses.keys() or self.read_error:
            self._mark_stale()  # An outage adds no audit entry.
        is_outage = len(reported) < self.epochs.latest.quorum and not self.is_verified(math.inf)
        set_absent(self.client, set(self.voters) - reported.keys() if is_outage else set())
        if self.forbidden_reason and _pins(statuses) != _pins(self.statuses):
            votes = self._submitted_votes.items()
            self._submitted_votes = {
                digest: vote for digest, vote in votes if self.forbidden_reason not in vote.problem
            }
            self.forbidden_reason = ""
        self.statuses = statuses
        self.overview = merge(statuses, preferred=self.own_node) if statuses else None
        policies = self.approver_policies | {node: status.approver_policy for node, status in statuses.items()}
        self.approver_policies = {node: policy for node, policy in policies.items() if policy}


def _membership(epoch: Epoch) -> Membership:
    voters = tuple(
        VoterInfo(identity.id, identity.address, identity.public_key, identity.weight) for identity in epoch.voters
    )
    return Membership(
        epoch.number,
        0,
        voters,
        tuple(ExecutorInfo(identity.id, identity.public_key) for identity in epoch.executors),
    )


def _pins(statuses: Mapping[str, ClusterStatus]) -> set[object]:
    return {(node, key) for node, status in statuses.items() for key in status.pinned_keys}


def _matches_epoch(status: ClusterStatus, epoch: Epoch) -> bool:
    """Return whether a node's status is consistent with the verified epoch.

    A Byzantine node could otherwise report a false membership to convince approvers that voting is pointless.
    """
    reported = status.n, status.commit_quorum, sorted(voter.id for voter in status.voters)
    return status.node_id in epoch and reported == (epoch.n, epoch.quorum, sorted(epoch.ids))


def _is_recent(call: ProposalInfo) -> bool:
    return host_time_ms() - call.created_ms < KEEP_CALL_MS
