"""The cache that makes it safe for a client to retry a vote or a receipt."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Generic, TypeVar

from replication.node.errors import RequestRejectedError
from replication.node.runtime import quotas
from replication.node.runtime.status import RpcReason
from replication.protocol.ledger.results import Reason

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class _CachedRequest(Generic[T]):
    content: bytes
    size_bytes: int
    task: asyncio.Task[T]

    @property
    def has_failed(self) -> bool:
        return self.task.done() and (self.task.cancelled() or self.task.exception() is not None)


class IdempotencyCache(Generic[T]):
    """A cache of results by request ID, which keeps a retried write from running twice.

    `VoteService` has one cache for votes and one for receipts, and passes each such write to `run_once`. The request
    IDs of different callers are kept separate.

    A retry joins the running request, or gets its cached result. The newest `quotas.MAX_CACHED_WRITES` results are
    kept, and failures are not cached. After a restart only votes are still deduplicated, by `LocalVoter`.
    """

    def __init__(self) -> None:
        self._callers: defaultdict[str, dict[str, _CachedRequest[T]]] = defaultdict(dict)

    async def run_once(
        self, request_id: str, content: tuple[object, ...], work: Callable[[], Coroutine[Any, Any, T]]
    ) -> T:
        """Run `work` at most once per request ID, and return its result. Canceling the call does not cancel the work.

        Raises:
            RequestRejectedError: The ID was used with different content, or the caller has too many pending writes.
        """
        text = repr(content).encode("utf-8", "surrogatepass")
        digest = sha256(text).digest()
        requests = self._callers[quotas.CALLER.get().name]
        request = requests.get(request_id)
        if request is None or request.has_failed:
            _evict_requests(requests)
            request = _CachedRequest(digest, len(text), asyncio.ensure_future(work()))
            requests[request_id] = request
        elif request.content != digest:
            raise RequestRejectedError(
                Reason.REQUEST_ID_REUSED,
                f"Request ID {request_id} was already used with different content. Use a new ID for each request, and "
                "reuse an ID only to retry the same request.",
                metadata={"request_id": request_id},
            )
        return await asyncio.shield(request.task)


def _evict_requests(requests: dict[str, _CachedRequest[Any]]) -> None:
    """Make room for a new request in one caller's idempotency cache.

    The oldest finished requests are evicted. The new request is rejected if too many requests are still pending.
    """
    in_flight = [request for request in requests.values() if not request.task.done()]
    size_bytes = sum(request.size_bytes for request in in_flight)
    if len(in_flight) >= quotas.MAX_PENDING_WRITES or size_bytes >= quotas.MAX_PENDING_WRITE_BYTES:
        raise RequestRejectedError(
            RpcReason.TOO_MANY_PENDING,
            (
                f"{len(in_flight)} of your requests ({size_bytes} bytes) are waiting to be committed on this "
                "node. Wait for their responses and retry."
            ),
        )
    finished = [request_id for request_id, request in requests.items() if request.task.done()]
    for request_id in finished[: max(0, len(finished) + 1 - quotas.MAX_CACHED_WRITES)]:
        del requests[request_id]
