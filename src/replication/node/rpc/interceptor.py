"""Authentication, authorization and admission of every gRPC call.

The role comes from the connection's certificate (`identity.roles`), the permissions from `ACCESS`. A call without a row
there is refused.

Before a request is read, the interceptor `AuthInterceptor` checks, in this order: the caller's quotas (`fairness`); its
certificate, on every call, since a connection can outlive expiry or revocation; its role; and that a unary call has a
deadline. It also turns exceptions into statuses (`failures`) and counts calls (`counters`).
"""

from __future__ import annotations

import asyncio
import datetime as dt
import inspect
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager, nullcontext
from functools import lru_cache, partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, NoReturn
from weakref import WeakValueDictionary

import grpc
from google.protobuf.message import DecodeError, Message

from replication._util.ratelimit import RateLimiter
from replication.api.convert import FieldError
from replication.api.methods import ASK_PATH, CALLS, ENFORCERS, READERS
from replication.crypto.pki import authority_of, expiry
from replication.crypto.roles import CertificateError, CertificateExpiredError, CertificateForeignError, Identity, Role
from replication.node import quotas
from replication.node.directory import TransportFiles
from replication.node.quotas import CALLER, NODE, Account, Share
from replication.node.rpc.status import RefusedError, abort, bad_field, failure_of

if TYPE_CHECKING:
    from replication.node.counters import CallMeter
from replication.node.rpc.caller import Caller, Context, caller_of, caller_with

_REFLECTION: Final = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"

ACCESS: Final[Mapping[str, frozenset[Role]]] = MappingProxyType(
    {
        **{call.path: call.roles for call in CALLS.values()},
        ASK_PATH: ENFORCERS,
        **dict.fromkeys(("/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch", _REFLECTION), READERS),
        **dict.fromkeys(
            ("/replication.v1.PeerService/Exchange", "/replication.v1.PeerService/FetchBlocks"), frozenset({Role.NODE})
        ),
    }
)
"""The roles that may make each call, by its full name."""

OTHERS: Final = "/Other/Methods"
"""Stands for all unknown methods. Such calls cost as much as others, so the same quotas apply."""


@lru_cache(maxsize=4096)
def _issuer_until(certificate: bytes, authorities: bytes) -> float | None:
    """Expiry of the certificate's issuer, in seconds since the Unix epoch; None if it is not among `authorities`."""
    try:
        return expiry(authority_of(certificate, authorities)).timestamp()
    except CertificateForeignError:
        return None


class MayVote:
    """Restricts which callers may cast this voter's vote, so that one stolen certificate cannot cast every vote.

    `names` lists the permitted operators and administrators; None permits all. The node's `own` current certificate is
    always permitted. It is matched by fingerprint: another certificate with the same name is not enough.
    """

    def __init__(self, voter: str, names: Collection[str] | None, own: Callable[[], bytes]) -> None:
        self._voter = voter
        self._names = names
        self._own = own

    def require_no_other(self, caller: Caller) -> None:
        """Raise RefusedError (ROLE_NOT_ALLOWED) if the caller has a node certificate other than this node's own."""
        if caller.identity.role is Role.NODE and not self._is_own(caller):
            raise RefusedError(
                "ROLE_NOT_ALLOWED",
                f"the certificate of {caller.identity.name} is not the one that {self._voter} uses: a node speaks "
                "only for itself.",
            )

    def require(self, caller: Caller) -> None:
        """Raise RefusedError (ROLE_NOT_ALLOWED, MAY_NOT_VOTE) unless `caller` may cast this voter's vote."""
        self.require_no_other(caller)
        identity = caller.identity
        if self._names is not None and identity.name not in self._names and not self._is_own(caller):
            raise RefusedError(
                "MAY_NOT_VOTE",
                f"{identity.name} may not have {self._voter} vote. Vote on its own host (acp vote --node-dir), "
                "or have its operator put the name into may_vote of its config.toml.",
                metadata={"voter": self._voter},
            )

    def _is_own(self, caller: Caller) -> bool:
        return caller.fingerprint == caller_with(self._own()).fingerprint


