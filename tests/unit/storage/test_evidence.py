"""Evidence in the store: which is admitted, how long it is kept, and that erased bytes have left the disk."""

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
from tests.support.ledger_builder import LedgerBuilder

from replication._util.codec import decode, encode
from replication.ordering.application import CommandError
from replication.schema.epochs import AddExecutor
from replication.schema.records import Block, Disclosure, Inline, SaltedDigest
from replication.storage.database import Store, StoreDamagedError, Write
from replication.storage.scrubber import audit
from replication.verify import VerificationError, verify_certificate, verify_export
from replication.verify.export import ExportedBlock

pytestmark = pytest.mark.usefixtures("fast_signatures")

SALT = "5a" * 16


def erase(book: LedgerBuilder, cutoff_ms: int | None = None) -> None:
    """One whole pass; by default everything is old enough."""
    after = 0
    while True:
        numbers, after = book.store.disclosures.expired(after, cutoff_ms or book.now_ms + 1)
        book.store.write(Write(erased=numbers))
        if not after:
            return


def held(book: LedgerBuilder) -> list[int]:
    return [number for number in range(1, book.store.state.proposals + 1) if book.store.disclosures.get(number)]


def test_evidence_is_kept_while_it_is_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.storage.evidence.SCAN_ROWS", 2)  # what is kept must not end a pass
    book = LedgerBuilder()
    book.block(book.batch(undecided := book.proposal("quarantine", "a")))
    due = book.decide("terminate", "b")
    book.decide("restrict", "c")
    book.decide("quarantine", "d")
    book.decide("restrict", "e", reject=True)
    book.decide("quarantine", "young")
    erase(book, book.now_ms)
    assert held(book) == [1, 2, 3, 6]
    book.block(book.close(undecided), book.receipt("m1", due))
    book.decide("release", "c")
    book.change(AddExecutor(book.executor("x1")))
    erase(book)
    assert held(book) == []
    shown = [verify_certificate(book.certificate(number), book.genesis).evidence for number in range(1, 9)]
    assert [evidence and evidence["type"] for evidence in shown] == [None] * 7 + ["hire"]
    assert verify_export(book.export(), book.genesis).height == list(audit(book.store))[-1]


@pytest.fixture
def on_disk(tmp_path: Path) -> Iterator[LedgerBuilder]:
    genesis = LedgerBuilder().genesis
    path = tmp_path / "ledger.db"
    Store.create(path, genesis)
    with closing(Store.open(path, genesis)) as store:
        yield LedgerBuilder(store=store)


def marks_on_disk(book: LedgerBuilder) -> set[int]:
    """The marks in all files of the open database, used parts and unused ones alike."""
    files = b"".join(file.read_bytes() for file in book.store.path.parent.iterdir())
    return set(map(int, re.findall(rb"<mark (\d+)>", files)))


def test_erased_bytes_have_left_the_file_and_its_log(on_disk: LedgerBuilder) -> None:
    book = on_disk
    rng = random.Random(1)
    due = {}
    for number in range(1, 41):
        text = f"<mark {number}>" * rng.choice((1, 3, 5, 10, 20, 40, 1000))
        due[number] = book.decide("terminate", f"agent-{number}", evidence={"log": text})
    assert marks_on_disk(book) == set(due)
    while due:
        done = [due.pop(number) for number in rng.sample(sorted(due), 10)]
        book.block(*(book.receipt("m1", proposal) for proposal in done))
        erase(book)
        assert marks_on_disk(book) == set(due)
    left = book.store.path.read_bytes()
    assert not [one for one in book.disclosures.values() if one.salt.encode() in left]


def marks_in_memory(store: Store) -> set[int]:
    return set(map(int, re.findall(rb"<m (\d+)>", store._connection.serialize())))


@pytest.mark.parametrize("seed", [2, 7])
def test_erasing_in_any_order_leaves_no_stale_copy(seed: int) -> None:
    """With these seeds, deleting the rows leaves copies in rebalanced pages, despite secure_delete (SQLite 3.40)."""
    store = LedgerBuilder().store
    rng = random.Random(seed)
    lines = {number: b"<m %d>" % number * rng.randrange(1, 60) for number in range(1, 1001)}
    block = replace(store.block(0)[0], attachments=tuple(SimpleNamespace(line=line) for line in lines.values()))
    store.disclosures.add(block, {number: sha256(line).hexdigest() for number, line in lines.items()})
    left = set(lines)
    while left:
        erased = sorted(rng.sample(sorted(left), 50))
        store.write(Write(erased=erased))
        left -= set(erased)
        assert marks_in_memory(store) == left


