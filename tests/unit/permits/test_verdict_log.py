"""The log of answers, its roots on record, audits, and the places of calls that wait for people."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.ledger_builder import Book
from tests.support.permits import permit_for, request_for, signed

from replication.cli.permits import proven_decisions
from replication.consensus.approval import ApprovalRules
from replication.crypto.merkle import merkle_root
from replication.errors import StorageError
from replication.ledger import quotas, results, validate
from replication.ordering.application import CommandError
from replication.schema.epochs import Replace
from replication.schema.permits import MAX_UNRECORDED_MS, PermitAnswer, PermitRequest
from replication.schema.records import AnswerRoot
from replication.schema.voting_rules import Rules
from replication.storage.proofs import links, root_proof
from replication.storage.verdict_log import AnswerLog, AnswerQuery, search
from replication.verify import VerificationError, verify_export
from replication.verify.permits import LogExcerpt, PermitAudit, verify_audit

NOW = 10**12

pytestmark = pytest.mark.usefixtures("fast_signatures")


def write(log: AnswerLog, count: int, now_ms: int = NOW, guard: str = "guard", **other: Any) -> list[PermitAnswer]:
    first, request = log.next_number(now_ms, 0), request_for("ab" * 32, now_ms, **other)
    answers = [PermitAnswer.to(request, first + step, "yes", "a\nb") for step in range(count)]
    log.append(guard, answers, now_ms)
    return answers


def reason(book: Book, command: Any) -> str:
    [[outcome]] = book.block(command).outcomes.values()
    return outcome.reason


def call(book: Book, by: str, agent: str = "agent-7", **more: Any) -> str:
    return reason(book, book.batch(book.proposal("permit", agent, by=by, **more)))


@pytest.mark.parametrize("size", [1, 2, 5, 6, 30])
def test_a_killed_member_loses_nothing_and_says_that_it_was_interrupted(tmp_path: Path, size: int) -> None:
    log = AnswerLog(tmp_path / "log")
    answers = write(log, size) + write(log, 1)
    [segment] = AnswerLog(tmp_path / "log").unrecorded
    assert (segment.root, segment.interrupted) == (merkle_root(answer.line for answer in answers).hex(), True)


def test_no_number_is_used_twice_after_a_power_failure(tmp_path: Path) -> None:
    log = AnswerLog(tmp_path / "log")
    _, lost = write(log, 3), write(log, 3)
    with closing(sqlite3.connect(tmp_path / "log")) as file, file:
        file.execute("DELETE FROM batches WHERE first = ?", (lost[0].number,))
    assert AnswerLog(tmp_path / "log").next_number(NOW + 1000, 0) > lost[-1].number


def test_a_member_signs_for_ten_minutes_without_the_record(tmp_path: Path) -> None:
    with closing(AnswerLog(tmp_path / "log")) as log:
        write(log, 1)
    log = AnswerLog(tmp_path / "log")
    write(log, 1, NOW + 60_000)
    assert [log.is_overdue(NOW + MAX_UNRECORDED_MS + more) for more in (0, 1)] == [False, True]
    log.mark_recorded(1)
    assert not log.is_overdue(NOW + MAX_UNRECORDED_MS + 1)


def test_a_guard_fills_its_own_share_until_its_answers_are_dropped(tmp_path: Path) -> None:
    with closing(AnswerLog(tmp_path / "log")) as log:
        for _ in range(400):
            if log.has_room("greedy", 50_000):
                write(log, 1, guard="greedy")
    log = AnswerLog(tmp_path / "log")
    assert (log.has_room("greedy", 50_000), log.has_room("other", 50_000), log.oldest_recorded()) == (False, True, None)
    log.mark_recorded(1)
    while segment := log.oldest_recorded():
        log.drop_oldest(segment)
    assert log.has_room("greedy", 1)
    assert AnswerLog(tmp_path / "log").has_room("greedy", 1)
    assert search(tmp_path / "log", AnswerQuery(9)) == ([], 0)


def test_searching_page_by_page(tmp_path: Path) -> None:
    def found(**wanted: Any) -> list[PermitAnswer]:
        page, before = search(tmp_path / "log", AnswerQuery(2, **wanted))
        older = found(**{**wanted, "before": before}) if before else []
        return older + [answer for _, matches in page for answer, _ in matches][::-1]

    log = AnswerLog(tmp_path / "log")
    first, second = write(log, 3, agent="crew"), write(log, 3, NOW + 1, agent="crew-2", tool="read")
    log.seal()
    log.mark_recorded(1)
    third = write(log, 3, NOW + 2, agent="crew/2")
    assert (found(), found(agent="crew")) == (first + second + third, first + third)
    assert found(tool="read") == found(since_ms=NOW + 1, until_ms=NOW + 1) == second


def test_a_damaged_log_says_what_to_do(tmp_path: Path) -> None:
    (tmp_path / "log").write_bytes(b"x" * 5000)
    with pytest.raises(StorageError, match="move it away"):
        AnswerLog(tmp_path / "log")


def test_an_audit_names_who_withholds_and_who_has_recorded_something_else(tmp_path: Path) -> None:
    book, excerpts = Book(), []
    request = request_for(book.genesis.cluster, NOW)
    for member, value in (("m1", "yes"), ("m2", "no")):
        log = AnswerLog(tmp_path / member)
        log.append("guard", signed(book, member, request, value).answers, NOW)
        log.seal()
        [entry] = book.block(book.say(member, AnswerRoot, first=7, size=3, root=log.unrecorded[0].root)).entries
        log.mark_recorded(entry.sequence)
        [(_, answers)], _ = search(tmp_path / member, AnswerQuery(9))
        excerpts.append(LogExcerpt(member, answers, root_proof(book.store, entry.sequence)))
    hearsay, permit = replace(excerpts[1], member="m3", root=None), permit_for(book, request)
    audit = PermitAudit(NOW + 29 * quotas.DAY_MS, (), (*excerpts, hearsay), (permit,))
    assert [one.status for one in verify_audit(audit, book.genesis)] == ["on record", "contradicted", "missing"]
    assert verify_audit(replace(audit, time_ms=NOW), book.genesis)[2].status == "pending"
    own, other = root_proof(book.store, 1), root_proof(book.store, 2)
    assert own is not None
    assert other is not None
    for forged in ({"member": "m2"}, {"answers": excerpts[1].answers}, {"root": replace(own, commit=other.commit)}):
        with pytest.raises(VerificationError):
            verify_audit(replace(audit, excerpts=(replace(excerpts[0], **forged),)), book.genesis)
    with pytest.raises(VerificationError, match="m2 has not signed"):
        verify_audit(replace(audit, permits=(replace(permit, answers={"m2": permit.answers["m1"]}),)), book.genesis)


def test_numbers_on_record_only_rise_and_roots_count_as_growth(monkeypatch: pytest.MonkeyPatch) -> None:
    def root(first: int, size: int = 5, by: str = "m1") -> str:
        return reason(book, book.say(by, AnswerRoot, first=first, size=size, root="ab" * 32))

    book, late = Book(rules=Rules(record_mib_per_day=1)), "ANSWERS_OUT_OF_ORDER"
    assert [root(10), root(10), root(14), root(2**53 - 1), root(15)] == ["", "DUPLICATE", late, late, ""]
    assert "RECORD_GROWS_TOO_FAST" in (root(first, 1, "m2") for first in range(200))
    verify_export(book.export(), book.genesis)
    monkeypatch.setattr(validate, "_rule_answers", lambda *_: results.TAKES_EFFECT)
    root(19)
    with pytest.raises(VerificationError, match="used before"):
        verify_export(book.export(), book.genesis)


def test_waiting_calls_are_few_and_keep_no_quarantine_out() -> None:
    book = Book(rules=Rules(max_active_proposals=4, record_mib_per_day=8, approval=ApprovalRules(lock_targets=True)))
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


def test_one_guard_leaves_places_to_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also if all of its calls are under way at once, since it has not waited for any."""
    book = Book()
    calls = [book.proposal("permit", f"evil/{number}", asked_by="evil") for number in range(64)]
    assert len(book.block(book.batch(*calls)).entries) == 16
    assert [call(book, "m1", asked_by="good"), call(book, "m2", "evil", asked_by="evil")] == ["", ""]
    verify_export(book.export(), book.genesis)
    monkeypatch.setattr(validate, "MAX_PERMITS_OF_GUARD", 17)
    call(book, "m1", "evil", asked_by="evil")
    with pytest.raises(VerificationError, match="16 calls of this guard"):
        verify_export(book.export(), book.genesis)


