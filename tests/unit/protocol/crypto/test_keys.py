"""Tests of Ed25519: the RFC 8032 vectors, the speccheck cases, public key validation and key files."""

from __future__ import annotations

import hashlib
import json
import pickle
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import nacl.bindings
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from replication._util.errors import KeyFileError
from replication._util.files import write_private
from replication.errors import OperatorError
from replication.protocol.crypto import keys
from replication.protocol.crypto.keys import SigningKey, validate_public_key, verify
from replication.protocol.errors import KeyRefusedError

P = 2**255 - 19
L = 2**252 + 27742317777372353535851937790883648493
KEY = SigningKey(b"\x07" * 32)
WEAK_KEY_MESSAGE = "not the canonical encoding of a point of prime order"

SPECCHECK: list[dict[str, Any]] = json.loads(
    (Path(__file__).parents[3] / "vectors" / "ed25519_speccheck.json").read_text(encoding="utf-8")
)["cases"]

# The expected results for the 12 cases: whether the key is valid, and whether the signature verifies.
SPECCHECK_EXPECTED = [
    (False, False),
    (False, False),
    (False, False),
    (False, True),
    (False, False),
    (False, False),
    (True, False),
    (True, False),
    (False, False),
    (False, False),
    (False, False),
    (False, False),
]

# RFC 8032, section 7.1, tests 1 to 3: seed, public key, message, signature.
RFC_8032 = [
    (
        "9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60",
        "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a",
        "",
        "e5564300c360ac729086e2cc806e828a84877f1eb8e5d974d873e065224901555fb8821590a33bacc61e39701cf9b46b"
        "d25bf5f0595bbe24655141438e7a100b",
    ),
    (
        "4ccd089b28ff96da9db6c346ec114e0f5b8a319f35aba624da8cf6ed4fb8a6fb",
        "3d4017c3e843895a92b70aa74d1b7ebc9c982ccf2ec4968cc0cd55f12af4660c",
        "72",
        "92a009a9f0d4cab8720e820b5f642540a2b27b5416503f8fb3762223ebdb69da085ac1e43e15996e458f3613d0f11d8c"
        "387b2eaeb4302aeeb00d291612bb0c00",
    ),
    (
        "c5aa8df43f9f837bedb7442f31dcb7b166d38535076f094b85ce3a2e0b4458f7",
        "fc51cd8e6218a1a38da47ed00230f0580816ed13ba3303ac5deb911548908025",
        "af82",
        "6291d657deec24024827e69c3abe01a30ce548a284743a445e3680d7db5ac3ac18ff9b538d16f290ae67f760984dc659"
        "4a7c15e9716ed28dc027beceea1ec40a",
    ),
]


def encode_point(y: int, sign: int = 0) -> bytes:
    return (y | sign << 255).to_bytes(32, "little")


def challenge(commitment: bytes, message: bytes) -> int:
    digest = hashlib.sha512(commitment + KEY.public_key + message).digest()
    return int.from_bytes(digest, "little") % L


def secret_scalar() -> int:
    clamped = bytearray(hashlib.sha512(b"\x07" * 32).digest()[:32])
    clamped[0] &= 248
    clamped[31] = clamped[31] & 127 | 64
    return int.from_bytes(clamped, "little")


# ------------------------------------------------------------------------------------------------- signatures


@pytest.mark.parametrize(("seed", "public_key", "message", "signature"), RFC_8032)
def test_signing_key_matches_rfc_8032_vectors(seed: str, public_key: str, message: str, signature: str) -> None:
    key = SigningKey(bytes.fromhex(seed))
    assert key.public_key.hex() == public_key
    assert key.sign(bytes.fromhex(message)).hex() == signature
    assert verify(key.public_key, bytes.fromhex(signature), bytes.fromhex(message))


def test_verify_with_modified_signature_message_or_key_returns_false() -> None:
    signature = KEY.sign(b"message")
    assert verify(KEY.public_key, signature, b"message")
    assert not verify(KEY.public_key, signature, b"messagf")
    assert not verify(SigningKey.generate().public_key, signature, b"message")
    for byte in range(64):
        changed = bytearray(signature)
        changed[byte] ^= 1
        assert not verify(KEY.public_key, bytes(changed), b"message")


@pytest.mark.parametrize("public_key", [b"", bytes(31), bytes(33), KEY.public_key + b"\x00", "k" * 32, None])
@pytest.mark.parametrize("message", [b"", b"message"])
def test_verify_with_malformed_key_returns_false(public_key: Any, message: bytes) -> None:
    assert verify(public_key, KEY.sign(message), message) is False


@pytest.mark.parametrize("length", [0, 1, 32, 63, 65, 128])
def test_verify_with_wrong_signature_length_returns_false(length: int) -> None:
    signature = (KEY.sign(b"message") + bytes(64))[:length]
    assert verify(KEY.public_key, signature, b"message") is False


