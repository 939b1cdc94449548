"""The list: what decisions do to it, and that nodes, verifier and disk agree on its root."""

from __future__ import annotations

import json
import random
from hashlib import sha256
from itertools import product

import pytest
from msgspec.structs import replace
from tests.support.ledger_builder import Forgery, LedgerBuilder
from tests.support.status_lists import names_beside

from replication._util.codec import encode
from replication._util.limits import MAX_INTEGER
from replication.crypto.merkle import merkle_root
from replication.ledger.devices import MAX_DEVICES, MAX_PLACES
from replication.schema.status_list import (
    EMPTY,
    MAX_BUCKET_ITEMS,
    Approver,
    Hold,
    ListedDevice,
    PendingAction,
    StatusList,
)
from replication.storage import database
from replication.storage.scrubber import audit
from replication.verify import VerificationError, verify_export
from replication.verify.status_list import max_bytes

pytestmark = pytest.mark.usefixtures("fast_signatures")


def items(book: LedgerBuilder) -> list[str]:
    found = [item for bucket in book.store.state.listing.buckets for item in json.loads(bucket.text)]
    return sorted(f"{item['type']} {item['action']} {item['proposal_id'][-1]}" for item in found)


@pytest.mark.parametrize(
    ("actions", "listed"),
    [
        ("quarantine", ["hold quarantine 1"]),
        ("quarantine quarantine", ["hold quarantine 2"]),
        ("quarantine restrict", ["hold quarantine 1", "hold restrict 2"]),
        ("restrict restrict", ["hold restrict 1", "hold restrict 2"]),
        ("restrict release", []),
        ("terminate quarantine", ["due terminate 1", "hold quarantine 2", "hold terminate 1"]),
        ("terminate terminate", ["due terminate 2", "hold terminate 2"]),
        ("terminate release restrict", ["hold restrict 3"]),
        ("escalate escalate release", ["due escalate 1", "due escalate 2"]),
    ],
)
def test_what_decisions_put_on_the_list(actions: str, listed: list[str]) -> None:
    book = LedgerBuilder()
    for action in actions.split():
        book.decide(action)
    book.decide("release", reject=True)
    assert items(book) == listed


def test_only_a_success_ends_what_is_due_and_no_receipt_ends_a_hold() -> None:
    book = LedgerBuilder()
    proposal = book.decide("terminate", "crew")
    book.block(book.receipt("m1", proposal, "partial"))
    assert book.store.state.listing.get(PendingAction, "prop-0001")
    book.block(book.receipt("m1", proposal))
    assert items(book) == ["hold terminate 1"]
    assert book.store.state.blocking_hold("crew/2/a")
    assert not book.store.state.blocking_hold("crew-2")


def test_the_verifier_makes_the_same_list_of_any_three_decisions() -> None:
    book = LedgerBuilder(1)
    for number, actions in enumerate(product(("quarantine", "terminate", "restrict", "release"), repeat=3)):
        for action in actions:
            book.decide(action, f"agent-{number}")
    verify_export(book.export(), book.genesis)


def test_a_quorum_cannot_sign_a_list_that_does_not_follow_from_the_record() -> None:
    book = LedgerBuilder()
    book.decide()
    forgery = Forgery.of(book)
    header, entries = forgery.blocks[1]
    forgery.blocks[1] = replace(header, state=EMPTY.root), entries
    with pytest.raises(VerificationError, match="another list"):
        verify_export(forgery.lines(), book.genesis)


def test_the_root_is_as_documented_whatever_the_order_of_changes() -> None:
    approvers = [Approver(f"p{number}", (), 0, 0) for number in range(600)]
    listing = EMPTY.with_item(Hold("quarantine", "p1", "prop-0001", "0" * 64, 1, 1, "m1"))
    for approver in reversed(approvers):
        listing = listing.with_item(approver)
    buckets: list[list[object]] = [[] for _ in range(256)]
    for name in sorted(approver.name for approver in approvers):
        buckets[sha256(name.encode()).digest()[0]].append(
            {"added": 0, "devices": [], "name": name, "sequence": 0, "type": "approver"}
        )
    root = merkle_root(sha256(json.dumps(bucket, separators=(",", ":")).encode()).digest() for bucket in buckets)
    assert listing.without(Hold, "p1", "quarantine").root == StatusList.of(approvers).root == root.hex()


@pytest.mark.parametrize(
    "damage",
    [
        "DELETE FROM listed WHERE type = 'due'",
        "UPDATE listed SET name = name || 'x'",
        "UPDATE listed SET proposal = 9",
        "UPDATE listed SET slot = slot || 'x'",
    ],
)
def test_a_start_restores_the_list_or_finds_it_damaged(damage: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database, "CHECKPOINT_BLOCKS", 3)
    book = LedgerBuilder()
    for decision in ("terminate a", "terminate b", "restrict c", "restrict a", "release b"):
        book.decide(*decision.split())
    connection = book.store._connection
    assert database.Store.attach(connection, book.genesis).state.listing.root == book.store.head()[0].state
    connection.execute(damage)
    with pytest.raises(database.StoreDamagedError, match="its list"):
        database.Store.attach(connection, book.genesis)
    with pytest.raises(database.StoreDamagedError, match="its list"):
        list(audit(book.store))  # as a node finds it while it runs


def test_the_fullest_bucket_fits_what_followers_read() -> None:
    device = ListedDevice(bytes(32), "x" * 64, ("https://" + "x" * 120,) * MAX_PLACES)
    approver = Approver("x" * 64, (device,) * MAX_DEVICES, MAX_INTEGER, MAX_INTEGER)
    assert MAX_BUCKET_ITEMS * (len(encode(approver)) + 1) + 1 <= max_bytes("bucket")
    crowded = StatusList.of(replace(approver, name=name) for name in names_beside("p1", MAX_BUCKET_ITEMS + 1))
    assert max(len(bucket.lines) for bucket in crowded.walk()) < MAX_BUCKET_ITEMS / 8


def test_buckets_split_and_join_alike_whatever_the_order_of_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.schema.status_list.MAX_BUCKET_ITEMS", 3)
    rng = random.Random(1)
    names = names_beside("p1", 40)
    listing = EMPTY
    held = dict[str, Approver]()
    for name in (*rng.choices(names, k=200), *names):
        earlier = listing
        approver = held.pop(name, None)
        if approver is None:
            held[name] = Approver(name, (), 0, 0)
        listing = listing.without(Approver, name) if approver else listing.with_item(held[name])
        assert listing.root == StatusList.of(held.values()).root
        assert listing.get(Approver, name) == held.get(name)
        assert [*listing.changes_since(earlier)] == [((name, "approver", ""), None if approver else encode(held[name]))]
    for name in held:
        listing = listing.without(Approver, name)
    assert listing.root == EMPTY.root
