"""Property tests for Ed25519 public key validation and signature verification."""

from __future__ import annotations

import nacl.bindings
from hypothesis import given
from hypothesis import strategies as st

from replication.protocol.crypto.keys import SigningKey, validate_public_key, verify
from replication.protocol.errors import KeyRefusedError

ORDER_8 = bytes.fromhex("c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac037a")
raw_keys = st.binary(min_size=32, max_size=32)


def admitted(raw: bytes) -> bool:
    try:
        validate_public_key(raw)
    except KeyRefusedError:
        return False
    return True


@given(raw_keys, st.integers(0, 7))
def test_public_key_with_torsion_component_is_rejected(seed: bytes, torsion: int) -> None:
    point = SigningKey(seed).public_key
    for _ in range(torsion):
        point = nacl.bindings.crypto_core_ed25519_add(point, ORDER_8)
    assert admitted(point) is (torsion == 0)


@given(raw_keys)
def test_public_key_derived_from_any_seed_is_accepted(seed: bytes) -> None:
    assert admitted(SigningKey(seed).public_key)


@given(st.binary(max_size=70), st.binary(max_size=140), st.binary(max_size=140))
def test_verify_with_random_bytes_returns_false(public_key: bytes, signature: bytes, message: bytes) -> None:
    assert verify(public_key, signature, message) is False


@given(raw_keys, st.binary(max_size=200))
def test_verify_with_valid_signature_returns_true(seed: bytes, message: bytes) -> None:
    key = SigningKey(seed)
    assert verify(key.public_key, key.sign(message), message)
