"""What an executor remembers across crashes."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from replication.api.messages import ExecutionOutcome
from replication.errors import StorageError
from replication.executor.journal import ActionLog, ActionLogError, Attempt

ONE = "11" * 32
TWO = "22" * 32
DONE = ExecutionOutcome.SUCCEEDED
FAILED = ExecutionOutcome.FAILED


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "executor" / "actions.log"


def test_attempts_outlive_the_process(path: Path) -> None:
    with ActionLog(path) as log:
        log.begin(ONE)
        log.end(ONE, FAILED, "no", 5)
        log.delivered(ONE)
        log.begin(ONE)
        log.end(ONE, DONE, "yes", 7)
        attempt = log.attempts(ONE)[-1]
        assert attempt.is_undelivered
    with ActionLog(path) as log:
        assert log.attempts(ONE) == (Attempt(FAILED, "no", 5, is_delivered=True), attempt)
        assert log.attempts(TWO) == ()


def test_what_is_over_is_forgotten(path: Path) -> None:
    with ActionLog(path) as log:
        for digest in (ONE, TWO):
            log.begin(digest)
            log.end(digest, DONE, "x" * 1000, 5)
        log.delivered(ONE)
        assert log.attempts(ONE) == ()
    long = path.stat().st_size
    with ActionLog(path) as log:
        assert [len(log.attempts(digest)) for digest in (ONE, TWO)] == [0, 1]
    assert path.stat().st_size < long - 1000


def test_an_attempt_that_a_crash_ended_does_not_count(path: Path) -> None:
    with ActionLog(path) as log:
        log.begin(ONE)
        assert log.attempts(ONE) == ()
    with ActionLog(path) as log:
        assert log.attempts(ONE) == ()


def test_attempts_that_are_to_be_made_again_do_not_count(path: Path) -> None:
    with ActionLog(path) as log:
        for digest in (ONE, TWO):
            log.begin(digest)
            log.end(digest, FAILED, "no", 5)
            log.delivered(digest)
        log.again(ONE)
        assert log.attempts(ONE) == ()
    with ActionLog(path) as log:
        assert (log.attempts(ONE), len(log.attempts(TWO))) == ((), 1)
        log.begin(ONE)
        log.end(ONE, DONE, "yes", 7)
    with ActionLog(path) as log:
        assert [attempt.outcome for attempt in log.attempts(ONE)] == [DONE]


def test_receipts_that_have_yet_to_be_delivered(path: Path) -> None:
    with ActionLog(path) as log:
        for digest in (ONE, TWO):
            log.begin(digest)
            log.end(digest, DONE, "yes", 7)
        attempt = log.attempts(ONE)[-1]
        log.delivered(TWO)
        assert log.undelivered() == [(ONE, attempt)]
    with ActionLog(path) as log:
        assert log.undelivered() == [(ONE, attempt)]
        log.begin(ONE)
        assert log.undelivered() == [], "the last attempt is what counts"


def test_every_cut_of_the_file_is_a_moment_before(path: Path) -> None:
    """A crash cuts the file anywhere. What is read then is what was written up to some line."""
    moments = []
    with ActionLog(path) as log:
        steps: tuple[Callable[[], None], ...] = (
            lambda: log.begin(ONE),
            lambda: log.end(ONE, FAILED, "né", 5),
            lambda: log.delivered(ONE),
        )
        for step in steps:
            moments.append((log.attempts(ONE), log.undelivered()))
            step()
        moments.append((log.attempts(ONE), log.undelivered()))
    whole = path.read_bytes()
    for size in range(len(whole) + 1):
        path.write_bytes(whole[:size])
        with ActionLog(path) as log:
            assert (log.attempts(ONE), log.undelivered()) in moments, size


def test_damage_in_the_middle_is_said(path: Path) -> None:
    with ActionLog(path) as log:
        log.begin(ONE)
        log.end(ONE, DONE, "", 5)
    path.write_bytes(path.read_bytes().replace(b"begun", b"b\xffgun"))
    with pytest.raises(ActionLogError, match="line 1, is damaged"):
        ActionLog(path)


def test_a_state_that_it_does_not_know_is_damage(path: Path) -> None:
    path.parent.mkdir()
    path.write_text(f'{{"digest": "{ONE}", "state": "paused"}}\n')
    with pytest.raises(ActionLogError, match="line 1, is damaged"):
        ActionLog(path)


@pytest.mark.parametrize("written", [0, 5, OSError(28, "No space left on device")])
def test_what_is_not_written_down_is_not_begun(
    path: Path, written: int | OSError, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(descriptor: int, data: bytes) -> int:
        if isinstance(written, OSError):
            raise written
        return real(descriptor, data[:written])

    with ActionLog(path) as log:
        real = os.write
        monkeypatch.setattr(os, "write", write)
        with pytest.raises(StorageError, match="cannot be written"):
            log.begin(ONE)
        monkeypatch.undo()
        assert log._attempts == {}


def test_one_executor_a_file(path: Path) -> None:
    with ActionLog(path), pytest.raises(ActionLogError, match="in use by another executor"):
        ActionLog(path)
    with ActionLog(path):
        pass


def test_a_disk_that_refuses(path: Path) -> None:
    path.parent.mkdir()
    path.mkdir()
    with pytest.raises(StorageError, match="cannot be opened"):
        ActionLog(path)
