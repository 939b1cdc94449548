"""The list: what decisions do to it, and that nodes, verifier and disk agree on its root."""

from __future__ import annotations

import json
from hashlib import sha256
from itertools import product

import pytest
from msgspec.structs import replace
from tests.support.book import Book, Forgery

from replication.identity.merkle import merkle_root
from replication.ledger import store
from replication.ledger.audit import audit
from replication.listing import EMPTY, Due, Latch, Listing, Person
from replication.verify import VerificationError, verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")


def items(book: Book) -> list[str]:
    found = [item for bucket in book.store.state.listing.buckets for item in json.loads(bucket.text)]
    return sorted(f"{item['type']} {item['action']} {item['proposal_id'][-1]}" for item in found)


@pytest.mark.parametrize(
    ("actions", "listed"),
    [
        ("quarantine", ["latch quarantine 1"]),
        ("quarantine restrict", ["latch restrict 2"]),
        ("restrict release", []),
        ("terminate quarantine restrict", ["due terminate 1", "latch terminate 1"]),
        ("terminate terminate", ["due terminate 2", "latch terminate 2"]),
        ("terminate release restrict", ["latch restrict 3"]),
        ("escalate escalate release", ["due escalate 1", "due escalate 2"]),
    ],
)
def test_what_decisions_put_on_the_list(actions: str, listed: list[str]) -> None:
    book = Book()
    for action in actions.split():
        book.decide(action)
    book.decide("release", reject=True)
    assert items(book) == listed


def test_only_a_success_ends_what_is_due_and_no_receipt_opens_a_latch() -> None:
    book = Book()
    proposal = book.decide("terminate", "crew")
    book.block(book.receipt("m1", proposal, "partial"))
    assert book.store.state.listing.get(Due, "prop-0001")
    book.block(book.receipt("m1", proposal))
    assert items(book) == ["latch terminate 1"]
    assert book.store.state.closing_latch("crew/2/a")
    assert not book.store.state.closing_latch("crew-2")


def test_the_verifier_makes_the_same_list_of_any_three_decisions() -> None:
    book = Book(1)
    for number, actions in enumerate(product(("quarantine", "terminate", "restrict", "release"), repeat=3)):
        for action in actions:
            book.decide(action, f"agent-{number}")
    verify_export(book.export(), book.genesis)


def test_a_quorum_cannot_sign_a_list_that_does_not_follow_from_the_record() -> None:
    book = Book()
    book.decide()
    forgery = Forgery.of(book)
    header, entries = forgery.blocks[1]
    forgery.blocks[1] = replace(header, state=EMPTY.root), entries
    with pytest.raises(VerificationError, match="another list"):
        verify_export(forgery.lines(), book.genesis)


def test_the_root_is_as_documented_whatever_the_order_of_changes() -> None:
    people = [Person(f"p{number}", (), 0, 0) for number in range(600)]
    listing = EMPTY.with_item(Latch("quarantine", "p1", "prop-0001", "0" * 64, 1, 1))
    for person in reversed(people):
        listing = listing.with_item(person)
    buckets: list[list[object]] = [[] for _ in range(256)]
    for name in sorted(person.name for person in people):
        buckets[sha256(name.encode()).digest()[0]].append(
            {"added": 0, "devices": [], "name": name, "sequence": 0, "type": "person"}
        )
    root = merkle_root(sha256(json.dumps(bucket, separators=(",", ":")).encode()).digest() for bucket in buckets)
    assert listing.without(Latch, "p1").root == Listing.of(people).root == root.hex()


@pytest.mark.parametrize(
    "damage",
    ["DELETE FROM listed WHERE type = 'due'", "UPDATE listed SET name = name || 'x'", "UPDATE listed SET proposal = 9"],
)
def test_a_start_restores_the_list_or_finds_it_damaged(damage: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "CHECKPOINT_BLOCKS", 3)
    book = Book()
    for decision in ("terminate a", "terminate b", "restrict c", "restrict a", "release b"):
        book.decide(*decision.split())
    connection = book.store._connection
    assert store.Store.attach(connection, book.genesis).state.listing.root == book.store.head()[0].state
    connection.execute(damage)
    with pytest.raises(store.StoreDamagedError, match="its list"):
        store.Store.attach(connection, book.genesis)
    with pytest.raises(store.StoreDamagedError, match="its list"):
        list(audit(book.store))  # as a node finds it while it runs
