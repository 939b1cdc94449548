"""The verdict log, its roots in the audit log, permit audits, and the quotas of tool calls awaiting approval."""

from __future__ import annotations

import secrets
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.enforcer.permits import permit_for, request_for, signed
from tests.support.protocol.ledger_builder import LedgerBuilder

from replication._util.codec import encode
from replication._util.limits import DAY_MS
from replication.errors import StorageError, VerificationError
from replication.node.errors import VerdictLogDamagedError
from replication.node.storage.volume import MIN_VERDICT_LOG_BYTES
from replication.node.tool_calls.root_proofs import root_proof
from replication.node.tool_calls.verdicts import verdict_log
from replication.node.tool_calls.verdicts.verdict_index import details_of
from replication.node.tool_calls.verdicts.verdict_log import VerdictLog
from replication.node.tool_calls.verdicts.verdict_search import VerdictQuery, prove, search
from replication.protocol.crypto.merkle import Tree, leaf_hash, merkle_root
from replication.protocol.ledger import results, validate
from replication.protocol.schema.tool_calls.commands import VerdictRoot
from replication.protocol.schema.tool_calls.permits import MerkleStep, PermitVerdict, VerdictValue, keep_arguments
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.tool_calls.permits import LogExcerpt, PermitAudit, verify_audit
from replication.verify import verify_export

NOW = 10**12

pytestmark = pytest.mark.usefixtures("fast_signatures")


def write(
    log: VerdictLog, count: int, now_ms: int = NOW, enforcer: str = "enforcer", **other: Any
) -> list[PermitVerdict]:
    first = log.next_number(now_ms, 0)
    request = request_for("ab" * 32, now_ms, **other)
    verdicts = [PermitVerdict.to(request, first + step, VerdictValue.ALLOW, "a\nb") for step in range(count)]
    keep_arguments(request)
    log.append(enforcer, [request.account] * count, verdicts, now_ms, (), [request.details] * count)
    return verdicts


def reason(builder: LedgerBuilder, command: Any) -> str:
    [[outcome]] = builder.block(command).outcomes.values()
    return outcome.reason


@pytest.mark.parametrize("size", [1, 2, 5, 6, 30])
def test_verdict_log_keeps_verdicts_after_crash(tmp_path: Path, size: int) -> None:
    log = VerdictLog(tmp_path / "log")
    verdicts = write(log, size) + write(log, 1)
    [segment] = VerdictLog(tmp_path / "log").unrecorded
    assert (segment.root, segment.interrupted) == (
        merkle_root([merkle_root(verdict.line for verdict in verdicts)]).hex(),
        True,
    )


def test_verdict_log_after_power_failure_reuses_no_verdict_number(tmp_path: Path) -> None:
    log = VerdictLog(tmp_path / "log")
    _ = write(log, 3)
    lost = write(log, 3)
    tail = tmp_path / "log-tail"
    tail.write_bytes(tail.read_bytes()[:1000] + bytes(100))
    assert VerdictLog(tmp_path / "log").next_number(NOW + 1000, 0) > lost[-1].number


def test_segment_is_due_when_it_is_old_or_large(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verdict_log, "MAX_SEGMENT_SIZE", 10)
    with closing(VerdictLog(tmp_path / "log")) as log:
        assert not log.is_due(NOW, 0)
        write(log, 9)
        assert [log.is_due(NOW + age_ms, 1000) for age_ms in (-1000, 0, 999, 1000)] == [True, False, False, True]
        write(log, 1)
        assert log.is_due(NOW, 1000)


def test_verdict_log_after_clock_step_and_power_failure_reuses_no_verdict_number(tmp_path: Path) -> None:
    log = VerdictLog(tmp_path / "log")
    write(log, 1, NOW + 3_600_000)
    log.seal()
    for _ in range(2):
        lost = write(log, 3)
        (tmp_path / "log-tail").write_bytes(b"")
        log = VerdictLog(tmp_path / "log")
        assert log.next_number(NOW + 1000, 0) > lost[-1].number


