"""gRPC channels to the nodes of a cluster, with failover between nodes.

`AsyncClient` and the sidecar send their requests through a `Transport`. Its `EndpointList` knows which nodes to try,
`Transport._responses` is the loop that tries them, and an `_EndpointChannel` makes one attempt at one node.

A call has one overall time limit. Within that limit, the call moves on from an unavailable node to the next node, in
rounds with exponential backoff. A call that names a node goes only to that node: a vote is cast by the node that
receives it, so failing over would cast another voter's vote.

A call uses mutual TLS, or the node's local socket if the settings have one (`ClientConfig.sockets`).

When the TLS credentials change, new calls use new connections, and an old connection closes after its last call. A call
that outlives the old certificate is sent again. A channel that a DNS outage has left behind is retired in the same way.

The issuer can create a TLS certificate for any voter. A transport with the genesis file therefore accepts a read
only with the voter's signature (`replication.api.key_proofs`), and otherwise treats the node as unavailable. Whether a
response is true is for `reads` and `proposals` to decide.

A `Transport` belongs to one event loop and is not thread-safe. `Client` shows how threads can share one.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
import weakref
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Iterator
from contextlib import ExitStack, aclosing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from typing import Any, ClassVar, Final, TypeVar

import grpc
from google.protobuf.message import Message
from grpc import ChannelConnectivity
from msgspec import Struct

from agent_consensus.formats.escape import printable
from replication._util.addresses import is_address
from replication._util.logs import LimitedLog
from replication._util.names import ID_MAX_LENGTH, is_id, is_voter_id
from replication._util.shell import shell_quote
from replication._util.tasks import cancel_all, keep, share
from replication.api.channels import CALL_ID_KEY, EPOCH_REVISION_KEY, channel_options, new_call_id, wait_until_reachable
from replication.api.client.config import ClientConfig, Endpoint, followed_files
from replication.api.client.credentials import Credentials
from replication.api.client.epochs import KnownEpochs, fetch_epochs
from replication.api.client.errors import translate, unproven, unreachable
from replication.api.client.replies import PLAIN, CallTerms, CallTurn, NodeReply
from replication.api.convert import to_message
from replication.api.heights import HEIGHTS_KEY, HEIGHTS_VERSION, MIN_HEIGHT_KEY, PROOF_KEY, Heights
from replication.api.key_proofs import (
    CHALLENGE_KEY,
    SIGNATURE_KEY,
    metadata_value,
    new_challenge,
    refusal_bytes,
    response_input,
)
from replication.api.local_socket import CHANNEL_OPTIONS, socket_target
from replication.api.messages.audit import ListEpochsRequest
from replication.api.messages.cluster import GetStatusRequest
from replication.api.methods import CALLS, OPERATORS, Rpc
from replication.errors import (
    ConflictError,
    DeadlineExceededError,
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
    RemoteError,
    ResponseError,
    TlsHandshakeError,
    UnauthenticatedError,
    UnavailableError,
    UsageError,
    VerificationError,
)
from replication.protocol.crypto.keys import verify
from replication.protocol.crypto.pki import expiry
from replication.protocol.errors import CertificateExpiredError, CertificateForeignError, RenewalError
from replication.protocol.schema.epochs import MAX_VOTERS, Epoch
from replication.protocol.verify.epochs import EpochChain

T = TypeVar("T")

CONNECT_SECONDS: Final = 2.0
"""The time to wait for a connection to one node before trying the next node."""

HEDGE_SECONDS: Final = 1.5
"""The time for which a node may be silent before a request also goes to the next node."""

CHANNEL_POLL_SECONDS: Final = 0.002
"""The shortest polling interval for a channel that is connecting."""

DRAIN_SECONDS: Final = 0.02
"""The time in which gRPC reports the end of canceled calls. It logs an error if their event loop is closed by then."""

INITIAL_BACKOFF_SECONDS: Final = 0.05
MAX_BACKOFF_SECONDS: Final = 1.0
"""The maximum backoff after a round in which no node was available. The backoff doubles after each round."""

MAX_TIMEOUT_SECONDS: Final = 24 * 3600.0

VOTER_REFRESH_SECONDS: Final = 60.0
"""The interval at which a client in use asks all nodes for the voters, so that its usual node cannot hide a change."""

FOLLOW_SECONDS: Final = 5.0
"""The time limit for fetching the epochs that a node has announced."""

LOOKUP_SECONDS: Final = 0.5
"""The time for which a call to an unavailable voter waits for the other nodes to prove a new address."""

_REFUSALS: Final = (NotFoundError, ConflictError, InvalidArgumentError)
"""The errors that say something about the cluster's state, and not about one node or connection."""

ANY_VOTER: Final = "*"
"""The scope of a call that may go to any voter. The scope of another call is its voter's ID."""

_CALL_ID: Final[ContextVar[str]] = ContextVar("acp_call_id", default="")

_log = logging.getLogger(__package__)