def test_verify_fails_when_bytes_are_moved_between_signature_and_message() -> None:
    """Libsodium takes the signature and the message as one string, so the caller must not control the boundary."""
    signature = KEY.sign(b"message")
    assert not verify(KEY.public_key, signature + b"mess", b"age")
    assert not verify(KEY.public_key, signature[:60], signature[60:] + b"message")


@pytest.mark.parametrize("garbage", [None, "text", 1, [], bytearray(64)])
def test_verify_with_wrong_argument_types_returns_false(garbage: Any) -> None:
    assert verify(garbage, bytes(64), b"") is False
    assert verify(KEY.public_key, garbage, b"") is False
    assert verify(KEY.public_key, KEY.sign(b""), garbage) is False


def test_verify_rejects_signature_whose_s_scalar_is_not_reduced() -> None:
    """S + L satisfies the same equation, but RFC 8032, section 5.1.7, requires S < L."""
    signature = KEY.sign(b"message")
    scalar = int.from_bytes(signature[32:], "little") + L
    assert not verify(KEY.public_key, signature[:32] + scalar.to_bytes(32, "little"), b"message")


def test_verify_rejects_signature_whose_r_point_has_small_order() -> None:
    commitment = encode_point(1)  # the identity
    scalar = challenge(commitment, b"message") * secret_scalar() % L
    assert not verify(KEY.public_key, commitment + scalar.to_bytes(32, "little"), b"message")


def test_verify_increments_verification_counter() -> None:
    before = keys.verifications.count
    verify(KEY.public_key, bytes(64), b"")
    verify(b"", b"", b"")
    assert keys.verifications.count == before + 2


def test_signature_cache_is_bounded_and_accepts_only_exact_matches() -> None:
    key = SigningKey.generate()
    signature = key.sign(b"message")
    assert verify(key.public_key, signature, b"message")
    other = SigningKey.generate().public_key
    flipped = bytes([signature[0] ^ 1]) + signature[1:]
    assert not verify(key.public_key, signature, b"massage")
    assert not verify(key.public_key, flipped, b"message")
    assert not verify(other, signature, b"message")
    for number in range(5_000):
        key.sign(number.to_bytes(4, "big"))
    assert len(vars(keys)["_valid"]) <= 4096
    assert verify(key.public_key, signature, b"message"), "an evicted signature still verifies"
    for _ in range(2):
        assert not verify(key.public_key, signature, b"massage"), "a cached signature is valid only for its own message"


@pytest.mark.parametrize("case", SPECCHECK, ids=lambda case: f"{case['number']}: {case['about']}")
def test_ed25519_speccheck_vectors_are_accepted_or_rejected_as_expected(case: dict[str, Any]) -> None:
    is_valid_key, verifies = SPECCHECK_EXPECTED[case["number"]]
    public_key = bytes.fromhex(case["public_key"])
    with nullcontext() if is_valid_key else pytest.raises(KeyRefusedError, match=WEAK_KEY_MESSAGE):
        validate_public_key(public_key)
    assert verify(public_key, bytes.fromhex(case["signature"]), bytes.fromhex(case["message"])) is verifies


def test_every_ed25519_speccheck_vector_fails_key_or_signature_check() -> None:
    assert len(SPECCHECK) == len(SPECCHECK_EXPECTED) == 12
    assert (True, True) not in SPECCHECK_EXPECTED


def test_module_docstring_lists_ed25519_speccheck_results() -> None:
    lines = (keys.__doc__ or "").splitlines()
    rows = [line.split() for line in lines if line[:2].strip().isdigit() and line.endswith(("rejected", "accepted"))]
    assert [(row[-2] == "accepted", row[-1] == "accepted") for row in rows] == SPECCHECK_EXPECTED


# -------------------------------------------------------------------------------------- public key validation


def test_validate_public_key_accepts_generated_keys() -> None:
    for number in range(20):
        validate_public_key(SigningKey(bytes([number]) * 32).public_key)


@pytest.mark.parametrize("raw", [b"", bytes(31), bytes(33), "k" * 32, None, bytearray(KEY.public_key)])
def test_validate_public_key_rejects_wrong_length_or_type(raw: Any) -> None:
    with pytest.raises(KeyRefusedError, match="32 raw bytes"):
        validate_public_key(raw)


# y = p + 1 has the residue of the identity; p + 3 ... p + 18 are the other encodings that exceed p.
@pytest.mark.parametrize("y", range(P, 2**255))
@pytest.mark.parametrize("sign", [0, 1])
def test_validate_public_key_rejects_unreduced_y_coordinate(y: int, sign: int) -> None:
    with pytest.raises(KeyRefusedError, match=WEAK_KEY_MESSAGE):
        validate_public_key(encode_point(y, sign))


