"""Names with parents: nodes and verifier agree on which are legal, and no label takes an agent out of its family."""

from __future__ import annotations

from contextlib import nullcontext
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from tests.support.bad_names import BAD_FAMILIES
from tests.support.ledger_builder import LedgerBuilder
from tests.support.recorder import Recorder

from replication.consensus.families import covers, descendant, is_agent, is_family, lineage
from replication.ledger import admission
from replication.ordering.application import CommandError
from replication.verify import VerificationError, verify_certificate, verify_export
from replication.verify.tally import check_target


def test_lineage() -> None:
    assert lineage("crew-7/researcher/2") == ("crew-7/researcher/2", "crew-7/researcher", "crew-7", "*")
    assert lineage("*") == ("*",)
    names = ("*", "crew", "crew-7", "crew-7/2", "crew-70", "x/crew-7")
    assert [name for name in names if covers("crew-7", name)] == ["crew-7", "crew-7/2"]
    assert all(covers("*", name) for name in names)
    assert not is_agent("*")


@pytest.mark.usefixtures("fast_signatures")
def test_nodes_and_verifier_agree_on_every_short_name() -> None:
    proposal = LedgerBuilder().proposal()
    short = ("".join(letters) for length in range(6) for letters in product("a/.* ", repeat=length))
    for name in (*short, "a/" * 7 + "a", "a/" * 8 + "a"):
        with nullcontext() if is_family(name) else pytest.raises(VerificationError):
            check_target(replace(proposal, target=name))
        assert not is_family(name) or all(map(is_family, lineage(name)))


@pytest.mark.usefixtures("fast_signatures")
def test_illegal_names_are_not_ordered() -> None:
    made = LedgerBuilder()
    for name in BAD_FAMILIES:
        with pytest.raises(CommandError):
            made.block(made.batch(made.proposal("quarantine", target=name)))
    made.decide("quarantine", target="a/" * 7 + "a")
    made.decide("escalate", target="https://example.org/")
    verify_export(made.export(), made.genesis)


def test_a_quorum_cannot_certify_an_illegal_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "is_family", bool)
    record = Recorder()
    with pytest.raises(VerificationError, match="no legal name"):
        verify_certificate(record.certificate(record.decide("terminate", "../etc")), record.genesis)


LABELS = st.text() | st.sampled_from([*BAD_FAMILIES, "*", "\ud800", "x" * 300])


@given(st.lists(LABELS, max_size=10), LABELS)
def test_a_descendant_is_legal_and_stays_in_its_family(labels: list[str], last: str) -> None:
    name = descendant("crew-7", *labels, last)
    assert is_agent(name)
    assert covers(descendant("crew-7", *labels), name)
    assert covers("crew-7", name)


@given(st.sets(LABELS))
def test_siblings_have_different_names(labels: set[str]) -> None:
    assert len({descendant("crew-7", label) for label in labels} - {"crew-7"}) == len(labels)
