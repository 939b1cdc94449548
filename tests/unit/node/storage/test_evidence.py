"""Tests for stored evidence: admission, retention, and the removal of erased bytes from disk."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.databases import database_bytes
from tests.support.protocol.checkpoints import archive_all, catch_up, installed
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication._util.codec import decode, encode
from replication.errors import VerificationError
from replication.node.errors import StoreDamagedError
from replication.node.storage.scrubber import scrub
from replication.node.storage.store import Store, Write
from replication.protocol.errors import CommandError
from replication.protocol.schema.blocks import Block
from replication.protocol.schema.epochs import AddExecutor, RepairClock
from replication.protocol.schema.evidence import Disclosure, Inline, SaltedDigest
from replication.protocol.verify.checkpoint import ExportedBlock
from replication.verify import verify_certificate, verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")

SALT = "5a" * 16


def erase(builder: LedgerBuilder, cutoff_ms: int | None = None) -> None:
    """Run one complete erasure pass. By default, all evidence is old enough to be erased."""
    after = 0
    while True:
        numbers, after = builder.store.disclosures.expired(after, cutoff_ms or builder.now_ms + 1)
        builder.store.write(Write(erased=numbers))
        if not after:
            return


def stored_evidence(builder: LedgerBuilder) -> list[int]:
    """Return the numbers of the proposals whose evidence is in the database."""
    return [number for number in range(1, builder.store.state.proposals + 1) if builder.store.disclosures.get(number)]


def test_erasure_keeps_only_evidence_that_is_recent_or_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    # A step that erases nothing must not end the pass.
    monkeypatch.setattr("replication.node.storage.evidence.SCAN_ROWS", 2)
    builder = LedgerBuilder()
    builder.block(builder.batch(undecided := builder.proposal("quarantine", "a")))
    due = builder.decide("terminate", "b")
    builder.decide("restrict", "c")
    builder.decide("quarantine", "d")
    builder.decide("restrict", "e", reject=True)
    builder.decide("quarantine", "young")
    erase(builder, builder.now_ms)
    assert stored_evidence(builder) == [1, 2, 6]
    assert builder.store.state.status_list.holds("c")[0].restriction, "a restriction outlives its evidence"
    builder.block(builder.close(undecided), builder.receipt("m1", due))
    builder.decide("release", "c")
    builder.change(AddExecutor(builder.executor("x1")))
    erase(builder)
    assert stored_evidence(builder) == []
    shown = [verify_certificate(builder.certificate(number), builder.genesis).evidence for number in range(1, 9)]
    assert [evidence and evidence["type"] for evidence in shown] == [None] * 7 + ["addexecutor"]
    assert verify_export(builder.export(), builder.genesis).height == list(scrub(builder.store))[-1]


@pytest.fixture
def on_disk(tmp_path: Path) -> Iterator[LedgerBuilder]:
    genesis = LedgerBuilder().genesis
    path = tmp_path / "ledger.db"
    Store.create(path, genesis)
    with closing(Store.open(path, genesis)) as store:
        yield LedgerBuilder(store=store)


def marks_on_disk(builder: LedgerBuilder) -> set[int]:
    """Return the markers found anywhere in the database's files, including their unused parts."""
    files = b"".join(file.read_bytes() for file in builder.store.path.parent.iterdir())
    return set(map(int, re.findall(rb"<mark (\d+)>", files)))


def test_erased_evidence_is_absent_from_database_file_and_wal(on_disk: LedgerBuilder) -> None:
    builder = on_disk
    rng = random.Random(1)
    pending = {}
    for number in range(1, 41):
        text = f"<mark {number}>" * rng.choice((1, 3, 5, 10, 20, 40, 1000))
        pending[number] = builder.decide("terminate", f"agent-{number}", evidence={"log": text})
    assert marks_on_disk(builder) == set(pending)
    while pending:
        done = [pending.pop(number) for number in rng.sample(sorted(pending), 10)]
        builder.block(*(builder.receipt("m1", proposal) for proposal in done))
        erase(builder)
        assert marks_on_disk(builder) == set(pending)
    content = builder.store.path.read_bytes()
    assert not [disclosure for disclosure in builder.disclosures.values() if disclosure.salt.encode() in content]


def marks_in_memory(store: Store) -> set[int]:
    return set(map(int, re.findall(rb"<m (\d+)>", database_bytes(store.database.connection))))


@pytest.mark.parametrize("seed", [2, 7])
def test_erased_evidence_leaves_no_copy_in_database_pages(seed: int) -> None:
    """Erased evidence must not survive in pages that SQLite has rebalanced.

    With these seeds, deleting the rows would leave copies despite `secure_delete` (SQLite 3.40).
    """
    store = LedgerBuilder().store
    rng = random.Random(seed)
    lines = {number: b"<m %d>" % number * rng.randrange(1, 60) for number in range(1, 1001)}
    block = replace(store.chain.block(0)[0], attachments=tuple(SimpleNamespace(line=line) for line in lines.values()))
    store.disclosures.add(block, {number: sha256(line).hexdigest() for number, line in lines.items()})
    left = set(lines)
    while left:
        erased = sorted(rng.sample(sorted(left), 50))
        store.write(Write(erased=erased))
        left -= set(erased)
        assert marks_in_memory(store) == left