@pytest.mark.parametrize("y", [2, 7, 8])
def test_validate_public_key_rejects_point_off_curve(y: int) -> None:
    with pytest.raises(KeyRefusedError, match=WEAK_KEY_MESSAGE):
        validate_public_key(encode_point(y))


@pytest.mark.parametrize("y", [1, P - 1])
def test_validate_public_key_rejects_negative_zero_x_coordinate(y: int) -> None:
    with pytest.raises(KeyRefusedError, match=WEAK_KEY_MESSAGE):
        validate_public_key(encode_point(y, sign=1))


# The canonical encodings of the 8 points whose order divides 8: orders 1, 2, 4, 4, 8, 8, 8, 8.
ORDER_8 = "c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac03"
SMALL_ORDER = [
    encode_point(1),
    encode_point(P - 1),
    encode_point(0),
    encode_point(0, sign=1),
    bytes.fromhex(ORDER_8 + "7a"),
    bytes.fromhex(ORDER_8 + "fa"),
    encode_point(P - int.from_bytes(bytes.fromhex(ORDER_8 + "7a"), "little")),
    encode_point(P - int.from_bytes(bytes.fromhex(ORDER_8 + "7a"), "little"), sign=1),
]


@pytest.mark.parametrize("raw", SMALL_ORDER, ids=bytes.hex)
def test_validate_public_key_rejects_small_order_point(raw: bytes) -> None:
    with pytest.raises(KeyRefusedError, match=WEAK_KEY_MESSAGE):
        validate_public_key(raw)


@pytest.mark.parametrize("torsion", SMALL_ORDER[1:], ids=bytes.hex)
def test_validate_public_key_rejects_mixed_order_point(torsion: bytes) -> None:
    mixed = nacl.bindings.crypto_core_ed25519_add(KEY.public_key, torsion)
    with pytest.raises(KeyRefusedError, match=WEAK_KEY_MESSAGE):
        validate_public_key(mixed)


def test_weak_key_error_is_operator_error_with_stable_reason() -> None:
    with pytest.raises(OperatorError, match="Generate a new key"):
        validate_public_key(encode_point(1))
    assert KeyRefusedError.reason == "KEY_REFUSED"


# -------------------------------------------------------------------------------------------------- key files


def test_signing_key_after_save_and_load_is_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "key.pem"
    KEY.save(path)
    assert path.stat().st_mode & 0o7777 == 0o600
    loaded = SigningKey.load(path)
    assert loaded.public_key == KEY.public_key
    assert loaded.sign(b"message") == KEY.sign(b"message")


def test_load_key_with_encrypted_file_raises_key_file_error(tmp_path: Path) -> None:
    pem = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"secret")
    )
    write_private(tmp_path / "key.pem", pem)
    with pytest.raises(KeyFileError, match="is encrypted"):
        SigningKey.load(tmp_path / "key.pem")


def test_save_key_to_existing_file_raises_and_keeps_old_key(tmp_path: Path) -> None:
    path = tmp_path / "key.pem"
    KEY.save(path)
    with pytest.raises(KeyFileError, match="only copy of a key"):
        SigningKey.generate().save(path)
    assert SigningKey.load(path).public_key == KEY.public_key


@pytest.mark.parametrize(
    "content", [b"", b"garbage", b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n"]
)
def test_load_key_with_non_pem_file_raises_key_file_error(tmp_path: Path, content: bytes) -> None:
    write_private(tmp_path / "key.pem", content)
    with pytest.raises(KeyFileError, match="not a PEM private key"):
        SigningKey.load(tmp_path / "key.pem")


def test_load_key_with_ecdsa_key_raises_key_file_error(tmp_path: Path) -> None:
    pem = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    write_private(tmp_path / "key.pem", pem)
    with pytest.raises(KeyFileError, match="not an Ed25519 key"):
        SigningKey.load(tmp_path / "key.pem")


def test_load_key_with_world_readable_file_raises_key_file_error(tmp_path: Path) -> None:
    path = tmp_path / "key.pem"
    KEY.save(path)
    path.chmod(0o644)
    with pytest.raises(KeyFileError, match=rf"chmod 600 {path}"):
        SigningKey.load(path)


@pytest.mark.parametrize("seed", [b"", bytes(31), bytes(64), "s" * 32])
def test_signing_key_with_invalid_seed_raises_value_error(seed: Any) -> None:
    with pytest.raises(ValueError, match="32 bytes"):
        SigningKey(seed)


def test_generated_signing_keys_are_distinct() -> None:
    assert len({SigningKey.generate().public_key for _ in range(8)}) == 8


def test_signing_key_does_not_leak_seed_through_repr_or_pickle() -> None:
    seed = b"\x07" * 32
    for text in (repr(KEY), str(KEY), f"{KEY}"):
        assert seed.hex() not in text
        assert repr(seed) not in text
    with pytest.raises(TypeError, match="cannot be pickled"):
        pickle.dumps(KEY)
    assert not hasattr(KEY, "__dict__")