class _Slots:
    """Enforces a `Share` of concurrent calls or streams, per identity and over all clients."""

    def __init__(self, what: str, share: Share) -> None:
        self._what = what
        self._share = share
        self._counts: Counter[str] = Counter()
        self._total = 0

    def take(self, identity: Identity, context: Context) -> None:
        """Occupy a slot until the response is read or the call is cancelled. Raises RefusedError if none is free."""
        share = self._share
        own = self._counts[identity.uri]
        is_client = identity.role is not Role.NODE
        has_room = own < share.sure or (own < share.each and self._total < share.total)
        if not (has_room if is_client else own < share.of_voter):
            raise RefusedError(
                f"TOO_MANY_{self._what.upper()}",
                f"{own} {self._what} of {identity.name} and {self._total} of all clients are under way at "
                "this node. Read the answers before you ask more, or ask another node.",
            )
        self._counts[identity.uri] += 1
        self._total += is_client
        _when_over(context, lambda: self._give(identity.uri, is_client))

    def _give(self, uri: str, is_client: bool) -> None:
        self._total -= is_client
        self._counts[uri] -= 1
        if not self._counts[uri]:
            del self._counts[uri]


class AuthInterceptor(grpc.aio.ServerInterceptor):
    """The interceptor that admits calls. `trusted` returns the current authorities and refused certificates.

    `callers` maps gRPC's peer address of each connection to its latest caller. `connections.Connections` prunes that
    map, and closes the connections in `unwanted`.
    """

    def __init__(self, cluster: str, trusted: Callable[[], TransportFiles], meter: CallMeter) -> None:
        self.callers: dict[str, Caller] = {}
        self.unwanted: set[str] = set()
        self.has_unwanted = asyncio.Event()
        self._cluster = cluster
        self._trusted = trusted
        self._meter = meter
        self._handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {}
        self._others = self._enforcer(OTHERS, grpc.unary_unary_rpc_method_handler(_nothing))
        self._accounts: WeakValueDictionary[str, Account] = WeakValueDictionary()
        self._calls = _Slots("calls", quotas.CALLS)
        self._streams = _Slots("streams", quotas.STREAMS)
        self._time = quotas.HandlerTime()
        self._dropping = RateLimiter(quotas.DROPPED_PER_SECOND, quotas.DROPPED_BURST)
        self._refusals = RateLimiter(quotas.REFUSALS_PER_SECOND, quotas.REFUSAL_BURST, quotas.LONGEST_REFUSAL_SECONDS)

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[grpc.RpcMethodHandler[Any, Any] | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        """The guarded handler of a method; cached, since the registered handlers never change."""
        method = handler_call_details.method
        guarded = self._handlers.get(method)
        if guarded is None:
            handler = await continuation(handler_call_details)
            if handler is None:
                return self._others
            guarded = self._handlers[method] = self._enforcer(method, handler)
        return guarded

    def require_good(self, caller: Caller) -> None:
        """Raise CertificateError if the certificate is for another cluster, refused, untrusted or expired."""
        name = caller.identity.name
        cluster = caller.identity.cluster
        trusted = self._trusted()
        if cluster != self._cluster:
            raise CertificateForeignError(
                f"the certificate of {name} is for cluster {cluster}, this is {self._cluster}. Use a certificate that "
                "was issued for this cluster."
            )
        if caller.fingerprint in trusted.refused:
            raise CertificateError(
                f"the certificate of {name} is refused here. Ask this node's operator, or use another."
            )
        issuer_until = _issuer_until(caller.certificate, trusted.authorities)
        if issuer_until is None:
            raise CertificateForeignError(
                f"the certificate of {name} was issued by an authority that is not trusted any more. Have it "
                "issued again, and connect again."
            )
        valid_until = min(caller.valid_until, issuer_until)
        if time.time() > valid_until:
            last = dt.datetime.fromtimestamp(valid_until, dt.UTC)
            raise CertificateExpiredError(
                f"the certificate of {name} expired on {last:%Y-%m-%d %H:%M:%S} UTC. Issue a new one and connect again."
            )

    @asynccontextmanager
    async def _entered(self, method: str, context: Context, *, stream: bool) -> AsyncIterator[Caller]:
        """Wrap one call: count it, admit its caller, and turn exceptions into a status."""
        self._require_patience(context)
        with nullcontext() if method == OTHERS else self._meter.counted(method, context, is_stream=stream):
            try:
                yield self._enter(method, context, stream=stream)
            except grpc.aio.AbortError:
                raise
            except Exception as error:
                await self._refuse(context, error)

    def _require_patience(self, context: Context) -> None:
        """Drop a call and close its connection if the caller has abandoned too many calls."""
        try:
            name = caller_of(context).identity.uri
        except CertificateError:  # `_enter` refuses the call
            return
        if not self._dropping.try_acquire(name, time.monotonic()):
            self.unwanted.add(context.peer())
            self.has_unwanted.set()
            raise asyncio.CancelledError
        _when_over(context, lambda: self._dropping.forgive(name) if context.done() else None)

    def _enter(self, method: str, context: Context, *, stream: bool) -> Caller:
        """Take the call's slots, check certificate and role, and charge the current task to the caller.

        Raises:
            CertificateError, RefusedError: TOO_MANY_CALLS, TOO_MANY_STREAMS, UNIMPLEMENTED, ROLE_NOT_ALLOWED.
        """
        caller = caller_of(context)
        identity = caller.identity
        self._calls.take(identity, context)
        self.callers[context.peer()] = caller
        CALLER.set(self._accounts.setdefault(identity.uri, Account(identity.uri)))
        self.require_good(caller)
        if method == OTHERS:
            raise RefusedError("UNIMPLEMENTED", "this node knows no such call: its version is not that of the caller.")
        allowed = ACCESS.get(method, frozenset())
        if identity.role not in allowed:
            need = " or ".join(sorted(role.value for role in allowed)) or "no role at all"
            raise RefusedError(
                "ROLE_NOT_ALLOWED",
                f"the certificate of {identity.name} has the role {identity.role.value}, but "
                f"{method.rpartition('/')[2]} needs {need}. Use a certificate of such a role.",
                metadata={"role": identity.role.value, "method": method.removeprefix("/")},
            )
        if stream:
            self._streams.take(identity, context)
        return caller

    def _enforcer(self, method: str, handler: Any) -> grpc.RpcMethodHandler[Any, Any]:
        """Wrap `handler` in the admission checks.

        Every request is declared to gRPC as a stream. gRPC buffers a unary request before calling any handler, so one
        viewer could make the node hold a thousand unfinished requests of 4 MiB.
        """
        inner: Any = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
        parse = None if handler.request_streaming else handler.request_deserializer or bytes
        codec = (
            handler.request_deserializer if handler.request_streaming else None,
            handler.response_serializer,
        )
        if not handler.response_streaming:
            unary = self._unary(method, inner, parse, stream=handler.request_streaming)
            return grpc.stream_unary_rpc_method_handler(unary, *codec)
        # Handlers of streams are generators, or coroutines that write (the health service's).
        make = self._streaming if inspect.isasyncgenfunction(inner) else partial(self._unary, stream=True)
        return grpc.stream_stream_rpc_method_handler(make(method, inner, parse), *codec)

    def _unary(
        self,
        method: str,
        inner: Callable[[Any, Context], Awaitable[Any]],
        parse: Callable[[bytes], Any] | None,
        *,
        stream: bool,
    ) -> Any:
        async def answer(request: Any, context: Context) -> Any:
            return await inner(_parsed(request, parse), context)

        async def behavior(requests: Any, context: Context) -> Any:
            async with self._entered(method, context, stream=stream):
                if not stream and context.time_remaining() is None:
                    raise RefusedError(
                        "DEADLINE_REQUIRED",
                        "the call has no deadline. Set one, or a lost answer would be waited for without end.",
                    )
                if parse is None:  # a stream of requests, which its handler paces
                    response = await inner(requests, context)
                else:
                    request = await self._received(method, context)
                    free_ms = 0 if _is_read(method) else quotas.USUAL_STEP_MS
                    response = await self._time.charged(answer(request, context), free_ms)
                account = CALLER.get()
                size = _size(response)
                account.unread_bytes += size
                _when_over(context, lambda: account.was_read(size))
                return response

        return behavior

    def _streaming(
        self, method: str, inner: Callable[[Any, Context], Any], parse: Callable[[bytes], Any] | None
    ) -> Any:
        async def responses(requests: Any, context: Context) -> AsyncIterator[Any]:
            async with self._entered(method, context, stream=True) as caller:
                account = CALLER.get()
                request = requests if parse is None else await self._received(method, context)
                answers = inner(_parsed(request, parse), context)
                async for response in self._paced(answers) if _is_read(method) else answers:
                    self.require_good(caller)
                    size = _size(response)
                    account.unread_bytes += size
                    try:
                        yield response  # comes back when the caller has room for more
                    finally:
                        account.was_read(size)

        return responses

    async def _received(self, method: str, context: Context) -> Any:
        """The bytes of the one request of a call, once its caller is within its share of time. Raises RefusedError."""
        async with CALLER.get().receiving:  # held while it rests, so that its other requests stay on the line
            try:
                async with asyncio.timeout(quotas.RECEIVE_SECONDS):
                    request = await context.read()
            except TimeoutError:
                message = f"the request did not arrive within {quotas.RECEIVE_SECONDS:g} s"
                raise RefusedError("REQUEST_INCOMPLETE", message) from None
            if isinstance(request, bytes) and len(request) > quotas.REQUEST_BYTES:
                message = f"the request has {len(request)} bytes, and at most {quotas.REQUEST_BYTES} are allowed"
                del request  # the error would keep it for as long as the refusal is delayed
                raise RefusedError("REQUEST_TOO_LARGE", message)
            await self._time.rest(quotas.CALL_MS if _is_read(method) else 0)
            return request

    async def _paced(self, answers: AsyncIterator[Any]) -> AsyncIterator[Any]:
        """The answers of a stream, as fast as its caller's share of time allows."""
        while (answer := await self._time.charged(_next(answers), 0)) is not None:
            yield answer
            await self._time.rest()

    async def _refuse(self, context: Context, error: Exception) -> NoReturn:
        """Abort a call, after a delay if its caller had many refusals. Only calls that hold a slot are delayed."""
        account = CALLER.get()
        if account is not NODE:
            await asyncio.sleep(self._refusals.reserve(account.name, time.monotonic()))
        await abort(context, failure_of(error))


def _size(response: Any) -> int:
    """Size in bytes of a response: a protobuf message, encoded bytes, or None."""
    return response.ByteSize() if isinstance(response, Message) else len(response or b"")


def _when_over(context: Context, function: Callable[[], None]) -> None:
    """Call `function` once the response has been sent or the call is cancelled."""
    context.add_done_callback(lambda _: function())  # type: ignore[arg-type]  # any function will do


async def _nothing(_request: bytes, _context: Context) -> bytes:
    """Placeholder handler for unknown methods; admission refuses them before it runs."""
    return b""


def _is_read(method: str) -> bool:
    return Role.VIEWER in ACCESS.get(method, ())


async def _next(answers: AsyncIterator[Any]) -> Any:
    return await anext(answers, None)


def _parsed(request: Any, parse: Callable[[bytes], Any] | None) -> Any:
    """What a request says; a stream of requests stays as it is. Raises RefusedError."""
    if parse is None:
        return request
    try:
        return parse(request)
    except FieldError as error:
        name = error.field.partition(".")[0]
        raise bad_field(name, error.problem, f"INVALID_{name.removesuffix('_json').upper()}") from error
    except (DecodeError, TypeError) as error:  # no bytes at all: the call has ended without a request
        raise RefusedError("MALFORMED_MESSAGE", f"the request is not the message it must be: {error}") from error