def test_verdict_log_after_clock_step_and_disk_loss_reuses_no_verdict_number(tmp_path: Path) -> None:
    with closing(VerdictLog(tmp_path / "lost")) as log:
        [committed] = write(log, 1, NOW + 86_400_000)
        log.seal()
        lost = write(log, 3)
    with closing(VerdictLog(tmp_path / "new")) as log:
        assert log.next_number(NOW + 1000, committed.number + 1) > lost[-1].number


def test_verdict_log_after_crash_between_flush_and_truncation_has_each_verdict_once(tmp_path: Path) -> None:
    log = VerdictLog(tmp_path / "log")
    verdicts = write(log, 2, agent="a") + write(log, 2, agent="b") + write(log, 1, agent="a")
    stale_tail = (tmp_path / "log-tail").read_bytes()
    log.flush()
    verdicts += write(log, 2, agent="b")
    (tmp_path / "log-tail").write_bytes(stale_tail + (tmp_path / "log-tail").read_bytes())
    builder = LedgerBuilder()
    commit(VerdictLog(tmp_path / "log"), builder)
    assert proven(tmp_path / "log", builder) == verdicts


def test_log_used_after_its_close_is_not_marked_as_damaged(tmp_path: Path) -> None:
    log = VerdictLog(tmp_path / "log")
    write(log, 2)
    log.close()
    with pytest.raises(StorageError):
        _ = log.used_bytes
    assert not verdict_log.damage_note(tmp_path / "log").exists()


def test_forget_roots_commits_again_only_the_roots_that_a_restore_has_lost(tmp_path: Path) -> None:
    builder = LedgerBuilder()
    log = VerdictLog(tmp_path / "log")
    write(log, 2)
    commit(log, builder)
    size = builder.store.state.size
    lost = write(log, 3)
    commit(log, builder)
    log.close()
    verdict_log.forget_roots(tmp_path / "log", size)
    assert [segment.first for segment in VerdictLog(tmp_path / "log").unrecorded] == [lost[0].number]


def commit(log: VerdictLog, builder: LedgerBuilder) -> None:
    log.seal()
    while log.unrecorded:
        first, size, root, *_ = log.unrecorded[0]
        [entry] = builder.block(builder.sign("m1", VerdictRoot, first=first, size=size, root=root)).entries
        log.mark_recorded(entry.sequence)


def proven(path: Path, builder: LedgerBuilder, agent: str = "*") -> list[PermitVerdict]:
    """Return the verdicts that the log can prove against the audit log, oldest first."""
    listed = search(path, VerdictQuery(10_000, agent=agent)).verdicts
    page = prove(path, [stored.verdict.number for stored in listed])
    excerpts = tuple(LogExcerpt("m1", matches, root_proof(builder.store, entry)) for entry, matches, _ in page if entry)
    audited = verify_audit(PermitAudit(NOW, (), excerpts, ()), builder.genesis)
    assert {item.status for item in audited} <= {"committed"}
    return sorted((item.verdict for item in audited), key=lambda verdict: verdict.number)


def trim(log: VerdictLog, max_bytes: int, expired_ms: int = 0) -> set[tuple[str, str]]:
    """Trim the log completely, and return the accounts that lost verdicts early."""
    losers = set[tuple[str, str]]()
    has_more = True
    while has_more:
        has_more, dropped = log.trim(max_bytes, expired_ms)
        losers |= dropped.keys()
    return losers


