"""Identification of a gRPC caller from its TLS certificate."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import grpc

from replication.crypto.pki import expiry, fingerprint, identity_from_certificate
from replication.crypto.roles import Identity

Context = grpc.aio.ServicerContext[Any, Any]


@dataclass(frozen=True, slots=True)
class Caller:
    """An authenticated gRPC caller."""

    identity: Identity
    valid_until: float
    """The expiry time of the TLS certificate, in seconds since the Unix epoch."""
    certificate: bytes
    """The caller's TLS certificate in PEM format."""
    fingerprint: bytes
    """The SHA-256 hash of the caller's TLS certificate."""


def caller_of(context: Context) -> Caller:
    """Return the caller of a gRPC call.

    Raises:
        CertificateError: The connection has no well-formed TLS certificate.
    """
    return caller_with(b"".join(context.auth_context().get("x509_pem_cert", ())))


@lru_cache(maxsize=4096)
def caller_with(certificate: bytes) -> Caller:
    """Return the caller that a TLS certificate identifies.

    The certificate is parsed here because gRPC's own list of names mixes URIs and DNS names.

    Raises:
        CertificateMalformedError: The data is not a TLS certificate, or the certificate names no identity.
    """
    identity = identity_from_certificate(certificate)
    return Caller(identity, expiry(certificate).timestamp(), certificate, fingerprint(certificate))
