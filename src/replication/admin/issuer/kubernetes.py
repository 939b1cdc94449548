"""The verification of Kubernetes service account tokens, with public keys from OpenID Connect discovery.

The issuer verifies a token itself, so it needs no role in the Kubernetes cluster and can run outside it. It does not
learn that a pod was deleted, and therefore accepts only tokens that expire soon.
"""

from __future__ import annotations

import asyncio
import math
import ssl
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

import httpx2
import jwt
import msgspec

from replication._util.http_client import REQUEST_HEADERS, fetch
from replication.admin.errors import IssuerUnavailableError, TokenExpiredError, TokenMismatchError
from replication.protocol.crypto import pki

OWN_CLUSTER: Final = "https://kubernetes.default.svc"
"""The URL of the API server of the Kubernetes cluster in which the issuer runs."""

CREDENTIALS: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
"""The directory with the CA certificate and the token for `OWN_CLUSTER`. Every service account may read the keys."""

ALGORITHMS: Final = ("RS256", "ES256", "ES384", "ES512")
"""The algorithms with which Kubernetes signs tokens."""

MAX_TOKEN_SECONDS: Final = 3600
"""The longest accepted lifetime of a service account token."""

KEYS_SECONDS: Final = 300.0
"""The time for which fetched keys are used, and thus for which a withdrawn key is still accepted."""

REFETCH_SECONDS: Final = 5.0
"""The shortest interval between fetches. Any stranger can send a token that names an unknown key."""

FETCH_SECONDS: Final = 4.0
MAX_DOCUMENT_BYTES: Final = 256 * 1024


class _Discovery(msgspec.Struct):
    issuer: str
    jwks_uri: str


class _KeySet(msgspec.Struct):
    keys: list[dict[str, Any]]


class _PodClaim(msgspec.Struct):
    name: str


class _Binding(msgspec.Struct):
    pod: _PodClaim


class _Claims(msgspec.Struct):
    sub: str
    iat: int
    exp: int
    binding: _Binding = msgspec.field(name="kubernetes.io")


@dataclass(frozen=True, slots=True)
class ClusterKeys:
    """The `iss` claim of a Kubernetes cluster's tokens, and the public keys that sign them, by key ID."""

    issuer: str
    keys: Mapping[str | None, jwt.PyJWK]


def audience_of(cluster: str) -> str:
    """Return the audience of the tokens for the cluster with this ID. No other issuer or API server accepts it."""
    return f"acp:{cluster}"