@pytest.mark.slow
def test_full_verdict_log_drops_only_the_largest_account_and_proves_the_rest(tmp_path: Path) -> None:
    builder = LedgerBuilder()
    log = VerdictLog(tmp_path / "log")
    kept: list[PermitVerdict] = []
    sizes = []
    for minute in range(12):
        now_ms = NOW + 60_000 * minute
        kept += write(log, 2, now_ms, agent="quiet/a") + write(log, 2, now_ms, "other", agent="quiet/b")
        for number in range(10):
            write(log, 50, now_ms, agent=f"flood/{minute}-{number}")
        commit(log, builder)
        assert trim(log, 2 * 640_000) <= {("enforcer", "flood")}
        assert log.used_bytes <= 640_000
        with closing(sqlite3.connect(tmp_path / "log")) as file:
            sizes.append(file.execute("PRAGMA page_count").fetchone()[0] * 4096)
    assert proven(tmp_path / "log", builder, "quiet") == kept
    assert {verdict.requested_ms for verdict in proven(tmp_path / "log", builder, "flood")} == {
        now_ms - 60_000 * age for age in range(3)
    }
    assert sizes[-1] < 1.1 * sizes[4], "the file stops growing"
    assert VerdictLog(tmp_path / "log").used_bytes == log.used_bytes


@pytest.mark.parametrize("is_sealed", [False, True])
@pytest.mark.parametrize("quiet", [0, 5])
def test_full_verdict_log_drops_uncommitted_flood_and_proves_the_rest_after_crash(
    tmp_path: Path, is_sealed: bool, quiet: int
) -> None:
    builder = LedgerBuilder()
    log = VerdictLog(tmp_path / "log")
    kept = write(log, 5, agent="quiet")
    commit(log, builder)
    write(log, 1024, NOW + 1, agent="flood")
    kept += write(log, quiet, NOW + 1, agent="quiet") if quiet else []
    if is_sealed:
        log.seal()
    assert trim(log, 300_000) == {("enforcer", "flood")}
    kept += write(log, 2, NOW + 2, agent="flood")
    commit(VerdictLog(tmp_path / "log"), builder)
    assert proven(tmp_path / "log", builder) == kept


def test_verdict_log_whose_whole_segment_was_dropped_still_commits_it_and_expires_no_other(tmp_path: Path) -> None:
    builder = LedgerBuilder()
    log = VerdictLog(tmp_path / "log")
    write(log, 500)
    trim(log, 0)
    assert log.is_due(NOW + 1, 1)
    commit(log, builder)
    kept = write(log, 1, NOW + 1)
    commit(log, builder)
    trim(log, 10**9, NOW)
    assert proven(tmp_path / "log", builder) == kept


def directory_bytes(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["flood/", ""])
def test_verdict_log_flooded_with_longest_names_keeps_its_files_within_the_limit(tmp_path: Path, prefix: str) -> None:
    builder = LedgerBuilder()
    log = VerdictLog(tmp_path / "log")
    kept = write(log, 5, enforcer="other", agent="quiet")
    log.trim(MIN_VERDICT_LOG_BYTES)
    for _ in range(5000):
        write(log, 1, agent=prefix + "/".join([secrets.token_hex(17)] * 7), tool=secrets.token_hex(128))
        if log.has_grown:
            log.trim(MIN_VERDICT_LOG_BYTES)
            assert directory_bytes(tmp_path) <= MIN_VERDICT_LOG_BYTES
    commit(log, builder)
    assert proven(tmp_path / "log", builder, "quiet") == kept


def test_verdict_log_with_lowered_limit_returns_space_to_the_file_system(tmp_path: Path) -> None:
    log = VerdictLog(tmp_path / "log")
    for _ in range(40):
        write(log, 256, tool="t" * 256)
    assert directory_bytes(tmp_path) > 1.5 * MIN_VERDICT_LOG_BYTES
    trim(log, MIN_VERDICT_LOG_BYTES)
    assert directory_bytes(tmp_path) <= MIN_VERDICT_LOG_BYTES


