"""Ed25519 signing, signature verification and public key validation.

All Ed25519 operations go through this module, because implementations disagree on maliciously crafted signatures
(Chalkias, Garillot and Nikolaenko, "Taming the many EdDSAs"). Two nodes with different verifiers could diverge over one
signature. This module uses libsodium (PyNaCl), which is faster than OpenSSL. It rejects small-order
public keys and commitments, non-canonical keys and unreduced scalars, and uses the cofactorless equation. The
`cryptography` package only reads and writes key files.

`validate_public_key` is stricter than `verify`. It requires a canonically encoded point on the curve that is in the
prime-order subgroup and does not have small order. Every correctly generated key qualifies. For such a key, the
cofactorless and cofactored equations differ only for a commitment R of mixed order, which only the key's owner can
create. Even that cannot make nodes diverge, because they all use the same equation.

The two functions give these results for the 12 cases of `ed25519-speccheck`:

==== ============================================ ============ =========
case public key A; commitment R; scalar S         validation   verify
==== ============================================ ============ =========
0    A small order; R small order                 rejected     rejected
1    A small order; R mixed order                 rejected     rejected
2    A mixed order; R small order                 rejected     rejected
3    A, R mixed order; both equations hold        rejected     accepted
4    A, R mixed order; only cofactored holds      rejected     rejected
5    A mixed order; only cofactored holds         rejected     rejected
6    S greater than L                             accepted     rejected
7    S much greater than L                        accepted     rejected
8    A mixed order; R non-canonical, small order  rejected     rejected
9    A mixed order; R non-canonical, small order  rejected     rejected
10   A non-canonical, small order; R mixed        rejected     rejected
11   A non-canonical, small order; R mixed        rejected     rejected
==== ============================================ ============ =========

No signature in the table verifies under a key that passes validation.
"""

from __future__ import annotations

import os
from hashlib import sha256
from pathlib import Path
from typing import Final, Protocol

import nacl.bindings
import nacl.exceptions
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from replication._util.errors import KeyFileError
from replication._util.files import read_private, write_private
from replication.protocol.errors import KeyRefusedError

PUBLIC_KEY_SIZE: Final = 32
SEED_SIZE: Final = 32
SIGNATURE_SIZE: Final = 64


class VerificationCounter:
    """A counter of the calls of `verify` in this process, for benchmarks and metrics."""

    __slots__ = ("count",)

    def __init__(self) -> None:
        self.count = 0


verifications: Final = VerificationCounter()

_CACHE_SIZE: Final = 4096
_valid: Final[dict[tuple[bytes, bytes], bytes]] = {}
"""The SHA-256 of the message for each recently created or verified signature, by public key and signature."""


def verify(public_key: bytes, signature: bytes, message: bytes) -> bool:
    """Return whether the 64-byte `signature` of `message` is valid for the 32-byte `public_key`.

    This function never raises. It returns False for arguments of the wrong type or length. Recently created and
    verified signatures are cached, because every replica's TIMEOUT contains the same quorum certificate.
    """
    verifications.count += 1
    if type(public_key) is not bytes or type(signature) is not bytes or type(message) is not bytes:
        return False
    if len(public_key) != PUBLIC_KEY_SIZE or len(signature) != SIGNATURE_SIZE:
        return False
    known = _valid.get((public_key, signature))
    if known is not None and known == sha256(message).digest():
        return True
    try:
        nacl.bindings.crypto_sign_open(signature + message, public_key)
    except nacl.exceptions.BadSignatureError:
        return False
    _cache_valid(public_key, signature, message)
    return True


def _cache_valid(public_key: bytes, signature: bytes, message: bytes) -> None:
    if len(_valid) >= _CACHE_SIZE:
        _valid.clear()
    _valid[public_key, signature] = sha256(message).digest()


class Signer(Protocol):
    """The interface of a private key that can sign messages and provide its public key."""

    @property
    def public_key(self) -> bytes: ...

    def sign(self, message: bytes) -> bytes: ...


class SigningKey:
    """An Ed25519 private key, derived from a 32-byte seed. The secret is omitted from `repr` and cannot be pickled."""

    __slots__ = ("_expanded", "_public_key")

    def __init__(self, seed: bytes) -> None:
        if type(seed) is not bytes or len(seed) != SEED_SIZE:
            raise ValueError(f"the seed of an Ed25519 key must be {SEED_SIZE} bytes")
        self._public_key, self._expanded = nacl.bindings.crypto_sign_seed_keypair(seed)

    @classmethod
    def generate(cls) -> SigningKey:
        """Generate a key from the operating system's random number generator."""
        return cls(os.urandom(SEED_SIZE))

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> SigningKey:
        """Load a key from a PKCS #8 PEM file.

        Raises:
            KeyFileError: The file is missing, accessible to other users, encrypted, or not an Ed25519 key in PEM
                format.
        """
        pem = read_private(path)
        try:
            private = serialization.load_pem_private_key(pem, None)
        except TypeError as error:
            raise KeyFileError(f"{path} is encrypted. Provide the key without a passphrase.") from error
        except (ValueError, UnsupportedAlgorithm) as error:
            raise KeyFileError(f"{path} is not a PEM private key.") from error
        if not isinstance(private, Ed25519PrivateKey):
            raise KeyFileError(f"{path} is not an Ed25519 key. Signing keys must use Ed25519.")
        return cls(private.private_bytes_raw())

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the key atomically to a PKCS #8 PEM file with mode 0600.

        Raises:
            KeyFileError: The file cannot be written, or already exists. An existing file is never overwritten, because
                it may be the only copy of another key.
        """
        if Path(path).exists():
            raise KeyFileError(
                f"{path} already exists and may be the only copy of a key. Move the file, or choose another path."
            )
        private = Ed25519PrivateKey.from_private_bytes(self._expanded[:SEED_SIZE])
        write_private(
            path,
            private.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            ),
        )

    @property
    def public_key(self) -> bytes:
        """The raw public key, 32 bytes."""
        return self._public_key

    def sign(self, message: bytes) -> bytes:
        """Return the deterministic 64-byte signature of `message` (RFC 8032)."""
        signature = nacl.bindings.crypto_sign(message, self._expanded)[:SIGNATURE_SIZE]
        _cache_valid(self._public_key, signature, message)
        return signature

    def __repr__(self) -> str:
        return f"SigningKey(public_key={self._public_key.hex()})"

    def __reduce__(self) -> tuple[object, ...]:
        raise TypeError("a SigningKey cannot be pickled; use save() instead")


def validate_public_key(raw: bytes) -> None:
    """Check that a public key is safe to register for a voter, an executor or a device.

    Raises:
        KeyRefusedError: The key is not 32 bytes, is not canonically encoded, is not on the curve, has small order, or
            is outside the prime-order subgroup.
    """
    if type(raw) is not bytes or len(raw) != PUBLIC_KEY_SIZE:
        raise KeyRefusedError(f"a public key must be {PUBLIC_KEY_SIZE} raw bytes, not {raw!r:.80}")
    if not nacl.bindings.crypto_core_ed25519_is_valid_point(raw):
        raise KeyRefusedError(
            f"public key {raw.hex()} is not a valid Ed25519 key (not the canonical encoding of a point of "
            "prime order). Generate a new key."
        )
