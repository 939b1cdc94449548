"""Authentication, authorization and admission control for every gRPC call.

The caller's role comes from the connection's TLS certificate, and the permissions from `ACCESS`. A method that is not
listed there is rejected.

Before it reads a request, `AuthInterceptor` checks the following, in order:

1. The caller is within its quotas (`replication.node.runtime.quotas`).
2. The TLS certificate is valid. This is checked for every call, because a connection can outlive expiry or revocation.
3. The caller's role may call the method.
4. If the method controls the voter's vote, the caller's key is one that the node's operator has listed (*pinned*).
5. The other voters have not revoked the TLS certificate, if the node is still asking them after its start.
6. A unary call has a deadline.

Another node gets the separate quotas for voters only if its call proves that it has the voter's signing key, and
otherwise counts as a client. In the other direction, a caller can send a challenge, and this node then proves its own
key by signing the response (`replication.api.key_proofs`) and its heights (`replication.api.heights`).

A caller on the local socket has no TLS certificate, has its own quotas, and may call `LOCAL_METHODS`.

The interceptor also converts exceptions to gRPC statuses, and records metrics.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import inspect
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from functools import lru_cache, partial
from types import MappingProxyType
from typing import Any, Final, NoReturn
from weakref import WeakValueDictionary

import grpc
from google.protobuf.message import DecodeError, Message

from replication._util.limits import LOCAL_OPERATOR
from replication._util.listener import MAX_FLEET_CONNECTIONS
from replication._util.ratelimit import RateLimiter
from replication.api.channels import EPOCH_REVISION_KEY
from replication.api.convert import FieldError, from_message, to_message
from replication.api.heights import HEIGHTS_KEY, MIN_HEIGHT_KEY, Heights
from replication.api.key_proofs import CHALLENGE_KEY, HELLO_KEY, SIGNATURE_KEY, metadata_value, refusal_bytes
from replication.api.messages.cluster import MAX_OVERDUE_CLIENTS, OverdueClient
from replication.api.messages.voting import ProposeManyRequest, ProposeManyResponse
from replication.api.methods import CALLS, ENFORCERS, READERS, REQUEST_PERMITS_PATH
from replication.errors import CallerError
from replication.node.errors import RequestRejectedError
from replication.node.rpc.answers import LogProgress
from replication.node.rpc.pinned_keys import PinnedKeys
from replication.node.rpc.shared_calls import answer_together
from replication.node.runtime import quotas
from replication.node.runtime.caller import Caller, Context, caller_of
from replication.node.runtime.counters import RpcMetrics
from replication.node.runtime.peers import EXCHANGE_PATH, FETCH_BLOCKS_PATH
from replication.node.runtime.quotas import CALLER, NODE, CallerUsage, ConcurrencyQuota
from replication.node.runtime.status import RpcReason, abort, failure_of, field_error, reason_for_field
from replication.node.setup.directory import TlsFiles
from replication.node.setup.voter_keys import VoterKeys
from replication.protocol.crypto.pki import check_certificate, expiry, load_chain, verified_path
from replication.protocol.crypto.revocation import certificate_entries, revocation_entries
from replication.protocol.crypto.roles import Role
from replication.protocol.errors import CertificateError, CertificateExpiredError, CertificateForeignError

_REFLECTION: Final = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"

PEER_METHODS: Final = frozenset({EXCHANGE_PATH, FETCH_BLOCKS_PATH})

ACCESS: Final[Mapping[str, frozenset[Role]]] = MappingProxyType(
    {
        **{call.path: call.roles for call in CALLS.values()},
        REQUEST_PERMITS_PATH: ENFORCERS,
        **dict.fromkeys(("/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch", _REFLECTION), READERS),
        **dict.fromkeys(PEER_METHODS, frozenset({Role.NODE})),
    }
)
"""The roles that may call each gRPC method, by the method's full path."""

LOCAL_METHODS: Final = frozenset({*(path for path, roles in ACCESS.items() if Role.ADMIN in roles), FETCH_BLOCKS_PATH})
"""The methods that the local socket serves: those of an administrator, and the method that a backup needs."""

RESTRICTED_METHODS: Final = frozenset(call.path for call in CALLS.values() if call.is_restricted)
"""The methods that need the local socket or a pinned key."""