def test_verdict_log_under_consecutive_searches_reuses_its_write_ahead_log(tmp_path: Path) -> None:
    log = VerdictLog(tmp_path / "log")
    for _ in range(30):
        log.prepare_search()
        with closing(sqlite3.connect(tmp_path / "log")) as reader:
            reader.execute("BEGIN").execute("SELECT count(*) FROM verdicts").fetchall()
            write(log, 256, tool="t" * 256)
            log.trim(MIN_VERDICT_LOG_BYTES)
        assert directory_bytes(tmp_path) <= MIN_VERDICT_LOG_BYTES


def test_verdict_log_flooded_with_fresh_accounts_keeps_other_enforcers_and_bounded_subtrees(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verdict_log, "MAX_SUBTREES", 50)
    builder = LedgerBuilder()
    log = VerdictLog(tmp_path / "log")
    kept = write(log, 30, enforcer="other", agent="large")
    for number in range(200):
        write(log, 1, agent=f"fresh-{number}")
    commit(log, builder)
    assert len(proven(tmp_path / "log", builder)) == 230
    assert log.largest_account() == ("enforcer", "*")
    assert {enforcer for enforcer, _ in trim(log, 300_000)} == {"enforcer"}
    assert proven(tmp_path / "log", builder, "large") == kept


def test_verdict_log_trim_drops_more_than_was_appended_but_not_everything_at_once(tmp_path: Path) -> None:
    log = VerdictLog(tmp_path / "log")
    write(log, 5000)
    log.trim(10**9)
    write(log, 1000, NOW + 1)
    has_more, dropped = log.trim(0)
    assert has_more
    assert 2000 <= dropped.total() < 4000


def test_verdict_log_deletes_expired_segments_only_once_committed(tmp_path: Path) -> None:
    builder = LedgerBuilder()
    log = VerdictLog(tmp_path / "log")
    write(log, 3, agent="a")
    write(log, 3, agent="b")
    log.seal()
    kept = write(log, 3, NOW + 1)
    trim(log, 10**9, NOW)
    assert log.largest_account() is not None
    commit(log, builder)
    assert trim(log, 10**9, NOW) == set()
    assert proven(tmp_path / "log", builder) == kept
    trim(log, 10**9, NOW + 1)
    page = search(tmp_path / "log", VerdictQuery(9))
    assert (log.largest_account(), page.verdicts) == (None, [])
    assert page.deleted_end == kept[-1].number + 1
    with closing(sqlite3.connect(tmp_path / "log")) as file:
        assert file.execute("SELECT count(*) FROM terms").fetchone() == (0,)


def test_permit_audit_with_reused_or_foreign_verdict_number_exposes_the_voter() -> None:
    builder = LedgerBuilder()
    request = request_for(builder.genesis.cluster, NOW)
    allow, deny, outside = (
        PermitVerdict.to(request, number, VerdictValue(value), "")
        for number, value in ((7, "allow"), (7, "deny"), (9, "allow"))
    )
    tree = Tree([leaf_hash(verdict.leaf) for verdict in (allow, deny, outside)])
    [entry] = builder.block(builder.sign("m1", VerdictRoot, first=7, size=2, root=tree.root.hex())).entries
    matches = tuple(
        (verdict, (MerkleStep(0, 1, ()), MerkleStep(index, 3, tree.hex_paths()[index])))
        for index, verdict in enumerate((allow, deny, outside))
    )

    def statuses(*shown: Any) -> list[str]:
        excerpt = LogExcerpt("m1", shown, root_proof(builder.store, entry.sequence))
        return [item.status for item in verify_audit(PermitAudit(NOW, (), (excerpt,), ()), builder.genesis)]

    assert statuses(*matches[:2]) == ["contradicted"] * 2
    for forged in (matches[2], (allow, matches[0][1][1:]), (allow, ())):
        with pytest.raises(VerificationError):
            statuses(forged)


