"""The blocking client, which offers the methods of `AsyncClient` to code without an event loop."""

from __future__ import annotations

import asyncio
import functools
import os
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterable, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Any, Concatenate, Final, ParamSpec, Self, TypeVar

from replication.api.client.async_client import DEFAULT_TIMEOUT_SECONDS, AsyncClient
from replication.api.client.config import ClientConfig, Endpoint
from replication.api.client.listings import AsyncListing, Listing
from replication.api.client.transport import require_own_process
from replication.errors import UsageError
from replication.protocol.verify.epochs import EpochChain

P = ParamSpec("P")
T = TypeVar("T")

STOP_SECONDS: Final = 5.0
"""The time to wait for the background thread to exit when the client is closed."""


def _blocking(
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Client, P], T]:
    """Wrap a coroutine method of `AsyncClient` as a blocking method of `Client`."""

    @functools.wraps(method)
    def call(client: Client, *args: P.args, **kwargs: P.kwargs) -> T:
        return client._run(method(client._client, *args, **kwargs))

    return call  # type: ignore[return-value]  # Only the name of the first parameter differs.


def _iterating(
    method: Callable[Concatenate[AsyncClient, P], AsyncIterator[T]],
) -> Callable[Concatenate[Client, P], Iterator[T]]:
    """Wrap an asynchronous iterator method of `AsyncClient` as a blocking iterator method of `Client`."""

    @functools.wraps(method)
    def call(client: Client, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        return client._iterate(method(client._client, *args, **kwargs))

    return call  # type: ignore[return-value]  # Only the name of the first parameter differs.


def _batched(
    method: Callable[Concatenate[AsyncClient, P], AsyncIterator[T]],
    batches: Callable[Concatenate[AsyncClient, P], AsyncIterator[Iterable[T]]],
) -> Callable[Concatenate[Client, P], Iterator[T]]:
    """Wrap an iterator method as `_iterating` does, given another one that yields the same items in batches."""

    @functools.wraps(method)
    def call(client: Client, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        return client._unbatched(batches(client._client, *args, **kwargs))

    return call  # type: ignore[return-value]  # Only the name of the first parameter differs.


def _listing(
    method: Callable[Concatenate[AsyncClient, P], AsyncListing[T]],
) -> Callable[Concatenate[Client, P], Listing[T]]:
    """Wrap a method of `AsyncClient` that returns a list page by page as a method of `Client`."""

    @functools.wraps(method)
    def call(client: Client, *args: P.args, **kwargs: P.kwargs) -> Listing[T]:
        listing = method(client._client, *args, **kwargs)
        return Listing(listing, client._unbatched(listing._batches))

    return call  # type: ignore[return-value]  # Only the name of the first parameter differs.


class Client:
    """A blocking client for a cluster.

    `Client` has the same methods as `AsyncClient`, with the same arguments, results and exceptions. It runs an
    `AsyncClient` in a background thread, so any number of threads can share it. Iterators fetch items as you read them.
    In a coroutine, use `AsyncClient` instead, because `Client` blocks the event loop.

    Call `close` when you are done, or use the client as a context manager.

    Example:
        ```python
        from replication import Client

        with Client.from_directory("demo") as client:
            proposal = client.propose("quarantine", "agent-7", {"score": 0.97}, wait_for_decision=True)
            print(proposal.id, proposal.decision)
        ```

    Attributes:
        config: The connection settings.
    """

    def __init__(
        self, config: ClientConfig, *, rounds: int | None = None, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS
    ) -> None:
        """Create a client and start its background thread. Connections are opened on first use.

        Args:
            config: The connection settings.
            rounds: The maximum number of times to try all nodes when none is available. By default, the client retries
                until the call times out.
            timeout_seconds: The default time limit of a call, including all retries.
        """
        self.config = config
        self._client = AsyncClient(config, rounds=rounds, timeout_seconds=timeout_seconds)
        self._process_id = os.getpid()
        self._lock = threading.Lock()
        self._closed = False
        self._closing = asyncio.Event()
        loop: Future[asyncio.AbstractEventLoop] = Future()
        self._thread = threading.Thread(
            target=lambda: asyncio.run(self._run_loop(loop)), name="replication-client", daemon=True
        )
        self._thread.start()
        self._loop = loop.result()

    @classmethod
    def from_directory(
        cls, directory: str | Path, role: str = "", *, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS
    ) -> Self:
        """Create a client from a cluster directory.

        Args:
            directory: The cluster directory, as created by `acp init` or `acp up`.
            role: The role whose TLS certificate to use. Defaults to the most privileged role in the directory.
            timeout_seconds: The default time limit of a call, including all retries.

        Returns:
            The client. It connects on first use.

        Raises:
            UsageError: The role is unknown.
            OperatorError: A file is missing, unreadable or invalid.
        """
        return cls(ClientConfig.from_directory(directory, role), timeout_seconds=timeout_seconds)

    @property
    def endpoints(self) -> tuple[Endpoint, ...]:
        """The nodes that the client calls now: any configured nodes, and the voters of its newest verified epoch."""

        async def read() -> tuple[Endpoint, ...]:  # Reading can extend the epochs, which belong to the client's thread.
            return self._client.endpoints

        return self._run(read())

    def epoch_chain(self) -> EpochChain:
        """Return the epochs that this client has verified so far. Later calls extend the same object.

        Returns:
            The chain of verified epochs.

        Raises:
            UsageError: The client has no genesis file.
        """
        return self._client.epoch_chain()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    propose = _blocking(AsyncClient.propose)
    vote = _blocking(AsyncClient.vote)
    close_proposal = _blocking(AsyncClient.close_proposal)
    record_execution = _blocking(AsyncClient.record_execution)
    report_execution = _blocking(AsyncClient.report_execution)
    propose_grant = _blocking(AsyncClient.propose_grant)
    revoke_grant = _blocking(AsyncClient.revoke_grant)
    grants = _listing(AsyncClient.grants)
    get_proposal = _blocking(AsyncClient.get_proposal)
    get_proposals = _blocking(AsyncClient.get_proposals)
    list_proposals = _listing(AsyncClient.list_proposals)
    holds = _blocking(AsyncClient.holds)
    watch = _iterating(AsyncClient.watch)
    history = _listing(AsyncClient.history)
    agreement = _blocking(AsyncClient.agreement)
    blocs = _blocking(AsyncClient.blocs)
    summary = _blocking(AsyncClient.summary)
    certificate = _blocking(AsyncClient.certificate)
    epoch = _blocking(AsyncClient.epoch)
    call = _blocking(AsyncClient.call)
    read = _blocking(AsyncClient.read)
    pages = _iterating(AsyncClient.pages)
    get_status_list_file = _blocking(AsyncClient.get_status_list_file)
    audit_entries = _blocking(AsyncClient.audit_entries)
    list_verdicts = _blocking(AsyncClient.list_verdicts)
    limits = _blocking(AsyncClient.limits)
    audit_head = _blocking(AsyncClient.audit_head)
    verify_chain = _blocking(AsyncClient.verify_chain)
    export_chain = _batched(AsyncClient.export_chain, AsyncClient._export_batches)
    voters = _blocking(AsyncClient.voters)
    call_confirmed = _blocking(AsyncClient.call_confirmed)
    approvers = _blocking(AsyncClient.approvers)
    submit_statement = _blocking(AsyncClient.submit_statement)
    status = _blocking(AsyncClient.status)
    failed_votes = _blocking(AsyncClient.failed_votes)
    endpoint_of = _blocking(AsyncClient.endpoint_of)
    survey = _blocking(AsyncClient.survey)

    def close(self) -> None:
        """Close the connections and stop the background thread. Calling this method again has no effect."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
        self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join(STOP_SECONDS)

    async def _run_loop(self, loop: Future[asyncio.AbstractEventLoop]) -> None:
        """Keep the event loop running until the client is closed."""
        async with self._client:
            loop.set_result(asyncio.get_running_loop())
            await self._closing.wait()

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        try:
            require_own_process(self._process_id)
            with self._lock:
                if self._closed:
                    raise UsageError("The client is closed. Create a new client.")
                future = asyncio.run_coroutine_threadsafe(work, self._loop)
        except UsageError:
            work.close()
            raise
        try:
            return future.result()
        except CancelledError:
            raise UsageError("The client was closed during the call. A write may still have been committed.") from None
        except BaseException:
            future.cancel()  # Do not leave the call running after Ctrl-C.
            raise

    def _unbatched(self, batches: AsyncIterator[Iterable[T]]) -> Generator[T, None, None]:
        """Yield the items of each batch. Waking the client's thread for each item would cost more than reading it."""
        with closing(self._iterate(batches)) as fetched:
            yield from chain.from_iterable(fetched)

    def _iterate(self, items: AsyncIterator[T]) -> Generator[T, None, None]:
        """Yield the items of an asynchronous iterator, fetching each item on demand."""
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