UNKNOWN_METHOD: Final = "/Other/Methods"
"""The placeholder path for all unknown methods. The usual quotas apply, because such calls cost as much as others."""

RECENT_CALLER_SECONDS: Final = 90.0
"""How long a client counts as running after a call. The issuer, which is the quietest service, calls once a minute."""


@lru_cache(maxsize=MAX_FLEET_CONNECTIONS)  # Every connected caller is checked once a second, so all must fit.
def _verify_chain(certificate: bytes, authorities: bytes) -> tuple[float, frozenset[str]]:
    """Return the Unix time at which a caller's chain expires, and the entries that would revoke the chain.

    The handshake is not enough. A compromised intermediate can sign a certificate of any shape, and can sign another CA
    with its own subject, which does not count toward its path length (RFC 5280, section 4.2.1.9).

    Raises:
        CertificateError: The chain does not lead to a trusted CA, or does not have the format that `acp` issues.
    """
    check_certificate(certificate, authorities, None)
    path = verified_path(certificate, authorities)
    return min(link.not_valid_after_utc for link in path).timestamp(), revocation_entries(path)


def _revoked_error(caller: Caller, entries: frozenset[str]) -> CertificateError:
    name = caller.identity.name
    if any(entries & certificate_entries(ca) for ca in load_chain(caller.certificate)[1:]):
        return CertificateForeignError(
            f"The TLS certificate of {name} was issued by an intermediate CA that is revoked on this node. Renew the "
            "certificate with `acp admin certs renew`."
        )
    return CertificateError(
        f"The TLS certificate of {name} is revoked on this node. Use another certificate, or contact "
        "the node's operator."
    )


class _Slots:
    """A counter that limits the number of concurrent calls or streams.

    It enforces a `ConcurrencyQuota` both per caller and across all clients.

    The interceptor calls `take` at the start of each call. The slot is freed automatically when the call ends.
    """

    def __init__(
        self,
        kind: str,
        reason: RpcReason,
        share: ConcurrencyQuota,
        advice: str = "Wait for pending responses, or use another node.",
    ) -> None:
        self._advice = advice
        self._kind = kind
        self._reason = reason
        self._share = share
        self._counts: Counter[str] = Counter()
        self._total = 0

    def take(self, caller: Caller, context: Context, count: int = 1) -> None:
        """Count a call `count` times against the concurrency limits, or reject the call if a limit is reached.

        The call counts until its response is read or the call is canceled.
        """
        share = self._share
        account = caller.account
        in_use = self._counts[account]
        is_client = not caller.voter_key
        wanted = in_use + count
        has_room = wanted <= share.guaranteed or (wanted <= share.per_client and self._total + count <= share.total)
        if not (has_room if is_client else wanted <= share.per_voter):
            raise RequestRejectedError(
                self._reason,
                (
                    f"Too many concurrent {self._kind} on this node: {in_use} from {caller.identity.name}, and "
                    f"{self._total} from all clients. {self._advice}"
                ),
            )
        self._counts[account] += count
        self._total += count * is_client
        _on_call_done(context, lambda: self._release(account, is_client, count))

    def _release(self, account: str, is_client: bool, count: int) -> None:
        self._total -= count * is_client
        self._counts[account] -= count
        if not self._counts[account]:
            del self._counts[account]