def test_what_bodies_of_prepared_blocks_leave_behind_is_erased_too() -> None:
    store = LedgerBuilder().store
    rng = random.Random(1)
    votes = list[str]()
    for _ in range(5_000):  # until rebalancing has left a part of one behind
        new = [f"vote {rng.random()}" for _ in range(rng.randrange(30))]
        store.write(Write(promises={"body": b"<m 1>" * rng.randrange(50, 900), **dict.fromkeys(new, b"v" * 250)}))
        store.write(Write(promises=dict.fromkeys([*votes, "body"])))
        votes = new
        if marks_in_memory(store):
            break
    else:
        pytest.skip("NOT RUN: this SQLite has left nothing behind")
    promised = store.promises("")
    store.write(Write(erased=[1]))
    assert (marks_in_memory(store), store.promises("")) == (set(), promised)


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE disclosures SET line = CAST(REPLACE(line, 'it', 'IT') AS BLOB)",
        "DELETE FROM disclosures",
        "DELETE FROM evidence",
        "UPDATE evidence SET time_ms = time_ms * 2",
    ],
)
def test_the_audit_finds_damaged_evidence(damage: str) -> None:
    book = LedgerBuilder()
    book.decide("restrict")
    book.store.ask(damage)
    with pytest.raises(StoreDamagedError):
        list(audit(book.store))


def test_blocks_are_served_with_what_is_held() -> None:
    book = LedgerBuilder()
    book.decide()
    block = book.committed[0].block
    assert decode(book.store.blocks(1, 0)[0][0], Block) == block
    erase(book)
    assert decode(book.store.blocks(1, 0)[0][0], Block) == replace(block, attachments=())
    assert book.store.disclosures.found_in(block) == {}, "what is erased does not come back"


def line_of(text: bytes, salt: str = SALT) -> bytes:
    return Disclosure(Raw(text), salt).line


MALFORMED = {
    "no object": line_of(b"[1]"),
    "not canonical": line_of(b'{"b":1,"a":1}'),
    "a key twice": line_of(b'{"a":1,"a":1}'),
    "too deep": line_of(b'{"a":' + b"[" * 40 + b"]" * 40 + b"}"),
    "too long": line_of(b'{"a":"%b"}' % (b"x" * 66_000)),
    "no UTF-8": line_of(b'{"a":"\xff"}'),
    "no salt": line_of(b'{"a":1}', ""),
    "no disclosure": b"{}",
}


@pytest.mark.parametrize(
    ("line", "length"),
    [*((line, len(line)) for line in MALFORMED.values()), (line_of(b'{"a":1}'), 1)],
    ids=[*MALFORMED, "longer than was signed"],
)
def test_a_malformed_disclosure_is_refused_though_its_digest_is_signed(line: bytes, length: int) -> None:
    book = LedgerBuilder()
    proposal = replace(book.proposal(), evidence=SaltedDigest(sha256(line).hexdigest(), length))
    command = book.application.admit(encode(book.batch(proposal)))
    with pytest.raises(CommandError):
        book.application.attach([command], [line])
    assert command.attachments == ()


@pytest.mark.parametrize(
    ("action", "evidence", "problem"),
    [
        ("quarantine", Inline(Raw(b'{"a":1}')), "salted digest"),
        ("governance", SaltedDigest("ab" * 32, 80), "stand in its proposal"),
        ("quarantine", SaltedDigest("ab" * 32, 2**20), "bytes with its evidence"),
    ],
)
def test_evidence_has_one_form(action: str, evidence: SaltedDigest | Inline, problem: str) -> None:
    book = LedgerBuilder()
    with pytest.raises(CommandError, match=problem):
        book.application.admit(encode(book.batch(replace(book.proposal(action), evidence=evidence))))


def test_an_export_discloses_only_what_was_signed() -> None:
    book = LedgerBuilder()
    book.decide()
    *lines, last = book.export()
    block = decode(last.strip(), ExportedBlock)
    assert block.disclosed() == {"prop-0001": {"seen": "it"}}
    for forged in (block.disclosures * 2, (replace(block.disclosures[0], evidence=Raw(b'{"seen":"no"}')),)):
        with pytest.raises(VerificationError, match="discloses evidence"):
            verify_export([*lines, encode(replace(block, disclosures=forged)) + b"\n"], book.genesis)
