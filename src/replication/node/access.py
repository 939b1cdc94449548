"""Who may call what, and the one gate that every call passes.

The role comes from the certificate of the connection (a SAN, see `identity.roles`), the rights from `ACCESS`:
one row for each call that a node serves. A call without a row is refused, to everybody.

`Gatekeeper` is a gRPC interceptor. In this order, and before the request is read, it checks: how many calls its caller
begins, and how much it has under way (`shares`), the certificate (cluster, expiry, issuer, whether it is refused: a
connection may outlive all of that), the role, and that a unary call has a deadline. It turns every exception of a
handler into a status (`failures`), and has every call counted (`calls`).
"""

from __future__ import annotations

import asyncio
import datetime as dt
import inspect
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass
from functools import lru_cache, partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, NoReturn
from weakref import WeakValueDictionary

import grpc
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from google.protobuf.message import DecodeError, Message

from replication.api import CALLS, READERS, FieldError
from replication.identity.roles import (
    CertificateError,
    CertificateExpiredError,
    CertificateForeignError,
    Identity,
    Role,
)
from replication.identity.tls import authority_of, identity_from_certificate
from replication.node import fairness
from replication.node.failures import RefusedError, abort, bad_field, failure_of
from replication.node.fairness import CALLER, NODE, Account, Pacer, Share
from replication.node.home import TransportFiles

if TYPE_CHECKING:
    from replication.node.counters import CallMeter

_REFLECTION: Final = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"

ACCESS: Final[Mapping[str, frozenset[Role]]] = MappingProxyType(
    {
        **{call.path: call.roles for call in CALLS.values()},
        **dict.fromkeys(("/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch", _REFLECTION), READERS),
        **dict.fromkeys(
            ("/replication.v1.PeerService/Exchange", "/replication.v1.PeerService/FetchBlocks"), frozenset({Role.NODE})
        ),
    }
)
"""The roles that may make each call, by its full name."""

OTHERS: Final = "/Other/Methods"
"""All that are not served. What is asked for them passes the gate too: it costs as much as any call."""

Context = grpc.aio.ServicerContext[Any, Any]


@dataclass(frozen=True, slots=True)
class Caller:
    """Who is at the other end, and until when its certificate is good (seconds since the epoch)."""

    identity: Identity
    valid_until: float
    certificate: bytes
    fingerprint: bytes
    """SHA-256 of the certificate, which is PEM."""


def caller_of(context: Context) -> Caller:
    """The caller of a call that passed the gate.

    Raises:
        CertificateError: the connection has no certificate of the right shape.
    """
    return caller_with(b"".join(context.auth_context().get("x509_pem_cert", ())))


@lru_cache(maxsize=4096)
def caller_with(certificate: bytes) -> Caller:
    """The holder of a certificate. gRPC's own list of its names mixes URIs with DNS names, which say nothing.

    Raises:
        CertificateMalformedError: it is none, or names no identity.
    """
    identity = identity_from_certificate(certificate)
    loaded = x509.load_pem_x509_certificate(certificate)
    valid_until = loaded.not_valid_after_utc.timestamp()
    return Caller(identity, valid_until, certificate, loaded.fingerprint(hashes.SHA256()))


@lru_cache(maxsize=4096)
def _issuer_until(certificate: bytes, authorities: bytes) -> float | None:
    """Until when the authority is valid that issued a certificate; None if it is none of these."""
    try:
        issuer = authority_of(certificate, authorities)
    except CertificateForeignError:
        return None
    return x509.load_pem_x509_certificate(issuer).not_valid_after_utc.timestamp()