class TokenVerifier:
    """A verifier of the tokens of one Kubernetes cluster, which follows the rotation of that cluster's keys.

    Args:
        url: The URL below which the Kubernetes cluster publishes its discovery document.
        clock: A monotonic clock, in seconds.
    """

    def __init__(self, url: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._url = url
        self._clock = clock
        self._lock = asyncio.Lock()
        self._cluster = ClusterKeys("", {})
        self._stale_at = -math.inf
        self._refetch_at = -math.inf
        self._problem = ""

    async def verify(self, token: str, service_account: str, audience: str) -> str:
        """Check that a token is from a pod of `service_account` (NAMESPACE/NAME), and return the pod's name.

        Raises:
            OperatorError: The token is refused.
            IssuerUnavailableError: The issuer does not have the token's key, which may be new.
        """
        try:
            key = await self._key(jwt.get_unverified_header(token).get("kid"))
            payload = jwt.decode(
                token,
                key,
                ALGORITHMS,
                # The expiry is checked below, without the allowance for an API server whose clock is ahead.
                options={"verify_exp": False},
                audience=audience,
                issuer=self._cluster.issuer,
                leeway=pki.CLOCK_ALLOWANCE,
            )
            claims = msgspec.convert(payload, _Claims)
        except (jwt.PyJWTError, msgspec.ValidationError) as error:
            raise TokenMismatchError(
                f"The service account token is invalid: {str(error)!r:.150}. Use a pod's projected token with the "
                f"audience {audience}."
            ) from error
        _check_claims(claims, service_account)
        return claims.binding.pod.name

    async def _key(self, key_id: str | None) -> jwt.PyJWK:
        if not self._has(key_id):
            async with self._lock:
                if self._clock() >= self._refetch_at:
                    await self._refetch()
        if not self._has(key_id):
            raise IssuerUnavailableError(
                self._problem
                or f"{self._url} does not publish the key that signed the service account token. If the pod runs in "
                "another Kubernetes cluster, create its join token with --oidc-url."
            )
        return self._cluster.keys[key_id]

    def _has(self, key_id: str | None) -> bool:
        return key_id in self._cluster.keys and self._clock() < self._stale_at

    async def _refetch(self) -> None:
        try:
            self._cluster = await fetch_keys(self._url)
            self._stale_at = self._clock() + KEYS_SECONDS
            self._problem = ""
        except IssuerUnavailableError as error:
            self._problem = str(error)
        finally:
            self._refetch_at = self._clock() + REFETCH_SECONDS


def _check_claims(claims: _Claims, service_account: str) -> None:
    if claims.sub != f"system:serviceaccount:{service_account.replace('/', ':')}":
        raise TokenMismatchError(
            f"The join token is for another service account than {claims.sub!r:.200}. Compare the pod's namespace and "
            "serviceAccountName with the output of acp admin issuer list."
        )
    if claims.exp - claims.iat > MAX_TOKEN_SECONDS:
        raise TokenMismatchError(
            f"The service account token is valid for {claims.exp - claims.iat} s. Set expirationSeconds to at most "
            f"{MAX_TOKEN_SECONDS}."
        )
    if time.time() >= claims.exp:
        raise TokenExpiredError(
            "The service account token has expired. Mount its volume without subPath, so that the kubelet replaces "
            "the token, and check the issuer's clock."
        )


async def fetch_keys(url: str) -> ClusterKeys:
    """Fetch the keys of the Kubernetes cluster whose discovery document is below `url`.

    Raises:
        IssuerUnavailableError: The server is unreachable or not authentic, or does not publish usable keys.
    """
    try:
        async with asyncio.timeout(FETCH_SECONDS):
            return await _discover(url)
    except (httpx2.TransportError, httpx2.InvalidURL, OSError, ValueError, jwt.PyJWTError) as error:
        raise IssuerUnavailableError(
            f"Cannot read the keys of the Kubernetes cluster at {url}: {str(error) or 'no response':.200}. Check that "
            "the issuer can reach it. An issuer outside that cluster needs a join token with --oidc-url."
        ) from error


async def _discover(url: str) -> ClusterKeys:
    is_own = url == OWN_CLUSTER
    tls, headers = await asyncio.to_thread(_own_access if is_own else _public_access)
    async with httpx2.AsyncHTTPTransport(verify=tls) as transport:
        document = await _get(transport, f"{url}/.well-known/openid-configuration", headers)
        discovery = msgspec.json.decode(document, type=_Discovery)
        # An API server's document can name another host, which must not get the issuer's token.
        keys_url = f"{url}/openid/v1/jwks" if is_own else discovery.jwks_uri
        key_set = msgspec.json.decode(await _get(transport, keys_url, headers), type=_KeySet)
    return ClusterKeys(discovery.issuer, {key.key_id: key for key in jwt.PyJWKSet(key_set.keys).keys})


def _own_access() -> tuple[ssl.SSLContext, dict[str, str]]:
    token = (CREDENTIALS / "token").read_text(encoding="ascii").strip()
    tls = ssl.create_default_context(cafile=CREDENTIALS / "ca.crt")
    tls.verify_flags &= ~ssl.VERIFY_X509_STRICT  # The CAs of older clusters lack key identifiers.
    return tls, {**REQUEST_HEADERS, "Authorization": f"Bearer {token}"}


def _public_access() -> tuple[ssl.SSLContext, dict[str, str]]:
    return ssl.create_default_context(), REQUEST_HEADERS


async def _get(transport: httpx2.AsyncHTTPTransport, url: str, headers: Mapping[str, str]) -> bytes:
    if not url.startswith("https://"):
        raise ValueError(f"{url!r} is not an HTTPS URL")
    response, body = await fetch(transport, httpx2.Request("GET", url, headers=headers), MAX_DOCUMENT_BYTES)
    if response.status_code != HTTPStatus.OK:
        raise ValueError(f"{url!r} returned the status {response.status_code}")
    return body
