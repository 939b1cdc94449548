"""Tests of tamper detection and incremental verification in a session's audit log."""

from __future__ import annotations

import dataclasses
import math
import pickle
from collections.abc import Callable
from typing import Any

import pytest
from tests.support.voting_sessions import Clock, cast, decide

from replication.consensus import AuditEntry, ConsensusProtocol
from replication.consensus.chain import AuditChain, verify_entries
from replication.errors import CanonicalJSONError

FIVE = ["a", "b", "c", "d", "e"]
FIELDS = [field.name for field in dataclasses.fields(AuditEntry)]


def chain_of(length: int) -> AuditChain:
    chain = AuditChain()
    for number in range(length):
        chain.append(10 + number, "event", f"prop-{number}", "a", number=number, list=[1])
    return chain


def following(log: list[AuditEntry], event: AuditEntry, sequence: int | None = None) -> AuditEntry:
    """Return a copy of the event that is correctly linked to the end of the log."""
    prev_hash = log[-1].hash if log else ""
    sequence = len(log) if sequence is None else sequence
    entry = dataclasses.replace(event, sequence=sequence, prev_hash=prev_hash)
    entry.hash = entry.compute_hash(prev_hash)
    return entry


def rehashed(entries: list[AuditEntry]) -> list[AuditEntry]:
    """Return the same events with valid sequence numbers, links and hashes."""
    forged: list[AuditEntry] = []
    for entry in entries:
        forged.append(following(forged, entry))
    return forged


# ------------------------------------------------------------------------------- what is written


def test_audit_chain_numbers_and_links_its_entries() -> None:
    log = chain_of(4).entries
    assert [entry.sequence for entry in log] == [0, 1, 2, 3]
    assert [entry.prev_hash for entry in log] == ["", *(entry.hash for entry in log[:3])]
    for entry in log:
        assert len(bytes.fromhex(entry.hash)) == 32
        assert entry.hash == entry.compute_hash(entry.prev_hash)
    assert len({entry.hash for entry in log}) == 4


@pytest.mark.parametrize("length", [0, 1, 2, 5])
def test_audit_chain_without_tampering_verifies(length: int) -> None:
    chain = chain_of(length)
    log = chain.entries
    assert verify_entries(log)
    assert chain.verify()
    assert chain.verify_new()
    assert chain.verify_new()


def test_audit_chain_append_with_unhashable_data_writes_nothing() -> None:
    chain = chain_of(2)
    log = chain.entries
    with pytest.raises(CanonicalJSONError):
        chain.append(0, "event", None, None, bad=math.nan)
    assert len(log) == 2
    chain.append(0, "event", None, None)
    assert chain.verify()


def test_audit_chain_append_copies_the_callers_dictionary() -> None:
    data = {"a": 1}
    chain = AuditChain()
    chain.append(0, "event", None, None, **data)
    data["a"] = 2
    assert chain.entries[0].data == {"a": 1}


# --------------------------------------------------------------------------------- what is found


def other(value: Any) -> Any:
    """Return a different value of the same type."""
    if isinstance(value, dict):
        return {**value, "number": -1}
    if isinstance(value, str):
        return ("0" if value[:1] != "0" else "1") + value[1:]
    return value + 1


@pytest.mark.parametrize("position", [0, 2, 4])
@pytest.mark.parametrize("name", FIELDS)
@pytest.mark.parametrize("change", [other, lambda _: None, lambda _: math.nan, lambda _: object()])
def test_audit_chain_with_edited_field_fails_verification(
    name: str, position: int, change: Callable[[Any], Any]
) -> None:
    chain = chain_of(5)
    log = chain.entries
    before = getattr(log[position], name)
    setattr(log[position], name, change(before))
    assert not verify_entries(log)
    assert not chain.verify()
    assert not chain.verify_new()
    setattr(log[position], name, before)
    assert chain.verify_new()
    assert chain.verify()


