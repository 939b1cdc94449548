"""The verdict log, its roots in the audit log, permit audits, and the quotas of tool calls awaiting approval."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.ledger_builder import LedgerBuilder
from tests.support.permits import permit_for, request_for, signed

from replication.cli.permits import proven_decisions
from replication.consensus.approval import ApprovalRules
from replication.crypto.merkle import merkle_root
from replication.errors import StorageError, VerificationError
from replication.ledger import quotas, results, validate
from replication.ordering.application import CommandError
from replication.schema.epochs import Replace
from replication.schema.permits import MAX_UNCOMMITTED_VERDICT_MS, PermitRequest, PermitVerdict, VerdictValue
from replication.schema.records import VerdictRoot
from replication.schema.voting_rules import ClusterRules
from replication.storage.proofs import epoch_proofs, root_proof
from replication.storage.verdict_log import VerdictLog, VerdictQuery, search
from replication.verify import verify_export
from replication.verify.permits import LogExcerpt, PermitAudit, verify_audit

NOW = 10**12

pytestmark = pytest.mark.usefixtures("fast_signatures")


def write(
    log: VerdictLog, count: int, now_ms: int = NOW, enforcer: str = "enforcer", **other: Any
) -> list[PermitVerdict]:
    first = log.next_number(now_ms, 0)
    request = request_for("ab" * 32, now_ms, **other)
    verdicts = [PermitVerdict.to(request, first + step, VerdictValue.ALLOW, "a\nb") for step in range(count)]
    log.append(enforcer, verdicts, now_ms)
    return verdicts


def reason(builder: LedgerBuilder, command: Any) -> str:
    [[outcome]] = builder.block(command).outcomes.values()
    return outcome.reason


def call(builder: LedgerBuilder, by: str, agent: str = "agent-7", **more: Any) -> str:
    return reason(builder, builder.batch(builder.proposal("permit", agent, by=by, **more)))


@pytest.mark.parametrize("size", [1, 2, 5, 6, 30])
def test_verdict_log_keeps_verdicts_after_crash(tmp_path: Path, size: int) -> None:
    log = VerdictLog(tmp_path / "log")
    verdicts = write(log, size) + write(log, 1)
    [segment] = VerdictLog(tmp_path / "log").unrecorded
    assert (segment.root, segment.interrupted) == (merkle_root(verdict.line for verdict in verdicts).hex(), True)


def test_verdict_log_after_power_failure_reuses_no_verdict_number(tmp_path: Path) -> None:
    log = VerdictLog(tmp_path / "log")
    _ = write(log, 3)
    lost = write(log, 3)
    with closing(sqlite3.connect(tmp_path / "log")) as file, file:
        file.execute("DELETE FROM batches WHERE first = ?", (lost[0].number,))
    assert VerdictLog(tmp_path / "log").next_number(NOW + 1000, 0) > lost[-1].number


def test_uncommitted_verdict_log_becomes_overdue_after_ten_minutes(tmp_path: Path) -> None:
    with closing(VerdictLog(tmp_path / "log")) as log:
        write(log, 1)
    log = VerdictLog(tmp_path / "log")
    write(log, 1, NOW + 60_000)
    assert [log.is_overdue(NOW + MAX_UNCOMMITTED_VERDICT_MS + more) for more in (0, 1)] == [False, True]
    log.mark_recorded(1)
    assert not log.is_overdue(NOW + MAX_UNCOMMITTED_VERDICT_MS + 1)


def test_verdict_log_blocks_only_the_enforcer_that_exceeds_its_storage_quota(tmp_path: Path) -> None:
    with closing(VerdictLog(tmp_path / "log")) as log:
        for _ in range(400):
            if log.has_room("greedy", 50_000):
                write(log, 1, enforcer="greedy")
    log = VerdictLog(tmp_path / "log")
    assert (log.has_room("greedy", 50_000), log.has_room("other", 50_000), log.oldest_recorded()) == (False, True, None)
    log.mark_recorded(1)
    while segment := log.oldest_recorded():
        log.drop_oldest(segment)
    assert log.has_room("greedy", 1)
    assert VerdictLog(tmp_path / "log").has_room("greedy", 1)
    assert search(tmp_path / "log", VerdictQuery(9)) == ([], 0)


def test_verdict_search_filters_and_paginates(tmp_path: Path) -> None:
    def search_all(**wanted: Any) -> list[PermitVerdict]:
        page, before = search(tmp_path / "log", VerdictQuery(2, **wanted))
        older = search_all(**{**wanted, "before": before}) if before else []
        return older + [verdict for _, matches in page for verdict, _ in matches][::-1]

    log = VerdictLog(tmp_path / "log")
    first = write(log, 3, agent="crew")
    second = write(log, 3, NOW + 1, agent="crew-2", tool="read")
    log.seal()
    log.mark_recorded(1)
    third = write(log, 3, NOW + 2, agent="crew/2")
    assert (search_all(), search_all(agent="crew")) == (first + second + third, first + third)
    assert search_all(tool="read") == search_all(since_ms=NOW + 1, until_ms=NOW + 1) == second


def test_corrupt_verdict_log_raises_storage_error_with_recovery_advice(tmp_path: Path) -> None:
    (tmp_path / "log").write_bytes(b"x" * 5000)
    with pytest.raises(StorageError, match="move the file away"):
        VerdictLog(tmp_path / "log")


def test_permit_audit_reports_missing_and_contradicted_verdicts(tmp_path: Path) -> None:
    builder = LedgerBuilder()
    excerpts = []
    request = request_for(builder.genesis.cluster, NOW)
    for voter, value in (("m1", "allow"), ("m2", "deny")):
        log = VerdictLog(tmp_path / voter)
        log.append("enforcer", signed(builder, voter, request, value).verdicts, NOW)
        log.seal()
        [entry] = builder.block(builder.sign(voter, VerdictRoot, first=7, size=3, root=log.unrecorded[0].root)).entries
        log.mark_recorded(entry.sequence)
        [(_, verdicts)], _ = search(tmp_path / voter, VerdictQuery(9))
        excerpts.append(LogExcerpt(voter, verdicts, root_proof(builder.store, entry.sequence)))
    uncommitted = replace(excerpts[1], voter="m3", root=None)
    permit = permit_for(builder, request)
    audit = PermitAudit(NOW + 29 * quotas.DAY_MS, (), (*excerpts, uncommitted), (permit,))
    assert [verdict.status for verdict in verify_audit(audit, builder.genesis)] == [
        "committed",
        "contradicted",
        "missing",
    ]
    assert verify_audit(replace(audit, time_ms=NOW), builder.genesis)[2].status == "pending"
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


def test_verdict_log_roots_must_be_committed_in_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def root(first: int, size: int = 5, by: str = "m1") -> str:
        return reason(builder, builder.sign(by, VerdictRoot, first=first, size=size, root="ab" * 32))

    builder = LedgerBuilder(rules=ClusterRules(audit_log_mib_per_day=1))
    late = "VERDICTS_OUT_OF_ORDER"
    assert [root(10), root(10), root(14), root(2**53 - 1), root(15)] == ["", "DUPLICATE", late, late, ""]
    assert "AUDIT_LOG_QUOTA_EXCEEDED" in (root(first, 1, "m2") for first in range(200))
    verify_export(builder.export(), builder.genesis)
    monkeypatch.setattr(validate, "_check_verdicts", lambda *_: results.TAKES_EFFECT)
    root(19)
    with pytest.raises(VerificationError, match="reuses earlier"):
        verify_export(builder.export(), builder.genesis)


def test_pending_permit_proposals_are_limited_and_do_not_block_quarantines() -> None:
    builder = LedgerBuilder(
        rules=ClusterRules(max_active_proposals=4, audit_log_mib_per_day=8, approval=ApprovalRules(lock_targets=True))
    )
    full = "TOO_MANY_PROPOSALS"
    assert [call(builder, by) for by in ("m1", "m1", "m1", "m2", "m3")] == ["", "", full, "", full]
    assert [call(builder, "m1", f"agent-7/{number}") for number in range(63)] == [""] * 62 + [full]
    assert "AUDIT_LOG_QUOTA_EXCEEDED" in (call(builder, "m2", f"a{n}", evidence={"a": "x" * 60_000}) for n in range(10))
    assert [reason(builder, builder.batch(builder.proposal(by=by))) for by in ("m1", "m2")] == ["", ""]
    builder.block(after_ms=8 * quotas.DAY_MS)
    assert not builder.store.state.open_permits
    verify_export(builder.export(), builder.genesis)
    with pytest.raises(CommandError, match="a single agent"):
        call(builder, "m1", "*")


def test_pending_permit_proposals_are_limited_per_enforcer(monkeypatch: pytest.MonkeyPatch) -> None:
    """The limit also applies when all of an enforcer's calls arrive in one batch."""
    builder = LedgerBuilder()
    calls = [builder.proposal("permit", f"evil/{number}", requested_by="evil") for number in range(64)]
    assert len(builder.block(builder.batch(*calls)).entries) == 16
    assert [call(builder, "m1", requested_by="good"), call(builder, "m2", "evil", requested_by="evil")] == ["", ""]
    verify_export(builder.export(), builder.genesis)
    monkeypatch.setattr(validate, "MAX_PERMITS_PER_ENFORCER", 17)
    call(builder, "m1", "evil", requested_by="evil")
    with pytest.raises(VerificationError, match="16 open permit proposals for this enforcement point"):
        verify_export(builder.export(), builder.genesis)


