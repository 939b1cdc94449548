"""Identification of a gRPC caller from its TLS certificate, or from its use of the local socket."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final

import grpc

from replication.crypto.pki import expiry, fingerprint, identity_from_certificate, key_digest
from replication.crypto.roles import Identity, Role
from replication.node.config import LOCAL_OPERATOR

Context = grpc.aio.ServicerContext[Any, Any]


@dataclass(frozen=True, slots=True)
class Caller:
    """An authenticated gRPC caller."""

    identity: Identity
    valid_until: float
    """The expiry time of the TLS certificate, in seconds since the Unix epoch."""
    certificate: bytes
    """The caller's TLS certificate in PEM format, followed by its intermediate if it has one."""
    fingerprint: bytes
    """The SHA-256 hash of the caller's TLS certificate."""
    key_digest: str
    """The SHA-256 hash of the public key in the TLS certificate, in hex. The handshake proves possession of the key."""

    @property
    def is_local(self) -> bool:
        """Whether the caller is the node's operator on the local socket, who has no TLS certificate."""
        return self is LOCAL_CALLER


class _LocalIdentity(Identity):
    """An identity whose URI no TLS certificate can have, so that no remote caller shares its quotas."""

    @property
    def uri(self) -> str:
        return "local:"


LOCAL_CALLER: Final = Caller(_LocalIdentity("0" * 64, Role.ADMIN, LOCAL_OPERATOR), math.inf, b"", b"", "")


def caller_of(context: Context) -> Caller:
    """Return the caller of a gRPC call.

    gRPC derives the transport's security type from the credentials of the listener, so a caller cannot choose it.

    Raises:
        CertificateError: The connection is not on the local socket, and has no well-formed TLS certificate.
    """
    properties = context.auth_context()
    if properties.get("transport_security_type") == [b"local"]:
        return LOCAL_CALLER
    leaf = b"".join(properties.get("x509_pem_cert", ()))
    # The chain is what the caller sent, not the path that the handshake verified. It may start with the leaf.
    rest = b"".join(properties.get("x509_pem_cert_chain", ())).removeprefix(leaf)
    return caller_with(leaf + rest)


@lru_cache(maxsize=4096)
def caller_with(certificate: bytes) -> Caller:
    """Return the caller that a TLS certificate identifies.

    The certificate is parsed here because gRPC's own list of names mixes URIs and DNS names.

    Raises:
        CertificateMalformedError: The data is not a TLS certificate, or the certificate names no identity.
    """
    identity = identity_from_certificate(certificate)
    valid_until = expiry(certificate).timestamp()
    return Caller(identity, valid_until, certificate, fingerprint(certificate), key_digest(certificate))
