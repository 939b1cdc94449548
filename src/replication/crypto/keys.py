"""Ed25519: the only module that signs, verifies, or validates a public key.

Why one place: Ed25519 verifiers disagree on signatures made on purpose (Chalkias, Garillot and Nikolaenko,
"Taming the many EdDSAs"). Two nodes that verify by different code could split over one signature. Everything
here goes through libsodium (PyNaCl), which measured about twice as fast as OpenSSL, refuses public keys and
commitments of small order, non-canonical keys and unreduced scalars, and uses the cofactorless equation.
`cryptography` only reads and writes key files.

Admission of a public key (`admit_public_key`) is stricter than verification: canonical encoding, a point on the
curve, not of small order, and in the subgroup of prime order. Every honest key is. With an admitted key the
cofactorless and the cofactored equation differ only for a commitment R of mixed order, which only the owner of
the key can make; and since all nodes use the one equation of this module, not even that splits them. The 12
cases of `ed25519-speccheck`, and what each function says:

==== ============================================ ============ =========
case public key A; commitment R; scalar S         admission    verify
==== ============================================ ============ =========
0    A small order; R small order                 refused      refused
1    A small order; R mixed order                 refused      refused
2    A mixed order; R small order                 refused      refused
3    A, R mixed order; both equations hold        refused      accepted
4    A, R mixed order; only cofactored holds      refused      refused
5    A mixed order; only cofactored holds         refused      refused
6    S greater than L                             admitted     refused
7    S much greater than L                        admitted     refused
8    A mixed order; R non-canonical, small order  refused      refused
9    A mixed order; R non-canonical, small order  refused      refused
10   A non-canonical, small order; R mixed        refused      refused
11   A non-canonical, small order; R mixed        refused      refused
==== ============================================ ============ =========

So no signature of the table verifies under a key that was admitted.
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

from replication._util.files import KeyFileError, read_private, write_private
from replication.errors import OperatorError

PUBLIC_KEY_SIZE: Final = 32
SEED_SIZE: Final = 32
SIGNATURE_SIZE: Final = 64


class KeyRefusedError(OperatorError, ValueError, reason="KEY_REFUSED"):
    """A public key is malformed or weak, and must not become a voter's."""


class VerificationCounter:
    """How often `verify` was called in this process, for benchmarks and metrics."""

    __slots__ = ("count",)

    def __init__(self) -> None:
        self.count = 0


verifications: Final = VerificationCounter()

_VALID_REMEMBERED: Final = 4096
_valid: Final[dict[tuple[bytes, bytes], bytes]] = {}
"""Public key and signature to the SHA-256 of the message, for signatures lately made or verified here."""


def verify(public_key: bytes, signature: bytes, message: bytes) -> bool:
    """Whether `signature` (64 bytes) over `message` verifies under `public_key` (32 bytes).

    Never raises: whatever is not a valid signature is False, wrong types and lengths included. What this process has
    lately signed or verified is recognised by a hash: the same certificate comes with every voter's TIMEOUT.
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
    _remember(public_key, signature, message)
    return True


def _remember(public_key: bytes, signature: bytes, message: bytes) -> None:
    if len(_valid) >= _VALID_REMEMBERED:
        _valid.clear()
    _valid[public_key, signature] = sha256(message).digest()


class Signer(Protocol):
    """A private key, and the public key that verifies what it signs."""

    @property
    def public_key(self) -> bytes: ...

    def sign(self, message: bytes) -> bytes: ...


class SigningKey:
    """An Ed25519 private key, made from its 32-byte seed. The secret is kept out of `repr` and cannot be pickled."""

    __slots__ = ("_expanded", "_public_key")

    def __init__(self, seed: bytes) -> None:
        if type(seed) is not bytes or len(seed) != SEED_SIZE:
            raise ValueError(f"the seed of an Ed25519 key has {SEED_SIZE} bytes")
        self._public_key, self._expanded = nacl.bindings.crypto_sign_seed_keypair(seed)

    @classmethod
    def generate(cls) -> SigningKey:
        """A new key from the operating system's random numbers."""
        return cls(os.urandom(SEED_SIZE))

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> SigningKey:
        """The key in a PKCS8 PEM file. Raises KeyFileError: the file is missing, open to others, encrypted, or holds no
        Ed25519 key in PEM.
        """
        pem = read_private(path)
        try:
            private = serialization.load_pem_private_key(pem, None)
        except TypeError as error:
            raise KeyFileError(f"{path} is encrypted, and nobody is there to give its passphrase.") from error
        except (ValueError, UnsupportedAlgorithm) as error:
            raise KeyFileError(f"{path} is not a PEM private key.") from error
        if not isinstance(private, Ed25519PrivateKey):
            raise KeyFileError(f"{path} holds a key of another kind. A voter signs with Ed25519.")
        return cls(private.private_bytes_raw())

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the key as PKCS8 PEM, atomically, with mode 0600. Raises KeyFileError: the file exists (a key is never
        overwritten: it may be the only copy), or could not be written.
        """
        if Path(path).exists():
            raise KeyFileError(f"{path} exists and may be the only copy of a key. Move it away first.")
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
        """Signature over `message`, 64 bytes; deterministic (RFC 8032)."""
        signature = nacl.bindings.crypto_sign(message, self._expanded)[:SIGNATURE_SIZE]
        _remember(self._public_key, signature, message)
        return signature

    def __repr__(self) -> str:
        return f"SigningKey(public_key={self._public_key.hex()})"

    def __reduce__(self) -> tuple[object, ...]:
        raise TypeError("a SigningKey does not pickle: use save")


def admit_public_key(raw: bytes) -> None:
    """Validate a public key before it becomes a voter's.

    Raises:
        KeyRefusedError: not 32 bytes; y not canonical; not on the curve; the non-canonical zero; small order;
            outside the subgroup of prime order.
    """
    if type(raw) is not bytes or len(raw) != PUBLIC_KEY_SIZE:
        raise KeyRefusedError(f"a public key has {PUBLIC_KEY_SIZE} raw bytes, not {raw!r:.80}")
    if not nacl.bindings.crypto_core_ed25519_is_valid_point(raw):
        raise KeyRefusedError(
            f"public key {raw.hex()} is refused: it is not the canonical encoding of a point of prime order, so that "
            "signatures could mean two things. Make a new key; honest ones never look so."
        )
