"""The file of a node: what a start finds, what it refuses, and what the lists say."""

from __future__ import annotations

import sqlite3
import stat
from collections.abc import Iterator
from itertools import islice, product, takewhile
from pathlib import Path
from typing import Any

import pytest
from tests.support.ledger_builder import LedgerBuilder, rich_book

from replication._util.codec import decode, encode
from replication.errors import InvariantError, StorageError
from replication.ordering.safety_rules import SafetyState
from replication.schema.epochs import Remove
from replication.schema.genesis import Genesis
from replication.schema.records import InclusionProof, Proposal
from replication.storage.database import (
    CHECKPOINT_BLOCKS,
    Checkpoint,
    Store,
    StoreDamagedError,
    StoreError,
    StoreMissingError,
    Write,
)
from replication.storage.proofs import decision_certificate
from replication.storage.scrubber import audit
from replication.verify import verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "ledger.db"


def filed(path: Path, **more: object) -> LedgerBuilder:
    """A book that is kept in a file."""
    blank = LedgerBuilder(**more)  # type: ignore[arg-type]
    Store.create(path, blank.genesis)
    return LedgerBuilder(store=Store.open(path, blank.genesis), **more)  # type: ignore[arg-type]


def reopened(book: LedgerBuilder) -> Store:
    book.store.close()
    return Store.open(book.store.path, book.genesis)


def damage(path: Path, statement: str) -> None:
    with sqlite3.connect(path) as connection:
        connection.execute(statement)
    connection.close()


# ------------------------------------------------------------------------------------------------------------- the file


