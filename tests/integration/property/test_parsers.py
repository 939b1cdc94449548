"""Parsers of files and certificates: whatever comes in, only their own errors come out."""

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
from tests.support.certificates import issue

from replication._util.codec import to_file
from replication._util.names import is_voter_id
from replication.crypto.keys import SigningKey
from replication.crypto.pki import check_certificate, create_authority
from replication.crypto.roles import CertificateError, Role, identity_from_uris, server_name
from replication.schema.epochs import Voter, prove_possession
from replication.schema.genesis import Founders, GenesisError, build_genesis, parse_genesis
from replication.schema.voting_rules import Rules

NONCE = "00" * 32
VOTER_IDS = st.text("aA14-_.", min_size=1, max_size=64).filter(is_voter_id)
"""Of few characters, so that two of them often differ in case or in a dot only."""
JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5) | st.sampled_from(["1/2", "00" * 32]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
    max_leaves=8,
)


@cache
def authority() -> tuple[bytes, bytes]:
    return create_authority("test")


@cache
def leaf_der() -> bytes:
    pem, _ = issue(*authority(), "00" * 32, Role.NODE, "node-1")
    return x509.load_pem_x509_certificate(pem).public_bytes(serialization.Encoding.DER)


@cache
def genesis() -> bytes:
    key = SigningKey(bytes(32))
    voter = Voter("a", key.public_key, prove_possession(key, "a", NONCE), address="localhost:1")
    return build_genesis(Founders("test", 1, NONCE, (voter,), Rules(), authority()[0].decode()))


def to_pem(der: bytes) -> bytes:
    return b"-----BEGIN CERTIFICATE-----\n" + base64.encodebytes(der) + b"-----END CERTIFICATE-----\n"


@given(st.data())
def test_a_certificate_with_one_bit_changed_is_refused_or_says_the_same(data: st.DataObject) -> None:
    der = bytearray(leaf_der())
    bit = data.draw(st.integers(0, 8 * len(der) - 1))
    der[bit // 8] ^= 1 << bit % 8
    try:
        check_certificate(to_pem(bytes(der)), authority()[0], dt.datetime.now(dt.UTC))
    except CertificateError:
        return
    # DER leaves the count of unused bits after the signature some slack, where those bits are zero anyway.
    before, after = (x509.load_der_x509_certificate(data) for data in (leaf_der(), bytes(der)))
    assert after.tbs_certificate_bytes == before.tbs_certificate_bytes
    assert after.signature == before.signature


@given(st.binary(max_size=300))
def test_garbage_is_no_certificate(garbage: bytes) -> None:
    for pem in (garbage, to_pem(garbage)):
        try:
            check_certificate(pem, authority()[0], dt.datetime.now(dt.UTC))
        except CertificateError:
            continue
        raise AssertionError("accepted")


@given(st.lists(st.text(max_size=90) | st.just(f"acp://{'0' * 64}/node/n"), max_size=3))
def test_uris_give_an_identity_or_their_own_error(uris: list[str]) -> None:
    with suppress(CertificateError):
        assert identity_from_uris(uris).uri in uris


@given(st.sets(VOTER_IDS, min_size=2, max_size=2))
def test_each_voter_has_a_name_of_its_own_in_tls(ids: set[str]) -> None:
    """As TLS compares them: whatever the case, and a dot at the end is no part of it."""
    names = [server_name(voter).lower().rstrip(".") for voter in ids]
    assert len(set(names)) == 2
    for name in names:
        assert len(name) <= 253
        assert all(re.fullmatch("[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", label) for label in name.split("."))


@given(st.binary(max_size=200) | JSON_VALUES.map(lambda value: json.dumps(value).encode()))
def test_garbage_is_no_genesis_file(raw: bytes) -> None:
    try:
        parse_genesis(raw)
    except GenesisError:
        return
    raise AssertionError("accepted")


@given(st.data(), JSON_VALUES)
def test_a_changed_genesis_file_parses_strictly_or_fails_with_its_own_error(data: st.DataObject, value: Any) -> None:
    content = json.loads(genesis())
    place = data.draw(st.sampled_from([content, content["voters"][0], content["rules"]]))
    place[data.draw(st.sampled_from(sorted(place)))] = value
    raw = to_file(content)
    with suppress(GenesisError):
        assert parse_genesis(raw).raw == raw
