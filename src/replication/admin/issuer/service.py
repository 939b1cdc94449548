"""The issuer's HTTPS server, and the upkeep of its own TLS certificates.

Any host can connect, because a joining host has no certificate yet. These limits keep a stranger from blocking others:

* A connection carries one request of a bounded size, which must arrive within `listener.REQUEST_SECONDS`.
* Near the connection limit, unauthenticated connections are closed first, starting with the oldest.
* A request is charged to a name only after it has been authenticated.
* Refusals to an address are delayed if they are frequent. Valid requests from that address are not, because a proxy or
  NAT gateway can give a stranger and a voter the same address.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import logging
import ssl
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from http import HTTPStatus
from typing import Final

from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from replication._util.codec import decode, encode
from replication._util.errors import KeyFileError, MalformedError
from replication._util.files import write_private
from replication._util.host.systemd import notify_ready
from replication._util.http import connection_of, serve_http
from replication._util.listener import listen_at
from replication._util.logs import LimitedLog
from replication._util.monitoring import metrics_and_checks, serve_monitoring
from replication._util.ratelimit import RateLimiter
from replication.admin.errors import IssuerError, IssuerUnavailableError
from replication.admin.issuer.admission import Issuer
from replication.admin.issuer.directory import CLIENT_NAME
from replication.admin.issuer.messages import (
    AUTHORITIES_PATH,
    INVITATION_PATH,
    JOIN_PATH,
    MAX_APPLICATION_BYTES,
    JoinApplication,
    Pending,
)
from replication.admin.issuer.metrics import IssuerMetrics
from replication.admin.issuer.tokens import parse_token
from replication.admin.issuer.workloads import Pod
from replication.api.credentials import install_certificate
from replication.errors import ReplicationError
from replication.protocol.crypto import pki
from replication.protocol.crypto.renewal_messages import RENEW_PATH, IssuerRefusal, RenewalRequest, RenewalResponse
from replication.protocol.crypto.roles import Identity, Role
from replication.protocol.errors import CertificateExpiredError, CertificateNotYetValidError

OWN_CERTIFICATE_DAYS: Final = 30
"""The lifetime of the issuer's HTTPS and client certificates. It renews them when half of that time is left."""

UPKEEP_SECONDS: Final = 1.0
"""The interval between checks for a new intermediate CA and for certificates that are due."""

FOLLOW_INTERVAL_SECONDS: Final = 60.0
"""The interval at which the issuer reads the cluster's membership."""

WARNING_INTERVAL_SECONDS: Final = 3600.0

REFUSALS_PER_SECOND: Final = 1
REFUSAL_BURST: Final = 20
MAX_REFUSAL_DELAY_SECONDS: Final = 2.0

REFUSAL_LOG_SECONDS: Final = 60.0
"""The interval at which frequent refusals with the same error code are logged. The metrics count all refusals."""
REFUSAL_LOG_BURST: Final = 5

_HEADERS: Final = {"Connection": "close", "Cache-Control": "no-store"}

_log = logging.getLogger(__name__)


