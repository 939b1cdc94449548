"""TODO: describe this module (split from node/rpc/interceptor.py)."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import grpc

from replication.crypto.pki import expiry, fingerprint, identity_from_certificate
from replication.crypto.roles import Identity

if TYPE_CHECKING:
    pass


Context = grpc.aio.ServicerContext[Any, Any]


@dataclass(frozen=True, slots=True)
class Caller:
    """An authenticated caller. `certificate` is PEM; `valid_until` is its expiry in seconds since the Unix epoch."""

    identity: Identity
    valid_until: float
    certificate: bytes
    fingerprint: bytes
    """SHA-256 of the certificate."""


def caller_of(context: Context) -> Caller:
    """The caller of a call that `AuthInterceptor` admitted.

    Raises:
        CertificateError: the connection has no certificate of the right shape.
    """
    return caller_with(b"".join(context.auth_context().get("x509_pem_cert", ())))


@lru_cache(maxsize=4096)
def caller_with(certificate: bytes) -> Caller:
    """Parse a caller from its certificate. gRPC's own list of names is unusable: it mixes URIs and DNS names.

    Raises:
        CertificateMalformedError: it is none, or names no identity.
    """
    identity = identity_from_certificate(certificate)
    return Caller(identity, expiry(certificate).timestamp(), certificate, fingerprint(certificate))
