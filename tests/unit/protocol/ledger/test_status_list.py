"""Tests for how decisions change the status list, and that the ledger, verifier and database agree on its root."""

from __future__ import annotations

import json
import random
from hashlib import sha256
from itertools import product

import pytest
from msgspec.structs import replace
from tests.support.protocol.ledger_builder import Forgery, LedgerBuilder
from tests.support.protocol.status_lists import names_in_same_bucket

from agent_consensus.formats.canonical import MAX_INTEGER
from replication._util.codec import encode
from replication.errors import VerificationError
from replication.node.errors import StoreDamagedError
from replication.node.storage.scrubber import scrub
from replication.node.storage.store import Store
from replication.protocol.crypto.merkle import merkle_root
from replication.protocol.ledger.devices import MAX_DEVICES, MAX_TRUST_DOMAINS
from replication.protocol.schema.status_list import (
    EMPTY,
    MAX_BUCKET_ITEMS,
    Approver,
    EnrolledDevice,
    Hold,
    PendingAction,
    StatusList,
)
from replication.protocol.verify.status_list import max_bytes
from replication.verify import verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")


def items(builder: LedgerBuilder) -> list[str]:
    decoded = [item for bucket in builder.store.state.status_list.buckets for item in json.loads(bucket.text)]
    return sorted(f"{item['type']} {item['action']} {item['proposal_id'][-1]}" for item in decoded)


@pytest.mark.parametrize(
    ("actions", "listed"),
    [
        ("quarantine", ["hold quarantine 1"]),
        ("quarantine quarantine", ["hold quarantine 2"]),
        ("quarantine restrict", ["hold quarantine 1", "hold restrict 2"]),
        ("restrict restrict", ["hold restrict 1", "hold restrict 2"]),
        ("restrict release", []),
        ("terminate quarantine", ["pendingaction terminate 1", "hold quarantine 2", "hold terminate 1"]),
        ("terminate terminate", ["pendingaction terminate 2", "hold terminate 2"]),
        ("terminate release restrict", ["hold restrict 3"]),
        ("escalate escalate release", ["pendingaction escalate 1", "pendingaction escalate 2"]),
    ],
)
def test_status_list_after_decisions_contains_expected_items(actions: str, listed: list[str]) -> None:
    builder = LedgerBuilder()
    for action in actions.split():
        builder.decide(action)
    builder.decide("release", reject=True)
    assert items(builder) == sorted(listed)


def test_success_receipt_clears_pending_action_but_keeps_hold() -> None:
    builder = LedgerBuilder()
    proposal = builder.decide("terminate", "crew")
    builder.block(builder.receipt("m1", proposal, "partial"))
    assert builder.store.state.status_list.get(PendingAction, "prop-0001")
    builder.block(builder.receipt("m1", proposal))
    assert items(builder) == ["hold terminate 1"]
    assert builder.store.state.blocking_hold("crew/2/a")
    assert not builder.store.state.blocking_hold("crew-2")


@pytest.mark.slow
def test_verifier_and_ledger_compute_same_status_list() -> None:
    builder = LedgerBuilder(1)
    for number, actions in enumerate(product(("quarantine", "terminate", "restrict", "release"), repeat=3)):
        for action in actions:
            builder.decide(action, f"agent-{number}")
    verify_export(builder.export(), builder.genesis)


def test_verifier_rejects_status_list_that_contradicts_audit_log() -> None:
    builder = LedgerBuilder()
    builder.decide()
    forgery = Forgery.of(builder)
    header, entries = forgery.blocks[1]
    forgery.blocks[1] = replace(header, state=EMPTY.root), entries
    with pytest.raises(VerificationError, match="status list root"):
        verify_export(forgery.lines(), builder.genesis)


def test_status_list_root_matches_specification_in_any_insertion_order() -> None:
    approvers = [Approver(f"p{number}", (), 0, 0) for number in range(600)]
    status_list = EMPTY.with_item(Hold("quarantine", "p1", "prop-0001", "0" * 64, 1, 1, "m1"))
    for approver in reversed(approvers):
        status_list = status_list.with_item(approver)
    buckets: list[list[object]] = [[] for _ in range(256)]
    for name in sorted(approver.name for approver in approvers):
        buckets[sha256(name.encode()).digest()[0]].append(
            {"added": 0, "devices": [], "name": name, "sequence": 0, "type": "approver"}
        )
    root = merkle_root(sha256(json.dumps(bucket, separators=(",", ":")).encode()).digest() for bucket in buckets)
    assert status_list.without(Hold, "p1", "quarantine").root == StatusList.of(approvers).root == root.hex()


@pytest.mark.parametrize(
    "damage",
    [
        "DELETE FROM status_list WHERE type = 'pendingaction'",
        "UPDATE status_list SET name = name || 'x'",
        "UPDATE status_list SET proposal = 9",
        "UPDATE status_list SET slot = slot || 'x'",
    ],
)
def test_store_detects_damaged_status_list_table(damage: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.node.storage.store.SNAPSHOT_BLOCKS", 3)
    builder = LedgerBuilder()
    for decision in ("terminate a", "terminate b", "restrict c", "restrict a", "release b"):
        builder.decide(*decision.split())
    connection = builder.store.database.connection
    assert Store.attach(connection, builder.genesis).state.status_list.root == builder.store.chain.head()[0].state
    connection.execute(damage)
    with pytest.raises(StoreDamagedError, match="stored status list"):
        Store.attach(connection, builder.genesis)
    with pytest.raises(StoreDamagedError, match="stored status list"):
        list(scrub(builder.store))  # A running node detects the damage this way.


def test_largest_status_list_bucket_fits_download_limit() -> None:
    device = EnrolledDevice(bytes(32), "x" * 64, ("https://" + "x" * 120,) * MAX_TRUST_DOMAINS)
    approver = Approver("x" * 64, (device,) * MAX_DEVICES, MAX_INTEGER, MAX_INTEGER)
    assert MAX_BUCKET_ITEMS * (len(encode(approver)) + 1) + 1 <= max_bytes("bucket")
    crowded = StatusList.of(replace(approver, name=name) for name in names_in_same_bucket("p1", MAX_BUCKET_ITEMS + 1))
    assert max(len(bucket.lines) for bucket in crowded.walk()) < MAX_BUCKET_ITEMS / 8


def test_status_list_buckets_split_and_merge_independently_of_change_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.protocol.schema.status_list.MAX_BUCKET_ITEMS", 3)
    rng = random.Random(1)
    names = names_in_same_bucket("p1", 40)
    status_list = EMPTY
    expected = dict[str, Approver]()
    for name in (*rng.choices(names, k=200), *names):
        earlier = status_list
        approver = expected.pop(name, None)
        if approver is None:
            expected[name] = Approver(name, (), 0, 0)
        status_list = status_list.without(Approver, name) if approver else status_list.with_item(expected[name])
        assert status_list.root == StatusList.of(expected.values()).root
        assert status_list.get(Approver, name) == expected.get(name)
        assert [*status_list.changes_since(earlier)] == [
            ((name, "approver", ""), None if approver else encode(expected[name]))
        ]
    for name in expected:
        status_list = status_list.without(Approver, name)
    assert status_list.root == EMPTY.root