@contextmanager
def call_id(value: str) -> Iterator[None]:
    """Set the call ID, which nodes log, for all calls that this task or thread makes inside the `with` block.

    Example:
        with call_id("request-4711"):
            client.propose(...)

    Raises:
        UsageError: The ID is malformed.
    """
    if not is_id(value):
        raise UsageError(
            f"{value!r:.80} is not a valid call ID. Use 1 to {ID_MAX_LENGTH} characters from A-Z a-z 0-9 . _ -"
        )
    token = _CALL_ID.set(value)
    try:
        yield
    finally:
        _CALL_ID.reset(token)


def has_call_id() -> bool:
    """Return whether the current task is inside a `with call_id` block."""
    return bool(_CALL_ID.get())


@contextmanager
def _call_scope() -> Iterator[str]:
    """Yield the ID of a new call, and attach the ID to any `RemoteError` that the call raises."""
    current_id = _CALL_ID.get() or new_call_id()
    try:
        yield current_id
    except RemoteError as error:
        _tag(error, current_id)
        raise


def _tag(error: RemoteError, current_id: str) -> RemoteError:
    if not error.call_id:
        error.call_id = current_id
        error.add_note(f"call {current_id}: search the node's log for call={current_id}")
    return error


@contextmanager
def call_scope() -> Iterator[None]:
    """Give one call ID to all requests inside the `with` block, and to its errors."""
    with _call_scope() as current_id, call_id(current_id):
        yield


def require_timeout(seconds: float) -> None:
    """Raise `UsageError` unless a number is a valid time limit."""
    if not isinstance(seconds, int | float) or not 0 < seconds <= MAX_TIMEOUT_SECONDS:
        raise UsageError(f"Invalid timeout {seconds!r} s. Use a number above 0, at most {MAX_TIMEOUT_SECONDS:.0f}.")


def require_own_process(process_id: int) -> None:
    """Raise `UsageError` if this process is a fork of the process with the given ID.

    Neither gRPC nor threads survive a fork, so every call would hang.
    """
    if process_id != os.getpid():
        raise UsageError(
            "Clients do not work in this process, because it was forked from a process that had already used "
            'a client. Start processes with multiprocessing.get_context("spawn"), or create the first client '
            "after the fork."
        )


class EndpointList:
    """The node addresses that a client tries, in order of preference.

    The transport creates the list, and consults it during every call, because the voters can change at any time.

    Configured endpoints come first, and then the voters of the newest verified epoch. An endpoint that was a voter's
    when the settings were loaded is dropped when that voter leaves or moves.

    A client without the genesis file has no `epochs`, and uses the voters that a node reported instead. A false address
    then only costs time, because TLS authenticates the voter and the configured endpoints stay.

    Attributes:
        unreachable: The endpoints that have been unavailable since the client last got a response from any node.
    """

    def __init__(self, config: ClientConfig, epochs: KnownEpochs | None = None) -> None:
        self.unreachable: set[Endpoint] = set()
        self._config = config
        self._epochs = epochs
        self._first_voters = () if epochs is None else _endpoints_in(epochs.chain.latest)
        self._reported: tuple[Endpoint, ...] = ()
        self._created_at = time.monotonic()
        self._refreshed_at = -math.inf

    @property
    def endpoints(self) -> tuple[Endpoint, ...]:
        """The current endpoints, including the voters that another process has stored in the client's directory."""
        if not self._config.discover_voters:
            return self._config.endpoints
        voters = self._reported if self._epochs is None else _endpoints_in(self._epochs.sync().latest)
        kept = (item for item in self._config.endpoints if item in voters or item not in self._first_voters)
        return tuple(dict.fromkeys((*kept, *voters)))

    def take_refresh(self, *, after_failure: bool = False) -> bool:
        """Return whether it is time to ask all nodes for the voters, and if so, start the next interval.

        A new client waits for one interval before it first asks, unless a call has failed (`after_failure`).
        """
        since = self._refreshed_at if after_failure else max(self._refreshed_at, self._created_at)
        is_due = self._config.discover_voters and time.monotonic() - since >= VOTER_REFRESH_SECONDS
        if is_due:
            self._refreshed_at = time.monotonic()
        return is_due

    def matching(self, scope: str) -> tuple[Endpoint, ...]:
        """Return the current endpoints of the voter with the ID `scope`, or all of them for `ANY_VOTER`."""
        return tuple(endpoint for endpoint in self.endpoints if scope in (ANY_VOTER, endpoint.voter_id))

    def endpoints_of(self, voter_id: str) -> tuple[Endpoint, ...]:
        """Return the endpoints of a voter, or the last endpoint of a former voter, or raise `UnknownNodeError`."""
        if matches := tuple(endpoint for endpoint in self.endpoints if endpoint.voter_id == voter_id):
            return matches
        may_call = self._config.discover_voters or self._config.confirm_with_voters
        history = self._epochs.chain.epochs if self._epochs is not None and may_call else []
        former = (Endpoint(voter.address, voter_id) for epoch in reversed(history) if (voter := epoch.get(voter_id)))
        return (next(former, None) or replace(self._config, endpoints=self.endpoints).endpoint_of(voter_id),)

    def lacks(self, voter_id: str) -> bool:
        """Return whether a voter's address is unknown and the client is allowed to ask the cluster for it."""
        return self._config.discover_voters and all(endpoint.voter_id != voter_id for endpoint in self.endpoints)

    def advise(self, error: RemoteError) -> RemoteError:
        """Return `error`. If the client can reach none of its voters, first add the repair command to its message."""
        file = self._epochs.genesis_file if self._epochs is not None and self._config.discover_voters else None
        # Sockets mean that the nodes' own directories are here, so the nodes are more likely stopped than replaced.
        if file is not None and not self._config.sockets and self.unreachable.issuperset(self.endpoints):
            option = "--dir" if file.with_name("clients").is_dir() else "--node-dir"
            command = f"acp status --epoch-pin {option} {shell_quote(file.parent)} --endpoint ID=HOST:PORT"
            error.args = (f"{error} If all voters were replaced, run this with a current voter's address: {command}",)
        return error

    def learn(self, voters: Iterable[tuple[str, str]]) -> None:
        """Store the (voter ID, address) pairs that a node reported, skipping malformed pairs."""
        self._reported = tuple(
            Endpoint(address, voter_id)
            for voter_id, address in list(voters)[:MAX_VOTERS]
            if is_voter_id(voter_id) and is_address(address)
        )


