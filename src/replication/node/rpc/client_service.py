"""The handlers of client calls: one method for each row of `api.CALLS`, with the same name.

Callers are already authorized (`access`) and requests validated (`api`). A write returns once it is durable on this
node, so a client reads its own writes. Request ids make retries safe: the record deduplicates proposals
(`ledger.rulebook.rule_proposal`), and `IdempotencyCache` the other writes.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from replication._util.codec import MalformedError, decode, encode
from replication._util.limits import DEFAULT_PAGE_SIZE, MAX_EVIDENCE_BYTES, number_of
from replication._util.logs import log_level, set_log_level
from replication._util.ratelimit import RateLimiter
from replication.api import convert, messages
from replication.api.messages import EntryInfo, ProposalInfo
from replication.consensus.approval import PERMIT
from replication.consensus.canonical import MAX_EVIDENCE_DEPTH, canonical_json
from replication.consensus.families import AGENT_FORM, is_family
from replication.consensus.holds import RELEASE, STATUS_ACTIONS
from replication.consensus.model import EVERY_TARGET
from replication.crypto.roles import Role
from replication.ledger.admission import split_evidence
from replication.ledger.devices import flaw_of_statement
from replication.ledger.quotas import DAY_MS, quota_used_until_ms
from replication.ledger.results import Outcome
from replication.ledger.state import State
from replication.ledger.validate import rule_statement
from replication.node import quotas
from replication.node.driver import READ_REST, Driver, NoQuorumError
from replication.node.metrics import why_not_ready
from replication.node.quotas import CALLER, ITEMS_AT_ONCE, PAGE_BYTES, for_all
from replication.node.rpc import responses
from replication.node.rpc.caller import Caller
from replication.node.rpc.interceptor import MayVote
from replication.node.rpc.status import RefusedError, bad_field
from replication.node.rpc.status_list_service import StatusListService
from replication.schema.epochs import Epoch
from replication.schema.genesis import Genesis
from replication.schema.records import Close, Disclosure, Proposal, Receipt, Relay, Signed, Statement
from replication.storage.database import StoreDamagedError
from replication.storage.proofs import decision_certificate, export_lines, links
from replication.verify import VerificationError, verify_export

if TYPE_CHECKING:
    from replication.storage.database import Row, Store

T = TypeVar("T")

SEARCH_SPAN: Final = 20_000
"""Proposals that one search looks at, so that its cost does not grow with the record."""

DEFAULT_BLOC_THRESHOLD: Final = 0.9
EPOCHS_AT_ONCE: Final = 100

EXPORT_BLOCKS: Final = 4
"""Blocks per store read during an export; bounds how long other work waits: a full block takes a tenth of a second."""

_log = logging.getLogger(__name__)


class Service:
    """The client-facing services of one voter. `may_vote` decides which callers may cast its vote."""

    def __init__(
        self,
        voter: str,
        genesis: Genesis,
        driver: Driver,
        may_vote: MayVote,
        status: Callable[[], messages.ClusterStatus],
    ) -> None:
        self._voter = voter
        self._genesis = genesis
        self._driver = driver
        self._core = driver.core
        self._may_vote = may_vote
        self._status = status
        self._list = StatusListService(driver)
        self._requested_ms: dict[str, int] = {}
        """When each executor last asked for the list."""
        self._made: dict[str, str] = {}
        """The caller's URI for each proposal id that may still be open."""
        self._votes = IdempotencyCache[Outcome]()
        self._receipts = IdempotencyCache[Outcome]()
        self._relaying: dict[bytes, asyncio.Task[Outcome]] = {}
        """The statement that is being ordered for each device key."""
        self._growth = RateLimiter(0.5, DAY_MS // 2000)
        """Each caller's use of this voter's record quota, in seconds' worth of it."""
        self._computing = asyncio.Lock()
        self._check: asyncio.Task[messages.ChainCheck] | None = None
        self._tail: dict[int, EntryInfo] = {}
        """The newest entries by sequence number, read once for all watchers."""
        self._reading_tail = asyncio.Lock()

    @property
    def _epoch(self) -> Epoch:
        return self._core.application.epoch

    # --------------------------------------------------------------------------------------------------------- writes

    async def propose(self, ask: messages.ProposeRequest, caller: Caller) -> ProposalInfo:
        """Submit a proposal; with `wait_for_decision`, return only when it is decided."""
        self._may_vote.require_no_other(caller)
        if ask.action == PERMIT:
            raise bad_field(
                "action", "cannot be permit: enforcers ask for those, by PermitClient.permit", "INVALID_ACTION"
            )
        if ask.action in STATUS_ACTIONS and not is_family(ask.target):
            problem = f"must say whom to {ask.action}: an agent, or {EVERY_TARGET} for every agent"
            if ask.target:
                problem += f". A name covers all agents below it, and has {AGENT_FORM}"
            raise bad_field("target", problem, "INVALID_TARGET")
        seen = _seen(self._core.application.state, ask)
        self._require_room(caller)
        rules = self._epoch.rules
        evidence, disclosure = split_evidence(ask.action, _evidence(ask), ask.salt or secrets.token_hex(16))
        proposal = Proposal(
            proposer=self._voter,
            request_id=ask.request_id,
            action=ask.action,
            target=ask.target,
            evidence=evidence,
            window_ms=rules.window_ms(ask.action) if ask.window_ms is None else ask.window_ms,
            expiry_ms=rules.expiry_ms(ask.action) if ask.expiry_ms is None else ask.expiry_ms,
            # Not before the newest block, in case this node's clock is behind the coordinator's.
            created_ms=max(now_ms(), self._core.application.state.time_ms),
            requested_by=_requested_by(caller),
            seen=seen,
        )
        if ask.action == RELEASE and ask.seen is None:
            release = proposal
            proposal = await self._driver.read(lambda _: self._core.as_repeated(release, disclosure))
        return await self._propose(proposal, disclosure, caller, waits=ask.wait_for_decision)

    async def _propose(
        self, proposal: Proposal, disclosure: Disclosure | None, caller: Caller, *, waits: bool
    ) -> ProposalInfo:
        self._charge_growth(caller, proposal)
        outcome = await self._order(lambda ticket, _: self._core.propose(ticket, proposal, disclosure))
        self._made.setdefault(outcome.proposal_id, caller.identity.uri)
        found = await self._proposal(outcome.proposal_id)
        if not waits or (found.decided and found.proposer_id == self._voter):
            return found  # usually the votes are in the same block
        if not await self._await_decision(found.digest):
            # The request had been matched to another voter's proposal, now withdrawn: make it this voter's own.
            return await self._propose(self._core.renewed(proposal, now_ms()), disclosure, caller, waits=True)
        return await self._proposal(outcome.proposal_id)

    def _require_room(self, caller: Caller) -> None:
        """Limit a caller's open proposals to three times the voter's free slots, so that one certificate cannot take
        them all (dynamic thresholds: Choudhury and Hahne, 1998). Raises RefusedError.
        """
        share = self._epoch.rules.share(self._epoch.n)
        who = caller.identity
        if 4 * len(self._made) < 3 * share:
            return  # no caller can be over the limit
        open_ids = {item.id for item in self._core.application.state.open.values()}
        self._made = {proposal_id: uri for proposal_id, uri in self._made.items() if proposal_id in open_ids}
        own = list(self._made.values()).count(who.uri)
        left = share - len(self._made)
        if own and own >= 3 * left:
            raise RefusedError(
                "TOO_MANY_PROPOSALS",
                f"{who.name} has {own} proposals open, and {self._voter} may have {left} more, which are for others. "
                "Try again when one is decided.",
            )

    def _charge_growth(self, caller: Caller, proposal: Proposal) -> None:
        """Charge a proposal to its caller, who may use half of the voter's daily record quota. Raises RefusedError."""
        state = self._core.application.state
        used_ms = quota_used_until_ms(state, proposal) - max(
            state.time_ms, state.quota_used_until_ms.get(self._voter, 0)
        )
        if not self._growth.try_acquire(caller.identity.uri, time.monotonic(), used_ms / 1000):
            raise RefusedError(
                "RECORD_GROWS_TOO_FAST",
                f"{caller.identity.name} has used up its half of what {self._voter} may put on record in a day. Try "
                "again later, or with less evidence; the rule audit_log_mib_per_day says how much all voters may.",
            )

    async def _await_decision(self, digest: str) -> bool:
        """Wait for a decision. False if the proposal was not this voter's, and its proposer has withdrawn it."""
        outcome = await self._driver.ask(
            lambda ticket, _: self._core.await_decision(ticket, digest), needs_quorum=False
        )
        return outcome.accepted

    async def cast_vote(self, ask: messages.CastVoteRequest, caller: Caller) -> ProposalInfo:
        """Cast this voter's vote. Repeating the same vote changes nothing."""
        self._may_vote.require(caller)
        proposal = await self._proposal(ask.proposal_id)
        if proposal.evidence is None and not proposal.decided:
            raise RefusedError(
                "EVIDENCE_MISSING",
                f"{self._voter} has yet to fetch the evidence of {proposal.id} from its peers, and casts no vote "
                "without it. Look at the proposal again in some seconds.",
            )
        digest = proposal.digest
        request = f"{caller.identity.name} {ask.request_id}"
        await self._votes.once(
            ask.request_id,
            (ask.proposal_id, ask.value.value, ask.reason),
            lambda: self._order(
                lambda ticket, now: self._core.vote(
                    ticket, digest, ask.value, ask.reason, now, request, _requested_by(caller)
                )
            ),
        )
        return await self._proposal(ask.proposal_id)

    async def close_proposal(self, ask: messages.CloseProposalRequest, caller: Caller) -> ProposalInfo:
        """End the vote on one of this voter's proposals. Needs the same permission as voting."""
        self._may_vote.require(caller)
        proposal = await self._proposal(ask.proposal_id)
        if proposal.proposer_id != self._voter:
            raise RefusedError(
                "NOT_PROPOSER",
                f"{proposal.id} was proposed by {proposal.proposer_id}, and only that node may close it. "
                f"Ask {proposal.proposer_id}.",
                metadata={"proposer": proposal.proposer_id},
            )

        def close(epoch: int) -> Close:
            return Close(self._genesis.cluster, epoch, proposal.digest, _requested_by(caller))

        await self._order(lambda ticket, now: self._core.say(ticket, close, now))
        return await self._proposal(ask.proposal_id)

    async def record_execution(self, ask: messages.RecordExecutionRequest, _caller: Caller) -> ProposalInfo:
        """Sign and submit a receipt on the caller's word. Refused if the cluster has executors."""
        if self._epoch.executors:
            names = ", ".join(executor.id for executor in self._epoch.executors)
            raise RefusedError(
                "NOT_EXECUTOR",
                f"this cluster has executors ({names}), and only what they sign counts as carried out. Say it on the "
                f"host of one: acp executor record {ask.proposal_id} --node-dir DIR",
            )
        proposal = await self._proposal(ask.proposal_id)
        if not proposal.decided:
            raise RefusedError("NOT_APPROVED", f"{proposal.id} is not decided yet, so it authorizes no execution")
        executed_ms = max(now_ms(), proposal.decided_ms)  # clocks differ, and it was not done before it was decided

        def receipt(epoch: int) -> Receipt:
            return Receipt(self._genesis.cluster, epoch, proposal.digest, ask.outcome.value, ask.detail, executed_ms)

        await self._receipts.once(
            ask.request_id,
            (ask.proposal_id, ask.outcome.value, ask.detail),
            lambda: self._order(lambda ticket, now: self._core.say(ticket, receipt, now)),
        )
        return await self._proposal(ask.proposal_id)

    async def report_execution(self, ask: messages.ReportExecutionRequest, _caller: Caller) -> ProposalInfo:
        """Submit a receipt that an executor has signed."""
        try:
            signed = decode(ask.receipt, Signed[Receipt])
        except MalformedError as error:
            raise bad_field("receipt", f"must be a signed receipt: {error}", "INVALID_RECEIPT") from error
        if not isinstance(signed.record, Receipt):
            raise bad_field("receipt", "must be a signed receipt", "INVALID_RECEIPT")
        outcome = await self._order(lambda ticket, now: self._core.pass_on(ticket, signed, now))
        return await self._proposal(outcome.proposal_id)

    async def submit_statement(self, ask: messages.SubmitStatementRequest, _caller: Caller) -> messages.StatementInfo:
        """Relay what an approver's device has signed."""
        try:
            statement = decode(ask.statement, Statement)
        except MalformedError as error:
            raise bad_field("statement", f"must be signed by a device: {error}", "INVALID_STATEMENT") from error
        if flaw := flaw_of_statement(statement, self._genesis.cluster):
            raise bad_field("statement", f"is refused: {flaw}", "INVALID_STATEMENT")
        # Anybody can make a key: this voter signs only for what would take effect.
        outcome = await self._driver.read(lambda store: rule_statement(store.state.at(now_ms()), statement).outcome)
        outcome = _accepted(outcome or await self._relay(statement))
        return messages.StatementInfo(outcome.proposal_id, outcome.entry)

    async def _relay(self, statement: Statement) -> Outcome:
        """Have a statement ordered. It waits in this voter's share of the pool, so a device has one at a time there,
        whether or not its caller stays for the answer.
        """
        while statement.key in self._relaying:
            await asyncio.wait([self._relaying[statement.key]])

        def relay(epoch: int) -> Relay:
            return Relay(self._genesis.cluster, epoch, statement)

        task = asyncio.create_task(self._driver.ask(lambda ticket, now: self._core.say(ticket, relay, now)))
        self._relaying[statement.key] = task
        task.add_done_callback(lambda _: self._relaying.pop(statement.key))
        return await asyncio.shield(task)

    # ---------------------------------------------------------------------------------------------------------- reads

    async def get_proposal(self, ask: messages.GetProposalRequest, _caller: Caller) -> ProposalInfo:
        """One proposal with everything that is on record about it."""
        return await self._proposal(ask.proposal_id)

    async def list_proposals(self, ask: messages.ListProposalsRequest, _caller: Caller) -> messages.ProposalPage:
        """A page of proposals by number; with `before`, of decided ones backwards."""
        lowest = max(0, ask.before - SEARCH_SPAN)

        def read(store: Store, after: int, count: int) -> list[tuple[int, ProposalInfo]]:
            if ask.before:
                rows = store.search(ask.search, range(lowest, after), count)
            else:
                rows = store.rows(after, count, status=ask.status, due=ask.unconfirmed)
            return [(row.number, responses.proposal(store, row, listed=True)) for row in rows]

        items, following = await self._page(ask.before or ask.after, ask.page_size, read)
        return messages.ProposalPage(items, following or lowest)

    async def list_holds(self, ask: messages.ListHoldsRequest, _caller: Caller) -> messages.Holds:
        """List the holds on an agent and on its parents. Raises NoQuorumError if this node may be out of date."""
        if not is_family(ask.target):
            raise bad_field("target", f"must be {EVERY_TARGET}, or a name of {AGENT_FORM}", "INVALID_TARGET")
        # The client makes a release from this answer, perhaps at another node.
        if problem := why_not_ready(self._status()):
            raise NoQuorumError(f"The holds may be out of date: {problem}. Ask another node.")
        return await self._driver.read(lambda store: responses.holds(store.state, ask.target))

    async def watch(self, ask: messages.WatchRequest, _caller: Caller) -> AsyncIterator[EntryInfo]:
        """Entries as they are committed, for as long as the caller listens."""
        upcoming = ask.from_sequence
        while True:
            await self._driver.wait_beyond(upcoming)
            for entry in await self._newest(upcoming):
                yield entry
                upcoming += 1

    async def get_history(self, ask: messages.GetHistoryRequest, _caller: Caller) -> messages.VotePage:
        """A page of one voter's votes. The page size counts ballots."""

        def read(store: Store, after: int, count: int) -> list[tuple[int, list[messages.PastVote]]]:
            return [
                (entry.sequence, responses.past_votes(entry)) for entry in store.ballots_of(ask.voter_id, after, count)
            ]

        ballots, following = await self._page(ask.after, ask.page_size, read)
        if not ballots and ask.voter_id not in self._epoch:
            voters = ", ".join(self._epoch.ids)
            raise RefusedError(
                "UNKNOWN_VOTER",
                f"there is no voter {ask.voter_id}; voters are {voters}",
                metadata={"voter_id": ask.voter_id},
            )
        return messages.VotePage(tuple(vote for ballot in ballots for vote in ballot), following)

    async def get_agreement(self, _ask: messages.GetAgreementRequest, _caller: Caller) -> messages.Agreement:
        """How often each pair of voters agreed."""
        voters = self._epoch.ids
        counts = await self._driver.read(lambda store: store.counts.agreement.copy())
        return await self._computed(lambda: responses.agreement(counts, voters))

    async def get_blocs(self, ask: messages.GetBlocsRequest, _caller: Caller) -> messages.Blocs:
        """Groups of voters that vote alike."""
        voters = self._epoch.ids
        counts = await self._driver.read(lambda store: store.counts.agreement.copy())
        return await self._computed(lambda: responses.blocs(counts, voters, ask.threshold or DEFAULT_BLOC_THRESHOLD))

    async def get_summary(self, _ask: messages.GetSummaryRequest, _caller: Caller) -> messages.Summary:
        """Counts of voters, proposals and entries."""
        return await self._driver.read(responses.summary)

    async def get_certificate(self, ask: messages.GetCertificateRequest, _caller: Caller) -> messages.CertificateText:
        """The proof of a decision."""

        def read(store: Store) -> bytes | None:
            return decision_certificate(store, _row(store, ask.proposal_id).number)

        text = await self._driver.read(read)
        if text is None:
            raise RefusedError("NOT_DECIDED", f"{ask.proposal_id} is not decided yet, so there is nothing to prove")
        return messages.CertificateText(text.decode())

    # ---------------------------------------------------------------------------------------------------------- audit

    async def list_entries(self, ask: messages.ListEntriesRequest, _caller: Caller) -> messages.EntryPage:
        """A page of entries, optionally of one event type."""
        start = ask.from_sequence

        def read(store: Store, after: int, count: int) -> list[tuple[int, EntryInfo]]:
            found = store.entries(after + 1, count, ask.event_type)
            return [(entry.sequence, responses.entry(store, height, entry)) for height, entry in found]

        items, _ = await self._page(start - 1, ask.page_size, read)
        return messages.EntryPage(items, self._driver.audit_size)

    async def get_head(self, _ask: messages.GetHeadRequest, _caller: Caller) -> messages.AuditHead:
        """The newest committed block, and the length and last hash of the audit chain."""
        head = await self._driver.read(lambda store: store.head()[0])
        return messages.AuditHead(head.height, head.hash, head.size, head.head)

    async def list_epochs(self, ask: messages.ListEpochsRequest, _caller: Caller) -> messages.EpochPage:
        """A page of proofs of epoch changes."""

        def read(store: Store) -> tuple[bytes, ...]:
            found = links(store, store.state.epoch.number, ask.from_epoch)
            return tuple(encode(link) for link in islice(found, EPOCHS_AT_ONCE))

        return messages.EpochPage(await self._driver.read(read))

    async def get_status_list_file(
        self, ask: messages.GetStatusListFileRequest, caller: Caller
    ) -> messages.StatusListFile:
        """A file of the signed list."""
        who = caller.identity
        if who.role is Role.EXECUTOR and any(one.id == who.name for one in self._epoch.executors):
            self._requested_ms[who.name] = now_ms()
        content = await self._list.file(ask.name, ask.unless, ask.wait_ms / 1000)
        if content is None:
            raise RefusedError("UNKNOWN_FILE", f"no recent head of {self._voter} names {ask.name!r}. Get head.json.")
        return messages.StatusListFile(content)

    async def verify_chain(self, _ask: messages.VerifyChainRequest, _caller: Caller) -> messages.ChainCheck:
        """Verify this node's own record. Concurrent callers share one run."""
        if self._check is None or self._check.done():
            self._check = for_all(self._verify())
        return await asyncio.shield(self._check)

    async def export_chain(
        self, _ask: messages.ExportChainRequest, _caller: Caller
    ) -> AsyncIterator[messages.ExportPart]:
        """The record up to where it is now, as the lines of an export. What is committed meanwhile is left out."""
        end = (await self._driver.read(lambda store: store.head()[0])).height
        for first, last in _parts(end):
            for part in _bounded(await self._lines(first, last, end)):
                yield part

    # -------------------------------------------------------------------------------------------------------- cluster

    async def get_status(self, _ask: messages.GetStatusRequest, _caller: Caller) -> messages.ClusterStatus:
        """View, quorums, voters and counters."""
        return self._status()

    async def list_voters(self, _ask: messages.ListVotersRequest, _caller: Caller) -> messages.Membership:
        """The voters as the record knows them."""
        return await self._driver.read(lambda store: responses.membership(store, self._requested_ms))

    async def list_approvers(self, _ask: messages.ListApproversRequest, _caller: Caller) -> messages.Approvers:
        """The approvers on the list."""
        return await self._driver.read(lambda store: responses.approvers(store.state))

    async def set_log_level(self, ask: messages.SetLogLevelRequest, caller: Caller) -> messages.LogLevel:
        """Set the log level until the node restarts. The change and its caller are always logged."""
        previous = log_level()
        set_log_level(ask.level.value)
        _log.error(
            "the log level is now %s, before %s; %s asked for it", ask.level.value, previous, caller.identity.name
        )
        return messages.LogLevel(self._voter, previous)

    # ---------------------------------------------------------------------------------------------------------- helpers

    async def _order(self, request: Callable[[asyncio.Future[Outcome], int], None]) -> Outcome:
        """Submit a request to the core and return its outcome. Raises RefusedError if the cluster refuses it."""
        return _accepted(await self._driver.ask(request))

    async def _proposal(self, proposal_id: str) -> ProposalInfo:
        return await self._driver.read(lambda store: responses.proposal(store, _row(store, proposal_id)))

    async def _page(
        self, after: int, size: int, read: Callable[[Store, int, int], Sequence[tuple[int, T]]]
    ) -> tuple[tuple[T, ...], int]:
        """Up to `size` items and `PAGE_BYTES` after the cursor `after`, and the next cursor (0 after the last page).

        `read(store, after, count)` returns (cursor, item) pairs; it is called for a few items at a time.
        """
        found: list[T] = []
        size = size or DEFAULT_PAGE_SIZE
        total = 0
        while True:
            count = min(ITEMS_AT_ONCE, size - len(found) + 1)  # one more tells whether there is another page
            items = await self._driver.read(lambda store, after=after, count=count: read(store, after, count))  # type: ignore[misc]
            for place, item in items:
                total += len(encode(item))
                if len(found) == size or (found and total > PAGE_BYTES):
                    return tuple(found), after
                found.append(item)
                after = place
            if len(items) < count:
                return tuple(found), 0

    async def _newest(self, start: int) -> list[EntryInfo]:
        """Some entries from sequence number `start` on. The newest are read once for all watchers."""
        if start < self._driver.audit_size - ITEMS_AT_ONCE:
            return await self._driver.read(lambda store: _entries(store, start))  # old entries are not shared
        async with self._reading_tail:  # later watchers reuse the first one's read
            if start not in self._tail:
                found = await for_all(self._driver.read(lambda store: _entries(store, start)))
                self._tail = {entry.sequence: entry for entry in found}
            return [entry for place, entry in self._tail.items() if place >= start]

    async def _lines(self, first: int, last: int, end: int) -> list[bytes]:
        return await self._driver.read(lambda store: list(export_lines(store, first, last, end)))

    async def _verify(self) -> messages.ChainCheck:
        """Run the independent verifier over this node's own export, in a thread, page by page: all else goes on
        meanwhile.
        """
        head = await self._driver.read(lambda store: store.head()[0])
        loop = asyncio.get_running_loop()

        def lines() -> Iterator[bytes]:
            for first, last in _parts(head.height):
                began = time.thread_time()
                size = self._driver.audit_size
                yield from asyncio.run_coroutine_threadsafe(self._lines(first, last, head.height), loop).result()
                # This thread competes with the loop for the interpreter, and any viewer can keep it running.
                if self._core.replica.pending_count or self._driver.audit_size > size:
                    time.sleep(READ_REST * (time.thread_time() - began))

        problem = ""
        try:
            report = await asyncio.to_thread(verify_export, lines(), self._genesis)
            if report.head != head.head:
                problem = f"the record does not end as it did in memory, at {head.head}"
        except (VerificationError, StoreDamagedError) as error:
            problem = str(error)
        return messages.ChainCheck(not problem, head.height, head.size, head.head, problem)

    async def _computed(self, function: Callable[[], T]) -> T:
        """Run a long computation in a thread: one at a time, alternating between callers."""
        async with CALLER.get().computing, self._computing:
            return await asyncio.to_thread(function)


def now_ms() -> int:
    """This host's wall clock in milliseconds."""
    return time.time_ns() // 1_000_000


def _seen(state: State, ask: messages.ProposeRequest) -> int:
    """Return the `seen` of a new proposal. Raises RefusedError if the request has one that would be ignored."""
    given = [value for value in (ask.seen, ask.default_seen) if value is not None]
    if given and ask.action != RELEASE:
        raise bad_field("seen", f"applies only to a release, and the action is {ask.action}", "INVALID_SEEN")
    if len(given) > 1:
        raise bad_field("default_seen", "cannot be combined with seen", "INVALID_SEEN")
    if given or ask.action != RELEASE:
        return max(given, default=0)
    return max((number_of(hold.proposal_id) for hold in state.holds_on(ask.target)), default=0)


def _accepted(outcome: Outcome) -> Outcome:
    if not outcome.accepted:
        metadata = {"proposal_id": outcome.proposal_id} if outcome.proposal_id else {}
        raise RefusedError(outcome.reason, outcome.message, metadata=metadata)
    return outcome


def _requested_by(caller: Caller) -> str:
    """Whose order the record names; nobody's if the node's own certificate is used."""
    return "" if caller.identity.role is Role.NODE else caller.identity.name


def _evidence(ask: messages.ProposeRequest) -> bytes:
    try:
        evidence = canonical_json(ask.evidence or {}, MAX_EVIDENCE_DEPTH)
    except ValueError as error:
        raise bad_field("evidence_json", f"must be {convert.LEGAL['evidence']}: {error}", "INVALID_EVIDENCE") from error
    if len(evidence) > MAX_EVIDENCE_BYTES:
        problem = f"has {len(evidence)} bytes, and at most {MAX_EVIDENCE_BYTES} are allowed. Keep what the voters need."
        raise bad_field("evidence_json", problem, "EVIDENCE_TOO_LARGE")
    return evidence


def _row(store: Store, proposal_id: str) -> Row:
    row = store.row(number_of(proposal_id))
    if row is None:
        raise RefusedError(
            "UNKNOWN_PROPOSAL",
            f"there is no proposal {proposal_id}. acp proposals lists those there are.",
            metadata={"proposal_id": proposal_id},
        )
    return row


def _entries(store: Store, start: int) -> list[EntryInfo]:
    return [responses.entry(store, height, entry) for height, entry in store.entries(start, ITEMS_AT_ONCE)]


def _parts(end: int) -> Iterator[tuple[int, int]]:
    """First and last block of each part of an export."""
    return ((first, min(first + EXPORT_BLOCKS - 1, end)) for first in range(0, end + 1, EXPORT_BLOCKS))


def _bounded(lines: list[bytes]) -> Iterator[messages.ExportPart]:
    """Lines in messages of a bounded size."""
    part: list[str] = []
    size = 0
    for line in lines:
        if part and size + len(line) > PAGE_BYTES:
            yield messages.ExportPart(tuple(part))
            part = []
            size = 0
        part.append(line.removesuffix(b"\n").decode())
        size += len(line)
    yield messages.ExportPart(tuple(part))


# -------------------------------------------------------------------------------------------------------------- retries


@dataclass(frozen=True, slots=True)
class _Once(Generic[T]):
    content: bytes
    size_bytes: int
    task: asyncio.Task[T]

    @property
    def has_failed(self) -> bool:
        return self.task.done() and (self.task.cancelled() or self.task.exception() is not None)


class IdempotencyCache(Generic[T]):
    """Makes one kind of write idempotent by request id. Each caller has its own ids and its own cache.

    A repeated call joins the running one, or gets its cached result (the newest `fairness.WRITES_REMEMBERED`). Failures
    are not cached. After a restart only votes are still deduplicated, by `voter`.
    """

    def __init__(self) -> None:
        self._callers: defaultdict[str, dict[str, _Once[T]]] = defaultdict(dict)

    async def once(self, request_id: str, content: tuple[object, ...], work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """The result of `work`, carried out at most once for this id. A caller that leaves does not stop it. Raises
        RefusedError: REQUEST_ID_REUSED for other content, TOO_MANY_PENDING.
        """
        text = repr(content).encode("utf-8", "surrogatepass")
        digest = sha256(text).digest()
        own = self._callers[quotas.CALLER.get().name]
        request = own.get(request_id)
        if request is None or request.has_failed:
            _make_room(own)
            request = own[request_id] = _Once(digest, len(text), asyncio.ensure_future(work()))
        elif request.content != digest:
            raise reused(request_id)
        return await asyncio.shield(request.task)


def _make_room(own: dict[str, _Once[Any]]) -> None:
    """Evict a caller's oldest finished requests. Raises RefusedError if it has too many pending ones."""
    under_way = [request for request in own.values() if not request.task.done()]
    size_bytes = sum(request.size_bytes for request in under_way)
    if len(under_way) >= quotas.WRITES_UNDER_WAY or size_bytes >= quotas.WRITE_BYTES_UNDER_WAY:
        raise RefusedError(
            "TOO_MANY_PENDING",
            f"{len(under_way)} of your requests ({size_bytes} bytes) wait for their block at this node. "
            "Wait for answers first.",
        )
    over = [request_id for request_id, request in own.items() if request.task.done()]
    for request_id in over[: max(0, len(over) + 1 - quotas.WRITES_REMEMBERED)]:
        del own[request_id]


def reused(request_id: str) -> RefusedError:
    """The error for a request id that was already used with other content."""
    return RefusedError(
        "REQUEST_ID_REUSED",
        f"the request id {request_id} was used for other content. Give every request an id of its own, and "
        "repeat one only unchanged.",
        metadata={"request_id": request_id},
    )