class MayVote:
    """Who may have this member vote, of those whose role lets them ask.

    If any operator could, one stolen certificate would cast every vote. So a node may have a list of `names`
    (None: all operators and administrators). Whoever shows its `own` certificate of now is on its host, and
    may always; a certificate of the same name that somebody had issued does not help.
    """

    def __init__(self, member: str, names: Collection[str] | None, own: Callable[[], bytes]) -> None:
        self._member = member
        self._names = names
        self._own = own

    def require_no_other(self, caller: Caller) -> None:
        """Raise RefusedError (ROLE_NOT_ALLOWED) for another member: nobody speaks through this one but itself."""
        if caller.identity.role is Role.NODE and not self._is_own(caller):
            raise RefusedError(
                "ROLE_NOT_ALLOWED",
                f"the certificate of {caller.identity.name} is not the one that {self._member} uses: a node speaks "
                "only for itself.",
            )

    def require(self, caller: Caller) -> None:
        """Raise RefusedError (ROLE_NOT_ALLOWED, MAY_NOT_VOTE) unless `caller` may."""
        self.require_no_other(caller)
        identity = caller.identity
        if self._names is not None and identity.name not in self._names and not self._is_own(caller):
            raise RefusedError(
                "MAY_NOT_VOTE",
                f"{identity.name} may not have {self._member} vote. Vote on its own host (acp vote --home), "
                "or have its operator put the name into may_vote of its config.toml.",
                metadata={"member": self._member},
            )

    def _is_own(self, caller: Caller) -> bool:
        return caller.fingerprint == caller_with(self._own()).fingerprint


class _Room:
    """Counts what is under way, for each identity and of all clients."""

    def __init__(self, what: str, share: Share) -> None:
        self._what = what
        self._share = share
        self._counts: Counter[str] = Counter()
        self._total = 0

    def take(self, identity: Identity, context: Context) -> None:
        """One more of `identity`, until the call is over: until its answer was read, or it was given up.
        Raises RefusedError.
        """
        share, own, is_client = self._share, self._counts[identity.uri], identity.role is not Role.NODE
        has_room = own < share.sure or (own < share.each and self._total < share.total)
        if not (has_room if is_client else own < share.of_member):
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


