"""The log of verdicts, its roots on record, audits, and the places of calls that wait for approvers."""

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
from replication.errors import StorageError
from replication.ledger import quotas, results, validate
from replication.ordering.application import CommandError
from replication.schema.epochs import Replace
from replication.schema.permits import MAX_UNRECORDED_MS, PermitRequest, PermitVerdict
from replication.schema.records import VerdictRoot
from replication.schema.voting_rules import Rules
from replication.storage.proofs import links, root_proof
from replication.storage.verdict_log import VerdictLog, VerdictQuery, search
from replication.verify import VerificationError, verify_export
from replication.verify.permits import LogExcerpt, PermitAudit, verify_audit

NOW = 10**12

pytestmark = pytest.mark.usefixtures("fast_signatures")


def write(
    log: VerdictLog, count: int, now_ms: int = NOW, enforcer: str = "enforcer", **other: Any
) -> list[PermitVerdict]:
    first = log.next_number(now_ms, 0)
    request = request_for("ab" * 32, now_ms, **other)
    verdicts = [PermitVerdict.to(request, first + step, "allow", "a\nb") for step in range(count)]
    log.append(enforcer, verdicts, now_ms)
    return verdicts


def reason(book: LedgerBuilder, command: Any) -> str:
    [[outcome]] = book.block(command).outcomes.values()
    return outcome.reason


def call(book: LedgerBuilder, by: str, agent: str = "agent-7", **more: Any) -> str:
    return reason(book, book.batch(book.proposal("permit", agent, by=by, **more)))


@pytest.mark.parametrize("size", [1, 2, 5, 6, 30])
def test_a_killed_voter_loses_nothing_and_says_that_it_was_interrupted(tmp_path: Path, size: int) -> None:
    log = VerdictLog(tmp_path / "log")
    verdicts = write(log, size) + write(log, 1)
    [segment] = VerdictLog(tmp_path / "log").unrecorded
    assert (segment.root, segment.interrupted) == (merkle_root(verdict.line for verdict in verdicts).hex(), True)


def test_no_number_is_used_twice_after_a_power_failure(tmp_path: Path) -> None:
    log = VerdictLog(tmp_path / "log")
    _ = write(log, 3)
    lost = write(log, 3)
    with closing(sqlite3.connect(tmp_path / "log")) as file, file:
        file.execute("DELETE FROM batches WHERE first = ?", (lost[0].number,))
    assert VerdictLog(tmp_path / "log").next_number(NOW + 1000, 0) > lost[-1].number


def test_a_voter_signs_for_ten_minutes_without_the_record(tmp_path: Path) -> None:
    with closing(VerdictLog(tmp_path / "log")) as log:
        write(log, 1)
    log = VerdictLog(tmp_path / "log")
    write(log, 1, NOW + 60_000)
    assert [log.is_overdue(NOW + MAX_UNRECORDED_MS + more) for more in (0, 1)] == [False, True]
    log.mark_recorded(1)
    assert not log.is_overdue(NOW + MAX_UNRECORDED_MS + 1)


def test_a_enforcer_fills_its_own_share_until_its_verdicts_are_dropped(tmp_path: Path) -> None:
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


def test_searching_page_by_page(tmp_path: Path) -> None:
    def found(**wanted: Any) -> list[PermitVerdict]:
        page, before = search(tmp_path / "log", VerdictQuery(2, **wanted))
        older = found(**{**wanted, "before": before}) if before else []
        return older + [verdict for _, matches in page for verdict, _ in matches][::-1]

    log = VerdictLog(tmp_path / "log")
    first = write(log, 3, agent="crew")
    second = write(log, 3, NOW + 1, agent="crew-2", tool="read")
    log.seal()
    log.mark_recorded(1)
    third = write(log, 3, NOW + 2, agent="crew/2")
    assert (found(), found(agent="crew")) == (first + second + third, first + third)
    assert found(tool="read") == found(since_ms=NOW + 1, until_ms=NOW + 1) == second


def test_a_damaged_log_says_what_to_do(tmp_path: Path) -> None:
    (tmp_path / "log").write_bytes(b"x" * 5000)
    with pytest.raises(StorageError, match="move it away"):
        VerdictLog(tmp_path / "log")


def test_an_audit_names_who_withholds_and_who_has_recorded_something_else(tmp_path: Path) -> None:
    book = LedgerBuilder()
    excerpts = []
    request = request_for(book.genesis.cluster, NOW)
    for voter, value in (("m1", "allow"), ("m2", "deny")):
        log = VerdictLog(tmp_path / voter)
        log.append("enforcer", signed(book, voter, request, value).verdicts, NOW)
        log.seal()
        [entry] = book.block(book.say(voter, VerdictRoot, first=7, size=3, root=log.unrecorded[0].root)).entries
        log.mark_recorded(entry.sequence)
        [(_, verdicts)], _ = search(tmp_path / voter, VerdictQuery(9))
        excerpts.append(LogExcerpt(voter, verdicts, root_proof(book.store, entry.sequence)))
    hearsay = replace(excerpts[1], voter="m3", root=None)
    permit = permit_for(book, request)
    audit = PermitAudit(NOW + 29 * quotas.DAY_MS, (), (*excerpts, hearsay), (permit,))
    assert [one.status for one in verify_audit(audit, book.genesis)] == ["on record", "contradicted", "missing"]
    assert verify_audit(replace(audit, time_ms=NOW), book.genesis)[2].status == "pending"
    own = root_proof(book.store, 1)
    other = root_proof(book.store, 2)
    assert own is not None
    assert other is not None
    for forged in ({"voter": "m2"}, {"verdicts": excerpts[1].verdicts}, {"root": replace(own, commit=other.commit)}):
        with pytest.raises(VerificationError):
            verify_audit(replace(audit, excerpts=(replace(excerpts[0], **forged),)), book.genesis)
    with pytest.raises(VerificationError, match="m2 has not signed"):
        verify_audit(replace(audit, permits=(replace(permit, verdicts={"m2": permit.verdicts["m1"]}),)), book.genesis)


