"""An old SQLite is refused, and only proven damage costs a file or leads to the advice to remove it."""

from __future__ import annotations

import ast
import errno
import sqlite3
import struct
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.unit.node.tool_calls.test_verdict_log import write

import replication
from replication.admin.executor.journal import Journal
from replication.admin.intake.queue_file import QueueFile
from replication.admin.issuer.registry import create_registry, open_registry
from replication.cli.common.main import ExitCode
from replication.cli.local.doctor_enforcer import check_enforcer
from replication.enforcer.permits.store import STORE_FILE, CallStore
from replication.errors import ReplicationError, StorageError
from replication.node.errors import StoreError, VerdictLogDamagedError
from replication.node.storage.state_transfer import adopt_fetched, fetched_path
from replication.node.storage.store import Store
from replication.node.tool_calls.verdicts import verdict_log
from replication.node.tool_calls.verdicts.verdict_log import VerdictLog, damage_note

pytestmark = pytest.mark.usefixtures("fast_signatures")

KEEP = "Do not move or delete its data"


def sqlite_error(name: str) -> sqlite3.Error:
    error = sqlite3.OperationalError(name)
    error.sqlite_errorcode = getattr(sqlite3, f"SQLITE_{name}")
    return error


CODES = ("ERROR", "BUSY", "LOCKED", "FULL", "IOERR_READ", "CANTOPEN", "READONLY", "NOMEM", "CONSTRAINT", "TOOBIG")
SQLITE_ERRORS = [*map(sqlite_error, CODES), sqlite3.ProgrammingError("closed")]
BUGS = [TypeError("bug"), KeyError("bug"), IndexError("bug")]
UNCONFIRMED = [sqlite_error("CORRUPT"), sqlite_error("NOTADB")]


def failing(error: Exception) -> Callable[..., None]:
    def fail(*_arguments: object, **_options: object) -> None:
        raise error

    return fail


def use_registry(file: Path) -> None:
    with open_registry(file) as registry:
        registry.delete("name")


def use_journal(file: Path) -> None:
    with Journal(file):
        pass


USES = {
    "journal.db": use_journal,
    "queue.db": lambda file: QueueFile(file.parent).close(),
    "registry.db": use_registry,
    STORE_FILE: lambda file: CallStore(file).close(),
    "verdicts.db": lambda file: VerdictLog(file).close(),
}


def created(file: Path) -> Path:
    (create_registry if file.name == "registry.db" else USES[file.name])(file)
    return file


def add_newer_syntax(file: Path) -> None:
    with closing(sqlite3.connect(file)) as connection:
        connection.executescript(
            "CREATE TABLE later (a); PRAGMA writable_schema = ON;"
            "UPDATE sqlite_master SET sql = 'CREATE TABLE later (a) NEW KEY WORDS' WHERE name = 'later'"
        )


@pytest.mark.parametrize("command", ["up --detach --dir", "init --dir", "node run --node-dir", "doctor --dir"])
def test_old_sqlite_is_refused_before_any_file_is_touched(tmp_path: Path, command: str) -> None:
    program = (
        "import sqlite3, sys; sqlite3.sqlite_version, sqlite3.sqlite_version_info = '3.33.0', (3, 33, 0);"
        "from replication.cli.__main__ import run; sys.exit(run())"
    )
    arguments = [sys.executable, "-c", program, *command.split(), str(tmp_path / "cluster")]
    done = subprocess.run(arguments, capture_output=True, text=True, check=False)
    assert "uses SQLite 3.33.0, but Agent Consensus needs SQLite 3.34 or newer. Upgrade" in done.stderr
    assert (done.returncode, list(tmp_path.iterdir())) == (ExitCode.OPERATOR, [])


def test_every_module_that_opens_a_database_file_imports_the_version_check() -> None:
    for file in Path(replication.__file__).parent.rglob("*.py"):
        source = file.read_text(encoding="utf-8")
        if "sqlite3.connect(" in source.replace('sqlite3.connect(":memory:"', "") and file.name != "sqlite.py":
            imports = [node.module for node in ast.parse(source).body if isinstance(node, ast.ImportFrom)]
            assert "replication._util.sqlite" in imports, file