class Gatekeeper(grpc.aio.ServerInterceptor):
    """The interceptor of one node. `trusted` says what is trusted now, and `meter` counts.

    `callers` has who was last heard on each connection, by gRPC's name of its other end; `connections`
    forgets those that are gone, and closes those in `unwanted`.
    """

    def __init__(self, cluster: str, trusted: Callable[[], TransportFiles], meter: CallMeter) -> None:
        self.callers: dict[str, Caller] = {}
        self.unwanted: set[str] = set()
        self.has_unwanted = asyncio.Event()
        self._cluster = cluster
        self._trusted = trusted
        self._meter = meter
        self._handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {}
        self._others = self._guard(OTHERS, grpc.unary_unary_rpc_method_handler(_nothing))
        self._accounts: WeakValueDictionary[str, Account] = WeakValueDictionary()
        self._calls = _Room("calls", fairness.CALLS)
        self._streams = _Room("streams", fairness.STREAMS)
        self._dropping = Pacer(fairness.DROPPED_PER_SECOND, fairness.DROPPED_BURST)
        self._refusals = Pacer(fairness.REFUSALS_PER_SECOND, fairness.REFUSAL_BURST, fairness.LONGEST_REFUSAL_SECONDS)

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[grpc.RpcMethodHandler[Any, Any] | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        """The guarded handler of a call. Each is made once: what is registered does not change."""
        method = handler_call_details.method
        guarded = self._handlers.get(method)
        if guarded is None:
            handler = await continuation(handler_call_details)
            if handler is None:
                return self._others
            guarded = self._handlers[method] = self._guard(method, handler)
        return guarded

    def require_good(self, caller: Caller) -> None:
        """Raise CertificateError unless the caller's certificate is good here and now."""
        name, cluster, trusted = caller.identity.name, caller.identity.cluster, self._trusted()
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
        """Around all that is done for a call: it is counted, its caller let in, and an error becomes its status."""
        self._require_patience(context)
        with nullcontext() if method == OTHERS else self._meter.counted(method, context, is_stream=stream):
            try:
                yield self._enter(method, context, stream=stream)
            except grpc.aio.AbortError:
                raise
            except Exception as error:
                await self._refuse(context, error)

    def _require_patience(self, context: Context) -> None:
        """Drop a call, and have its connection closed, if its caller has given up too many others."""
        try:
            name = caller_of(context).identity.uri
        except CertificateError:  # for which it is refused
            return
        if not self._dropping.allows(name, time.monotonic()):
            self.unwanted.add(context.peer())
            self.has_unwanted.set()
            raise asyncio.CancelledError
        _when_over(context, lambda: self._dropping.forgive(name) if context.done() else None)

    def _enter(self, method: str, context: Context, *, stream: bool) -> Caller:
        """Count a call as under way, then let its caller in, if its certificate is good here and its role may; the
        current task works for it from now on.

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

    def _guard(self, method: str, handler: Any) -> grpc.RpcMethodHandler[Any, Any]:
        """`handler` behind this gate.

        gRPC is told that every request is a stream. It would read others itself, before it calls anybody: one
        viewer could have the node hold a thousand requests of 4 MiB that never end.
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
        async def behaviour(requests: Any, context: Context) -> Any:
            async with self._entered(method, context, stream=stream):
                if not stream and context.time_remaining() is None:
                    raise RefusedError(
                        "DEADLINE_REQUIRED",
                        "the call has no deadline. Set one, or a lost answer would be waited for without end.",
                    )
                response = await inner(await _request(requests, context, parse), context)
                account, size = CALLER.get(), _size(response)
                account.unread_bytes += size
                _when_over(context, lambda: account.was_read(size))
                return response

        return behaviour

    def _streaming(
        self, method: str, inner: Callable[[Any, Context], Any], parse: Callable[[bytes], Any] | None
    ) -> Any:
        async def responses(requests: Any, context: Context) -> AsyncIterator[Any]:
            async with self._entered(method, context, stream=True) as caller:
                account = CALLER.get()
                async for response in inner(await _request(requests, context, parse), context):
                    self.require_good(caller)
                    size = _size(response)
                    account.unread_bytes += size
                    try:
                        yield response  # comes back when the caller has room for more
                    finally:
                        account.was_read(size)

        return responses

    async def _refuse(self, context: Context, error: Exception) -> NoReturn:
        """End a call with an error; late, if its caller has had many. Only what counts as under way may
        wait.
        """
        account = CALLER.get()
        if account is not NODE:
            await asyncio.sleep(self._refusals.delay(account.name, time.monotonic()))
        await abort(context, failure_of(error))


def _size(response: Any) -> int:
    """Bytes of an answer: of a message, of one that is encoded already, or of none."""
    return response.ByteSize() if isinstance(response, Message) else len(response or b"")


def _when_over(context: Context, function: Callable[[], None]) -> None:
    """Call `function` when a call has ended, and its answer has left this node or is not wanted any more."""
    context.add_done_callback(lambda _: function())  # type: ignore[arg-type]  # any function will do


async def _nothing(_request: bytes, _context: Context) -> bytes:
    """What nobody is let in for."""
    return b""


async def _request(requests: Any, context: Context, parse: Callable[[bytes], Any] | None) -> Any:
    """The one request of a call, read now; all of them where they are a stream, which needs no parsing."""
    if parse is None:
        return requests
    try:
        async with CALLER.get().receiving, asyncio.timeout(fairness.RECEIVE_SECONDS):
            request = await context.read()
    except TimeoutError:
        raise RefusedError(
            "REQUEST_INCOMPLETE", f"the request did not arrive within {fairness.RECEIVE_SECONDS:g} s"
        ) from None
    try:
        return parse(request)
    except FieldError as error:
        name = error.field.partition(".")[0]
        raise bad_field(name, error.problem, f"INVALID_{name.removesuffix('_json').upper()}") from error
    except (DecodeError, TypeError) as error:  # no bytes at all: the call has ended without a request
        raise RefusedError("MALFORMED_MESSAGE", f"the request is not the message it must be: {error}") from error
