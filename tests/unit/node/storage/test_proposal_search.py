"""Tests for the search for words in a store's proposals."""

from __future__ import annotations

from dataclasses import replace

import pytest
from msgspec import Raw
from tests.support.protocol.approvers import Phone, rules_requiring_approvers
from tests.support.protocol.checkpoints import archive_all, installed
from tests.support.protocol.late_votes import late, late_ledger, settle
from tests.support.protocol.ledger_builder import LedgerBuilder

from acp_harness.simulation.signatures import FastKey
from replication._util.limits import DAY_MS
from replication._util.search import Search
from replication.errors import UsageError
from replication.history.selection import require_search
from replication.node.storage.proposal_search import SearchScope
from replication.node.storage.store import Store, Write
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.voting_rules import ClusterRules
from replication.ui.html import moment

pytestmark = pytest.mark.usefixtures("fast_signatures")


def steps(store: Store, text: str, **scope: object) -> list[list[int]]:
    results, numbers = [], range(store.state.proposals + 1)
    while numbers:
        matches, numbers = store.search.step(Search.parse(text), SearchScope(**scope), numbers)
        results.append(matches)
    return results


def found(store: Store, text: str, **scope: object) -> list[int]:
    """Return the matches, which must be the same as on a node that has just started."""
    restarted = Store.attach(store.database.connection, store.genesis)
    first, second = ([number for step in steps(each, text, **scope) for number in step] for each in (store, restarted))
    assert first == second
    return first


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("RESEARCH", [1]),
        ("a-4711 müller", [1]),
        ('c:\\new "big"', [1]),
        ("c:\\\\new", [1]),
        ("m4 freeze", [2]),
        ("delete_", [2]),
        ("anna-laptop", [2]),
        ("transfer 2000", [3]),
        ("iban de89", [4]),
        ("PROP-3", [3]),
        ("m2", [4, 3, 2, 1]),
        ("research freeze", []),
        ("signature", []),
        ("salt", []),
    ],
)
def test_search_finds_names_values_voters_and_reasons(text: str, expected: list[int]) -> None:
    builder = LedgerBuilder()
    builder.decide(target="crew/researcher", evidence={"order": "A-4711", "of": ["MÜLLER", 'C:\\new is "big"']})
    second = builder.proposal("restrict", restriction=Restriction(deny=("delete_*",)), requested_by="anna-laptop")
    builder.block(builder.batch(second), *builder.votes(second, "m2 m3 m4", reason="The freeze applies."))
    builder.approved_permit(builder.request("clerk", tool="transfer", arguments=Raw(b'{"amount":2000}')))
    builder.granted(argument="iban", value='"DE89"')
    assert found(builder.store, text) == expected


def test_search_finds_an_approver() -> None:
    builder = LedgerBuilder(rules=ClusterRules(approval=rules_requiring_approvers(1)))
    anna = Phone(builder.genesis.cluster, "anna", key=FastKey)
    builder.decide("governance", "anna", evidence=anna.enrollment)
    builder.block(builder.batch(proposal := builder.proposal("terminate")), *builder.votes(proposal, "m1 m2 m3"))
    builder.block(builder.relay(anna.approval(proposal.digest, reason="I phoned them.")))
    assert found(builder.store, "@anna phoned") == [2]


def test_search_finds_the_day_of_the_proposal_and_of_its_decision() -> None:
    builder = LedgerBuilder()
    builder.block(builder.batch(proposal := builder.proposal()))
    days = [moment(builder.now_ms + count * DAY_MS, "%Y-%m-%d") for count in range(3)]
    builder.block(*builder.votes(proposal, "m1 m2 m3"), after_ms=2 * DAY_MS)
    assert [found(builder.store, day) for day in days] == [[1], [], [1]]


def test_search_follows_a_proposal_from_its_first_vote_to_its_receipt() -> None:
    builder = late_ledger()
    store = builder.store
    builder.block(builder.batch(proposal := builder.proposal("terminate")))
    assert (found(store, "agent-7", is_open=True), found(store, "agent-7")) == ([1], [])
    builder.block(*builder.votes(proposal, "m2", reason="early"))
    assert found(store, "early", is_open=True) == [1]
    builder.block(*builder.votes(proposal, "m1 m3"))
    assert (found(store, "early", is_open=True), found(store, "early"), found(store, "m4")) == ([], [1], [])
    builder.block(late(builder, proposal, reason="risky"))
    assert found(store, "m4 risky") == [1]
    builder.block(builder.receipt("m1", proposal, detail="pod deleted"))
    assert found(store, "deleted") == [1]


def test_search_does_not_find_the_reason_of_another_vote_in_the_same_ballot() -> None:
    builder = late_ledger()
    first, second = settle(builder), settle(builder)
    votes = (late(builder, item, reason=reason).votes[0] for item, reason in ((first, "one"), (second, "two")))
    builder.block(builder.ballot("m4", *votes))
    assert found(builder.store, "two") == [2]


def test_search_after_erasure_does_not_find_the_evidence() -> None:
    builder = LedgerBuilder()
    builder.decide(evidence={"customer": "Kim Lee"})
    assert found(builder.store, "kim") == [1]
    builder.store.write(Write(erased=[1]))
    assert (found(builder.store, "kim"), found(builder.store, "agent-7")) == ([], [1])


def test_search_applies_the_filters() -> None:
    builder = LedgerBuilder()
    builder.decide("quarantine", "crew/a")
    builder.decide("quarantine", "crew/a", reject=True)
    builder.decide("restrict", "crew/a")
    builder.decide("quarantine", "crew-2")
    assert found(builder.store, "crew", agent="crew", action="quarantine", decision="approved") == [1]


def test_search_after_a_checkpoint_finds_what_the_lists_have() -> None:
    builder = LedgerBuilder()
    builder.decide(target="held")
    builder.decide(target="cleared", reject=True)
    assert found(builder.store, "cleared") == [2]
    archive_all(builder)
    for store in builder.store, installed(builder):
        assert (found(store, "held"), found(store, "cleared")) == ([1], [])


@pytest.mark.parametrize(("count", "size", "most"), [(40, 1, 16), (6, 40_000, 2)])
def test_search_step_is_short_and_skips_nothing(count: int, size: int, most: int) -> None:
    builder = LedgerBuilder()
    for _ in range(count):
        builder.decide(evidence={"log": "x" * size}, reject=True)
    results = steps(builder.store, "log")
    assert max(map(len, results)) <= most
    assert [number for step in results for number in step] == list(range(count, 0, -1))


def test_search_beside_nodes_that_would_ignore_it_is_refused() -> None:
    old = replace(ClusterRules(), protocol_version=3)
    require_search(Search(), old)
    require_search(Search.parse("crew"), replace(old, protocol_version=4))
    with pytest.raises(UsageError):
        require_search(Search.parse("crew"), old)
