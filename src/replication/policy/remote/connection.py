"""The connection from a voter to its policy server.

The server's answer becomes the voter's vote, so the voter accepts only the public keys that its configuration pins. It
trusts no certificate authority, follows no redirect, and takes no proxy from the environment.
"""

from __future__ import annotations

import json
import ssl
from base64 import b64encode
from collections.abc import Collection, Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Final, TypeVar

import httpx2
import msgspec
from cryptography import x509

from replication._util.codec import unique_keys
from replication._util.files import read_file
from replication._util.http_client import REQUEST_HEADERS, fetch, tls_context
from replication.policy.errors import PolicyError
from replication.policy.remote.settings import PIN_PREFIX, HttpSettings
from replication.protocol.crypto.pki import public_key_digest

T = TypeVar("T")

MAX_ANSWER_BYTES: Final = 64 * 1024
MAX_TOKEN_BYTES: Final = 8 * 1024

KEEP_ALIVE_SECONDS: Final = 30
"""The time for which a voter keeps an idle connection."""


class ServerError(Exception):
    """The policy server gave no valid answer. The message is logged, so it never quotes the request or the answer."""


def pin_of(certificate: x509.Certificate) -> str:
    """Return the pin of a TLS certificate's public key: the digest of its SubjectPublicKeyInfo (RFC 7469)."""
    return PIN_PREFIX + b64encode(bytes.fromhex(public_key_digest(certificate.public_key()))).decode()


def _read_token(path: Path) -> str:
    """Return the bearer token in a file, raising `PolicyError` if the file has none."""
    hint = "Check policy.http.token_file."
    token = read_file(path, MAX_TOKEN_BYTES, PolicyError, hint).strip()
    if not token or not all(0x20 < byte < 0x7F for byte in token):
        raise PolicyError(f"{path} must contain one token of printable ASCII characters. {hint}")
    return token.decode()


def _pinned_context(pins: Collection[str]) -> ssl.SSLContext:
    """Return a TLS context whose handshake fails unless the server proves that it holds a pinned key."""

    class PinnedObject(ssl.SSLObject):
        def do_handshake(self) -> None:
            super().do_handshake()
            try:
                pin = pin_of(x509.load_der_x509_certificate(self.getpeercert(binary_form=True) or b""))
            except Exception as error:
                raise ServerError("the server's TLS certificate cannot be read") from error
            if pin not in pins:
                raise ServerError(f"the server's key {pin} is not in policy.http.pinned_keys")

    def refuse_socket(*_args: object, **_kwargs: object) -> None:
        raise ServerError("the HTTP library uses a TLS socket, whose key cannot be checked")

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # The pin replaces the chain, the name and the validity period.
    context.sslobject_class = PinnedObject
    context.wrap_socket = refuse_socket  # type: ignore[method-assign, assignment]
    return context


class PolicyServer:
    """A policy server, with a pool of connections.

    Raises:
        PolicyError: The token file cannot be read.
    """

    def __init__(self, settings: HttpSettings, node_dir: Path) -> None:
        self._headers = {**REQUEST_HEADERS, "Content-Type": "application/json", "Accept": "application/json"}
        if settings.token_file is not None:
            token = _read_token(node_dir / settings.token_file)
            self._headers["Authorization"] = f"Bearer {token}"
        tls = _pinned_context(settings.pinned_keys) if settings.pinned_keys else tls_context(uses_tls=False)
        unix_socket = None if settings.unix_socket is None else str(node_dir / settings.unix_socket)
        # The node bounds the requests of each account. A limit here would make accounts wait for each other.
        limits = httpx2.Limits(max_connections=None, max_keepalive_connections=32, keepalive_expiry=KEEP_ALIVE_SECONDS)
        self._pool = httpx2.AsyncHTTPTransport(verify=tls, uds=unix_socket, limits=limits)

    async def post(self, url: str, body: bytes, kind: type[T]) -> T:
        """Send a JSON request, and return the answer as a value of type `kind`. The caller limits the time.

        Raises:
            ServerError: The request failed, or the answer is not a JSON value of that type.
        """
        response, content = await _exchange(self._pool, url, body, self._headers)
        if response.status_code != HTTPStatus.OK:
            hint = "; check policy.http.token_file" if response.status_code == HTTPStatus.UNAUTHORIZED else ""
            raise ServerError(f"the server answered with HTTP status {response.status_code}{hint}")
        if len(content) > MAX_ANSWER_BYTES:
            raise ServerError(f"the server's answer has more than {MAX_ANSWER_BYTES} bytes")
        try:
            return msgspec.convert(json.loads(content.decode(), object_pairs_hook=unique_keys), kind)
        except (ValueError, RecursionError, msgspec.ValidationError) as error:
            raise ServerError("the server's answer does not have the format of policy.http.protocol") from error


async def _exchange(
    pool: httpx2.AsyncHTTPTransport, url: str, body: bytes, headers: Mapping[str, str], *, may_retry: bool = True
) -> tuple[httpx2.Response, bytes]:
    """Send a request. A second attempt covers a server that closed an idle connection or is being replaced."""
    request = httpx2.Request("POST", url, headers=headers, content=body)
    try:
        return await fetch(pool, request, MAX_ANSWER_BYTES + 1)
    except (httpx2.TransportError, OSError) as error:
        if not may_retry:
            raise ServerError(f"the connection to the server failed ({type(error).__name__})") from error
    return await _exchange(pool, url, body, headers, may_retry=False)