@pytest.mark.parametrize("proposers", ["m1 m1 m1", "m1 m2 m3 m4"])
def test_the_verifier_counts_waiting_calls_too(proposers: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(validate, "MAX_WAITING_CALLS", 9)
    book = Book()
    assert not any(call(book, by) for by in proposers.split())
    with pytest.raises(VerificationError, match="agent"):
        verify_export(book.export(), book.genesis)


def test_a_call_takes_a_commit_quorum_and_is_carried_out_by_being_decided() -> None:
    book = Book()
    empty, split = book.store.state.listing.root, book.proposal("permit")
    book.block(book.batch(split), *book.votes(split, approve="m1 m2", reject="m3", abstain="m4"))
    book.decide("permit")
    report = verify_export(book.export(), book.genesis)
    assert (report.decisions["approved"], report.executed, book.store.counts.executed) == (1, 1, 1)
    assert book.store.state.listing.root == empty


def decisions(book: Book, request: PermitRequest, certificate: bytes) -> list[str]:
    """What a saved audit says that people have decided about a call."""
    permit, epochs = permit_for(book, request, "people people people"), tuple(links(book.store, book.epoch.number))
    audit = PermitAudit(book.now_ms, epochs, (), (permit,), (certificate.decode(),))
    return [*proven_decisions(audit, verify_audit(audit, book.genesis), book.genesis).values()]


@pytest.mark.parametrize("more", [{}, {"agent": "dry-run"}, {"type": "padding"}, {"asked_ms": 1}, {"note": None}])
def test_an_audit_credits_a_call_only_with_decisions_about_exactly_it(more: dict[str, Any]) -> None:
    book = Book()
    request = request_for(book.genesis.cluster, book.now_ms)
    book.decide("permit", request.agent, evidence={**request.evidence, **more})
    assert len(decisions(book, request, book.certificate(1))) == (0 if more else 1)


def test_an_audit_believes_no_keys_that_it_proves_retired() -> None:
    book = Book()
    retired = Book(genesis=book.genesis, keys=book.keys)
    for old, new in (("m1", "x1"), ("m2", "x2"), ("m3", "x3")):
        book.decide("membership", "", by="m4", evidence=Replace(old, book.member(new)))
    request = request_for(book.genesis.cluster, book.now_ms)
    retired.decide("permit", request.agent, evidence=request.evidence)
    with pytest.raises(VerificationError, match="replaced keys"):
        decisions(book, request, retired.certificate(1))