class IssuerService:
    """The network side of an `Issuer`."""

    def __init__(self, issuer: Issuer) -> None:
        self._issuer = issuer
        self._directory = issuer.directory
        self._metrics = IssuerMetrics(issuer.directory)
        self._refusals = RateLimiter(REFUSALS_PER_SECOND, REFUSAL_BURST, MAX_REFUSAL_DELAY_SECONDS)
        self._refusal_logs = LimitedLog(_log, REFUSAL_LOG_SECONDS, REFUSAL_LOG_BURST)
        self._warnings = RateLimiter(1 / WARNING_INTERVAL_SECONDS, 1)
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.minimum_version = ssl.TLSVersion.TLSv1_3
        self._loaded_certificate = b""
        self._client_certificate = b""
        self._problem = ""
        self._checks: dict[str, Callable[[], str]] = {"/livez": lambda: "", "/readyz": lambda: self._problem}

    async def run(self, listen: str, metrics: str | None = None) -> None:
        """Serve joins and renewals at `listen`, and metrics at `metrics`, until the task is canceled.

        Raises:
            OperatorError: An address cannot be bound, or the intermediate CA is unusable.
        """
        self._renew_own_certificates()
        with ExitStack() as stack:
            listener = stack.enter_context(listen_at(listen, "--listen"))
            monitoring = None if metrics is None else stack.enter_context(listen_at(metrics, "--metrics"))
            _log.info("listening on %s for hosts that connect to %s", listen, self._issuer.settings.address)
            async with asyncio.TaskGroup() as group:
                group.create_task(serve_http(self._application(), listener, tls=self._tls))
                if monitoring is not None:
                    group.create_task(serve_monitoring(monitoring, metrics_and_checks(self._metrics, self._checks)))
                notify_ready()
                group.create_task(self._keep_certificates())
                group.create_task(self._follow_membership())

    def _application(self) -> Starlette:
        invitation = encode(self._issuer.settings.charter.invitation)

        async def get_authorities(_: Request) -> Response:
            return Response(self._directory.roots(), headers=_HEADERS, media_type="application/x-pem-file")

        async def get_invitation(_: Request) -> Response:
            return Response(invitation, headers=_HEADERS, media_type="application/json")

        return Starlette(
            routes=[
                Route(AUTHORITIES_PATH, get_authorities),
                Route(INVITATION_PATH, get_invitation),
                Route(JOIN_PATH, self._endpoint("join", self._join), methods=["POST"]),
                Route(RENEW_PATH, self._endpoint("renew", self._renew), methods=["POST"]),
                *(Route(path, self._check_health) for path in self._checks),
            ]
        )

    async def _check_health(self, request: Request) -> Response:
        problem = self._checks[request.scope["path"]]()
        status = HTTPStatus.SERVICE_UNAVAILABLE if problem else HTTPStatus.OK
        return PlainTextResponse(f"{problem or 'ok'}\n", status, _HEADERS)

    async def _join(self, request: Request) -> object:
        application = decode(await _read_body(request), JoinApplication)
        token = parse_token(application.token)
        if pod := await self._authenticate_pod(request, token.name):
            return await self._issuer.join_pod(pod, token, application.request.encode())
        join_request = self._issuer.check_application(token, application.request.encode())
        connection_of(request.scope).mark_used(token.name)
        self._renew_client_certificate()
        return await self._issuer.join(token, join_request)

    async def _renew(self, request: Request) -> object:
        renewal = decode(await _read_body(request), RenewalRequest)
        if pod := await self._authenticate_pod(request, renewal.name):
            return RenewalResponse(await self._issuer.workloads.certify(pod, renewal.tls_request))
        record = self._issuer.check_renewal(renewal)
        connection_of(request.scope).mark_used(record.name)
        return await self._issuer.renew(record, renewal)

    async def _authenticate_pod(self, request: Request, name: str) -> Pod | None:
        """Return the pod that sent a request, or None if the request has no service account token."""
        authorization = request.headers.get("Authorization")
        if authorization is None:
            return None
        pod = await self._issuer.workloads.authenticate(name, authorization.removeprefix("Bearer "))
        connection_of(request.scope).mark_used(name)
        return pod

    def _endpoint(
        self, operation: str, handler: Callable[[Request], Awaitable[object]]
    ) -> Callable[[Request], Awaitable[Response]]:
        async def respond(request: Request) -> Response:
            try:
                result = await handler(request)
            except ReplicationError as error:
                self._metrics.requests[operation, error.reason] += 1
                return await self._refuse(operation, request, error)
            self._metrics.requests[operation, "pending" if isinstance(result, Pending) else "ok"] += 1
            return Response(encode(result), headers=_HEADERS, media_type="application/json")

        return respond

    async def _refuse(self, operation: str, request: Request, error: ReplicationError) -> Response:
        source = "" if request.client is None else request.client.host
        holder = connection_of(request.scope).holder
        self._refusal_logs.warning(
            "refused to %s %s at %s: %.400s [%s]",
            operation,
            holder or "a host",
            source,
            error,
            error.reason,
            topic=f"{holder} {error.reason}",
        )
        if not holder:
            await asyncio.sleep(self._refusals.reserve(source, time.monotonic()))
        if isinstance(error, IssuerError | KeyFileError):  # The message describes the issuer's own files.
            error = IssuerUnavailableError("The issuer cannot use its directory. See the issuer's log.")
        status = HTTPStatus.FORBIDDEN
        if isinstance(error, IssuerUnavailableError):
            status = HTTPStatus.SERVICE_UNAVAILABLE
        elif isinstance(error, MalformedError):
            status = HTTPStatus.BAD_REQUEST
        return Response(encode(IssuerRefusal(error.reason, str(error))), status, _HEADERS, "application/json")

    async def _keep_certificates(self) -> None:
        while True:
            try:
                self._renew_own_certificates()
                self._problem = ""
                warning = self._directory.expiry_warning(dt.datetime.now(dt.UTC))
            except ReplicationError as error:
                self._problem = error.reason
                warning = str(error)
            if warning and self._warnings.try_acquire(self._problem, time.monotonic()):
                _log.log(logging.ERROR if self._problem else logging.WARNING, "%s", warning)
            await asyncio.sleep(UPKEEP_SECONDS)

    async def _follow_membership(self) -> None:
        """Keep up with the voters from the start, because pods get the issuer's epochs without a refresh."""
        while True:
            try:
                if (genesis := self._directory.genesis()) is not None:
                    await self._issuer.membership(genesis).refresh()
            except ReplicationError as error:
                if self._warnings.try_acquire("membership", time.monotonic()):
                    _log.warning("cannot read the cluster's membership: %s", error)
            await asyncio.sleep(FOLLOW_INTERVAL_SECONDS)

    def _renew_own_certificates(self) -> None:
        """Replace the HTTPS and client certificates if they are due or are not from the current intermediate CA."""
        ca = self._directory.intermediate()
        if pki.expiry(ca.certificates) <= dt.datetime.now(dt.UTC):
            raise CertificateExpiredError(self._directory.expiry_warning(dt.datetime.now(dt.UTC)))
        if (start := pki.validity_start(ca.certificates)) > dt.datetime.now(dt.UTC):
            raise CertificateNotYetValidError(
                f"The issuer's intermediate CA is not valid until {start:%Y-%m-%d %H:%M} UTC. Check this host's clock. "
                "If it is correct, check the clock of the root CA's host, and run: acp admin issuer rotate "
                "--ca-dir CA_DIR"
            )
        if _is_due(self._loaded_certificate, ca.certificates):
            chain, key = pki.create_issuer_server_certificate(ca.certificates, ca.key, days=OWN_CERTIFICATE_DAYS)
            write_private(self._directory.server_file, key + chain)
            self._tls.load_cert_chain(self._directory.server_file)
            self._loaded_certificate = chain
        self._renew_client_certificate()

    def _renew_client_certificate(self) -> None:
        genesis = self._directory.genesis()
        ca = self._directory.intermediate()
        if genesis is not None and _is_due(self._client_certificate, ca.certificates):
            certificate, key = ca.issue(Identity(genesis.cluster, Role.OPERATOR, CLIENT_NAME), OWN_CERTIFICATE_DAYS)
            write_private(self._directory.client.next_key, key)
            install_certificate(self._directory.client, certificate)
            self._client_certificate = certificate


def _is_due(chain: bytes, intermediate: bytes) -> bool:
    """Return whether one of the issuer's own certificates is missing, from another intermediate, or worth renewing."""
    if not chain.endswith(intermediate):
        return True
    if pki.validity_start(chain) > dt.datetime.now(dt.UTC):  # The clock was ahead, and has been corrected.
        return True
    expires = pki.expiry(chain)
    is_half_over = expires - dt.datetime.now(dt.UTC) < dt.timedelta(days=OWN_CERTIFICATE_DAYS / 2)
    return is_half_over and expires < pki.expiry(intermediate)


async def _read_body(request: Request) -> bytes:
    """Return the body of a request, or raise `MalformedError` as soon as it is too long."""
    body = bytearray()
    with suppress(ClientDisconnect):
        async for chunk in request.stream():
            body += chunk
            if len(body) > MAX_APPLICATION_BYTES:
                raise MalformedError(f"the request is longer than {MAX_APPLICATION_BYTES} bytes")
    return bytes(body)
