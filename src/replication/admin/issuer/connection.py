"""A joining host's connection to the issuer. The host sends its token only after it has authenticated the issuer.

The token names the root CAs by fingerprint. Their certificates are public, so an impostor can relay them. The proof is
therefore the TLS handshake: the server must hold a certificate for `pki.ISSUER_NAME` under one of those roots, and no
node or client has such a certificate.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final, Self

import httpx2

from agent_consensus.formats.escape import printable
from replication._util.codec import decode, encode
from replication._util.errors import MalformedError
from replication._util.files import MAX_PEM_BYTES
from replication._util.http_client import REQUEST_HEADERS, fetch
from replication.admin import errors
from replication.admin.enrollment.join_request import Invitation
from replication.admin.errors import EnrollmentError
from replication.admin.issuer.messages import (
    AUTHORITIES_PATH,
    INVITATION_PATH,
    JOIN_PATH,
    MAX_ADMISSION_BYTES,
    Admission,
    JoinApplication,
    Pending,
)
from replication.admin.issuer.tokens import Token
from replication.api.renewal import issuer_headers
from replication.errors import ReplicationError
from replication.protocol.crypto import pki
from replication.protocol.crypto.renewal_messages import IssuerRefusal
from replication.protocol.errors import CertificateError

CONNECT_SECONDS: Final = 5.0

REQUEST_SECONDS: Final = 30.0
"""The time limit of one request, during which the issuer may call the cluster."""

MAX_MESSAGE_LENGTH: Final = 600
"""The number of characters that the host shows of a message from the issuer."""

_REFUSALS: Final[dict[str, type[ReplicationError]]] = {
    kind.reason: kind
    for kind in (
        errors.IssuerUnavailableError,
        errors.JoinConflictError,
        errors.TokenExpiredError,
        errors.TokenMismatchError,
        errors.TokenModifiedError,
        errors.TokenUnknownError,
        errors.TokenUsedError,
    )
}


class IssuerConnection:
    """Requests to the issuer at `address`, which must have a certificate from one of the root CAs in `roots`."""

    def __init__(self, address: str, roots: bytes) -> None:
        self.roots = roots
        self._address = address
        self._tls = ssl.create_default_context(cadata=roots.decode("ascii"))
        self._tls.hostname_checks_common_name = False

    @classmethod
    async def open(cls, token: Token) -> Self:
        """Fetch the certificates of the root CAs that a token names, without sending anything from the token.

        Raises:
            IssuerUntrustedError: The server does not have these CAs.
            IssuerUnavailableError: The server is unreachable.
        """
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname = False
        tls.verify_mode = ssl.CERT_NONE  # The fingerprints authenticate the response.
        connection = cls(token.address, await _fetch_roots(token, tls))
        if len(token.authorities) > 1:  # An attacker could have withheld one CA from the unauthenticated response.
            connection = cls(token.address, await _fetch_roots(token, connection._tls))
        return connection

    async def invitation(self) -> Invitation:
        """Fetch the data that the host needs to create its join request."""
        invitation: Invitation = await self._call(INVITATION_PATH, None, Invitation)
        return invitation

    async def apply(
        self, token: Token, request: bytes, service_account_token: str | None = None
    ) -> Admission | Pending:
        """Send a token and a join request, and for a pod, the service account token at the given path.

        Raises:
            EnrollmentError: The issuer refused the token or the request, or is not authentic.
            IssuerUnavailableError: The host has to try again later.
        """
        body = encode(JoinApplication(token.text, request.decode()))
        headers = issuer_headers(service_account_token, errors.TokenMalformedError)
        response: Admission | Pending = await self._call(JOIN_PATH, body, Admission | Pending, headers)
        return response

    async def _call(
        self, path: str, body: bytes | None, kind: Any, headers: Mapping[str, str] = REQUEST_HEADERS
    ) -> Any:
        status, response = await _exchange(self._address, self._tls, path, body, MAX_ADMISSION_BYTES, headers)
        try:
            if status == HTTPStatus.OK:
                return decode(response, kind)
            refusal = decode(response, IssuerRefusal)
        except MalformedError as error:
            raise errors.IssuerUnavailableError(
                f"The issuer at {self._address} sent an unreadable response with the HTTP status {status}. Check its "
                "log, and that it runs the same release as this host."
            ) from error
        raise _REFUSALS.get(refusal.reason, EnrollmentError)(shorten(refusal.message))


async def _fetch_roots(token: Token, tls: ssl.SSLContext) -> bytes:
    """Return those of the server's root CAs that a token names. The server lacks one after a rotation has finished."""
    _, body = await _exchange(token.address, tls, AUTHORITIES_PATH, None, MAX_PEM_BYTES)
    try:
        offered = [pki.certificate_to_pem(ca) for ca in pki.load_ca_bundle(body)]
    except CertificateError:
        offered = []
    trusted = [ca for ca in offered if pki.fingerprint(ca) in token.authorities]
    if not trusted:
        raise _untrusted(token.address, "it does not have the CA that the token names")
    return b"".join(trusted)


def shorten(message: str) -> str:
    """Return a message from the issuer as one printable line of limited length."""
    return printable(message[:MAX_MESSAGE_LENGTH])


async def _exchange(
    address: str,
    tls: ssl.SSLContext,
    path: str,
    body: bytes | None,
    limit: int,
    headers: Mapping[str, str] = REQUEST_HEADERS,
) -> tuple[int, bytes]:
    """Send a GET request, or a POST request with `body`, and return the status and the body of the response."""
    request = httpx2.Request(
        "GET" if body is None else "POST",
        f"https://{address}{path}",
        headers=headers,
        content=body,
        extensions={"sni_hostname": pki.ISSUER_NAME, "timeout": {"connect": CONNECT_SECONDS}},
    )
    try:
        async with asyncio.timeout(REQUEST_SECONDS), httpx2.AsyncHTTPTransport(verify=tls) as transport:
            response, content = await fetch(transport, request, limit)
    except (httpx2.TransportError, OSError) as error:
        cause = _root_cause(error)
        if isinstance(cause, ssl.SSLCertVerificationError):
            raise _untrusted(address, f"its TLS certificate was rejected ({cause.verify_message})") from error
        if body is None and type(cause) is ssl.SSLError:  # A subclass would mean that the connection was lost.
            raise _untrusted(address, f"the TLS handshake failed ({cause.reason})") from error
        is_timeout = isinstance(error, TimeoutError | httpx2.TimeoutException)
        problem = "no response in time" if is_timeout else shorten(str(cause) or type(cause).__name__)
        raise errors.IssuerUnavailableError(
            f"Cannot reach the issuer at {address}: {problem}. Check that acp service issue is running there, and "
            "that this host can connect directly, because acp join ignores HTTPS_PROXY."
        ) from error
    return response.status_code, content


def _root_cause(error: BaseException) -> BaseException:
    while not isinstance(error, ssl.SSLError) and (cause := error.__cause__ or error.__context__) is not None:
        error = cause
    return error


def _untrusted(address: str, problem: str) -> errors.IssuerUntrustedError:
    return errors.IssuerUntrustedError(
        f"The server at {address} is not the issuer that created the token: {problem}. The token was not sent. Check "
        "the address, the network and this host's clock. If the CA was rotated, create a new token."
    )