def _endpoints_in(epoch: Epoch) -> tuple[Endpoint, ...]:
    return tuple(Endpoint(voter.address, voter.id) for voter in epoch.voters)


@dataclass(slots=True, eq=False)
class _EndpointChannel:
    """An endpoint with its gRPC channel. `was_ready` distinguishes a lost connection from a rejected handshake."""

    endpoint: Endpoint
    channel: grpc.aio.Channel
    epochs: KnownEpochs | None
    is_local: bool = False
    """Whether the channel leads to a local socket, which has no TLS handshake and needs no signed responses."""
    was_ready: bool = False
    users: int = 0
    """The number of calls and streams that use the channel."""

    async def send(
        self, call: Rpc, message: Message, call_id: str, deadline: float, terms: CallTerms = PLAIN
    ) -> AsyncGenerator[NodeReply, None]:
        """Send a request, and yield the node's response or stream of responses."""
        if await self._connect(min(deadline, time.monotonic() + CONNECT_SECONDS)) is ChannelConnectivity.CONNECTING:
            # The connection is neither established nor refused, so packets are being dropped. An RPC would hang too.
            raise unreachable(self.endpoint, "the connection timed out")
        multicallable: Any = self.channel.unary_stream if call.is_stream else self.channel.unary_unary
        voter = self.endpoint.voter_id
        request = message.SerializeToString()
        is_signed = (call.is_signed or terms.is_testimony) and not self.is_local
        chain = self.epochs.chain if self.epochs is not None and is_signed else None
        challenge = b"" if chain is None else new_challenge()
        min_height = b"" if terms.min_height is None else terms.min_height.to_bytes(8)
        wanted = (CHALLENGE_KEY, challenge), (MIN_HEIGHT_KEY, min_height), (PROOF_KEY, terms.proof)
        metadata = ((CALL_ID_KEY, call_id), *(item for item in wanted if item[1]))
        timeout = None if deadline == math.inf else max(deadline - time.monotonic(), 0.001)
        rpc = multicallable(call.path)(request, timeout=timeout, metadata=metadata)
        refusal = None
        try:
            if call.is_stream:
                async for response in rpc:
                    yield NodeReply(voter, call, response)
                return
            response, trailers = await rpc, await rpc.trailing_metadata()
        except grpc.aio.AioRpcError as error:
            refusal = _tag(translate(error, self.endpoint, self.was_ready or self.is_local), call_id)
            refusal.__cause__ = error
            response, trailers = refusal_bytes(refusal.reason), error.trailing_metadata()
        finally:
            rpc.cancel()  # The consumer may have stopped early.
        if call.request is not ListEpochsRequest or terms.is_testimony:
            await self._follow(trailers, call_id, deadline)  # First, because the voter's key may be new.
        if refusal and not (terms.is_testimony and isinstance(refusal, _REFUSALS)):
            raise refusal
        heights = metadata_value(trailers, HEIGHTS_KEY)
        if chain is not None:
            signed = response_input(chain.genesis.cluster, voter, call.path, challenge, request, response, heights)
            # A node of release 0.5 signs no refusal.
            is_exempt = refusal and not heights and chain.latest.rules.protocol_version < HEIGHTS_VERSION
            key = chain.latest.node_key(voter) or b""
            if not is_exempt and not verify(key, metadata_value(trailers, SIGNATURE_KEY), signed):
                raise refusal or unproven(self.endpoint)
        response += type(refusal).__name__.encode() if refusal else b""
        yield NodeReply(voter, call, response, Heights.read(heights), refusal)

    async def _follow(self, trailers: Iterable[Any] | None, call_id: str, deadline: float) -> None:
        """Fetch and store the epochs that a response announces. If that fails, the next response causes a retry."""
        revision = int.from_bytes(metadata_value(trailers, EPOCH_REVISION_KEY))
        if self.epochs is None or revision <= self.epochs.chain.latest.revision:
            return
        listing = CALLS[ListEpochsRequest]
        deadline = min(deadline, time.monotonic() + FOLLOW_SECONDS)

        async def send(request: ListEpochsRequest) -> Any:
            message = to_message(request, listing.request_message)
            async with aclosing(self.send(listing, message, call_id, deadline)) as pages:
                return (await anext(pages)).value

        with suppress(RemoteError, ResponseError, VerificationError):
            await fetch_epochs(self.epochs.chain, send)
        self.epochs.sync()

    async def _connect(self, deadline: float) -> ChannelConnectivity:
        """Wait until the channel is connected, the connection fails or the deadline passes, and return its state."""
        state = self.channel.get_state(try_to_connect=True)
        started = now = time.monotonic()
        while state in (ChannelConnectivity.IDLE, ChannelConnectivity.CONNECTING) and now < deadline:
            # gRPC's watch of a channel's state cannot be canceled, and logs an error if it outlives the event loop.
            await asyncio.sleep(min(deadline - now, CHANNEL_POLL_SECONDS + (now - started) / 20))
            now = time.monotonic()
            state = self.channel.get_state(try_to_connect=True)
        self.was_ready = self.was_ready or state is ChannelConnectivity.READY
        return state


