"""The upkeep of a node's verdict log: committing its segments, limiting its size, and searching it.

Ordinary tool calls do not enter the audit log, so each voter keeps its verdicts in a log of its own (`verdict_log`).
That log is divided into *segments* of consecutive verdicts. The keeper closes (*seals*) the current segment at
intervals, and commits its Merkle root to the audit log, so that the voter cannot alter those verdicts unnoticed.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Final, TypeVar

from agent_consensus.formats.canonical import MAX_INTEGER
from agent_consensus.formats.names import EVERY_TARGET
from replication._util.codec import encode
from replication._util.limits import DAY_MS, DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE, format_proposal_id, parse_proposal_id
from replication._util.logs import LimitedLog
from replication._util.search import Search
from replication._util.times import host_time_ms
from replication.api.messages.tool_calls.permits import PermitProblem, Problem, QuotaUsage
from replication.api.messages.tool_calls.verdicts import (
    CallReview,
    CountVerdictsRequest,
    FindCallsRequest,
    FoundCalls,
    ListVerdictsRequest,
    LoggedVerdict,
    ProveVerdictsRequest,
    SeenAgent,
    VerdictHistogram,
    VerdictPage,
    VerdictProofs,
)
from replication.consensus.model import Decision
from replication.errors import StorageError
from replication.node.errors import NotSigningError, VerdictLogDamagedError
from replication.node.runtime.caller import Caller
from replication.node.runtime.driver import Driver
from replication.node.runtime.quotas import CALLER, READ_BATCH_SIZE
from replication.node.setup.directory import LOG_FILE, REPLACED_FILE, CheckedNodeDirectory
from replication.node.storage.audit_chain import Section
from replication.node.storage.store import Store
from replication.node.storage.volume import MIB, Volume, delete_database
from replication.node.tool_calls.permit_quotas import ProblemCounter
from replication.node.tool_calls.root_proofs import root_proof
from replication.node.tool_calls.verdicts import verdict_search
from replication.node.tool_calls.verdicts.seen_agents import SeenAgentTable
from replication.node.tool_calls.verdicts.verdict_index import details_of, line_of, time_of
from replication.node.tool_calls.verdicts.verdict_log import (
    REJECTED_ENTRY,
    Segment,
    VerdictLog,
    damage_note,
    database_limit,
    guarded,
)
from replication.protocol.errors import MempoolFullError
from replication.protocol.ledger.results import Reason
from replication.protocol.ledger.state import REMEMBERED_DAYS
from replication.protocol.schema.tool_calls.call_details import CallDetails
from replication.protocol.schema.tool_calls.charges import Charge
from replication.protocol.schema.tool_calls.commands import VerdictRoot
from replication.protocol.schema.tool_calls.explanations import Excerpt
from replication.protocol.schema.tool_calls.permits import MINUTE_MS, PermitVerdict, VerdictValue
from replication.protocol.verify.tool_calls.permits import LogExcerpt

T = TypeVar("T")

CHECK_SECONDS: Final = 1.0
"""The interval at which the age of the open segment and the free space are checked."""

CHECKS_PER_MINUTE: Final = 60
"""The number of checks after which the log is synced, and expired verdicts are deleted."""

RETRY_SECONDS: Final = 5.0
WARNING_INTERVAL_SECONDS: Final = 600.0

MAX_REFILLS: Final = 5
"""The maximum number of extra searches that fill up a page after reviewed calls have been filtered out of it."""

MAX_LIMIT_VALUES: Final = 2**17
"""The number of the latest limited calls whose values of `per` are stored, at most."""

LIMIT_VALUES_PER_MIB: Final = 512
"""The same number for each MiB of `permits.max_log_mib`, so that the values take about a tenth of a small log."""

_log = logging.getLogger(__name__)


class VerdictKeeper:
    """The owner of a node's verdict log, and the handler of the RPCs that read the log.

    `PermitPipeline` creates the keeper, and calls `next_number` and `append` before it signs verdicts. The server runs
    `maintain` as a background task, and registers the handlers with gRPC. The file is created for the first verdict.

    `volume` returns the current space on the node's volume, by which the log is trimmed.
    """

    def __init__(
        self, checked: CheckedNodeDirectory, driver: Driver, problems: ProblemCounter, volume: Callable[[], Volume]
    ) -> None:
        self._settings = checked.config.permits
        self._volume = volume
        self._failure: StorageError | None = None
        self._path = checked.node_dir.data / LOG_FILE
        self._cluster = checked.genesis.cluster
        self._driver = driver
        self._problems = problems
        self._verdict_logged = asyncio.Event()
        self._searching = asyncio.Lock()
        self._warnings = LimitedLog(_log, WARNING_INTERVAL_SECONDS)
        self._replaced = checked.node_dir.data / REPLACED_FILE
        if (note := damage_note(self._path)).exists():
            _log.error(
                "replacing the damaged %s (%.200s): this voter's earlier verdicts are lost; check the disk",
                self._path,
                note.read_text(encoding="utf-8", errors="replace"),
            )
            delete_database(self._path)
            note.replace(self._replaced)

    def damage(self) -> tuple[PermitProblem, ...]:
        """Return a problem for `acp doctor` if a damaged log was replaced within the retention period."""
        with suppress(FileNotFoundError):
            if host_time_ms() - 1000 * self._replaced.stat().st_mtime < self._settings.retention_days * DAY_MS:
                return (PermitProblem(Problem.LOG_REPLACED, 1, "", ""),)
        return ()

    @cached_property
    def _file(self) -> VerdictLog:
        self._verdict_logged.set()  # If the file cannot be opened, `maintain` fails too and stops the node.
        return VerdictLog(self._path)

    def _max_bytes(self) -> int:
        return min(self._settings.max_log_mib * MIB, self._volume().verdict_limit)

    @property
    def _is_open(self) -> bool:
        return "_file" in vars(self)

    def close(self) -> None:
        """Seal the open segment and close the file."""
        if self._is_open and self._failure is None:  # After a failure, the next start recovers the open segment.
            self._file.close()

    def next_number(self, now_ms: int) -> int:
        """Return the number for the next verdict."""
        core = self._driver.core
        recorded_end, _ = core.application.state.verdict_log_ends.get(core.voter, (0, 0))
        return self._file.next_number(now_ms, recorded_end)

    def append(
        self,
        enforcer: str,
        accounts: Sequence[str],
        verdicts: Sequence[PermitVerdict],
        now_ms: int,
        excerpts: Iterable[Excerpt],
        details: Sequence[CallDetails],
    ) -> None:
        """Write verdicts to the log, as `VerdictLog.append` does, and make room for them."""
        self._require_usable()
        try:
            self._file.append(enforcer, accounts, verdicts, now_ms, excerpts, details)
            if self._file.has_grown:
                self._trim_once()
        except StorageError as error:
            self._failure = error
            raise

    def add_limit_values(self, values: Sequence[tuple[Charge, str]], now_ms: int) -> None:
        """Store the values of `per` of some charges for their window, and for a day in which a review can delay it."""
        retention_ms = self._settings.retention_days * DAY_MS
        rows = ((item.per, value, now_ms + min(item.window_ms + DAY_MS, retention_ms)) for item, value in values)
        with guarded(self._path):
            self._file.limit_values.add(rows, min(MAX_LIMIT_VALUES, LIMIT_VALUES_PER_MIB * self._settings.max_log_mib))

    def limit_values(self) -> dict[str, str]:
        """Return the stored values of `per` by digest."""
        with guarded(self._path, is_query=True):
            return self._file.limit_values.read() if self._path.exists() else {}

    def _require_usable(self) -> None:
        if self._failure is not None:
            raise self._failure

    def usage(self) -> QuotaUsage:
        """Return the size of the log, with the account that loses verdicts first when the log is full."""
        limit = database_limit(self._max_bytes())
        if not self._is_open:
            return QuotaUsage("verdict_log", 0, limit)
        return QuotaUsage("verdict_log", self._file.used_bytes, limit, *self._file.largest_account() or ("", ""))

    def read_agents(self, read: Callable[[SeenAgentTable], list[SeenAgent]]) -> list[SeenAgent]:
        """Run a short query on the table of the agents that this voter has seen calling."""
        return self._file.read_agents(read) if self._path.exists() else []

    async def maintain(self) -> None:
        """Commit the Merkle root of each segment to the audit log, and delete old verdicts, until canceled.

        Raises:
            VerdictLogDamagedError: The log is damaged. The next `VerdictKeeper` replaces it.
            StorageError: The verdict log cannot be read or written.
        """
        if not self._path.exists():
            await self._verdict_logged.wait()
        await asyncio.gather(self._commit_segments(), self._seal_and_trim())

    async def _commit_segments(self) -> None:
        """Commit the roots in order. A root that does not fit is skipped for now, and follows after a checkpoint."""
        while True:
            if not self._file.unrecorded:
                await asyncio.sleep(CHECK_SECONDS)
            elif (segment := self._file.unrecorded[0]).ended_ms <= self._expired_ms():
                self._file.mark_recorded(REJECTED_ENTRY)  # A full audit log must not extend the retention.
            else:
                await self._commit(segment)

    async def _commit(self, segment: Segment) -> None:
        def root(epoch: int) -> VerdictRoot:
            return VerdictRoot(
                self._cluster, epoch, segment.first, segment.size, segment.root, bool(segment.interrupted)
            )

        with suppress(NotSigningError, MempoolFullError):
            outcome = await self._driver.ask(
                lambda ticket, now: self._driver.core.submit_record(ticket, root, now), needs_quorum=False
            )
            if outcome.accepted or outcome.reason == Reason.VERDICTS_OUT_OF_ORDER:
                self._file.mark_recorded(outcome.entry if outcome.accepted else REJECTED_ENTRY)
                return
        await asyncio.sleep(RETRY_SECONDS)

    async def _seal_and_trim(self) -> None:
        repairs = 0
        for tick in itertools.count():
            if damage_note(self._path).exists():  # A query has found the damage.
                raise VerdictLogDamagedError(f"{self._path} is damaged")
            self._require_usable()
            state = self._driver.core.application.state
            if len(state.repairs) > repairs:
                repairs = len(state.repairs)
                self._file.lower_times(max(host_time_ms(), state.time_ms))
            is_minute = tick % CHECKS_PER_MINUTE == 0
            # This loop seals and syncs, because a commit can wait for a quorum for any length of time.
            if self._file.is_due(host_time_ms(), 1000 * self._settings.commit_interval_seconds):
                self._file.seal()
            elif is_minute:
                self._file.sync()
            if is_minute:
                with guarded(self._path):
                    self._file.limit_values.expire(host_time_ms(), self._settings.retention_days * DAY_MS)
            expired_ms = self._expired_ms() if is_minute else 0
            while self._trim_once(expired_ms):  # Yields between slices of work.
                await asyncio.sleep(0)
            await asyncio.sleep(CHECK_SECONDS)

    def _expired_ms(self) -> int:
        return host_time_ms() - self._settings.retention_days * DAY_MS

    def _trim_once(self, expired_ms: int = 0) -> bool:
        has_more, dropped = self._file.trim(self._max_bytes(), expired_ms)
        for (enforcer, account), count in dropped.items():
            self._problems.add(Problem.VERDICTS_DROPPED, enforcer, account, count)
            self._warnings.warning(
                "the verdict log is full: dropping the oldest verdicts of the largest account, %s at %s; increase "
                "permits.max_log_mib or the volume to keep them for permits.retention_days",
                account,
                enforcer,
            )
        return has_more

    # ----------------------------------------------------------------------------------------------------- RPC handlers

    async def list_verdicts(self, rpc_request: ListVerdictsRequest, _caller: Caller) -> VerdictPage:
        """Return a page of this voter's verdicts on permit requests."""
        terms = Search.parse(rpc_request.words)
        query = verdict_search.VerdictQuery(
            rpc_request.page_size or DEFAULT_PAGE_SIZE,
            rpc_request.position,
            rpc_request.is_forward,
            rpc_request.since_ms,
            rpc_request.until_ms or MAX_INTEGER,
            rpc_request.agent or EVERY_TARGET,
            rpc_request.tool,
            rpc_request.values,
            rpc_request.conversation,
            terms,
            self._driver.core.application.epoch.ids,
            await self._driver.read(partial(_proposals, proposal_ids=terms.ids)) if terms.ids else {},
        )
        empty = verdict_search.SearchPage([], query.position, False, 0)

        async def search(query: verdict_search.VerdictQuery) -> verdict_search.SearchPage:
            return await self._query(partial(verdict_search.search, query=query), empty)

        if rpc_request.only_rejected_reviews:
            page = await search_with_rejected_reviews(query, search, self._find_reviews)
        else:
            page = await search(query)
        return VerdictPage(
            tuple(map(logged_verdict, page.verdicts)),
            page.next,
            page.has_more,
            host_time_ms(),
            self._driver.core.application.epoch.number,
            page.deleted_end,
            self._retention_ms(),
            omits_arguments=not self._settings.log_arguments,
            is_searched=bool(terms),
            reached_ms=page.reached_ms,
        )

    def _retention_ms(self) -> int:
        max_age_ms = self._settings.retention_days * DAY_MS
        return self._file.retention_ms(self._max_bytes(), max_age_ms, host_time_ms()) if self._is_open else max_age_ms

    async def find_calls(self, rpc_request: FindCallsRequest, _caller: Caller) -> FoundCalls:
        """Return this voter's verdicts on tool calls, and the proposals of those calls."""
        keys = {(call.request, call.enforcer, call.requested_ms) for call in rpc_request.calls}
        verdicts = await self._query(partial(verdict_search.find, calls=keys), list[verdict_search.StoredVerdict]())
        reviews = await self._find_reviews(sorted({call.request for call in rpc_request.calls}))
        forgotten_ms = await self._driver.read(_forgotten_ms)
        return FoundCalls(tuple(map(logged_verdict, verdicts)), tuple(reviews), forgotten_ms)

    async def _find_reviews(self, requests: Sequence[str]) -> list[CallReview]:
        reviews = list[CallReview]()
        for start in range(0, len(requests), READ_BATCH_SIZE):
            reviews += await self._driver.read(partial(_reviews, requests=requests[start : start + READ_BATCH_SIZE]))
        return reviews

    async def count_verdicts(self, rpc_request: CountVerdictsRequest, _caller: Caller) -> VerdictHistogram:
        """Return the numbers of this voter's verdicts in consecutive periods."""
        periods = rpc_request.start_ms // MINUTE_MS, rpc_request.bucket_minutes, rpc_request.buckets
        empty = {value: [0] * rpc_request.buckets for value in VerdictValue}
        counts = await self._query(lambda path: verdict_search.count(path, *periods), empty)
        return VerdictHistogram(
            tuple(counts[VerdictValue.ALLOW]),
            tuple(counts[VerdictValue.DENY]),
            tuple(counts[VerdictValue.REVIEW]),
            self._driver.core.application.epoch.number,
        )

    async def prove_verdicts(self, rpc_request: ProveVerdictsRequest, _caller: Caller) -> VerdictProofs:
        """Return verdicts, each with an inclusion proof once the Merkle root of its segment is in the audit log."""
        excerpts = []
        prove = partial(verdict_search.prove, numbers=rpc_request.numbers)
        for entry, verdicts, explanations in await self._query(prove, list[verdict_search.SegmentMatches]()):
            root = await self._driver.read(partial(root_proof, sequence=entry)) if entry else None
            excerpts.append(encode(LogExcerpt(self._driver.core.voter, verdicts, root, explanations)))
        checkpoint = await self._driver.read(lambda store: store.chain.state_line(Section.DECISION))
        return VerdictProofs(tuple(excerpts), checkpoint or b"")

    async def _query(self, query: Callable[[Path], T], empty: T) -> T:
        """Run a query in a thread at the caller's expense, one at a time. Return `empty` if there is no log yet."""
        if not self._path.exists():
            return empty
        caller = CALLER.get()
        async with caller.computing:
            await caller.cpu.throttle()  # Concurrent calls passed the first check before any of them was charged.
            async with self._searching:
                self._file.prepare_search()
                return await caller.cpu.in_thread(partial(query, self._path))