@pytest.mark.parametrize("name", USES)
def test_file_is_kept_unless_it_is_damaged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    file = created(tmp_path / name)
    connect = sqlite3.connect
    for error in SQLITE_ERRORS:

        def fail_once(*_arguments: object, error: Exception = error, **_options: object) -> None:
            monkeypatch.setattr(sqlite3, "connect", connect)
            raise error

        monkeypatch.setattr(sqlite3, "connect", fail_once)
        with pytest.raises(ReplicationError, match=rf"{KEEP}|do not move or delete it|in use by another"):
            USES[name](file)
        USES[name](file)
    add_newer_syntax(file)
    with pytest.raises(ReplicationError, match=f"syntax error. {KEEP}. If a newer release or SQLite"):
        USES[name](file)
    assert not damage_note(file).exists()
    file.unlink()  # A connection that failed can still have a lock on it.
    file.write_bytes(b"x" * 5000)
    file.chmod(0o600)
    with pytest.raises(ReplicationError, match=r"is damaged|is corrupt|Restore it"):
        USES[name](file)


@pytest.mark.parametrize(
    "error",
    [*SQLITE_ERRORS, *UNCONFIRMED, *BUGS, ValueError("bug"), struct.error("bug"), OSError(errno.EMFILE, "files")],
    ids=repr,
)
def test_intact_verdict_log_survives_any_error(tmp_path: Path, error: Exception) -> None:
    file = created(tmp_path / "verdicts.db")
    with pytest.raises(StorageError), verdict_log.guarded(file):
        raise error
    assert not damage_note(file).exists()


def test_verdict_log_with_a_newer_table_is_kept(tmp_path: Path) -> None:
    with closing(VerdictLog(file := tmp_path / "verdicts.db")) as log:
        write(log, 2)
    with closing(sqlite3.connect(file)) as connection:
        connection.execute("ALTER TABLE segments ADD COLUMN later")
    with pytest.raises(StorageError, match=KEEP):
        VerdictLog(file)
    assert not damage_note(file).exists()


def test_malformed_record_that_is_not_from_the_file_costs_no_verdict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(VerdictLog(file := tmp_path / "verdicts.db")) as log, monkeypatch.context() as patch:
        write(log, 2)
        patch.setattr(verdict_log, "details_of", failing(verdict_log.MalformedError("bug")))
        with pytest.raises(StorageError):
            log.flush()
    assert not damage_note(file).exists()


def test_bug_in_the_recovery_does_not_truncate_the_tail(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(VerdictLog(tmp_path / "running")) as log:
        write(log, 2)
        tail = (tmp_path / "running-tail").read_bytes()
    file = created(tmp_path / "verdicts.db")
    Path(f"{file}-tail").write_bytes(tail)
    monkeypatch.setattr(verdict_log, "time_of", failing(IndexError("bug")))
    with pytest.raises(StorageError):
        VerdictLog(file)
    assert Path(f"{file}-tail").read_bytes() == tail != b""


@pytest.mark.parametrize("change", ["'x' || records", "replace(records, char(9), ' ')", "CAST(x'ff' AS TEXT)"])
def test_verdict_log_with_a_damaged_record_is_replaced(tmp_path: Path, change: str) -> None:
    with closing(VerdictLog(file := tmp_path / "verdicts.db")) as log:
        write(log, 2)
    value = change if "TEXT" in change else f"CAST({change} AS BLOB)"
    with closing(sqlite3.connect(file)) as connection:
        connection.executescript(f"UPDATE verdicts SET records = {value}; DELETE FROM marks")
    with pytest.raises(VerdictLogDamagedError):
        VerdictLog(file)


@pytest.mark.parametrize("error", [*SQLITE_ERRORS, *UNCONFIRMED, *BUGS], ids=repr)
def test_intact_fetched_state_survives_any_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    genesis = LedgerBuilder().genesis
    Store.create(fetched := fetched_path(tmp_path / "ledger.db"), genesis)
    monkeypatch.setattr(Store, "_load_snapshot", failing(error))
    with pytest.raises(StoreError, match=KEEP):
        adopt_fetched(tmp_path / "ledger.db", genesis)
    assert fetched.exists()


def test_node_database_of_a_later_format_is_not_called_damaged(tmp_path: Path) -> None:
    genesis = LedgerBuilder().genesis
    Store.create(file := tmp_path / "ledger.db", genesis)
    with closing(sqlite3.connect(file)) as connection:
        connection.execute(f"PRAGMA application_id = {int.from_bytes(b'ACP5')}")
    with pytest.raises(StoreError, match="format of another release"):
        Store.open(file, genesis)


def test_doctor_advises_deleting_only_a_damaged_store_of_calls(tmp_path: Path) -> None:
    add_newer_syntax(file := created(tmp_path / STORE_FILE))
    [finding] = check_enforcer(tmp_path, (), 1)
    assert (KEEP in str(finding), "disk" in str(finding)) == (True, False)
    file.write_bytes(b"x" * 5000)
    [finding] = check_enforcer(tmp_path, (), 1)
    assert "so delete it" in str(finding)
