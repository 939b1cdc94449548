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
from tests.support.node.powercut import Platter, Recorder, library, recording

from replication.admin.errors import JournalError
from replication.admin.executor.journal import Attempt, Journal
from replication.api.messages.voting import ExecutionOutcome
from replication.errors import StorageError

FIRST = "11" * 32
SECOND = "22" * 32
SUCCEEDED = ExecutionOutcome.SUCCEEDED
FAILED = ExecutionOutcome.FAILED


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "executor" / "journal.db"


def add_attempt(journal: Journal, digest: str, outcome: ExecutionOutcome, detail: str, ended_ms: int) -> None:
    """Record one complete attempt."""
    journal.start_attempt(digest)
    journal.finish_attempt(digest, outcome, detail, ended_ms)


def test_journal_after_reopening_returns_earlier_attempts(path: Path) -> None:
    with Journal(path) as journal:
        add_attempt(journal, FIRST, FAILED, "no", 5)
        journal.mark_delivered(FIRST)
        add_attempt(journal, FIRST, SUCCEEDED, "yes", 7)
        attempt = journal.attempts(FIRST)[-1]
        assert attempt.is_undelivered
    with Journal(path) as journal:
        assert journal.attempts(FIRST) == (Attempt(FAILED, "no", 5, is_delivered=True), attempt)
        assert journal.attempts(SECOND) == ()


def test_journal_prunes_attempts_after_success_receipt_is_delivered(path: Path) -> None:
    with Journal(path) as journal:
        add_attempt(journal, FIRST, FAILED, "no", 4)
        for digest in (FIRST, SECOND):
            add_attempt(journal, digest, SUCCEEDED, "x" * 20_000, 5)
        size = path.stat().st_size
        journal.mark_delivered(FIRST)
        assert journal.attempts(FIRST) == ()
    with Journal(path) as journal:
        assert [len(journal.attempts(digest)) for digest in (FIRST, SECOND)] == [0, 1]
    assert path.stat().st_size < size - 10_000


def test_journal_does_not_count_unfinished_attempt(path: Path) -> None:
    with Journal(path) as journal:
        journal.start_attempt(FIRST)
        assert journal.attempts(FIRST) == ()
    with Journal(path) as journal:
        assert journal.attempts(FIRST) == ()


def test_journal_reset_deletes_attempts_of_only_that_decision(path: Path) -> None:
    with Journal(path) as journal:
        for digest in (FIRST, SECOND):
            add_attempt(journal, digest, FAILED, "no", 5)
            journal.mark_delivered(digest)
        journal.reset(FIRST)
        assert journal.attempts(FIRST) == ()
    with Journal(path) as journal:
        assert (journal.attempts(FIRST), len(journal.attempts(SECOND))) == ((), 1)
        add_attempt(journal, FIRST, SUCCEEDED, "yes", 7)
    with Journal(path) as journal:
        assert [attempt.outcome for attempt in journal.attempts(FIRST)] == [SUCCEEDED]


def test_journal_lists_undelivered_receipts_of_latest_attempts_only(path: Path) -> None:
    with Journal(path) as journal:
        for digest in (FIRST, SECOND):
            add_attempt(journal, digest, SUCCEEDED, "yes", 7)
        attempt = journal.attempts(FIRST)[-1]
        journal.mark_delivered(SECOND)
        assert journal.undelivered() == [(FIRST, attempt)]
    with Journal(path) as journal:
        assert journal.undelivered() == [(FIRST, attempt)]
        journal.start_attempt(FIRST)
        assert journal.undelivered() == []


@pytest.mark.external
def test_journal_after_power_cut_keeps_every_completed_change(tmp_path: Path, not_run: Any) -> None:
    """Cut the power after each file operation. Only the change in progress may be lost."""
    sqlite = library() or not_run("SQLite is linked statically into this Python, so its I/O cannot be recorded")
    recorder = Recorder(tmp_path)
    empty: object = ((), [])
    history = [(0, empty)]
    with recording(recorder, sqlite), Journal(tmp_path / "journal.db") as journal:
        steps: tuple[Callable[[], None], ...] = (
            lambda: journal.start_attempt(FIRST),
            lambda: journal.finish_attempt(FIRST, FAILED, "né" * 3000, 5),
            lambda: journal.mark_delivered(FIRST),
            lambda: journal.start_attempt(FIRST),
            lambda: journal.finish_attempt(FIRST, SUCCEEDED, "yes", 7),
            lambda: journal.mark_delivered(FIRST),
        )
        for step in steps:
            step()
            history.append((len(recorder.changes), (journal.attempts(FIRST), journal.undelivered())))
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
                assert (journal.attempts(FIRST), journal.undelivered()) in completed + in_progress, position


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda data: data.replace(b"succeeded", b"s\xffcceeded"), id="invalid-text"),
        pytest.param(lambda data: data.replace(FIRST.encode(), SECOND.encode(), 1), id="index-mismatch"),
        pytest.param(lambda data: data.replace(b"ended_ms", b"endez_ms"), id="schema"),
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
        assert journal._select("TRUE") == []


def test_journal_on_full_disk_fails_without_losing_state(path: Path) -> None:
    with Journal(path) as journal:
        journal.start_attempt(FIRST)
        journal._connection.execute("PRAGMA max_page_count = 1")
        with pytest.raises(StorageError, match="cannot be written"):
            journal.finish_attempt(FIRST, SUCCEEDED, "x" * 20_000, 5)
        assert journal._select("TRUE") == [(FIRST, Attempt())]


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
