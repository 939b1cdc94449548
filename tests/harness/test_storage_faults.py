"""Tests of the helpers that corrupt files for storage faults."""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from acp_harness.faults.errors import InjectionError
from acp_harness.faults.kinds import storage_faults


@pytest.fixture
def rng() -> random.Random:
    return random.Random(1)


@pytest.fixture
def database(tmp_path: Path) -> Path:
    path = tmp_path / "ledger.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("CREATE TABLE blocks (height INTEGER PRIMARY KEY, block TEXT UNIQUE NOT NULL)")
        connection.executemany(
            "INSERT INTO blocks VALUES (?, ?)", [(number, f"block {number}") for number in range(50)]
        )
        connection.commit()
    return path


def blocks(database: Path) -> dict[int, str]:
    with closing(sqlite3.connect(database)) as connection:
        return dict(connection.execute("SELECT height, block FROM blocks"))


def test_flip_bits_changes_one_bit_in_nonzero_bytes_only(tmp_path: Path, rng: random.Random) -> None:
    path = tmp_path / "file"
    content = bytes(100) + b"content" + bytes(100)
    path.write_bytes(content)
    description = storage_faults.flip_bits(path, 3, rng)
    changed = [index for index, byte in enumerate(path.read_bytes()) if byte != content[index]]
    assert len(changed) == 3
    assert set(changed) <= set(range(100, 107))
    assert "3 bytes" in description
    assert all((path.read_bytes()[index] ^ content[index]).bit_count() == 1 for index in changed)


def test_flip_bits_with_excessive_count_changes_every_byte(tmp_path: Path, rng: random.Random) -> None:
    (tmp_path / "file").write_bytes(b"ab")
    assert "2 bytes" in storage_faults.flip_bits(tmp_path / "file", 1_000, rng)


@pytest.mark.parametrize(("fraction", "kept"), [(0.0, 0), (0.5, 50), (1.0, 99)])
def test_truncate_removes_at_least_one_byte(tmp_path: Path, fraction: float, kept: int) -> None:
    (tmp_path / "file").write_bytes(b"x" * 100)
    storage_faults.truncate(tmp_path / "file", fraction)
    assert (tmp_path / "file").stat().st_size == kept


def test_swap_blocks_swaps_two_rows_and_keeps_database_valid(database: Path, rng: random.Random) -> None:
    before = blocks(database)
    description = storage_faults.swap_blocks(database, rng)
    after = blocks(database)
    different = [key for key in before if before[key] != after[key]]
    assert len(different) == 2
    assert (after[different[0]], after[different[1]]) == (before[different[1]], before[different[0]])
    assert "swapped" in description
    with closing(sqlite3.connect(database)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchone() == ("ok",)


def test_swap_blocks_with_fewer_than_two_blocks_fails(tmp_path: Path, rng: random.Random) -> None:
    path = tmp_path / "empty.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE blocks (height INTEGER PRIMARY KEY)")
    with pytest.raises(InjectionError, match="fewer than two blocks"):
        storage_faults.swap_blocks(path, rng)


def test_restore_snapshot_restores_old_files_and_removes_new_files(tmp_path: Path) -> None:
    first = tmp_path / "first"
    second = tmp_path / "second"
    first.write_text("old")
    storage_faults.snapshot([first, second], tmp_path / "copy")
    first.write_text("new")
    second.write_text("made later")
    assert storage_faults.restore_snapshot(tmp_path / "copy", [first, second]) == "restored older first, second"
    assert first.read_text() == "old"
    assert not second.exists()
    with pytest.raises(InjectionError, match="have not changed since"):
        storage_faults.restore_snapshot(tmp_path / "copy", [first, second])


def test_remove_files_deletes_files_and_directories(tmp_path: Path) -> None:
    (tmp_path / "directory").mkdir()
    (tmp_path / "directory" / "inner").write_text("")
    (tmp_path / "file").write_text("")
    description = storage_faults.remove_files([tmp_path / "directory", tmp_path / "file", tmp_path / "nothing"])
    assert description == "removed directory, file"
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(InjectionError, match="none of the files"):
        storage_faults.remove_files([tmp_path / "nothing"])


def test_corrupting_missing_or_empty_file_fails(tmp_path: Path, rng: random.Random) -> None:
    with pytest.raises(InjectionError, match="missing or empty"):
        storage_faults.flip_bits(tmp_path / "nothing", 1, rng)
    (tmp_path / "empty").write_bytes(b"")
    with pytest.raises(InjectionError, match="missing or empty"):
        storage_faults.truncate(tmp_path / "empty", 0.5)


def test_checkpoint_wal_moves_log_into_database(database: Path) -> None:
    with closing(sqlite3.connect(database)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("INSERT INTO blocks VALUES (99, 'newest')")
        connection.commit()
        wal = database.with_name("ledger.db-wal")
        assert wal.stat().st_size > 0
        storage_faults.checkpoint_wal(database)
        assert wal.stat().st_size == 0
    assert blocks(database)[99] == "newest"