class AuthInterceptor(grpc.aio.ServerInterceptor):
    """The gRPC interceptor that authenticates, authorizes and rate-limits every call.

    The node installs one interceptor in its gRPC server, and gRPC calls `intercept_service` for each call. Before the
    handler runs, the interceptor sets `CALLER` to the caller's account. The handler's database reads and CPU time then
    count against that caller's quotas.

    Args:
        voter_keys: The cluster's ID, this node's signing key and the keys of its peers.
        trusted: A function that returns the current trusted CAs and revoked TLS certificates.
        metrics: The metrics that record each call.
        pinned_keys: The keys that may call `RESTRICTED_METHODS`.
        connections: The node's connection limit.

    Attributes:
        callers: The latest caller on each connection, by gRPC peer address. `ConnectionEvictor` prunes this mapping.
        consumed_bytes: The size of the requests of each connection that no longer wait in a buffer or a call.
        to_evict: The peer addresses of the connections that `ConnectionEvictor` must close.
        progress: The source of the heights that accompany an answer, or None to send none.
        screen: A further check of a client's revocation entries, or None. See `runtime.revocations`.
    """

    def __init__(
        self,
        voter_keys: VoterKeys,
        trusted: Callable[[], TlsFiles],
        metrics: RpcMetrics,
        pinned_keys: PinnedKeys,
        connections: int = 0,
    ) -> None:
        self.callers: dict[str, Caller] = {}
        self.consumed_bytes = Counter[str]()
        self.to_evict: set[str] = set()
        self.eviction_requested = asyncio.Event()
        self.progress: LogProgress | None = None
        self.screen: Callable[[frozenset[str]], Awaitable[None]] | None = None
        self._overdue: dict[str, tuple[float, Caller]] = {}
        """The monotonic time and the caller of each client's latest call, if its TLS certificate was overdue."""
        self._voter_keys = voter_keys
        self._trusted = trusted
        self._metrics = metrics
        self._pinned_keys = pinned_keys
        self._handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {}
        self._unknown_method_handler = self._wrap(UNKNOWN_METHOD, grpc.unary_unary_rpc_method_handler(_empty_handler))
        self._accounts: WeakValueDictionary[str, CallerUsage] = WeakValueDictionary()
        self._calls = _Slots("calls", RpcReason.TOO_MANY_CALLS, quotas.CALLS)
        self._streams = _Slots("streams", RpcReason.TOO_MANY_STREAMS, quotas.STREAMS)
        self._permit_streams = _Slots(
            "sidecars",
            RpcReason.TOO_MANY_STREAMS,
            replace(quotas.PERMIT_STREAMS, total=max(quotas.PERMIT_STREAMS.total, connections)),
            "Run fewer replicas under this name.",
        )
        self._cpu_limiter = quotas.CpuLimiter()
        self._abandoned = RateLimiter(quotas.ABANDONED_PER_SECOND, quotas.ABANDONED_BURST)
        self._rejections = RateLimiter(
            quotas.REJECTIONS_PER_SECOND, quotas.REJECTION_BURST, quotas.MAX_REJECTION_DELAY_SECONDS
        )

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[grpc.RpcMethodHandler[Any, Any] | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return the handler of a gRPC method, wrapped in the authentication, role and quota checks.

        The wrapped handler is cached.
        """
        method = handler_call_details.method
        wrapped = self._handlers.get(method)
        if wrapped is None:
            handler = await continuation(handler_call_details)
            if handler is None:
                return self._unknown_method_handler
            wrapped = self._wrap(method, handler)
            self._handlers[method] = wrapped
        return wrapped

    def shared(self, single: Any) -> grpc.RpcMethodHandler[Any, Any]:
        """Return the handler of `ProposeMany`, which passes each request to `single`, the handler of `Propose`.

        Each request takes a slot, uses CPU time, and counts as abandoned or rejected like a call of its own.
        """
        call = CALLS[ProposeManyRequest]

        async def handle(raw: bytes, context: Context) -> Message:
            return await single.unary_unary(_parsed(raw, single.request_deserializer), context)  # type: ignore[no-any-return]

        async def answer(context: Context, raw: bytes) -> bytes:
            try:
                await self._cpu_limiter.throttle()
                return (
                    await self._cpu_limiter.charged(handle(raw, context), quotas.FREE_SHARED_STEP_MS)
                ).SerializeToString()
            except Exception:  # The client repeats the request by itself, which reports and logs the error.
                self._rejections.reserve(CALLER.get().name, time.monotonic())
                return b""

        async def respond(request: ProposeManyRequest, context: Context) -> Message:
            self._calls.take(caller_of(context), context, len(request.requests) - 1)
            self._limit_abandoned_calls(call.path, context, len(request.requests) - 1)
            # Over the limit on rejections, the requests must come singly, so that only the rejected ones are delayed.
            if self._rejections.is_exhausted(CALLER.get().name, time.monotonic()):
                await self._cpu_limiter.throttle(quotas.CALL_MS)
                responses = (b"",) * len(request.requests)
            else:
                block_seconds = self.progress.block_seconds if self.progress else 0.0
                responses = await answer_together(partial(answer, context), request.requests, block_seconds)
            return to_message(ProposeManyResponse(responses), call.response_message)

        return grpc.unary_unary_rpc_method_handler(
            respond,
            lambda raw: from_message(call.request_message.FromString(raw), ProposeManyRequest),
            call.response_message.SerializeToString,
        )

    def check_certificate_of(self, caller: Caller) -> None:
        """Raise `CertificateError` unless a caller's TLS certificate is valid for this cluster.

        A certificate is invalid if it is for another cluster, malformed, revoked, untrusted or expired.
        """
        if caller.is_local:
            return
        name = caller.identity.name
        cluster = caller.identity.cluster
        trusted = self._trusted()
        if cluster != self._voter_keys.cluster:
            raise CertificateForeignError(
                f"The TLS certificate of {name} is for cluster {cluster}, but this node belongs to "
                f"{self._voter_keys.cluster}. Use a certificate that was issued for this cluster."
            )
        if name == LOCAL_OPERATOR:
            raise CertificateError(
                f"The name {name} is reserved for the local socket. Use a TLS certificate with another name."
            )
        try:
            valid_until, entries = _verify_chain(caller.certificate, trusted.authorities)
        except CertificateForeignError:
            raise CertificateForeignError(
                f"The TLS certificate of {name} was issued by a CA that is no longer trusted. Get a new "
                "certificate and reconnect."
            ) from None
        if not entries.isdisjoint(trusted.revoked):
            raise _revoked_error(caller, entries & trusted.revoked)
        if time.time() > valid_until:
            expired_at = dt.datetime.fromtimestamp(valid_until, dt.UTC)
            raise CertificateExpiredError(
                f"The TLS certificate of {name} expired on {expired_at:%Y-%m-%d %H:%M:%S} UTC. Renew the "
                "certificate and reconnect."
            )

    def overdue_clients(self) -> tuple[OverdueClient, ...]:
        """Return the running clients that have failed to renew their TLS certificates, the longest overdue first.

        The doctor cannot reach a sidecar's host, so it learns of the failure from the nodes that the sidecar calls.
        """
        since = time.monotonic() - RECENT_CALLER_SECONDS
        self._overdue = {uri: call for uri, call in self._overdue.items() if call[0] > since}
        oldest = sorted((caller for _, caller in self._overdue.values()), key=lambda caller: caller.overdue_at)
        return tuple(
            OverdueClient(caller.identity.name, round(expiry(caller.certificate).timestamp() * 1000))
            for caller in oldest[:MAX_OVERDUE_CLIENTS]
        )

    def is_voter(self, caller: Caller) -> bool:
        """Return whether a caller has proved a voter key that is still current."""
        return bool(caller.voter_key) and caller.voter_key == self._voter_keys.key_of(caller.identity.name)

    @asynccontextmanager
    async def _entered(self, method: str, context: Context, *, stream: bool) -> AsyncIterator[Caller]:
        """Wrap the handling of one gRPC call in access checks, metrics and error conversion.

        Any exception from the handler is converted to a gRPC status.
        """
        account = self._limit_abandoned_calls(method, context)
        is_counted = method != UNKNOWN_METHOD
        with self._metrics.counted(method, context, account, is_stream=stream) if is_counted else nullcontext():
            try:
                caller = self._enter(method, context, stream=stream)
                # A stream of an unknown peer only tells this node of newer blocks, which it needs to catch up.
                if self.screen is not None and not (caller.is_local or caller.voter_key or method == EXCHANGE_PATH):
                    await self.screen(_verify_chain(caller.certificate, self._trusted().authorities)[1])
                try:
                    yield caller
                finally:  # Also after an error, because a removed voter's rejection must lead to the new voters.
                    _add_trailer(context, EPOCH_REVISION_KEY, self._voter_keys.epoch().revision.to_bytes(8))
            except grpc.aio.AbortError:
                raise
            except Exception as error:
                await self._reject(context, error)

    def _identify(self, method: str, context: Context) -> Caller:
        """Return the caller of a gRPC call, with its voter key if it is a peer that proves the key."""
        caller = caller_of(context)
        if method not in PEER_METHODS or caller.identity.role is not Role.NODE:
            return caller
        hello = metadata_value(context.invocation_metadata(), HELLO_KEY)
        return replace(caller, voter_key=self._voter_keys.proven_key(caller.identity.name, caller.fingerprint, hello))

    def _limit_abandoned_calls(self, method: str, context: Context, count: int = 1) -> str:
        """Apply the rate limit on abandoned calls, and return the name of the caller's account.

        A call is abandoned if its caller cancels it before the node has answered. Every call counts as abandoned at
        first, and is refunded when it completes. If the caller has exceeded the limit, this call is canceled and its
        connection is closed.
        """
        try:
            caller = self._identify(method, context)
        except CertificateError:  # `_enter` rejects the call.
            return ""
        name = caller.account
        if caller.is_local:  # The evictor closes only TCP connections.
            return name
        if not self._abandoned.try_acquire(name, time.monotonic(), count):
            self.to_evict.add(context.peer())
            self.eviction_requested.set()
            raise asyncio.CancelledError
        _on_call_done(context, lambda: self._abandoned.refund(name, count) if context.done() else None)
        return name

    def _enter(self, method: str, context: Context, *, stream: bool) -> Caller:
        """Check that a gRPC call may proceed, and return its authenticated caller.

        This method counts the call against the concurrency limits, and checks the caller's TLS certificate and role.
        The resources that the current task uses then count against the caller's quotas.

        Raises:
            CertificateError: The TLS certificate is invalid.
            RequestRejectedError: A quota is exceeded, the method is unknown, or the caller may not call the method.
        """
        caller = self._identify(method, context)
        is_sidecar = method == REQUEST_PERMITS_PATH and caller.identity.role in ENFORCERS
        (self._permit_streams if is_sidecar else self._calls).take(caller, context)
        if not caller.is_local:
            self.callers[context.peer()] = caller
        account = CallerUsage(caller.account, cpu=self._cpu_limiter, is_voter=bool(caller.voter_key))
        CALLER.set(self._accounts.setdefault(account.name, account))
        self.check_certificate_of(caller)
        self._overdue.pop(caller.identity.uri, None)
        # A node reports its own TLS certificate in its status, so only clients are tracked here.
        is_overdue = time.time() > caller.overdue_at and caller.identity.role is not Role.NODE
        if is_overdue and len(self._overdue) < MAX_FLEET_CONNECTIONS:
            self._overdue[caller.identity.uri] = time.monotonic(), caller
        if method == UNKNOWN_METHOD:
            raise RequestRejectedError(
                RpcReason.UNIMPLEMENTED,
                ("This node does not implement the method. Check that the client and the node run the same release."),
            )
        _require_role(caller, method)
        if method in RESTRICTED_METHODS:
            self._pinned_keys.require(caller)
        if stream and not is_sidecar:
            self._streams.take(caller, context)
        return caller

    def _wrap(self, method: str, handler: Any) -> grpc.RpcMethodHandler[Any, Any]:
        """Wrap a gRPC handler in the authentication, role and quota checks.

        Every request is declared to gRPC as a stream. gRPC buffers a unary request before it calls any handler, so one
        viewer could otherwise make the node hold a thousand incomplete requests of 4 MiB each.
        """
        inner: Any = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
        parse = None if handler.request_streaming else handler.request_deserializer or bytes
        codec = (
            handler.request_deserializer if handler.request_streaming else None,
            handler.response_serializer,
        )
        if not handler.response_streaming:
            serialize = handler.response_serializer or bytes
            unary = self._unary(method, inner, parse, serialize, stream=handler.request_streaming)
            return grpc.stream_unary_rpc_method_handler(unary, codec[0])
        # A streaming handler is either a generator or, as in the health service, a coroutine that writes its responses.
        make = self._streaming if inspect.isasyncgenfunction(inner) else partial(self._unary, stream=True)
        return grpc.stream_stream_rpc_method_handler(make(method, inner, parse), *codec)

    def _unary(
        self,
        method: str,
        inner: Callable[[Any, Context], Awaitable[Any]],
        parse: Callable[[bytes], Any] | None,
        serialize: Callable[[Any], bytes] | None = None,
        *,
        stream: bool,
    ) -> Any:
        async def handle(request: Any, context: Context) -> Any:
            if serialize is None:  # The handler writes its responses.
                return await inner(_parsed(request, parse), context)
            if parse is None:
                return serialize(await inner(request, context))
            vouch = await self._begin_answer(method, request, context)
            try:
                encoded = serialize(await inner(_parsed(request, parse), context))
            except CallerError as error:  # "Not found" is an answer too.
                vouch(refusal_bytes(error.reason))
                raise
            vouch(encoded)
            return encoded

        async def behavior(requests: Any, context: Context) -> Any:
            async with self._entered(method, context, stream=stream):
                if not stream and context.time_remaining() is None:
                    raise RequestRejectedError(
                        RpcReason.DEADLINE_REQUIRED,
                        (
                            "The call has no deadline. Set a timeout, so that the client does not wait forever "
                            "for a lost response."
                        ),
                    )
                if parse is None:  # A request stream, which its handler rate-limits.
                    response = await handle(self._counted(requests, context.peer()), context)
                else:
                    request = await self._received(method, context)
                    free_ms = 0 if _is_read(method) else quotas.FREE_WRITE_STEP_MS
                    response = await self._cpu_limiter.charged(handle(request, context), free_ms)
                account = CALLER.get()
                size = _size(response)
                account.unread_bytes += size
                _on_call_done(context, lambda: account.release_bytes(size))
                return response

        return behavior

    async def _begin_answer(self, method: str, request: bytes, context: Context) -> Callable[[bytes], None]:
        """Wait for the block that the caller has seen. Return a function that adds the heights and the signature."""
        metadata = context.invocation_metadata()
        min_height = metadata_value(metadata, MIN_HEIGHT_KEY)[:8]
        progress = self.progress if min_height else None
        attested = await progress.attest(int.from_bytes(min_height), is_read=_is_read(method)) if progress else 0
        first = progress.height if progress else 0

        def vouch(response: bytes) -> None:
            if heights := Heights(attested, first, progress.height).encoded if progress else b"":
                _add_trailer(context, HEIGHTS_KEY, heights)
            if challenge := metadata_value(metadata, CHALLENGE_KEY):
                signature = self._voter_keys.sign_response(method, challenge, request, response, heights)
                _add_trailer(context, SIGNATURE_KEY, signature)

        return vouch

    def _streaming(
        self, method: str, inner: Callable[[Any, Context], Any], parse: Callable[[bytes], Any] | None
    ) -> Any:
        async def responses(requests: Any, context: Context) -> AsyncIterator[Any]:
            async with self._entered(method, context, stream=True) as caller:
                account = CALLER.get()
                request = (
                    self._counted(requests, context.peer()) if parse is None else await self._received(method, context)
                )
                results = inner(_parsed(request, parse), context)
                async for response in self._paced(results) if _is_read(method) else results:
                    self.check_certificate_of(caller)
                    size = _size(response)
                    account.unread_bytes += size
                    try:
                        yield response  # Resumes when the caller's flow-control window has room.
                    finally:
                        account.release_bytes(size)

        return responses

    async def _counted(self, requests: AsyncIterator[Any], peer: str) -> AsyncIterator[Any]:
        async for request in requests:
            try:
                yield request  # The handler can hold the request while its caller is over a quota.
            finally:
                self._consume(peer, _size(request))

    def _consume(self, peer: str, size: int) -> None:
        if peer in self.callers:
            self.consumed_bytes[peer] += size

    def unread_bytes(self) -> dict[str, int]:
        """Return the size of the responses that each caller has not read yet, by account."""
        return {name: account.unread_bytes for name, account in self._accounts.items()}

    async def _received(self, method: str, context: Context) -> Any:
        """Read and return the request bytes of a gRPC call that has a single request.

        This method waits before it returns if the caller is over its CPU time limit.

        Raises:
            RequestRejectedError: The request is too large or did not arrive in time.
        """
        async with CALLER.get().receiving:  # Held while throttled, so that the caller's other requests stay unread.
            try:
                async with asyncio.timeout(quotas.RECEIVE_SECONDS):
                    request = await context.read()
            except TimeoutError:
                message = f"The request did not arrive within {quotas.RECEIVE_SECONDS:g} s"
                raise RequestRejectedError(RpcReason.REQUEST_INCOMPLETE, message) from None
            if isinstance(request, bytes):
                _on_call_done(context, partial(self._consume, context.peer(), len(request)))
            if isinstance(request, bytes) and len(request) > quotas.REQUEST_BYTES:
                message = (
                    f"The request is {len(request)} bytes, which exceeds the limit of {quotas.REQUEST_BYTES} bytes"
                )
                del request  # The traceback would keep the request in memory while the rejection is delayed.
                raise RequestRejectedError(RpcReason.REQUEST_TOO_LARGE, message)
            await self._cpu_limiter.throttle(quotas.CALL_MS if _is_read(method) else 0)
            return request

    async def _paced(self, responses: AsyncIterator[Any]) -> AsyncIterator[Any]:
        """Yield the responses of a stream, pausing whenever the caller is over its CPU time limit."""
        while (response := await self._cpu_limiter.charged(_next(responses), 0)) is not None:
            yield response
            await self._cpu_limiter.throttle()

    async def _reject(self, context: Context, error: Exception) -> NoReturn:
        """Abort a gRPC call with the status for `error`.

        If many of the caller's calls were rejected recently, the response is delayed. The delay applies only to a call
        that counts against the concurrency limits.
        """
        account = CALLER.get()
        if account is not NODE:
            await asyncio.sleep(self._rejections.reserve(account.name, time.monotonic()))
        await abort(context, failure_of(error))


def _require_role(caller: Caller, method: str) -> None:
    """Raise ROLE_NOT_ALLOWED unless the caller's role, or the local socket, allows a method."""
    identity = caller.identity
    allowed = ACCESS.get(method, frozenset())
    is_allowed = method in LOCAL_METHODS if caller.is_local else identity.role in allowed
    if is_allowed:
        return
    name = method.rpartition("/")[2]
    allowed_roles = " or ".join(sorted(role.value for role in allowed)) or "none"
    message = (
        f"The local socket does not serve {name}. Use a TLS certificate with the role {allowed_roles}."
        if caller.is_local
        else (
            f"The TLS certificate of {identity.name} has the role {identity.role.value}, which may not call {name}. "
            f"Allowed roles: {allowed_roles}."
        )
    )
    if identity.role is Role.NODE and method in LOCAL_METHODS:
        message += " To use the node's local socket, run the command on its host, with sudo or --node-dir."
    raise RequestRejectedError(
        RpcReason.ROLE_NOT_ALLOWED, message, metadata={"role": identity.role.value, "method": method.removeprefix("/")}
    )


def _size(response: Any) -> int:
    """Return the size in bytes of a response, which is a protobuf message, encoded bytes or None."""
    return response.ByteSize() if isinstance(response, Message) else len(response or b"")


def _on_call_done(context: Context, function: Callable[[], None]) -> None:
    """Call `function` once the response has been sent or the call is canceled."""
    context.add_done_callback(lambda _: function())  # type: ignore[arg-type]  # The type stubs are too narrow.


async def _empty_handler(_request: bytes, _context: Context) -> bytes:
    """Stand in as the handler for unknown methods, which are rejected before the handler runs."""
    return b""


def _add_trailer(context: Context, key: str, value: bytes) -> None:
    context.set_trailing_metadata((*(context.trailing_metadata() or ()), (key, value)))


def _is_read(method: str) -> bool:
    return Role.VIEWER in ACCESS.get(method, ())


async def _next(responses: AsyncIterator[Any]) -> Any:
    return await anext(responses, None)


def _parsed(request: Any, parse: Callable[[bytes], Any] | None) -> Any:
    """Parse a request, or return a request stream unchanged.

    Raises:
        RequestRejectedError: The request is malformed or has an invalid field.
    """
    if parse is None:
        return request
    try:
        return parse(request)
    except FieldError as error:
        name = error.field.partition(".")[0]
        raise field_error(name, error.problem, reason_for_field(name)) from error
    except (DecodeError, TypeError) as error:  # TypeError: the call ended without a request.
        raise RequestRejectedError(
            RpcReason.MALFORMED_MESSAGE, f"The request is not a valid protobuf message for this method: {error}"
        ) from error
