"""The blocking client: the methods of `AsyncClient` for code without an event loop.

    with Client(open_directory("cluster")) as client:
        proposal = client.propose("restrict", "agent-3", wait_for_decision=True)

The work is done by one `AsyncClient` on an event loop in a thread of its own, so that a `Client` may be used by many
threads at once. Iterators fetch as they are read. Do not call it from a coroutine: it would block the loop there.
"""

from __future__ import annotations

import asyncio
import functools
import os
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import Future
from typing import Any, Concatenate, Final, ParamSpec, TypeVar

from replication.client.async_client import DEFAULT_TIMEOUT_SECONDS, AsyncClient
from replication.client.config import ClientConfig
from replication.client.errors import UsageError
from replication.client.transport import require_own_process
from replication.verify import EpochChain

P = ParamSpec("P")
T = TypeVar("T")

STOP_SECONDS: Final = 5.0
"""How long the loop's thread may take to end."""


def _blocking(
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Client, P], T]:
    """Make a blocking method from a coroutine method."""

    @functools.wraps(method)
    def call(client: Client, *args: P.args, **kwargs: P.kwargs) -> T:
        return client._run(method(client._client, *args, **kwargs))

    return call  # type: ignore[return-value]  # the names of its first argument differ


def _iterating(
    method: Callable[Concatenate[AsyncClient, P], AsyncIterator[T]],
) -> Callable[Concatenate[Client, P], Iterator[T]]:
    """Make a blocking iterator from an asynchronous one."""

    @functools.wraps(method)
    def call(client: Client, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        return client._iterate(method(client._client, *args, **kwargs))

    return call  # type: ignore[return-value]  # the names of its first argument differ


class Client:
    """A connection to one cluster for blocking code. See `AsyncClient` for what each method does, takes and raises."""

    def __init__(
        self, handle: ClientConfig, *, rounds: int | None = None, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS
    ) -> None:
        self.handle = handle
        self._client = AsyncClient(handle, rounds=rounds, timeout_seconds=timeout_seconds)
        self._process_id = os.getpid()
        self._lock = threading.Lock()
        self._closed = False
        self._closing = asyncio.Event()
        loop: Future[asyncio.AbstractEventLoop] = Future()
        self._thread = threading.Thread(
            target=lambda: asyncio.run(self._work(loop)), name="replication-client", daemon=True
        )
        self._thread.start()
        self._loop = loop.result()

    def succession(self) -> EpochChain:
        """As `AsyncClient.succession`."""
        return self._client.succession()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.disconnect()

    propose = _blocking(AsyncClient.propose)
    vote = _blocking(AsyncClient.vote)
    close = _blocking(AsyncClient.close)
    record_execution = _blocking(AsyncClient.record_execution)
    report_execution = _blocking(AsyncClient.report_execution)
    get_proposal = _blocking(AsyncClient.get_proposal)
    list_proposals = _iterating(AsyncClient.list_proposals)
    holds = _blocking(AsyncClient.holds)
    watch = _iterating(AsyncClient.watch)
    history = _iterating(AsyncClient.history)
    agreement = _blocking(AsyncClient.agreement)
    blocs = _blocking(AsyncClient.blocs)
    summary = _blocking(AsyncClient.summary)
    certificate = _blocking(AsyncClient.certificate)
    epoch = _blocking(AsyncClient.epoch)
    epochs_for = _blocking(AsyncClient.epochs_for)
    followers = _blocking(AsyncClient.followers)
    ask = _blocking(AsyncClient.ask)
    list_file = _blocking(AsyncClient.list_file)
    follow_epochs = _blocking(AsyncClient.follow_epochs)
    audit_entries = _blocking(AsyncClient.audit_entries)
    list_verdicts = _blocking(AsyncClient.list_verdicts)
    audit_head = _blocking(AsyncClient.audit_head)
    verify_chain = _blocking(AsyncClient.verify_chain)
    export_chain = _iterating(AsyncClient.export_chain)
    voters = _blocking(AsyncClient.voters)
    agreed = _blocking(AsyncClient.agreed)
    approvers = _blocking(AsyncClient.approvers)
    submit_statement = _blocking(AsyncClient.submit_statement)
    status = _blocking(AsyncClient.status)
    set_log_level = _blocking(AsyncClient.set_log_level)
    endpoint_of = _blocking(AsyncClient.endpoint_of)
    survey = _blocking(AsyncClient.survey)

    def disconnect(self) -> None:
        """Close the connections and end the thread. May be called twice."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
        self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join(STOP_SECONDS)

    async def _work(self, loop: Future[asyncio.AbstractEventLoop]) -> None:
        """Keep the event loop running until the client is closed."""
        async with self._client:
            loop.set_result(asyncio.get_running_loop())
            await self._closing.wait()

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        try:
            require_own_process(self._process_id)
            with self._lock:
                if self._closed:
                    raise UsageError("The client is closed. Make a new one.")
                future = asyncio.run_coroutine_threadsafe(work, self._loop)
        except UsageError:
            work.close()
            raise
        try:
            return future.result()
        except BaseException:
            future.cancel()  # Ctrl-C must not leave the call running
            raise

    def _iterate(self, items: AsyncIterator[T]) -> Iterator[T]:
        """The items of an asynchronous iterator, each fetched when it is asked for."""
        while True:
            try:
                item = self._run(_next(items))
            except StopAsyncIteration:
                return
            try:
                yield item
            except BaseException:
                # The consumer stopped early. (After a failed or interrupted fetch the iterator closes itself.)
                aclose = getattr(items, "aclose", None)
                if aclose is not None and not self._closed:
                    self._run(aclose())
                raise


async def _next(items: AsyncIterator[T]) -> T:
    return await anext(items)