def test_a_new_file_is_private_and_knows_the_founding(path: Path) -> None:
    book = filed(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert (book.store.state.height, book.store.state.size) == (0, 1)
    assert verify_export(book.export(), book.genesis).height == 0


def test_a_file_is_never_replaced(path: Path) -> None:
    book = filed(path)
    with pytest.raises(StoreError, match="exists"):
        Store.create(path, book.genesis)


def test_a_missing_file_is_a_lost_disk(path: Path) -> None:
    with pytest.raises(StoreMissingError, match="must not sign"):
        Store.open(path, LedgerBuilder().genesis)
    assert not path.exists(), "an empty one in its place would have promised nothing"


def test_one_process_a_file(path: Path) -> None:
    book = filed(path)
    with pytest.raises(StorageError):
        Store.open(path, book.genesis)


@pytest.mark.parametrize("content", [b"", b"no database " * 100, bytes(8192)])
def test_something_else_in_its_place(path: Path, content: bytes) -> None:
    path.write_bytes(content)
    with pytest.raises(StorageError):
        Store.open(path, LedgerBuilder().genesis)


def test_the_record_of_another_cluster(path: Path) -> None:
    filed(path).store.close()
    with pytest.raises(StoreDamagedError):
        Store.open(path, LedgerBuilder(5).genesis)


def test_a_start_knows_everything_again(path: Path) -> None:
    book = filed(path)
    for number in range(CHECKPOINT_BLOCKS + 20):
        book.block(book.batch(book.proposal(target=f"agent-{number % 5}"))) if number % 9 == 0 else book.decide()
    book.change(Remove("m4"))
    before = book.store.state
    after = reopened(book).state
    names = (
        "height",
        "time_ms",
        "size",
        "head",
        "proposals",
        "epoch",
        "base_height",
        "faulty",
        "incarnations",
        "due",
        "shares",
        "requests",
    )
    assert [getattr(after, name) for name in names] == [getattr(before, name) for name in names]
    assert [(item.id, item.votes) for item in after.open.values()] == [
        (item.id, item.votes) for item in before.open.values()
    ]


def test_promises_are_kept_with_the_blocks_or_not_at_all(path: Path) -> None:
    book = filed(path)
    book.store.write(
        Write(promises={"signed": encode(SafetyState(incarnation="ab" * 32)), "vote 1": b"said", "vote 2": b"too"})
    )
    book.store.write(Write(promises={"vote 2": None}))
    store = reopened(book)
    assert store.promises("vote ") == {"vote 1": b"said"}
    assert store.promise("signed") == encode(SafetyState(incarnation="ab" * 32))


def test_a_block_that_does_not_follow_stops_the_store(path: Path) -> None:
    book = filed(path)
    other = LedgerBuilder()
    other.decide()
    execution = other.block()
    from replication.ordering.replica import Committed

    block, certificate = other.store.block(2)
    assert certificate is not None
    with pytest.raises(InvariantError, match="does not follow"):
        book.store.write(Write([Committed(block, certificate, execution)], {"vote 1": b"lost"}))
    with pytest.raises(StoreError, match="not usable"):
        book.store.write(Write())
    assert reopened(book).promises("vote ") == {}


def _fill(book: LedgerBuilder) -> None:
    for _ in range(200):
        book.decide(evidence={"text": "x" * 3000})


def test_a_disk_that_refuses_stops_the_store(path: Path) -> None:
    book = filed(path)
    book.decide()
    book.store.ask("PRAGMA max_page_count = 1")
    with pytest.raises(StoreError, match="could not be written"):
        _fill(book)
    with pytest.raises(StoreError, match="not usable"):
        book.store.ask("SELECT 1")
    assert reopened(book).state.height >= 1


# --------------------------------------------------------------------------------------------------------------- damage

PLACES = {
    "blocks": ("first", "block", "certificate"),
    "proposals": (
        "digest",
        "request_id",
        "action",
        "target",
        "entry",
        "tally",
        "status",
        "decision",
        "reports",
    ),
    "listed": ("name", "type", "proposal", "item"),
    "epochs": ("epoch", "link"),
    "ballots": ("voter", "entry"),
    "entries": ("sequence", "event_type", "line"),
    "promises": ("name", "value", "hash"),
}


def _edits(path: Path) -> Iterator[tuple[str, str, str, int]]:
    connection = sqlite3.connect(path)
    for table, columns in PLACES.items():
        key = connection.execute(f"PRAGMA table_info({table})").fetchone()[1]
        rows = connection.execute(f"SELECT {key} FROM {table} ORDER BY {key}").fetchall()
        for column in columns:
            for at in {0, 1, len(rows) // 2, len(rows) - 1} - ({0} if table == "blocks" else set()):
                yield table, column, key, at
    connection.close()


def test_every_value_in_the_file_is_checked(path: Path) -> None:
    """By the start, or by the audit that follows: for each column of each table, in some rows."""
    rich = rich_book()
    copy_of(rich, path)
    whole = path.read_bytes()
    found = 0
    missed = []
    for table, column, key, at in list(_edits(path)):
        path.write_bytes(whole)
        with sqlite3.connect(path) as connection:
            value = connection.execute(
                f"SELECT {column} FROM {table} ORDER BY {key} LIMIT 1 OFFSET ?", (at,)
            ).fetchone()[0]
            new = _other(value)
            rowid = connection.execute(f"SELECT {key} FROM {table} ORDER BY {key} LIMIT 1 OFFSET ?", (at,)).fetchone()[
                0
            ]
            try:
                connection.execute(f"UPDATE {table} SET {column} = ? WHERE {key} = ?", (new, rowid))
            except sqlite3.IntegrityError:
                continue
        connection.close()
        found += 1
        if not finds_damage(path, rich.genesis):
            missed.append((table, column, at, value, new))
    print(f"edited values: {found}")
    assert not missed, "\n".join(map(str, missed))
    assert found > 60


def finds_damage(path: Path, genesis: Genesis) -> bool:
    """Whether a start finds it, or the audit after it."""
    try:
        store = Store.open(path, genesis)
    except StoreDamagedError:
        return True
    try:
        list(audit(store))
    except StoreDamagedError:
        return True
    finally:
        store.close()
    return False


def copy_of(book: LedgerBuilder, path: Path) -> None:
    """The record of a book in memory, as a file."""
    with sqlite3.connect(path) as target:
        book.store._connection.backup(target)
    target.close()


def _other(value: object) -> object:
    if isinstance(value, int):
        return value + 1
    if value is None:
        return 1
    if isinstance(value, bytes):
        return value[:-2] + b"00" if value else b"0"
    return f"{value}x" if value else "1"


# ---------------------------------------------------------------------------------------------------------------- lists

STORIES = {
    "the list carries these out": (["release a", "quarantine a", "restrict b"], ""),
    "a release voids a terminate": (["terminate a", "release a"], ""),
    "but not that of another name": (["terminate a/b", "release a", "release *"], "1"),
    "a rejected one voids nothing": (["terminate a", "release a rejected"], "1"),
    "what was carried out is not due": (["terminate a", "done 1"], ""),
    "an earlier one that was carried out ends nothing": (["terminate a", "terminate a", "done 1"], "2"),
    "a failure ends nothing": (["terminate a", "failed 1"], "1"),
    "other actions": (["quarantine a", "escalate a", "release a", "escalate a"], "2 4"),
}


@pytest.mark.parametrize(("lines", "due"), STORIES.values(), ids=STORIES)
def test_what_is_due(lines: list[str], due: str) -> None:
    book = LedgerBuilder()
    made: list[Proposal] = []
    for line in lines:
        verb, subject, *rest = line.split(" ")
        if verb in ("done", "failed"):
            book.block(book.receipt("m2", made[int(subject) - 1], "succeeded" if verb == "done" else "failed"))
        else:
            made.append(book.decide(verb, subject, reject=bool(rest)))
    page = book.store.rows(0, 99, due=True)
    assert " ".join(str(row.number) for row in page) == due
    assert book.store.unconfirmed == len(page)
    assert list(audit(book.store))[-1] == book.height


def test_store_after_any_three_decisions_lists_the_holds_since_the_last_release() -> None:
    """A terminate awaits an executor only while it is in force."""
    book = LedgerBuilder()
    for story in product(("quarantine", "terminate", "restrict", "release"), repeat=3):
        before = book.store.state.proposals
        target = "-".join(story)
        for action in story:
            book.decide(action, target)
        in_force = set(takewhile(lambda action: action != "release", reversed(story)))
        assert {hold.action for hold in book.store.state.listing.holds(target)} == in_force, story
        due = [story[row.number - before - 1] for row in book.store.rows(before, 9, due=True)]
        assert due == ["terminate"] * ("terminate" in in_force), story


def test_entries_are_found_by_type_and_place() -> None:
    book = rich_book()
    every = book.entries()
    for event_type in {"", *(entry.event_type for entry in every)}:
        for start in (0, 7, 40, len(every)):
            expected = [entry for entry in every[start:] if event_type in ("", entry.event_type)][:5]
            found = book.store.entries(start, 5, event_type)
            assert [entry for _, entry in found] == expected
            assert [book.store.locate(entry.sequence)[0] for entry in expected] == [height for height, _ in found]


def test_reading_costs_what_is_read() -> None:
    """No list looks at rows that it does not show: each has an index of its own."""
    book = LedgerBuilder()
    plans: list[str] = []
    book.store._connection.set_trace_callback(plans.append)
    book.store.rows(0, 9, due=True)
    book.store.restriction("0" * 64)
    book.store.rows(0, 9, status="open")
    book.store._connection.set_trace_callback(None)
    for query in plans:
        steps = " ".join(row[3] for row in book.store.ask(f"EXPLAIN QUERY PLAN {query}"))
        assert "USING INDEX" in steps or "USING COVERING INDEX" in steps, (query, steps)


def test_no_look_up_for_one_block_or_item_scans_a_table() -> None:
    """A voter can make the tables long, and the audit runs where the node orders."""
    book = rich_book()
    queries = set[str]()
    store = Store.attach(book.store._connection, book.genesis)
    store._connection.set_trace_callback(queries.add)
    list(islice(audit(store), book.height - 1))  # its last step counts the rows of all tables, once
    for entry in book.entries():
        store.entries(entry.sequence, 3, entry.event_type)
        if isinstance(entry.data, InclusionProof):
            store.state.requested(entry.data.item.request_id)
            decision_certificate(store, int(entry.proposal_id.removeprefix("prop-")))
    store._connection.set_trace_callback(None)
    steps = ((query, row[3]) for query in queries for row in store.ask(f"EXPLAIN QUERY PLAN {query}"))
    assert len(queries) > 100
    for query, step in steps:
        assert not step.startswith("SCAN"), query
        assert "TEMP B-TREE" not in step or "LIMIT" not in query, query  # it would sort all, to show a few


def test_a_finished_proposal_costs_the_same_in_a_full_block(monkeypatch: pytest.MonkeyPatch) -> None:
    """A ballot can name 256 of them, for nothing."""

    def bytes_read(neighbors: int) -> int:
        book = LedgerBuilder()
        read = list[tuple[Any, ...]]()
        proposals = [book.proposal() for _ in range(1 + neighbors)]
        book.block(book.batch(*proposals), *map(book.close, proposals))
        store = Store.attach(book.store._connection, book.genesis)
        monkeypatch.setattr(store, "ask", lambda *ask: read.extend(rows := Store.ask(store, *ask)) or rows)  # type: ignore[func-returns-value]
        assert store.finished(proposals[0].digest) is not None
        return len(repr(read))

    assert bytes_read(24) < 1.5 * bytes_read(0)


def test_a_certificate_reads_no_block_but_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    book = LedgerBuilder(5)
    read = list[int]()
    book.change(Remove("m5"))
    book.decide()
    monkeypatch.setattr(Store, "entries_of", lambda *it, real=Store.entries_of: (read.append(it[1]), real(*it))[1])  # type: ignore[func-returns-value]
    assert b'"type":"link"' in book.certificate(2)
    assert read == [book.height]


def test_made_up_digests_displace_no_finished_proposal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.storage.database._RECENT", 4)
    book = LedgerBuilder()
    known = book.store.finished(digest := book.decide().digest)
    assert not any(book.store.finished(f"{number:064x}") for number in range(9))
    assert book.store.finished(digest) is known


def test_full_blocks_bring_the_checkpoint_forward(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.storage.database.CHECKPOINT_ENTRIES", 20)
    book = LedgerBuilder()
    book.block(book.batch(*(book.proposal() for _ in range(20))))
    assert decode(book.store.promise("checkpoint"), Checkpoint).height == 1


def test_a_restart_charges_nobody_again_for_what_is_open(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise this node would refuse a proposal that the others take, and stop at their block."""
    monkeypatch.setattr("replication.storage.database.CHECKPOINT_BLOCKS", 1)
    book = LedgerBuilder()
    book.block(book.batch(book.proposal()))
    assert (
        Store.attach(book.store._connection, book.genesis).state.quota_used_until_ms
        == book.store.state.quota_used_until_ms
    )