@pytest.mark.parametrize("position", [0, 2, 4])
@pytest.mark.parametrize("name", FIELDS)
def test_audit_chain_with_deleted_field_fails_verification(name: str, position: int) -> None:
    chain = chain_of(5)
    log = chain.entries
    delattr(log[position], name)
    assert not verify_entries(log)
    assert not chain.verify()
    assert not chain.verify_new()


def test_audit_chain_with_edited_nested_data_fails_verification() -> None:
    chain = chain_of(3)
    log = chain.entries
    log[1].data["list"].append(2)
    assert not chain.verify()


@pytest.mark.parametrize("position", [0, 2, 4])
def test_audit_chain_with_edited_and_rehashed_entry_fails_verification(position: int) -> None:
    chain = chain_of(5)
    log = chain.entries
    log[position].data["number"] = 99
    log[position].hash = log[position].compute_hash(log[position].prev_hash)
    assert verify_entries(log) is (position == 4)  # alone, a chain does not know where it ended
    assert not chain.verify()


def test_audit_entry_verification_detects_gap_in_sequence_numbers() -> None:
    log = chain_of(3).entries
    log.append(following(log, log[0], sequence=4))
    assert not verify_entries(log)


def delete(log: list[AuditEntry], position: int) -> None:
    del log[position]


def truncate(log: list[AuditEntry], position: int) -> None:
    del log[position:]


def swap(log: list[AuditEntry], position: int) -> None:
    log[position - 1], log[position] = log[position], log[position - 1]


def repeat(log: list[AuditEntry], position: int) -> None:
    log.insert(position, log[position])


def replace_by_nothing(log: list[AuditEntry], position: int) -> None:
    log[position] = None  # type: ignore[call-overload]


SHAPES = [delete, truncate, swap, repeat, replace_by_nothing]


@pytest.mark.parametrize("position", [0, 1, 2, 3, 4])
@pytest.mark.parametrize("change", SHAPES)
def test_audit_chain_with_removed_reordered_or_repeated_entries_fails_verification(
    change: Callable[[list[AuditEntry], int], None], position: int
) -> None:
    chain = chain_of(5)
    log = chain.entries
    change(log, position)
    assert not chain.verify()
    assert not chain.verify_new()


@pytest.mark.parametrize("position", [0, 1, 2, 3, 4])
@pytest.mark.parametrize("change", [delete, truncate, swap, repeat])
def test_audit_chain_rewritten_with_valid_hashes_fails_verification(
    change: Callable[[list[AuditEntry], int], None], position: int
) -> None:
    chain = chain_of(5)
    log = chain.entries
    change(log, position)
    chain.entries = rehashed(log)
    assert verify_entries(chain.entries)
    assert not chain.verify()


def test_audit_chain_with_externally_appended_entry_fails_verification() -> None:
    chain = chain_of(3)
    log = chain.entries
    log.append(following(log, log[0]))
    assert verify_entries(log)
    assert not chain.verify()
    assert not chain.verify_new()


# ------------------------------------------------------------------------------ in a session


def edit_first(session: ConsensusProtocol) -> None:
    session.audit_log[0].data["target"] = "agent-8"


def edit_last(session: ConsensusProtocol) -> None:
    session.audit_log[-1].actor_id = "e"


def test_tally_detects_tampering_with_recent_audit_entry() -> None:
    session = ConsensusProtocol(FIVE, clock=Clock())
    assert decide(session, "AAA").hash_chain_valid
    proposal_id = session.propose("a", "release")
    cast(session, proposal_id, "AAA")
    edit_last(session)
    result = session.tally(proposal_id)
    assert not result.hash_chain_valid
    assert result.approved  # the record is broken; the votes were counted as they came
    assert session.audit_log[-1].data["hash_chain_valid"] is False
    assert not session.verify_audit_chain()