@pytest.mark.parametrize("proposers", ["m1 m1 m1", "m1 m2 m3 m4"])
def test_verify_export_rejects_too_many_pending_permit_proposals_for_one_agent(
    proposers: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validate, "MAX_WAITING_CALLS", 9)
    builder = LedgerBuilder()
    assert not any(call(builder, by) for by in proposers.split())
    with pytest.raises(VerificationError, match="agent"):
        verify_export(builder.export(), builder.genesis)


def test_permit_proposal_needs_commit_quorum_to_pass() -> None:
    builder = LedgerBuilder()
    empty = builder.store.state.status_list.root
    split = builder.proposal("permit")
    builder.block(builder.batch(split), *builder.votes(split, approve="m1 m2", reject="m3", abstain="m4"))
    builder.decide("permit")
    report = verify_export(builder.export(), builder.genesis)
    assert (report.decisions["approved"], report.executed, builder.store.counts.executed) == (1, 1, 1)
    assert builder.store.state.status_list.root == empty


def decisions(builder: LedgerBuilder, request: PermitRequest, certificate: bytes) -> list[str]:
    """Return the approvers' decisions on a tool call that a saved audit proves."""
    permit = permit_for(builder, request, "review review review")
    epochs = tuple(epoch_proofs(builder.store, builder.epoch.number))
    audit = PermitAudit(builder.now_ms, epochs, (), (permit,), (certificate.decode(),))
    return [*proven_decisions(audit, verify_audit(audit, builder.genesis), builder.genesis).values()]


@pytest.mark.parametrize("more", [{}, {"agent": "dry-run"}, {"type": "padding"}, {"requested_ms": 1}, {"note": None}])
def test_permit_audit_matches_decisions_to_calls_by_exact_evidence(more: dict[str, Any]) -> None:
    builder = LedgerBuilder()
    request = request_for(builder.genesis.cluster, builder.now_ms)
    builder.decide("permit", request.agent, evidence={**request.evidence, **more})
    assert len(decisions(builder, request, builder.certificate(1))) == (0 if more else 1)


def test_permit_audit_rejects_certificate_signed_by_retired_keys() -> None:
    builder = LedgerBuilder()
    retired = LedgerBuilder(genesis=builder.genesis, keys=builder.keys)
    for old, new in (("m1", "x1"), ("m2", "x2"), ("m3", "x3")):
        builder.decide("governance", "", by="m4", evidence=Replace(old, builder.voter(new)))
    request = request_for(builder.genesis.cluster, builder.now_ms)
    retired.decide("permit", request.agent, evidence=request.evidence)
    with pytest.raises(VerificationError, match="retired keys"):
        decisions(builder, request, retired.certificate(1))
