"""Tests of canonical JSON encoding and strict decoding."""

from __future__ import annotations

import json
from base64 import b64decode
from fractions import Fraction
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from hypothesis import given
from hypothesis import strategies as st
from tests.support.protocol.ledger_builder import LedgerBuilder, real_key, sample_ledger

from agent_consensus.formats.canonical import MAX_INTEGER, canonical_json
from replication._util.codec import decode, decode_pretty, digest_of, encode, encode_pretty, from_builtins, type_tag
from replication._util.errors import MalformedError
from replication.protocol.ordering.messages import Message
from replication.protocol.schema.audit_chain import Entry
from replication.protocol.schema.blocks import Block
from replication.protocol.schema.proposals import Vote
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.voting_rules import ClusterRules

VECTORS = Path(__file__).parents[2] / "vectors" / "records.json"


@cache
def builder() -> LedgerBuilder:
    """Return a ledger with many types of audit entries, signed with fixed Ed25519 keys."""
    return sample_ledger(real_key)


@pytest.fixture(autouse=True)
def _skip_ca_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.protocol.schema.genesis.check_ca", lambda _pem: None)


def test_encoded_records_conform_to_rfc_8785() -> None:
    """The reference is an independent encoder."""
    for line in [entry.line for entry in builder().entries()] + [bytes(raw) for raw in _blocks()]:
        assert canonical_json(json.loads(line)) == line


def _blocks() -> list[bytes]:
    return [encode(builder().store.chain.block(height)[0]) for height in range(builder().height + 1)]


def test_encoded_records_match_golden_vectors() -> None:
    """Old signatures must stay verifiable, so existing vectors must never change."""
    actual = {
        f"{entry.event_type} {type_tag(type(entry.data))}": {"line": entry.line.decode(), "hash": entry.hash}
        for entry in reversed(builder().entries())
    }
    actual["genesis file"] = {"line": builder().genesis.raw.decode(), "hash": builder().genesis.cluster}
    actual["last header"] = {
        "line": encode(builder().store.chain.head()[0]).decode(),
        "hash": builder().store.chain.head()[0].hash,
    }
    if not VECTORS.exists():
        VECTORS.write_text(json.dumps(actual, indent=1, sort_keys=True) + "\n")
    assert json.loads(VECTORS.read_text()) == actual


def test_decode_with_non_canonical_json_raises_malformed_error() -> None:
    vote = Vote("ab" * 32, "approve")
    raw = encode(vote)
    assert raw == b'{"proposal":"' + b"ab" * 32 + b'","type":"vote","value":"approve"}'
    assert decode(raw, Vote) == vote
    for other in (
        raw + b" ",
        raw.replace(b",", b", "),
        raw.replace(b'"type":"vote",', b""),
        raw.replace(b'"value"', b'"revision":0,"value"'),
        raw.replace(b"approve", b"\\u0061pprove"),
        raw.replace(b'{"', b'{"extra":1,"'),
        raw[:-1],
        raw.replace(b"ab" * 32, b"AB" * 32),
        b"",
        b"\xff",
        b"[" * 100_000,
    ):
        with pytest.raises(MalformedError):
            decode(other, Vote)


@given(st.binary(max_size=200))
def test_decode_with_random_bytes_raises_malformed_error(raw: bytes) -> None:
    kinds: tuple[Any, ...] = (Signed, Entry, Block, Message)
    for kind in kinds:
        with pytest.raises(MalformedError):
            decode(raw, kind)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-MAX_INTEGER, MAX_INTEGER) | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=12,
)


@given(JSON)
def test_encode_of_plain_json_values_matches_reference_encoder(value: Any) -> None:
    """Keys outside the basic plane are skipped. RFC 8785 sorts them by UTF-16 code units, and no record has them."""
    if all(ord(letter) < 0xD800 for letter in json.dumps(value, ensure_ascii=False)):
        assert encode(value) == canonical_json(value)


def test_decoder_for_pretty_printed_json_rejects_compact_json() -> None:
    vote = Vote("ab" * 32, "approve")
    text = encode_pretty(vote)
    assert text.startswith(b'{\n  "proposal": "abab')
    assert decode_pretty(text, Vote) == vote
    with pytest.raises(MalformedError):
        decode_pretty(encode(vote), Vote)


def test_record_conversion_error_names_invalid_key() -> None:
    assert from_builtins(
        {"majority_threshold": "0.6", "approval": {"lock_targets": True}}, ClusterRules
    ).majority_threshold == Fraction(3, 5)
    assert from_builtins({"majority_threshold": "06/010"}, ClusterRules).majority_threshold == Fraction(3, 5)
    for value, key in (
        ({"approval": {"lock": True}}, "approval.lock"),
        ({"default_window_ms": "1"}, "default_window_ms"),
        ({"majority_threshold": 0.5}, "majority_threshold"),
        ({"majority_threshold": "1/0"}, "majority_threshold"),
        ({"majority_threshold": "1/00"}, "majority_threshold"),
    ):
        with pytest.raises(ValueError, match=key):
            from_builtins(value, ClusterRules)


def test_digest_does_not_depend_on_key_order() -> None:
    assert digest_of({"b": 1, "a": 2}) == digest_of({"a": 2, "b": 1})


def test_commit_certificate_verifies_as_dsse_envelope() -> None:
    """Third-party tools can verify the certificate with only the public keys."""
    certificate = builder().store.chain.head()[1]
    assert certificate is not None
    envelope = certificate.dsse
    kind = envelope["payloadType"].encode()
    payload = b64decode(envelope["payload"])
    assert kind == b"application/vnd.agent-consensus.commit+json"
    message = b"DSSEv1 %d %b %d %b" % (len(kind), kind, len(payload), payload)
    for signature in envelope["signatures"]:
        Ed25519PublicKey.from_public_bytes(real_key(signature["keyid"]).public_key).verify(
            b64decode(signature["sig"]), message
        )
