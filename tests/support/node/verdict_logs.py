"""Voters with real verdict logs, and a client that reads them without a network."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from tests.support.enforcer.permits import request_for
from tests.support.protocol.ledger_builder import START_MS, LedgerBuilder

from agent_consensus.formats.canonical import MAX_INTEGER
from replication._util.search import Search
from replication.api.client import AsyncClient
from replication.api.messages.tool_calls.verdicts import (
    CallReview,
    CountVerdictsRequest,
    FindCallsRequest,
    FoundCalls,
    LoggedVerdict,
    VerdictHistogram,
    VerdictPage,
)
from replication.consensus.model import Decision
from replication.errors import UnavailableError
from replication.node.storage.proofs import epoch_proofs
from replication.node.tool_calls.verdicts import verdict_search
from replication.node.tool_calls.verdicts.verdict_keeper import logged_verdict, search_with_rejected_reviews
from replication.node.tool_calls.verdicts.verdict_log import VerdictLog
from replication.protocol.schema.epochs import Add, Replace
from replication.protocol.schema.tool_calls.commands import VerdictCode
from replication.protocol.schema.tool_calls.permits import (
    MINUTE_MS,
    PermitRequest,
    PermitVerdict,
    VerdictValue,
    keep_arguments,
)
from replication.verify import EpochChain

Fault = Callable[[Any, Any], Awaitable[Any]]
"""A function from a request and the correct response to the response that a faulty voter sends."""

RETENTION_MS = 86_400_000

_LETTERS = {value[0]: value for value in VerdictValue}


class LoggedVoters:
    """The voters m1, m2 and so on. The object also stands in for an `AsyncClient`.

    Attributes:
        now_ms: The clock of all voters. Each call advances it by 10 ms.
        reviews: The proposal ID and the decision of each reviewed call, by request digest.
        behind: The voters that know no review yet.
        without_arguments: The voters that keep no arguments.
        without_search: The voters that ignore the words of a search, as those of release 0.5 do.
        faults: The behavior of each faulty voter.
        requests: The number of requests that each voter has received.
    """

    def __init__(self, directory: Path, count: int = 4) -> None:
        self.now_ms = START_MS
        self.forgotten_ms: dict[str, int] = {}
        self.reviews: dict[str, tuple[str, Decision]] = {}
        self.behind = set[str]()
        self.without_arguments = set[str]()
        self.without_search = set[str]()
        self.faults: dict[str, Fault] = {}
        self.requests = Counter[str]()
        self.config = SimpleNamespace(discover_voters=True)
        self.ledger = LedgerBuilder(count)
        self._epochs = EpochChain(self.ledger.genesis)
        self._directory = directory
        self.logs = {voter: VerdictLog(directory / voter) for voter in self._epochs.latest.ids}

    @property
    def client(self) -> AsyncClient:
        return cast("AsyncClient", self)

    def close(self) -> None:
        for log in self.logs.values():
            log.close()

    def request(self, **fields: Any) -> PermitRequest:
        self.now_ms += 10
        return request_for("ab" * 32, self.now_ms, **fields)

    def call(self, values: str = "aaaa", **fields: Any) -> str:
        """Log a new call, and return its digest. `values` has each voter's verdict by its initial, or `-` for none."""
        return self.log(self.request(**fields), values)

    def log(self, request: PermitRequest, values: str, reason: str = "", code: VerdictCode = VerdictCode.POLICY) -> str:
        keep_arguments(request)
        for (voter, log), letter in zip(self.logs.items(), values, strict=True):
            if letter != "-":
                verdict = PermitVerdict.to(request, log.next_number(self.now_ms, 0), _LETTERS[letter], reason, code)
                details = [] if voter in self.without_arguments else [request.details]
                log.append(request.enforcer, [request.account], [verdict], self.now_ms, (), details)
        return request.digest

    def expire(self, *voters: str) -> None:
        """Let the retention period of all verdicts so far end on some voters."""
        for log in (self.logs[voter] for voter in voters):
            log.seal()
            log.mark_recorded(1)
            while log.trim(10**9, self.now_ms)[0]:
                pass

    def review(self, request: str, decision: str) -> str:
        proposal_id, _ = self.reviews.get(request, (f"prop-{len(self.reviews) + 1:04}", None))
        self.reviews[request] = proposal_id, Decision(decision)
        return request

    def change(self, change: Add | Replace) -> None:
        """Commit a membership change, which the client does not know yet. New voters come last in `logs`."""
        self.now_ms += 10
        self.ledger.now_ms = self.now_ms
        self.ledger.change(change)
        if change.voter.id not in self.ledger.epoch.ids:
            self.ledger.block(self.ledger.rejoin(change.voter.id))
        self.now_ms = self.ledger.now_ms + 10
        for voter in self.logs.keys() - set(self.ledger.epoch.ids):
            self.logs.pop(voter).close()
        for voter in set(self.ledger.epoch.ids) - self.logs.keys():
            self.logs[voter] = VerdictLog(self._directory / voter)

    def epoch_chain(self) -> EpochChain:
        return self._epochs

    async def epoch(self, *_: object, **__: object) -> None:
        self._epochs.follow(
            tuple(epoch_proofs(self.ledger.store, self.ledger.epoch.number, self._epochs.latest.number))
        )

    async def _call_once(self, request: Any, *, node: str) -> Any:
        self.requests[node] += 1
        if node not in self.logs:
            await refuse(request, None)
        self.logs[node].flush()
        response = await self._respond(request, node)
        return await self.faults[node](request, response) if node in self.faults else response

    async def _respond(self, request: Any, node: str) -> Any:
        path = self._directory / node

        async def search(query: verdict_search.VerdictQuery) -> verdict_search.SearchPage:
            return verdict_search.search(path, query)

        async def find_reviews(requests: Sequence[str]) -> list[CallReview]:
            known = {} if node in self.behind else self.reviews
            return [CallReview(digest, *known[digest]) for digest in requests if digest in known]

        if isinstance(request, CountVerdictsRequest):
            counts = verdict_search.count(path, request.start_ms // MINUTE_MS, request.bucket_minutes, request.buckets)
            values = VerdictValue.ALLOW, VerdictValue.DENY, VerdictValue.REVIEW
            allow, deny, review = (tuple(counts[value]) for value in values)
            return VerdictHistogram(allow, deny, review)
        if isinstance(request, FindCallsRequest):
            found = verdict_search.find(path, [(key.request, key.enforcer, key.requested_ms) for key in request.calls])
            reviews = tuple(await find_reviews([key.request for key in request.calls]))
            return FoundCalls(_logged(found), reviews, self.forgotten_ms.get(node, 0))
        times = request.since_ms, request.until_ms or MAX_INTEGER
        filters = request.agent or "*", request.tool, request.values, request.conversation
        query = verdict_search.VerdictQuery(request.page_size, request.position, request.is_forward, *times, *filters)
        if request.words and node not in self.without_search:
            proposals = {digest: review[0] for digest, review in self.reviews.items() if node not in self.behind}
            query = query._replace(
                search=Search.parse(request.words), voters=self.ledger.epoch.ids, proposals=proposals
            )
        if request.only_rejected_reviews:
            page = await search_with_rejected_reviews(query, search, find_reviews)
        else:
            page = await search(query)
        epoch = self.ledger.epoch.number
        return VerdictPage(
            _logged(page.verdicts),
            page.next,
            page.has_more,
            self.now_ms,
            epoch,
            page.deleted_end,
            RETENTION_MS,
            node in self.without_arguments,
            bool(query.search),
            page.reached_ms,
        )


def _logged(verdicts: list[verdict_search.StoredVerdict]) -> tuple[LoggedVerdict, ...]:
    return tuple(map(logged_verdict, verdicts))


async def refuse(_request: Any, _response: Any) -> Any:
    """Fail like a node that is not running."""
    raise UnavailableError("the connection was refused")


async def hang(_request: Any, _response: Any) -> Any:
    """Never respond."""
    await asyncio.Event().wait()