class Transport:
    """A connection pool that sends calls to the nodes of one cluster.

    `AsyncClient` and the enforcer each create a transport, use it on one event loop, and await `close` at the end.
    `unary` and `stream` fail over between nodes. A caller that chooses the nodes itself uses `call_once`, or borrows a
    gRPC channel with `channel`. The transport connects to each node on first use.

    `rounds` is the maximum number of times to try all nodes. None means until the deadline. The transport keeps
    `epochs` up to date. Without them, only TLS authenticates the responses.
    """

    _process_id: ClassVar[int] = 0
    """The ID of the process that opened the first channel, to detect use after a fork."""

    def __init__(self, config: ClientConfig, *, rounds: int | None = None, epochs: KnownEpochs | None = None) -> None:
        self._epochs = epochs
        self.endpoint_list = EndpointList(config, epochs)
        self._config = config
        self._rounds = rounds
        self._nodes: dict[Endpoint, _EndpointChannel] = {}
        self._local_nodes: dict[str, _EndpointChannel] = {}
        self._socket_targets = ExitStack()
        self._preferred: Endpoint | None = None
        self.height = 0
        """The highest block that this client knows to be committed. It includes the client's own writes."""
        self._suspects: set[str] = set()
        self._warnings = LimitedLog(_log, 60.0)
        self._heard_at: dict[str, float] = {}
        """The monotonic time of each voter's latest reply."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._refresh_task: asyncio.Task[None] | None = None
        self._closed = False
        self._canceled_at = -math.inf
        self._retired: set[_EndpointChannel] = set()
        """The channels that were replaced and are not closed yet."""
        self._closing: set[asyncio.Task[None]] = set()
        self._reconnecting: dict[_EndpointChannel, asyncio.Task[None]] = {}
        self._credentials = Credentials(config.certificate, config.private_key, config.ca_certificate)
        self._files = followed_files(config)
        self._renewer = None if self._files is None else self._files.renewer
        self._expires_at = math.inf
        """The Unix time at which the certificate expires, if it renews itself."""
        self._stop_renewing = None if self._renewer is None else weakref.finalize(self, self._renewer.start())

    async def close(self) -> None:
        """Close every channel, and cancel the calls that are in progress."""
        self._closed = True
        if self._refresh_task is not None:
            self._refresh_task.cancel()
        if self._stop_renewing is not None:
            self._stop_renewing()
        nodes = [*self._nodes.values(), *self._local_nodes.values(), *self._retired]
        self._retired = set()
        self._nodes = {}
        self._local_nodes = {}
        is_busy = any(node.users for node in nodes) or self._canceled_at > time.monotonic() - DRAIN_SECONDS
        for node in nodes:
            await node.channel.close()
        await cancel_all(list(self._reconnecting.values()))
        await asyncio.gather(*self._closing)
        if is_busy:
            await asyncio.sleep(DRAIN_SECONDS)
        self._socket_targets.close()

    def credentials(self, *, check_now: bool = False) -> Credentials:
        """Return the current TLS credentials, and retire the connections that use earlier credentials.

        The result is the same object until the credentials change. `check_now` skips the polling interval.
        """
        if self._files is not None and (current := self._files.current(check_now=check_now)) is not self._credentials:
            self._credentials = current
            if self._renewer is not None:
                self._expires_at = expiry(current.certificate).timestamp()
            self._retired.update(self._nodes.values())
            self._nodes = {}
            self._close_unused()
        return self._credentials

    def report_failure(self, error: RemoteError) -> None:
        """Renew the certificate early if an error shows that a node no longer trusts the CA that issued it."""
        if self._renewer is not None and error.reason == CertificateForeignError.reason:
            self._renewer.report_distrust()

    def is_fixed_by_renewal(self, error: RemoteError, used: Credentials) -> bool:
        """Return whether a call that failed with the credentials `used` should be sent again with newer credentials."""
        is_connection_error = isinstance(error, UnavailableError | UnauthenticatedError)
        return is_connection_error and not self._closed and self.credentials(check_now=True) is not used

    @property
    def epoch(self) -> Epoch | None:
        """The newest verified epoch, or None without the genesis file."""
        return None if self._epochs is None else self._epochs.chain.latest

    @property
    def epoch_chain(self) -> EpochChain | None:
        """The verified epochs, or None without the genesis file."""
        return None if self._epochs is None else self._epochs.chain

    async def voters_by_preference(self, since: float) -> list[str]:
        """Return the voters in the order in which to call them. Those silent since a monotonic time come last."""
        voters = dict.fromkeys(endpoint.voter_id for endpoint in await self._targets(None, CONNECT_SECONDS))
        return sorted(voters, key=lambda voter: self._heard_at.get(voter, 0) < since)

    def has_seen(self, height: int) -> None:
        """Record that a block is committed, so that no node which lacks it answers this client."""
        self.height = max(self.height, height)

    def avoid(self, voter_id: str, problem: str) -> None:
        """Log that a node gave a false answer, and from now on call it last."""
        self._suspects.add(voter_id)
        message = "Ignored an answer of %s: %s. That node may be compromised."
        self._warnings.warning(message, voter_id, printable(problem[:300].rstrip(".")), topic=voter_id)

    def patience(self, turn: CallTurn, most_seconds: float) -> float:
        """Return the time until the voter of a turn counts as stalled: it is silent, or has taken `most_seconds`."""
        silent_at = max(turn.since, self._heard_at.get(turn.voter, 0)) + turn.share * HEDGE_SECONDS
        return min(silent_at, turn.since + turn.share * max(most_seconds, HEDGE_SECONDS)) - time.monotonic()

    def has_untried(self, request: Struct, node: str | None, taken: set[str]) -> bool:
        """Return whether a request may go to a voter that is not `taken`."""
        endpoints = self.endpoint_list.endpoints
        voters = {node} if node else {item.voter_id for item in self._local(request, endpoints) or endpoints}
        return not voters <= taken

    async def unary(self, request: Struct, timeout_seconds: float, node: str | None = None) -> Any:
        """Send a unary request and return the response. If `node` is set, call only that voter.

        Raises:
            RemoteError: The RPC failed.
            ResponseError: The response is invalid.
            UsageError: The time limit or the voter is invalid.
        """
        return (await self.reply(request, timeout_seconds, node)).value

    async def reply(
        self,
        request: Struct,
        timeout_seconds: float,
        node: str | None,
        terms: CallTerms = PLAIN,
        turn: CallTurn | None = None,
    ) -> NodeReply:
        """Send a unary request like `unary`. A caller that passes a `turn` does its own hedging."""
        require_timeout(timeout_seconds)
        targets = await self._targets(node, timeout_seconds, "" if turn is None else turn.voter)
        rounds = 1 if turn is not None and turn.is_brief else self._rounds
        if local := self._local(request, targets):
            return await self._call(request, timeout_seconds, local, rounds, "", terms, turn)
        if len(targets) == 1 or turn is not None or not CALLS[type(request)].is_read:
            return await self._call(request, timeout_seconds, targets, rounds, node or ANY_VOTER, terms, turn)
        return await self._hedged_read(request, timeout_seconds, targets, node or ANY_VOTER, terms)

    def _local(self, request: Struct, targets: tuple[Endpoint, ...]) -> tuple[Endpoint, ...]:
        """Return the targets to which a write is limited, because the TLS certificate of a node only allows reads."""
        is_limited = self._config.prefer_sockets and not CALLS[type(request)].is_read
        return tuple(target for target in targets if is_limited and target.voter_id in self._config.sockets)

    async def _call(
        self,
        request: Struct,
        timeout_seconds: float,
        targets: tuple[Endpoint, ...],
        rounds: int | None,
        scope: str = "",
        terms: CallTerms = PLAIN,
        turn: CallTurn | None = None,
    ) -> NodeReply:
        replies = self._responses(request, timeout_seconds, targets, rounds, scope, terms, turn)
        [reply] = [item async for item in replies]
        return reply

    async def _hedged_read(
        self, request: Struct, timeout_seconds: float, targets: tuple[Endpoint, ...], scope: str, terms: CallTerms
    ) -> NodeReply:
        """Send a read request, also try other nodes if the first is slow, and return the first successful response.

        An error is raised only when no attempt is pending, because the failing node may be lagging.
        """
        deadline = time.monotonic() + timeout_seconds
        failures: list[BaseException] = []

        async def try_from(offset: int) -> NodeReply:
            rotated = targets[offset:] + targets[:offset]
            return await self._call(request, max(deadline - time.monotonic(), 0), rotated, self._rounds, scope, terms)

        async with aclosing(hedged(try_from, range(len(targets)), HEDGE_SECONDS)) as attempts:
            async for _, attempt, others_pending in attempts:
                if (error := attempt.exception()) is None:
                    reply: NodeReply = attempt.result()
                    return reply
                failures.append(error)
                if not others_pending:  # Each attempt already tries every node.
                    break
        raise failures[0]

    async def call_once(self, endpoint: Endpoint, request: Struct, timeout_seconds: float) -> Any:
        """Send a request to one endpoint, without retries or failover."""
        return (await self._call(request, timeout_seconds, (endpoint,), 1)).value

    async def stream(
        self, request: Struct, timeout_seconds: float | None, node: str | None = None
    ) -> AsyncGenerator[Any, None]:
        """Send a streaming request, and yield its responses. Failover ends when the first response arrives."""
        targets = await self._targets(node, CONNECT_SECONDS)
        async with aclosing(self._responses(request, timeout_seconds, targets, 1, node or ANY_VOTER)) as responses:
            async for reply in responses:
                yield reply.value

    async def endpoints_of(self, voter_id: str, timeout_seconds: float) -> tuple[Endpoint, ...]:
        """Return a voter's endpoints, looking them up in the cluster if necessary, or raise `UnknownNodeError`."""
        if known := self.endpoint_list.matching(voter_id):
            return known
        for endpoint in self.endpoint_list.endpoints:
            if self.endpoint_list.lacks(voter_id):
                await self._refresh_voters(endpoint, min(CONNECT_SECONDS, timeout_seconds))
        return self.endpoint_list.endpoints_of(voter_id)

    async def _targets(self, node: str | None, timeout_seconds: float, first: str = "") -> tuple[Endpoint, ...]:
        if node is not None:
            return await self.endpoints_of(node, timeout_seconds)
        known = self.endpoint_list.endpoints
        offset = known.index(self._preferred) if self._preferred in known else 0
        rotated = known[offset:] + known[:offset]
        return tuple(sorted(rotated, key=lambda item: (item.voter_id in self._suspects, item.voter_id != first)))

    async def _responses(
        self,
        request: Struct,
        timeout_seconds: float | None,
        targets: tuple[Endpoint, ...],
        rounds: int | None,
        scope: str,
        terms: CallTerms = PLAIN,
        turn: CallTurn | None = None,
    ) -> AsyncGenerator[NodeReply, None]:
        """Send a request to the first available node, and yield that node's responses.

        Each node is tried up to `rounds` times. The endpoints in `scope` that become known meanwhile are tried too. If
        the scope is empty, only `targets` are.
        """
        call = CALLS[type(request)]
        message = to_message(request, call.request_message)
        deadline = math.inf if timeout_seconds is None else time.monotonic() + timeout_seconds
        failures: dict[Endpoint, RemoteError] = {}
        known = self.endpoint_list

        turn = turn or CallTurn()

        def candidates() -> Iterator[Endpoint]:
            yield from (target for target in targets if target.voter_id not in turn.taken)
            # This checks a file, so it waits until the targets have failed.
            yield from (target for target in known.matching(scope) if target.voter_id not in turn.taken)

        with _call_scope() as id_of_call:
            for endpoint, pause in _attempt_schedule(candidates, rounds):
                if pause:
                    await asyncio.sleep(min(pause, max(deadline - time.monotonic(), 0)))
                if failures and time.monotonic() >= deadline:
                    break
                has_responded = False
                is_local = self._uses_socket(endpoint, call)
                turn.voter, turn.since = endpoint.voter_id, time.monotonic()
                turn.taken.add(turn.voter)
                try:
                    send = self._open_socket(endpoint.voter_id).send if is_local else partial(self._send, endpoint)
                    async with aclosing(send(call, message, id_of_call, deadline, terms)) as responses:
                        async for response in responses:
                            has_responded = True
                            self._heard_at[turn.voter] = time.monotonic()
                            known.unreachable.clear()
                            yield response
                    if scope == ANY_VOTER or not call.is_read:
                        self._preferred = endpoint  # Later reads from this node will see the write.
                    if scope == ANY_VOTER and known.take_refresh():
                        self._refresh_task = asyncio.create_task(self._refresh_from_all())
                    return
                except (UnavailableError, TlsHandshakeError) as error:
                    if has_responded:
                        raise
                    failures[endpoint] = error  # Another node, or this node later, may still respond.
                    turn.taken.discard(turn.voter)
                    known.unreachable.add(endpoint)
                    if terms.min_height and self._has_gone_back(failures):
                        self.height, terms = 0, terms._replace(min_height=0)
                    if scope == endpoint.voter_id and known.take_refresh(after_failure=True):  # It may have moved.
                        self._refresh_task = asyncio.create_task(self._refresh_from_all())
                        patience = min(LOOKUP_SECONDS, deadline - time.monotonic())
                        await asyncio.wait([self._refresh_task], timeout=patience)
                except PermissionDeniedError as error:
                    if is_local or not self._uses_socket(endpoint, call):
                        raise
                    failures[endpoint] = error  # The node started during this attempt, so the next uses its socket.
                    turn.taken.discard(turn.voter)
                except DeadlineExceededError as error:
                    if len(targets) > 1 and call.is_read:
                        self._preferred = targets[1]  # Otherwise the next call would time out there too.
                    # This node's earlier failure explains more than the timeout does.
                    raise known.advise(failures.get(endpoint, error)) from error
            raise known.advise(_combine_failures(list(failures.values())))

    def _has_gone_back(self, failures: dict[Endpoint, RemoteError]) -> bool:
        """Return whether most voters lack a block that this client has seen, as after a restore of the only voter."""
        behind = {endpoint.voter_id for endpoint, error in failures.items() if error.reason == "BEHIND"}
        return 2 * len(behind) > (len(self.endpoint_list.endpoints) if self.epoch is None else self.epoch.n)

    async def _send(
        self, endpoint: Endpoint, call: Rpc, message: Message, call_id: str, deadline: float, terms: CallTerms
    ) -> AsyncGenerator[NodeReply, None]:
        """Send a request over TLS, and again if the credentials were replaced before the node responded."""
        while True:
            has_responded = False
            with self._using(endpoint) as route:
                used = self._credentials
                try:
                    async with aclosing(route.send(call, message, call_id, deadline, terms)) as responses:
                        async for response in responses:
                            has_responded = True
                            yield response
                    return
                except RemoteError as error:
                    self.report_failure(error)
                    if has_responded or not self.is_fixed_by_renewal(error, used):
                        raise

    @contextmanager
    def channel(self, endpoint: Endpoint) -> Iterator[grpc.aio.Channel]:
        """Lend the raw gRPC channel to an endpoint, for streaming RPCs that this class does not wrap."""
        with self._using(endpoint) as route:
            yield route.channel

    @contextmanager
    def _using(self, endpoint: Endpoint) -> Iterator[_EndpointChannel]:
        route = self._open(endpoint)
        route.users += 1
        try:
            yield route
        except (asyncio.CancelledError, GeneratorExit):
            self._canceled_at = time.monotonic()
            raise
        finally:
            route.users -= 1
            if route.channel.get_state() in (ChannelConnectivity.CONNECTING, ChannelConnectivity.TRANSIENT_FAILURE):
                share(self._reconnecting, route, partial(self._reconnect, route))
            self._close_unused()

    async def _reconnect(self, route: _EndpointChannel) -> None:
        """Retire a channel that stays down although its node is reachable."""
        is_connected = await wait_until_reachable(route.channel, partial(self._new_channel, route.endpoint))
        if not is_connected and self._nodes.get(route.endpoint) is route:
            self._retired.add(self._nodes.pop(route.endpoint))
            self._close_unused()

    def _open(self, endpoint: Endpoint) -> _EndpointChannel:
        """Return the `_EndpointChannel` that holds the gRPC channel to an endpoint, creating it on first use.

        The credentials are checked before the first channel is opened.
        """
        self._require_usable()
        self.credentials()
        if time.time() > self._expires_at:
            self._require_renewed()
        if not self._nodes:
            self._check_credentials()
        if endpoint not in self._nodes:
            self._nodes[endpoint] = _EndpointChannel(endpoint, self._new_channel(endpoint), self._epochs)
        return self._nodes[endpoint]

    def _new_channel(self, endpoint: Endpoint) -> grpc.aio.Channel:
        credentials = grpc.ssl_channel_credentials(
            root_certificates=self._credentials.ca_certificate,
            private_key=self._credentials.private_key,
            certificate_chain=self._credentials.certificate,
        )
        return grpc.aio.secure_channel(endpoint.address, credentials, channel_options(endpoint.voter_id))

    def _check_credentials(self) -> None:
        try:
            self._config.check()
        except CertificateExpiredError as error:
            if self._config.prefer_sockets and self._config.sockets:  # The node on this host can still be called.
                raise UnavailableError(str(error)) from error
            raise

    def _require_renewed(self) -> None:
        """Load the credentials that replace an expired certificate, or raise `UnavailableError`."""
        self.credentials(check_now=True)
        if self._renewer is not None and time.time() > self._expires_at:
            raise UnavailableError(
                f"The TLS certificate {self._config.certificate_name} has expired and is not renewed yet. "
                f"{self._renewer.error}".strip(),
                reason=RenewalError.reason,
            )

    def _close_unused(self) -> None:
        for route in [route for route in self._retired if not route.users]:
            self._retired.remove(route)
            keep(self._closing, asyncio.ensure_future(route.channel.close()))

    def _uses_socket(self, endpoint: Endpoint, call: Rpc) -> bool:
        """Return whether a call goes through the node's local socket.

        A cluster directory can contain the directory of a node that runs on another host, and so has no socket here.
        """
        socket = self._config.sockets.get(endpoint.voter_id)
        if socket is None:
            return False
        wants_socket = call.is_restricted or (self._config.propose_locally and call.roles == OPERATORS)
        return self._config.prefer_sockets or (wants_socket and os.access(socket, os.F_OK))

    def _open_socket(self, voter_id: str) -> _EndpointChannel:
        """Return the `_EndpointChannel` to a voter's local socket, creating it on first use."""
        self._require_usable()
        if voter_id not in self._local_nodes:
            socket = self._config.sockets[voter_id]
            endpoint = Endpoint(str(socket), voter_id)
            try:
                target = self._socket_targets.enter_context(socket_target(socket))
            except OSError as error:
                raise unreachable(endpoint, str(error.strerror)) from error
            channel = grpc.aio.insecure_channel(target, CHANNEL_OPTIONS)
            self._local_nodes[voter_id] = _EndpointChannel(endpoint, channel, self._epochs, is_local=True)
        return self._local_nodes[voter_id]

    def _require_usable(self) -> None:
        if self._closed:
            raise UsageError("The client is closed. Create a new client.")
        Transport._process_id = Transport._process_id or os.getpid()
        require_own_process(Transport._process_id)
        self._loop = self._loop or asyncio.get_running_loop()
        if self._loop is not asyncio.get_running_loop():
            raise UsageError(
                "This AsyncClient belongs to another event loop. Create one inside each asyncio.run, or use Client."
            )

    async def _refresh_from_all(self) -> None:
        refreshes = (self._refresh_voters(endpoint, CONNECT_SECONDS) for endpoint in self.endpoint_list.endpoints)
        await asyncio.gather(*refreshes, return_exceptions=True)

    async def _refresh_voters(self, endpoint: Endpoint, timeout_seconds: float) -> None:
        """Ask one node for the voters: for its epoch proofs, or for its own report if the client cannot verify them."""
        send = partial(self.call_once, endpoint, timeout_seconds=timeout_seconds)
        with suppress(RemoteError, ResponseError, VerificationError):
            if self._epochs is None:
                self.endpoint_list.learn((voter.id, voter.address) for voter in (await send(GetStatusRequest())).voters)
            else:
                await fetch_epochs(self._epochs.chain, send)
                self._epochs.sync()