def test_tally_keeps_reporting_invalid_chain_after_first_detection() -> None:
    session = ConsensusProtocol(FIVE, clock=Clock())
    session.propose("a", "release")
    edit_last(session)
    assert not decide(session, "AAA").hash_chain_valid
    assert not decide(session, "AAA").hash_chain_valid


def test_only_full_verification_detects_tampering_with_previously_verified_entry() -> None:
    session = ConsensusProtocol(FIVE, clock=Clock())
    decide(session, "AAA")
    edit_first(session)
    assert decide(session, "AAA").hash_chain_valid
    assert not session.verify_audit_chain()
    assert session.summary()["audit_chain_valid"] is False


@pytest.mark.parametrize("change", SHAPES)
def test_audit_chain_with_tampered_entry_list_fails_verification(
    change: Callable[[list[AuditEntry], int], None],
) -> None:
    session = ConsensusProtocol(FIVE, clock=Clock())
    decide(session, "AAA")
    assert session.verify_audit_chain()
    change(session._chain.entries, 2)
    assert not session.verify_audit_chain()


@pytest.fixture
def hashing(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sequence numbers of the audit entries that are hashed, in order."""
    hashed: list[int] = []
    original = AuditEntry.compute_hash

    def counting(entry: AuditEntry, prev_hash: str = "") -> str:
        hashed.append(entry.sequence)
        return original(entry, prev_hash)

    monkeypatch.setattr(AuditEntry, "compute_hash", counting)
    return hashed


def test_tally_hashes_only_entries_since_previous_tally(hashing: list[int]) -> None:
    session = ConsensusProtocol(FIVE, clock=Clock())
    for _ in range(50):
        proposal_id = session.propose("a", "release")
        cast(session, proposal_id, "AAARR")
        written = len(session.audit_log)
        hashing.clear()
        session.tally(proposal_id)
        first_new = max(0, written - 7)  # the tally before this one, the proposal, five votes
        assert hashing == [*range(first_new, written), written]  # each once, and then its own entry


def test_verify_audit_chain_hashes_each_entry_once(hashing: list[int]) -> None:
    session = ConsensusProtocol(FIVE, clock=Clock())
    for _ in range(10):
        decide(session, "AAARR")
    hashing.clear()
    assert session.verify_audit_chain()
    assert hashing == list(range(70))


def test_summary_hashes_only_new_entries_while_no_caller_has_had_the_log(hashing: list[int]) -> None:
    session = ConsensusProtocol(FIVE, clock=Clock())
    for _ in range(10):
        decide(session, "AAARR")
    hashing.clear()
    assert [session.summary()["audit_chain_valid"] for _ in range(3)] == [True] * 3
    assert hashing == [69]


def test_summary_notices_a_change_of_an_entry_that_was_obtained_before_an_earlier_summary() -> None:
    session = ConsensusProtocol(FIVE, clock=Clock())
    decide(session, "AAA")
    first = session.audit_log[0]
    decide(session, "AAA")
    assert session.summary()["audit_chain_valid"]
    first.data["target"] = "agent-8"
    assert not session.summary()["audit_chain_valid"]


def test_summary_notices_an_edited_pickle() -> None:
    session = ConsensusProtocol(FIVE)
    session.vote(name := session.propose("a", "release", "agent-7"), "a", "approve")
    session.tally(name)
    assert session.summary()["audit_chain_valid"]
    saved = pickle.dumps(session)
    assert pickle.loads(saved).summary()["audit_chain_valid"]
    assert not pickle.loads(saved.replace(b"agent-7", b"agent-8")).summary()["audit_chain_valid"]


@pytest.mark.parametrize("length", [10, 1000])
def test_incremental_verification_stops_at_first_broken_entry(length: int, hashing: list[int]) -> None:
    chain = chain_of(length)
    log = chain.entries
    log[0].data["number"] = 99
    hashing.clear()
    assert not chain.verify_new()
    assert hashing == [0]
