"""The one rule by which every interface of a cluster turns an alert into evidence."""

from __future__ import annotations

import asyncio
import json
import re
from collections import OrderedDict
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum, IntEnum
from types import MappingProxyType, SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agent_consensus.formats.canonical import MAX_INTEGER, canonical_json
from replication._util.limits import MAX_EVIDENCE_BYTES, MAX_EVIDENCE_DEPTH
from replication.api.client import AsyncClient, ClusterSession
from replication.api.convert import from_message, to_message
from replication.api.evidence import parse_json, read_evidence, to_evidence
from replication.api.messages.voting import ProposeRequest
from replication.api.methods import CALLS
from replication.consensus.evidence import copy_evidence
from replication.errors import InvalidEvidenceError, UsageError

NANOSECONDS = 1799140502481937113
MESSAGE = CALLS[ProposeRequest].request_message
STORABLE = st.dictionaries(
    st.text(),
    st.recursive(
        st.none()
        | st.booleans()
        | st.integers(-MAX_INTEGER, MAX_INTEGER)
        | st.floats(allow_nan=False, allow_infinity=False)
        | st.floats(2.0**53, 1e22)
        | st.text(),
        lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
        max_leaves=5,
    ),
    max_size=3,
)


def received(text: str) -> Any:
    """Return the evidence that a node takes from a raw gRPC request."""
    return from_message(MESSAGE(request_id="r", action="escalate", evidence_json=text), ProposeRequest).evidence


def nested(levels: int) -> dict[str, Any]:
    return {"k": nested(levels - 1)} if levels > 1 else {}


@pytest.mark.parametrize(
    "number", [NANOSECONDS, -NANOSECONDS, NANOSECONDS // 1000 * 1000, 10**16, 2**53, 2**53 + 1, 2**64 + 1, 10**400]
)
def test_large_integer_becomes_its_digits_through_every_interface(number: int) -> None:
    alert = {"fields": {"evt.time": number}, "exact": [MAX_INTEGER, -MAX_INTEGER, True]}
    stored = canonical_json(alert | {"fields": {"evt.time": str(number)}})
    text = json.dumps(alert)
    for evidence in to_evidence(alert), to_evidence(parse_json(text.encode())), read_evidence(text), received(text):
        assert canonical_json(evidence) == stored
    with pytest.raises(InvalidEvidenceError):
        copy_evidence(alert)


@settings(max_examples=40)
@given(STORABLE)
def test_evidence_that_needs_no_conversion_keeps_its_stored_form(evidence: dict[str, Any]) -> None:
    stored = canonical_json(copy_evidence(evidence))
    request = ProposeRequest("r", "escalate", evidence=to_evidence(evidence))
    assert canonical_json(from_message(to_message(request, MESSAGE), ProposeRequest).evidence) == stored
    text = json.dumps(evidence)
    assert canonical_json(read_evidence(text)) == canonical_json(received(text)) == stored


def test_to_evidence_returns_a_deep_copy_in_built_in_types() -> None:
    level = Enum("level", {"HIGH": "high"}, type=str).HIGH
    ports = [IntEnum("port", {"SSH": 22}).SSH]
    evidence = to_evidence(MappingProxyType({level: OrderedDict(level=level, ports=ports, pair=(1, 0.5))}))
    ports.clear()
    assert repr(evidence) == repr({"high": {"level": "high", "ports": [22], "pair": [1, 0.5]}})


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        (datetime(2027, 1, 5, tzinfo=UTC), "isoformat()"),
        (Decimal("0.97"), "float()"),
        (b"secret", "hex()"),
        ({"secret"}, "sorted()"),
        (object(), "type object"),
        (float("nan"), "null"),
        (float("-inf"), "null"),
        ({7: "secret"}, "str()"),
        ("secret\ud800", "surrogate"),
        ({"\ud800": "secret"}, "surrogate"),
        (nested(MAX_EVIDENCE_DEPTH), "Flatten"),
        pytest.param(1 << 10**7, "digits", id="huge"),
    ],
)
def test_to_evidence_with_unusable_value_names_its_key_and_the_fix(value: object, advice: str) -> None:
    with pytest.raises(UsageError, match=re.escape('evidence.alerts[1]["evt.time"]')) as caught:
        to_evidence({"alerts": [{}, {"evt.time": value}]})
    assert advice in str(caught.value)
    assert "secret" not in str(caught.value)
    assert str(caught.value).isascii()


def test_to_evidence_accepts_the_depth_and_the_stored_size_that_the_ledger_accepts() -> None:
    assert to_evidence(nested(MAX_EVIDENCE_DEPTH)) == nested(MAX_EVIDENCE_DEPTH)
    with pytest.raises(UsageError):
        to_evidence(nested(MAX_EVIDENCE_DEPTH + 1))
    padding = "x" * (MAX_EVIDENCE_BYTES - len(f'{{"f":1,"n":"{NANOSECONDS}","s":"é"}}'.encode()))
    fits = {"f": 1.0, "n": NANOSECONDS, "s": "é" + padding}
    assert len(canonical_json(to_evidence(fits))) == MAX_EVIDENCE_BYTES
    with pytest.raises(UsageError, match="65536"):
        to_evidence(fits | {"f": 10})


def shared_lists() -> list[Any]:
    value: list[Any] = []
    for _ in range(20):
        value = [value] * 10
    return value


@pytest.mark.parametrize("make", [shared_lists, lambda: "x" * 10**7, lambda: [0] * 10**6, lambda: {"k" * 10**7: 1}])
def test_clients_refuse_oversized_evidence_before_they_encode_or_send_it(make: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr("replication.api.evidence.canonical_json", lambda _: pytest.fail("it was encoded"))
    evidence = {"a": make()}
    session = ClusterSession.__new__(ClusterSession)  # Without connections, a request would raise another error.
    session.client = SimpleNamespace(epoch=lambda: ["node-1"])
    with pytest.raises(UsageError, match="65536"):
        asyncio.run(AsyncClient.__new__(AsyncClient).propose("quarantine", "agent-7", evidence))
    with pytest.raises(InvalidEvidenceError, match="65536"):
        session.propose("node-1", "quarantine", "agent-7", evidence)


@pytest.mark.parametrize(
    ("raw", "cause"),
    [
        (b" \n", "is empty"),
        (b'{"a": 1,\n}', "line 2 column 1"),
        (b"{}\n{}", "Extra data"),
        (b'{"a": {"b": 1, "b": 2}}', "duplicate key 'b'"),
        ('{"a": "é"}'.encode("cp1252"), "not UTF-8"),
        pytest.param(b"[" * 100_000, "nested too deeply", id="deep"),
        pytest.param(b"9" * 100_000, "more than 4300 digits", id="long"),
    ],
)
def test_parse_json_with_invalid_text_names_the_cause(raw: bytes, cause: str) -> None:
    with pytest.raises(UsageError, match=cause):
        parse_json(raw)