async def hedged(
    call: Callable[[T], Coroutine[Any, Any, Any]], targets: Iterable[T], delay_seconds: float
) -> AsyncGenerator[tuple[T, asyncio.Task[Any], bool], None]:
    """Run `call` on each target with staggered starts (hedging), and yield each attempt as it finishes.

    The next target is called as soon as an attempt finishes, or when none has finished for `delay_seconds` (Dean and
    Barroso, "The Tail at Scale", 2013). Closing the generator cancels the pending attempts.

    Yields:
        The target, the finished task, and whether other attempts remain to be yielded.
    """
    remaining = deque(targets)
    attempts = dict[asyncio.Task[Any], T]()
    try:
        while remaining or attempts:
            if remaining:
                target = remaining.popleft()
                attempts[asyncio.create_task(call(target))] = target
            timeout = delay_seconds if remaining else None
            finished, _ = await asyncio.wait(attempts, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            for attempt in finished:
                yield attempts.pop(attempt), attempt, bool(attempts)
    finally:
        await cancel_all(attempts)


def _attempt_schedule(
    targets: Callable[[], Iterable[Endpoint]], rounds: int | None
) -> Iterator[tuple[Endpoint, float]]:
    """Yield each endpoint to try, with the seconds to wait before trying it.

    The endpoints are repeated `rounds` times, with exponential backoff between rounds. An attempt can reveal new
    voters, so `targets` is called again after each attempt.
    """
    pause = INITIAL_BACKOFF_SECONDS
    for number in count() if rounds is None else range(rounds):
        tried = set[Endpoint]()
        while endpoint := next((target for target in targets() if target not in tried), None):
            # Only the first attempt of a repeated round waits.
            yield endpoint, pause if number and not tried else 0
            tried.add(endpoint)
        if not tried:  # Other attempts have taken every voter.
            return
        if number:
            pause = min(2 * pause, MAX_BACKOFF_SECONDS)


def _combine_failures(failures: list[RemoteError]) -> RemoteError:
    """Combine the errors from all unavailable nodes into one error."""
    if not failures:
        return UnavailableError("No node is left to try. Check acp status.")
    if len(set(map(str, failures))) == 1 or all(isinstance(failure, TlsHandshakeError) for failure in failures):
        return failures[0]
    return UnavailableError(f"No node is available: {' '.join(map(str, failures))}")
