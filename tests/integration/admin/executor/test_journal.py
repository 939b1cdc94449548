"""Tests that the executor's journal survives crashes, detects damage and excludes other executors."""

from __future__ import annotations

import shutil
import sqlite3
import stat
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest
from tests.support.admin.turns import turn_on
from tests.support.node.powercut import Platter, Recorder, library, recording

from replication.admin.errors import JournalError
from replication.admin.executor.journal import Attempt, Journal
from replication.api.messages.voting import ExecutionOutcome
from replication.errors import StorageError
from replication.protocol.schema.status_list import ActionTurn

FIRST = turn_on("11" * 32)
SECOND = turn_on("22" * 32)
SUCCEEDED = ExecutionOutcome.SUCCEEDED
FAILED = ExecutionOutcome.FAILED


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "executor" / "journal.db"


def add_attempt(journal: Journal, turn: ActionTurn, outcome: ExecutionOutcome, detail: str, ended_ms: int) -> Attempt:
    """Record one complete attempt."""
    journal.start_attempt(turn)
    journal.finish_attempt(turn, outcome, detail, ended_ms)
    journal.sync()
    return journal.attempts()[-1]


def test_journal_after_reopening_returns_earlier_attempts(path: Path) -> None:
    with Journal(path) as journal:
        journal.mark_delivered(add_attempt(journal, FIRST, FAILED, "no", 5))
        journal.start_attempt(SECOND)
    with Journal(path) as journal:
        assert journal.attempts() == [
            Attempt(1, FIRST.proposal, FAILED, "no", 5, is_delivered=True, turn=FIRST),
            Attempt(2, SECOND.proposal, FAILED, "", 0, is_delivered=False, turn=SECOND),
        ]


def test_journal_forgets_only_ended_decisions_whose_receipts_are_delivered(path: Path) -> None:
    with Journal(path) as journal:
        first, second = (add_attempt(journal, turn, SUCCEEDED, "x" * 20_000, 5) for turn in (FIRST, SECOND))
        size = path.stat().st_size
        journal.mark_delivered(first)
        journal.keep_only([FIRST.proposal])
        assert len(journal.attempts()) == 2
        journal.keep_only([])
        assert journal.attempts() == [second]
    assert path.stat().st_size < size - 10_000


def test_journal_offers_each_decisions_receipts_in_order_and_repeats_the_final_one(path: Path) -> None:
    with Journal(path) as journal:
        journal.start_attempt(FIRST)
        failure, success = (add_attempt(journal, FIRST, outcome, "", 5) for outcome in (FAILED, SUCCEEDED))
        assert journal.unreported() == [failure]
        journal.mark_delivered(failure)
        assert journal.unreported() == [success]
        journal.mark_delivered(success)
        assert [attempt.id for attempt in journal.unreported()] == [success.id]


