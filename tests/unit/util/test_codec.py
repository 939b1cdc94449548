"""The one form of everything that is written."""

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
from tests.support.ledger_builder import LedgerBuilder, real_key, rich_book

from replication._util.codec import MalformedError, decode, digest_of, encode, from_file, name_of, read, to_file
from replication._util.limits import MAX_INTEGER
from replication.consensus.canonical import canonical_json
from replication.ordering.messages import Message
from replication.schema.records import Block, Entry, Signed, Vote
from replication.schema.voting_rules import Rules

VECTORS = Path(__file__).parents[2] / "vectors" / "records.json"


@cache
def book() -> LedgerBuilder:
    """With real signatures, and keys that are always the same."""
    return rich_book(real_key)


@pytest.fixture(autouse=True)
def _no_authority(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.schema.genesis.check_authority", lambda _pem: None)


def test_records_are_written_as_rfc_8785_says() -> None:
    """Held against an encoder that shares nothing with the one that writes them."""
    for line in [entry.line for entry in book().entries()] + [bytes(raw) for raw in _blocks()]:
        assert canonical_json(json.loads(line)) == line


def _blocks() -> list[bytes]:
    return [encode(book().store.block(height)[0]) for height in range(book().height + 1)]


def test_records_never_change_their_form() -> None:
    """Signatures of old records have to verify for ever: this file is written once, and only added to."""
    made = {
        f"{entry.event_type} {name_of(type(entry.data))}": {"line": entry.line.decode(), "hash": entry.hash}
        for entry in reversed(book().entries())
    }
    made["genesis file"] = {"line": book().genesis.raw.decode(), "hash": book().genesis.cluster}
    made["last header"] = {"line": encode(book().store.head()[0]).decode(), "hash": book().store.head()[0].hash}
    if not VECTORS.exists():
        VECTORS.write_text(json.dumps(made, indent=1, sort_keys=True) + "\n")
    assert json.loads(VECTORS.read_text()) == made


def test_only_one_text_is_a_value() -> None:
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
def test_garbage_is_refused(raw: bytes) -> None:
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
def test_plain_values_are_canonical(value: Any) -> None:
    """But for keys beyond the basic plane, which no record has: RFC 8785 sorts those by their UTF-16 units."""
    if all(ord(letter) < 0xD800 for letter in json.dumps(value, ensure_ascii=False)):
        assert encode(value) == canonical_json(value)


def test_files_are_for_approvers_and_just_as_strict() -> None:
    vote = Vote("ab" * 32, "approve")
    text = to_file(vote)
    assert text.startswith(b'{\n  "proposal": "abab')
    assert from_file(text, Vote) == vote
    with pytest.raises(MalformedError):
        from_file(encode(vote), Vote)


def test_what_approvers_write_is_read_with_its_place() -> None:
    assert read(
        {"majority_threshold": "0.6", "approval": {"lock_targets": True}}, Rules
    ).majority_threshold == Fraction(3, 5)
    assert read({"majority_threshold": "06/010"}, Rules).majority_threshold == Fraction(3, 5)
    for value, place in (
        ({"approval": {"lock": True}}, "approval.lock"),
        ({"default_window_ms": "1"}, "default_window_ms"),
        ({"majority_threshold": 0.5}, "majority_threshold"),
        ({"majority_threshold": "1/0"}, "majority_threshold"),
        ({"majority_threshold": "1/00"}, "majority_threshold"),
    ):
        with pytest.raises(ValueError, match=place):
            read(value, Rules)


def test_the_same_thing_has_one_digest() -> None:
    assert digest_of({"b": 1, "a": 2}) == digest_of({"a": 2, "b": 1})


def test_a_certificate_is_a_dsse_envelope() -> None:
    """Other tools can check it with the public keys alone."""
    certificate = book().store.head()[1]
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