def test_numbers_on_record_only_rise_and_roots_count_as_growth(monkeypatch: pytest.MonkeyPatch) -> None:
    def root(first: int, size: int = 5, by: str = "m1") -> str:
        return reason(book, book.say(by, VerdictRoot, first=first, size=size, root="ab" * 32))

    book = LedgerBuilder(rules=Rules(audit_log_mib_per_day=1))
    late = "VERDICTS_OUT_OF_ORDER"
    assert [root(10), root(10), root(14), root(2**53 - 1), root(15)] == ["", "DUPLICATE", late, late, ""]
    assert "RECORD_GROWS_TOO_FAST" in (root(first, 1, "m2") for first in range(200))
    verify_export(book.export(), book.genesis)
    monkeypatch.setattr(validate, "_rule_verdicts", lambda *_: results.TAKES_EFFECT)
    root(19)
    with pytest.raises(VerificationError, match="used before"):
        verify_export(book.export(), book.genesis)


def test_waiting_calls_are_few_and_keep_no_quarantine_out() -> None:
    book = LedgerBuilder(
        rules=Rules(max_active_proposals=4, audit_log_mib_per_day=8, approval=ApprovalRules(lock_targets=True))
    )
    full = "TOO_MANY_PROPOSALS"
    assert [call(book, by) for by in ("m1", "m1", "m1", "m2", "m3")] == ["", "", full, "", full]
    assert [call(book, "m1", f"agent-7/{number}") for number in range(63)] == [""] * 62 + [full]
    assert "RECORD_GROWS_TOO_FAST" in (call(book, "m2", f"a{n}", evidence={"a": "x" * 60_000}) for n in range(10))
    assert [reason(book, book.batch(book.proposal(by=by))) for by in ("m1", "m2")] == ["", ""]
    book.block(after_ms=8 * quotas.DAY_MS)
    assert not book.store.state.waiting
    verify_export(book.export(), book.genesis)
    with pytest.raises(CommandError, match="one agent"):
        call(book, "m1", "*")


def test_one_enforcer_leaves_places_to_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also if all of its calls are under way at once, since it has not waited for any."""
    book = LedgerBuilder()
    calls = [book.proposal("permit", f"evil/{number}", requested_by="evil") for number in range(64)]
    assert len(book.block(book.batch(*calls)).entries) == 16
    assert [call(book, "m1", requested_by="good"), call(book, "m2", "evil", requested_by="evil")] == ["", ""]
    verify_export(book.export(), book.genesis)
    monkeypatch.setattr(validate, "MAX_PERMITS_OF_ENFORCER", 17)
    call(book, "m1", "evil", requested_by="evil")
    with pytest.raises(VerificationError, match="16 calls of this enforcer"):
        verify_export(book.export(), book.genesis)


@pytest.mark.parametrize("proposers", ["m1 m1 m1", "m1 m2 m3 m4"])
def test_the_verifier_counts_waiting_calls_too(proposers: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(validate, "MAX_WAITING_CALLS", 9)
    book = LedgerBuilder()
    assert not any(call(book, by) for by in proposers.split())
    with pytest.raises(VerificationError, match="agent"):
        verify_export(book.export(), book.genesis)


def test_a_call_takes_a_commit_quorum_and_is_carried_out_by_being_decided() -> None:
    book = LedgerBuilder()
    empty = book.store.state.listing.root
    split = book.proposal("permit")
    book.block(book.batch(split), *book.votes(split, approve="m1 m2", reject="m3", abstain="m4"))
    book.decide("permit")
    report = verify_export(book.export(), book.genesis)
    assert (report.decisions["approved"], report.executed, book.store.counts.executed) == (1, 1, 1)
    assert book.store.state.listing.root == empty


def decisions(book: LedgerBuilder, request: PermitRequest, certificate: bytes) -> list[str]:
    """What a saved audit says that approvers have decided about a call."""
    permit = permit_for(book, request, "approvers approvers approvers")
    epochs = tuple(links(book.store, book.epoch.number))
    audit = PermitAudit(book.now_ms, epochs, (), (permit,), (certificate.decode(),))
    return [*proven_decisions(audit, verify_audit(audit, book.genesis), book.genesis).values()]


@pytest.mark.parametrize("more", [{}, {"agent": "dry-run"}, {"type": "padding"}, {"requested_ms": 1}, {"note": None}])
def test_an_audit_credits_a_call_only_with_decisions_about_exactly_it(more: dict[str, Any]) -> None:
    book = LedgerBuilder()
    request = request_for(book.genesis.cluster, book.now_ms)
    book.decide("permit", request.agent, evidence={**request.evidence, **more})
    assert len(decisions(book, request, book.certificate(1))) == (0 if more else 1)


def test_an_audit_believes_no_keys_that_it_proves_retired() -> None:
    book = LedgerBuilder()
    retired = LedgerBuilder(genesis=book.genesis, keys=book.keys)
    for old, new in (("m1", "x1"), ("m2", "x2"), ("m3", "x3")):
        book.decide("governance", "", by="m4", evidence=Replace(old, book.voter(new)))
    request = request_for(book.genesis.cluster, book.now_ms)
    retired.decide("permit", request.agent, evidence=request.evidence)
    with pytest.raises(VerificationError, match="replaced keys"):
        decisions(book, request, retired.certificate(1))