@pytest.mark.external
def test_journal_after_power_cut_keeps_every_completed_change(tmp_path: Path, not_run: Any) -> None:
    """Cut the power after each file operation. Only the change in progress may be lost."""
    sqlite = library() or not_run("SQLite is linked statically into this Python, so its I/O cannot be recorded")
    recorder = Recorder(tmp_path)
    empty: object = []
    history = [(0, empty)]
    with recording(recorder, sqlite), Journal(tmp_path / "journal.db") as journal:
        steps: tuple[Callable[[], None], ...] = (
            lambda: journal.start_attempt(FIRST),
            lambda: journal.finish_attempt(FIRST, FAILED, "né" * 3000, 5),
            lambda: journal.mark_delivered(journal.attempts()[-1]),
            lambda: journal.start_attempt(FIRST),
            lambda: journal.finish_attempt(FIRST, SUCCEEDED, "yes", 7),
            lambda: journal.mark_delivered(journal.attempts()[-1]),
            lambda: journal.keep_only(()),
        )
        for step in steps:
            step()
            journal.sync()
            history.append((len(recorder.changes), journal.attempts()))
    assert len(recorder.changes) > 3 * len(steps)

    platter = Platter()
    random = Random(7)
    restored = tmp_path / "restored"
    for position, change in enumerate(recorder.changes, 1):
        platter.play(change)
        completed = [contents for end, contents in history if end <= position][-1:]
        in_progress = [contents for end, contents in history if end > position][:1]
        for disk in platter.cuts(random, 1):
            shutil.rmtree(restored, ignore_errors=True)
            restored.mkdir()
            for name, content in disk.items():
                (restored / name).write_bytes(content)
            with Journal(restored / "journal.db") as journal:
                assert journal.attempts() in completed + in_progress, position


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda data: data.replace(b"succeeded", b"s\xffcceeded"), id="invalid-text"),
        pytest.param(
            lambda data: data.replace(FIRST.proposal.encode(), SECOND.proposal.encode(), 1), id="index-mismatch"
        ),
        pytest.param(lambda data: data.replace(b'"started"', b'"startez"'), id="turn"),
        pytest.param(lambda data: data[: len(data) // 2], id="truncated"),
        pytest.param(lambda data: b"x" * len(data), id="not-a-database"),
    ],
)
def test_journal_with_damaged_file_raises_journal_error(path: Path, damage: Callable[[bytes], bytes]) -> None:
    with Journal(path) as journal:
        add_attempt(journal, FIRST, SUCCEEDED, "", 5)
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(JournalError, match="is damaged") as caught:
        Journal(path)
    assert caught.value.reason == "JOURNAL_UNUSABLE"


def test_journal_with_unknown_schema_is_refused_but_not_called_damaged(path: Path) -> None:
    with Journal(path) as journal:
        add_attempt(journal, FIRST, SUCCEEDED, "", 5)
    path.write_bytes(path.read_bytes().replace(b"ended_ms", b"endez_ms"))
    with pytest.raises(StorageError, match=r"no such column: ended_ms\. Do not move or delete"):
        Journal(path)


def test_journal_with_unknown_outcome_raises_journal_error(path: Path) -> None:
    with Journal(path) as journal:
        journal.start_attempt(FIRST)
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("UPDATE attempts SET outcome = 'paused'")
    with pytest.raises(JournalError, match="is damaged"):
        Journal(path)


def test_journal_on_read_only_disk_does_not_start_attempt(path: Path) -> None:
    with Journal(path) as journal:
        journal._connection.execute("PRAGMA query_only = ON")
        with pytest.raises(StorageError, match="cannot be written"):
            journal.start_attempt(FIRST)
        assert journal.attempts() == []


def test_journal_on_full_disk_fails_without_losing_state(path: Path) -> None:
    with Journal(path) as journal:
        journal.start_attempt(FIRST)
        journal.sync()
        journal._connection.execute("PRAGMA max_page_count = 1")
        with pytest.raises(StorageError, match="cannot be written"):
            journal.finish_attempt(FIRST, SUCCEEDED, "x" * 20_000, 5)
        assert [attempt.ended_ms for attempt in journal.attempts()] == [0]


@pytest.mark.parametrize("is_new", [True, False])
def test_journal_cannot_be_opened_by_two_executors_at_once(path: Path, is_new: bool) -> None:
    if not is_new:
        with Journal(path):
            pass
    program = "import pathlib, sys; from replication.admin.executor.journal import Journal; "
    program += "Journal(pathlib.Path(sys.argv[1]))"
    with Journal(path):
        with pytest.raises(JournalError, match="in use by another executor"):
            Journal(path)
        # The failed attempt in this process must not have released the lock.
        other = subprocess.run([sys.executable, "-c", program, path], capture_output=True, text=True, check=False)
        assert "in use by another executor" in other.stderr
    with Journal(path):
        pass


def test_journal_files_are_readable_only_by_owner(path: Path) -> None:
    for _ in range(2):
        with Journal(path) as journal:
            journal.start_attempt(FIRST)
            assert {stat.S_IMODE(file.stat().st_mode) for file in path.parent.iterdir()} == {0o600}
        path.chmod(0o644)


def test_journal_at_directory_path_raises_storage_error(path: Path) -> None:
    path.mkdir(parents=True)
    with pytest.raises(StorageError, match="cannot be opened"):
        Journal(path)
