"""A fast, insecure signature scheme for simulations, in which Ed25519 would dominate the running time.

A signature is the SHA-256 hash of the voter's secret and the message. The verifier can derive the secret, so the scheme
is unsuitable for real use. It is sufficient in a simulation: attacks sign only through key objects, and the signature
depends on every bit of the message.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from hashlib import sha256
from types import ModuleType
from typing import Any, Final

from replication.protocol.crypto.keys import verifications
from replication.protocol.ledger import devices
from replication.protocol.schema import approvers, epochs, genesis, signatures
from replication.protocol.schema.tool_calls import permits
from replication.protocol.verify import devices as verifier_devices

_SCHEME: Final = b"signatures of a simulation"


@lru_cache(maxsize=4096)
def _secret(public_key: bytes) -> bytes:
    return sha256(_SCHEME + public_key).digest()


class FastKey:
    """A signing key for the simulator's fast signature scheme."""

    def __init__(self, seed: str) -> None:
        self.public_key = sha256(f"public {seed}".encode()).digest()

    def sign(self, message: bytes) -> bytes:
        return sha256(_secret(self.public_key) + message).digest() * 2


def fast_verify(public_key: bytes, signature: bytes, message: bytes) -> bool:
    verifications.count += 1
    return sha256(_secret(public_key) + message).digest() * 2 == signature


_REPLACED: Final[tuple[tuple[ModuleType, str, Any], ...]] = (
    (signatures, "verify", fast_verify),
    (approvers, "verify", fast_verify),
    (permits, "verify", fast_verify),
    (epochs, "verify", fast_verify),
    (epochs, "validate_public_key", lambda _key: None),
    (devices, "validate_public_key", lambda _key: None),
    (verifier_devices, "validate_public_key", lambda _key: None),
    (genesis, "check_ca", lambda _pem: None),
)


@contextmanager
def fast_signatures() -> Iterator[None]:
    """Replace Ed25519 verification with the fast signature scheme inside the context."""
    originals = [getattr(module, name) for module, name, _ in _REPLACED]
    for module, name, cheap in _REPLACED:
        setattr(module, name, cheap)
    try:
        yield
    finally:
        for (module, name, _), original in zip(_REPLACED, originals, strict=True):
            setattr(module, name, original)