@pytest.mark.external
def test_erasing_evidence_also_removes_leftover_fragments_of_uncommitted_blocks() -> None:
    store = LedgerBuilder().store
    rng = random.Random(1)
    votes = list[str]()
    for _ in range(5_000):  # Repeat until rebalancing leaves a fragment of a block body behind.
        new = [f"vote {rng.random()}" for _ in range(rng.randrange(30))]
        store.write(Write(hard_state={"body": b"<m 1>" * rng.randrange(50, 900), **dict.fromkeys(new, b"v" * 250)}))
        store.write(Write(hard_state=dict.fromkeys([*votes, "body"])))
        votes = new
        if marks_in_memory(store):
            break
    else:
        pytest.skip("NOT RUN: this SQLite version leaves no fragments after rebalancing")
    hard_state = store.hard_state.with_prefix("")
    store.write(Write(erased=[1]))
    assert (marks_in_memory(store), store.hard_state.with_prefix("")) == (set(), hard_state)


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE disclosures SET line = CAST(REPLACE(line, 'it', 'IT') AS BLOB)",
        "DELETE FROM disclosures",
        "DELETE FROM evidence",
        "UPDATE evidence SET time_ms = time_ms * 2",
    ],
)
def test_scrubber_detects_damaged_evidence(damage: str) -> None:
    builder = LedgerBuilder()
    builder.decide("terminate")
    builder.store.database.query(damage)
    with pytest.raises(StoreDamagedError):
        list(scrub(builder.store))


def test_served_blocks_include_only_unerased_evidence() -> None:
    builder = LedgerBuilder()
    builder.decide()
    block = builder.committed[0].block
    assert decode(builder.store.chain.blocks(1, 0)[0][0], Block) == block
    erase(builder)
    assert decode(builder.store.chain.blocks(1, 0)[0][0], Block) == replace(block, attachments=())
    assert builder.store.disclosures.missing_in(block) == {}, "erased evidence must not be fetched again"


def line_of(text: bytes, salt: str = SALT) -> bytes:
    return Disclosure(Raw(text), salt).line


MALFORMED = {
    "not an object": line_of(b"[1]"),
    "not canonical": line_of(b'{"b":1,"a":1}'),
    "duplicate key": line_of(b'{"a":1,"a":1}'),
    "too deep": line_of(b'{"a":' + b"[" * 40 + b"]" * 40 + b"}"),
    "too long": line_of(b'{"a":"%b"}' % (b"x" * 66_000)),
    "invalid UTF-8": line_of(b'{"a":"\xff"}'),
    "no salt": line_of(b'{"a":1}', ""),
    "missing fields": b"{}",
}


@pytest.mark.parametrize(
    ("line", "length"),
    [*((line, len(line)) for line in MALFORMED.values()), (line_of(b'{"a":1}'), 1)],
    ids=[*MALFORMED, "longer than signed length"],
)
def test_malformed_evidence_is_rejected_even_if_it_matches_the_signed_digest(line: bytes, length: int) -> None:
    builder = LedgerBuilder()
    proposal = replace(builder.proposal(), evidence=SaltedDigest(sha256(line).hexdigest(), length))
    command = builder.application.admit(encode(builder.batch(proposal)))
    with pytest.raises(CommandError):
        builder.application.attach([command], [line])
    assert command.attachments == ()


@pytest.mark.parametrize(
    ("action", "evidence", "problem"),
    [
        ("quarantine", Inline(Raw(b'{"a":1}')), "salted digest"),
        ("governance", SaltedDigest("ab" * 32, 80), "change inline"),
        ("quarantine", SaltedDigest("ab" * 32, 2**20), "bytes including evidence"),
    ],
)
def test_proposal_with_wrong_evidence_form_or_size_is_rejected(
    action: str, evidence: SaltedDigest | Inline, problem: str
) -> None:
    builder = LedgerBuilder()
    with pytest.raises(CommandError, match=problem):
        builder.application.admit(encode(builder.batch(replace(builder.proposal(action), evidence=evidence))))


def test_verifier_rejects_export_with_altered_or_duplicated_evidence() -> None:
    builder = LedgerBuilder()
    builder.decide()
    *lines, last = builder.export()
    block = decode(last.strip(), ExportedBlock)
    assert block.disclosed() == {"prop-0001": {"seen": "it"}}
    for forged in (block.disclosures * 2, (replace(block.disclosures[0], evidence=Raw(b'{"seen":"no"}')),)):
        with pytest.raises(VerificationError, match="discloses evidence"):
            verify_export([*lines, encode(replace(block, disclosures=forged)) + b"\n"], builder.genesis)


def test_retention_of_an_approved_call_counts_from_its_approval() -> None:
    builder = LedgerBuilder()
    call = builder.pending_call(builder.request())
    builder.block(builder.batch(call))
    builder.block(*builder.votes(call, "m1 m2 m3 m4"), after_ms=60_000)
    assert builder.store.disclosures.expired(0, builder.now_ms)[0] == []
    assert builder.store.disclosures.expired(0, builder.now_ms + 1)[0] == [1]


@pytest.mark.parametrize("is_archived", [False, True])
@pytest.mark.parametrize("time_ms", [None, 1])
def test_damaged_time_of_an_approval_is_found_by_the_scrubber(time_ms: int | None, *, is_archived: bool) -> None:
    builder = LedgerBuilder()
    builder.approved_permit(builder.request())
    if is_archived:
        archive_all(builder)
    builder.store.database.query("UPDATE proposals SET approved_ms = ? WHERE number = 1", time_ms)
    with pytest.raises(StoreDamagedError):
        list(scrub(builder.store))


def test_state_that_is_fetched_after_a_clock_repair_has_the_lowered_times_of_approvals() -> None:
    builder = LedgerBuilder()
    builder.block(after_ms=600_000)
    builder.approved_permit(builder.request())
    builder.change(RepairClock())
    builder.block(after_ms=-600_000)
    archive_all(builder)
    store = catch_up(installed(builder), builder)
    assert store.database.query("SELECT approved_ms <= ? FROM proposals WHERE number = 1", builder.now_ms) == [(1,)]