async def search_with_rejected_reviews(
    query: verdict_search.VerdictQuery,
    search: Callable[[verdict_search.VerdictQuery], Awaitable[verdict_search.SearchPage]],
    find_reviews: Callable[[Sequence[str]], Awaitable[list[CallReview]]],
) -> verdict_search.SearchPage:
    """Return one page of a search in which the value `review` matches only the calls that the approvers rejected."""
    other_values = set(query.values or VerdictValue) - {VerdictValue.REVIEW}

    def needs_rejection(verdict: PermitVerdict) -> bool:
        return other_values.isdisjoint((verdict.effect, verdict.opinion))

    kept = list[verdict_search.StoredVerdict]()
    current = query
    for _ in range(1 + MAX_REFILLS):
        page = await search(current)
        reviews = await find_reviews([item.verdict.request for item in page.verdicts if needs_rejection(item.verdict)])
        rejected = {review.request for review in reviews if review.decision is Decision.REJECTED}
        kept += (
            item for item in page.verdicts if item.verdict.request in rejected or not needs_rejection(item.verdict)
        )
        if len(kept) >= query.limit:
            del kept[query.limit :]
            return page._replace(
                verdicts=kept, next=kept[-1].verdict.number + query.is_forward, has_more=True, reached_ms=0
            )
        if len(page.verdicts) < current.limit:  # The search reached the end of the log or of its budget.
            break
        current = query._replace(limit=MAX_PAGE_SIZE, position=page.next)
    return page._replace(verdicts=kept)


def logged_verdict(stored: verdict_search.StoredVerdict) -> LoggedVerdict:
    """Return a stored verdict as the API reports it."""
    excerpt = stored.excerpt
    return LoggedVerdict(
        line_of(stored.record),
        time_of(stored.record),
        excerpt.explanation if excerpt else None,
        details_of(stored.record),
    )


def _forgotten_ms(store: Store) -> int:
    """Return the time before which the node's checkpoint may have dropped the short record of a review, or 0."""
    return (
        max(0, store.chain.block(store.chain.base.height)[0].header.time_ms - REMEMBERED_DAYS * DAY_MS)
        if store.chain.base.height
        else 0
    )


def _proposals(store: Store, proposal_ids: Sequence[str]) -> dict[str, str]:
    rows = {name: store.proposals.row(parse_proposal_id(name)) for name in proposal_ids}
    return {store.chain.proposal_of(row.entry).request_id: name for name, row in rows.items() if row is not None}


def _reviews(store: Store, requests: Sequence[str]) -> list[CallReview]:
    return [
        CallReview(request, format_proposal_id(number), Decision(decision), cause)
        for request, number, decision, cause in store.proposals.permit_proposals(requests)
    ]
