"""Tests for hierarchical agent names.

Nodes and the verifier must agree on which names are valid, and no label may move an agent out of its parent's family.
"""

from __future__ import annotations

from contextlib import nullcontext
from itertools import product
from urllib.parse import unquote

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from tests.support.protocol.bad_names import BAD_FAMILIES
from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.protocol.recorder import Recorder

from agent_consensus.formats.names import covers, decode_name, descendant, encode_name, is_agent, is_family, lineage
from replication.errors import VerificationError
from replication.protocol.errors import CommandError
from replication.protocol.ledger import admission
from replication.protocol.verify.tally import check_target
from replication.verify import verify_certificate, verify_export


def test_agent_name_is_covered_by_its_ancestors_and_wildcard() -> None:
    assert lineage("crew-7/researcher/2") == ("crew-7/researcher/2", "crew-7/researcher", "crew-7", "*")
    assert lineage("*") == ("*",)
    names = ("*", "crew", "crew-7", "crew-7/2", "crew-70", "x/crew-7")
    assert [name for name in names if covers("crew-7", name)] == ["crew-7", "crew-7/2"]
    assert all(covers("*", name) for name in names)
    assert not is_agent("*")


@pytest.mark.usefixtures("fast_signatures")
def test_nodes_and_verifier_accept_same_agent_names() -> None:
    proposal = LedgerBuilder().proposal()
    short = ("".join(letters) for length in range(6) for letters in product("a/.* ", repeat=length))
    for name in (*short, "a/" * 7 + "a", "a/" * 8 + "a"):
        with nullcontext() if is_family(name) else pytest.raises(VerificationError):
            check_target(replace(proposal, target=name))
        assert not is_family(name) or all(map(is_family, lineage(name)))


@pytest.mark.usefixtures("fast_signatures")
def test_proposal_with_invalid_agent_name_is_rejected() -> None:
    builder = LedgerBuilder()
    for name in BAD_FAMILIES:
        with pytest.raises(CommandError):
            builder.block(builder.batch(builder.proposal("quarantine", target=name)))
    builder.decide("quarantine", target="a/" * 7 + "a")
    builder.decide("escalate", target="https://example.org/")
    verify_export(builder.export(), builder.genesis)


def test_verifier_rejects_certificate_with_invalid_agent_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "is_family", bool)
    recorder = Recorder()
    with pytest.raises(VerificationError, match="not a valid name"):
        verify_certificate(recorder.certificate(recorder.decide("terminate", "../etc")), recorder.genesis)


LABELS = st.text() | st.sampled_from([*BAD_FAMILIES, "*", "\ud800", "x" * 300])


@given(st.lists(LABELS, max_size=10), LABELS)
def test_any_label_produces_valid_sub_agent_name(labels: list[str], last: str) -> None:
    name = descendant("crew-7", *labels, last)
    assert is_agent(name)
    assert covers(descendant("crew-7", *labels), name)
    assert covers("crew-7", name)


@given(st.sets(LABELS))
def test_different_labels_produce_different_descendant_names(labels: set[str]) -> None:
    assert len({descendant("crew-7", label) for label in labels} - {"crew-7"}) == len(labels)


@given(st.text(max_size=12).filter(bool))
def test_short_label_is_recoverable_from_the_name(label: str) -> None:
    assert unquote(descendant("crew-7", label).removeprefix("crew-7/")) == label


@given(st.lists(LABELS, max_size=3), st.text("%C3A9ED0 /c", max_size=12))
def test_displayed_name_encodes_back_to_the_name(labels: list[str], chosen: str) -> None:
    for name in (descendant("crew-7", *labels), f"crew-7/{chosen}"):
        assert encode_name(decode_name(name)) == name
