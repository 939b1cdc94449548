"""Property tests that the parsers for genesis files and TLS certificates raise only their documented errors."""

from __future__ import annotations

import base64
import datetime as dt
import json
import re
from contextlib import suppress
from functools import cache
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from hypothesis import given
from hypothesis import strategies as st
from tests.support.protocol.certificates import issue

from replication._util.codec import encode_pretty
from replication._util.names import is_voter_id
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.pki import check_certificate, create_ca
from replication.protocol.crypto.roles import Role, identity_from_uris, server_name
from replication.protocol.errors import CertificateError, GenesisError
from replication.protocol.schema.epochs import Voter, prove_possession
from replication.protocol.schema.genesis import GenesisDocument, build_genesis, parse_genesis
from replication.protocol.schema.voting_rules import ClusterRules

NONCE = "00" * 32
VOTER_IDS = st.text("aA14-_.", min_size=1, max_size=64).filter(is_voter_id)
"""Voter IDs from a small alphabet, so that two IDs often differ only in case or by a dot."""
JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5) | st.sampled_from(["1/2", "00" * 32]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=8,
)


@cache
def ca_credentials() -> tuple[bytes, bytes]:
    return create_ca("test")


@cache
def leaf_der() -> bytes:
    pem, _ = issue(*ca_credentials(), "00" * 32, Role.NODE, "node-1")
    return x509.load_pem_x509_certificate(pem).public_bytes(serialization.Encoding.DER)


@cache
def genesis() -> bytes:
    key = SigningKey(bytes(32))
    voter = Voter("a", key.public_key, prove_possession(key, "a", NONCE), address="localhost:1")
    return build_genesis(GenesisDocument("test", 1, NONCE, (voter,), ClusterRules(), ca_credentials()[0].decode()))


def to_pem(der: bytes) -> bytes:
    return b"-----BEGIN CERTIFICATE-----\n" + base64.encodebytes(der) + b"-----END CERTIFICATE-----\n"


@given(st.data())
def test_bit_flip_in_signed_content_invalidates_tls_certificate(data: st.DataObject) -> None:
    der = bytearray(leaf_der())
    bit = data.draw(st.integers(0, 8 * len(der) - 1))
    der[bit // 8] ^= 1 << bit % 8
    try:
        check_certificate(to_pem(bytes(der)), ca_credentials()[0], dt.datetime.now(dt.UTC))
    except CertificateError:
        return
    # DER tolerates a different count of unused bits after the signature if those bits are zero.
    before, after = (x509.load_der_x509_certificate(data) for data in (leaf_der(), bytes(der)))
    assert after.tbs_certificate_bytes == before.tbs_certificate_bytes
    assert after.signature == before.signature


@given(st.binary(max_size=300))
def test_random_bytes_are_rejected_as_tls_certificate(garbage: bytes) -> None:
    for pem in (garbage, to_pem(garbage)):
        try:
            check_certificate(pem, ca_credentials()[0], dt.datetime.now(dt.UTC))
        except CertificateError:
            continue
        raise AssertionError("accepted")


@given(st.lists(st.text(max_size=90) | st.just(f"acp://{'0' * 64}/node/n"), max_size=3))
def test_identity_from_uris_returns_identity_or_raises_certificate_error(uris: list[str]) -> None:
    with suppress(CertificateError):
        assert identity_from_uris(uris).uri in uris


@given(st.sets(VOTER_IDS, min_size=2, max_size=2))
def test_different_voter_ids_produce_different_valid_tls_server_names(ids: set[str]) -> None:
    """TLS compares names without regard to case or a trailing dot."""
    names = [server_name(voter).lower().rstrip(".") for voter in ids]
    assert len(set(names)) == 2
    for name in names:
        assert len(name) <= 253
        assert all(re.fullmatch("[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", label) for label in name.split("."))


@given(st.binary(max_size=200) | JSON_VALUES.map(lambda value: json.dumps(value).encode()))
def test_random_bytes_are_rejected_as_genesis_file(raw: bytes) -> None:
    try:
        parse_genesis(raw)
    except GenesisError:
        return
    raise AssertionError("accepted")


@given(st.data(), JSON_VALUES)
def test_modified_genesis_file_round_trips_or_raises_genesis_error(data: st.DataObject, value: Any) -> None:
    content = json.loads(genesis())
    section = data.draw(st.sampled_from([content, content["voters"][0], content["rules"]]))
    section[data.draw(st.sampled_from(sorted(section)))] = value
    raw = encode_pretty(content)
    with suppress(GenesisError):
        assert parse_genesis(raw).raw == raw