@pytest.mark.parametrize(
    "damage",
    [
        lambda raw: b"",
        lambda raw: b"x" * 5000,
        lambda raw: raw[: len(raw) // 2],
        lambda raw: raw[:8192].ljust(len(raw), b"x"),
        lambda raw: raw.replace(b'"allow"', b'"allo\x00"'),
    ],
    ids=["empty", "garbage", "truncated", "pages", "records"],
)
def test_damaged_verdict_log_is_marked_for_replacement(tmp_path: Path, damage: Callable[[bytes], bytes]) -> None:
    path = tmp_path / "log"
    with closing(VerdictLog(path)) as log:
        write(log, 50)
    path.write_bytes(damage(path.read_bytes()))

    def use() -> None:
        VerdictLog(path).close()
        search(path, VerdictQuery(9))

    with pytest.raises(VerdictLogDamagedError):
        use()
    assert verdict_log.damage_note(path).exists()


def test_verdict_log_with_overwritten_write_ahead_log_is_marked_for_replacement(tmp_path: Path) -> None:
    VerdictLog(tmp_path / "log").close()
    (tmp_path / "log-wal").write_bytes(b"x" * 5000)
    with pytest.raises(VerdictLogDamagedError):
        VerdictLog(tmp_path / "log")


@pytest.mark.parametrize(
    ("code", "is_query"),
    [(sqlite3.SQLITE_IOERR, False), (sqlite3.SQLITE_CORRUPT, False), (sqlite3.SQLITE_ERROR, True), (0, True)],
)
def test_intact_verdict_log_is_kept_after_a_disk_error_or_a_bad_query(
    tmp_path: Path, code: int, is_query: bool
) -> None:
    path = tmp_path / "log"
    VerdictLog(path).close()
    error = sqlite3.DatabaseError("injected")
    error.sqlite_errorcode = code
    with pytest.raises(StorageError), verdict_log.guarded(path, is_query=is_query):
        raise error
    assert not verdict_log.damage_note(path).exists()


def test_permit_audit_reports_missing_and_contradicted_verdicts(tmp_path: Path) -> None:
    builder = LedgerBuilder()
    excerpts = []
    request = request_for(builder.genesis.cluster, NOW)
    for voter, value in (("m1", VerdictValue.ALLOW), ("m2", VerdictValue.DENY)):
        log = VerdictLog(tmp_path / voter)
        log.append("enforcer", ["a", "b", "a"], signed(builder, voter, request, value).verdicts, NOW)
        log.seal()
        [entry] = builder.block(builder.sign(voter, VerdictRoot, first=7, size=3, root=log.unrecorded[0].root)).entries
        log.mark_recorded(entry.sequence)
        [(_, verdicts, _)] = prove(tmp_path / voter, range(7, 10))
        excerpts.append(LogExcerpt(voter, verdicts, root_proof(builder.store, entry.sequence)))
    uncommitted = replace(excerpts[1], voter="m3", root=None)
    permit = permit_for(builder, request)
    audit = PermitAudit(NOW + 29 * DAY_MS, (), (*excerpts, uncommitted), (permit,))
    assert [verdict.status for verdict in verify_audit(audit, builder.genesis)] == [
        "committed",
        "contradicted",
        "missing",
    ]
    for minutes, status in (0, "pending"), (69, "pending"), (71, "missing"):
        later = replace(audit, time_ms=request.requested_ms + minutes * 60_000)
        assert verify_audit(later, builder.genesis)[2].status == status
    own = root_proof(builder.store, 1)
    other = root_proof(builder.store, 2)
    assert own is not None
    assert other is not None
    for forged in ({"voter": "m2"}, {"verdicts": excerpts[1].verdicts}, {"root": replace(own, commit=other.commit)}):
        with pytest.raises(VerificationError):
            verify_audit(replace(audit, excerpts=(replace(excerpts[0], **forged),)), builder.genesis)
    with pytest.raises(VerificationError, match="m2 is not validly signed"):
        verify_audit(
            replace(audit, permits=(replace(permit, verdicts={"m2": permit.verdicts["m1"]}),)), builder.genesis
        )


@pytest.mark.slow
def test_verdict_log_roots_must_be_committed_in_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def root(first: int, size: int = 5, by: str = "m1") -> str:
        return reason(builder, builder.sign(by, VerdictRoot, first=first, size=size, root="ab" * 32))

    builder = LedgerBuilder(rules=ClusterRules(audit_log_mib=32))
    late = "VERDICTS_OUT_OF_ORDER"
    assert [root(10), root(10), root(14), root(2**53 - 1), root(15)] == ["", "DUPLICATE", late, late, ""]
    assert "AUDIT_LOG_QUOTA_EXCEEDED" in (root(first, 1, "m2") for first in range(1000))
    verify_export(builder.export(), builder.genesis)
    monkeypatch.setattr(validate, "check_verdict_root", lambda *_: results.TAKES_EFFECT)
    root(19)
    with pytest.raises(VerificationError, match="reuses earlier"):
        verify_export(builder.export(), builder.genesis)


def test_verdicts_with_false_times_expire_after_a_clock_repair(tmp_path: Path) -> None:
    log = VerdictLog(tmp_path / "verdicts.db")
    [verdict] = write(log, 1, 2 * NOW)
    log.lower_times(NOW)
    log.mark_recorded(1)
    log.trim(2**30, NOW)
    assert (log.largest_account(), log.agents.find(["agent-7"])) == (None, [])
    assert log.next_number(NOW, 0) > verdict.number
    log.close()


def test_verdict_log_after_crash_finds_a_conversation_with_its_arguments(tmp_path: Path) -> None:
    log = VerdictLog(tmp_path / "log")
    write(log, 1, conversation="a\tb")
    write(log, 1, conversation="other")
    VerdictLog(tmp_path / "log").close()
    [stored] = search(tmp_path / "log", VerdictQuery(9, conversation="a\tb")).verdicts
    assert details_of(stored.record).arguments == '{"amount":900}'


def test_prove_with_arguments_that_imitate_a_verdict_returns_the_real_verdict(tmp_path: Path) -> None:
    with closing(VerdictLog(tmp_path / "log")) as log:
        write(log, 1, arguments=Raw(encode({"a": 0, "number": log.next_number(NOW, 0) + 1, "z": 0})))
        [victim] = write(log, 1, agent="victim")
    assert prove(tmp_path / "log", [victim.number])[0].verdicts[0][0] == victim


@pytest.mark.slow
def test_verdict_log_flooded_with_long_arguments_stays_bounded_and_predicts_its_retention(tmp_path: Path) -> None:
    path = tmp_path / "log"
    arguments = Raw(encode({"body": '"' * 9000}))
    predictions = []
    with closing(VerdictLog(path)) as log:
        assert log.retention_ms(MIN_VERDICT_LOG_BYTES, DAY_MS, NOW) == DAY_MS
        neighbor = write(log, 600, NOW - DAY_MS, agent="neighbor")
        for second in range(60):
            now_ms = NOW + 1000 * second
            write(log, 20, now_ms, arguments=arguments, conversation=str(second))
            log.seal()
            log.trim(MIN_VERDICT_LOG_BYTES)
            assert sum(file.stat().st_size for file in tmp_path.iterdir()) <= MIN_VERDICT_LOG_BYTES
            predictions.append(log.retention_ms(MIN_VERDICT_LOG_BYTES, DAY_MS, now_ms))
    assert len(search(path, VerdictQuery(999, agent="neighbor")).verdicts) == len(neighbor)
    [oldest] = search(path, VerdictQuery(1, is_forward=True, agent="agent-7")).verdicts
    kept_ms = now_ms - oldest.verdict.requested_ms
    assert predictions[-1] == pytest.approx(kept_ms, rel=0.1)
    assert predictions[10] == pytest.approx(kept_ms, rel=0.25)
