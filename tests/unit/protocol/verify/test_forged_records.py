"""Tests that `verify_export` rejects forged audit logs even if a quorum has signed every block."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.protocol.ledger_builder import Forgery, LedgerBuilder, sample_ledger
from tests.support.values import changed_at, leaves, other_values

from replication._util.codec import decode, encode
from replication._util.errors import MalformedError
from replication.errors import VerificationError
from replication.protocol.ledger import admission
from replication.protocol.schema.audit_chain import CommittedBallot, Entry, Equivocation
from replication.protocol.schema.blocks import Header
from replication.protocol.schema.tally import Tally
from replication.verify import verify_export

LINKS = ("sequence", "prev_hash", "timestamp")
"""The audit entry fields that a forger recomputes anyway."""

EXAMPLES = 2
"""The number of entries per event type in which each field is forged."""


pytestmark = pytest.mark.usefixtures("fast_signatures")
"""Thousands of records are signed here."""


@cache
def builder() -> LedgerBuilder:
    return sample_ledger()


@cache
def blocks() -> list[tuple[Header, list[Entry]]]:
    return Forgery.of(builder()).blocks


def new_forgery() -> Forgery:
    """Return an unmodified copy of the audit log, ready for forging."""
    return Forgery(builder(), [(header, [*entries]) for header, entries in blocks()])


def refuses(forgery: Forgery) -> str:
    """Check that a forged audit log fails verification, and return the error message."""
    with pytest.raises(VerificationError) as caught:
        verify_export(forgery.lines(), forgery.builder.genesis)
    return str(caught.value)


def test_verify_export_with_genuine_audit_log_succeeds() -> None:
    forgery = new_forgery()
    assert forgery.lines() == builder().export()
    report = verify_export(forgery.lines(), builder().genesis)
    causes = {entry.data.cause for entry in builder().entries() if isinstance(entry.data, Tally)}
    assert causes == {"settled", "window", "closed", "expired", "released"}
    # Four epoch changes, two quarantines, a restrict and a release take effect without an executor.
    assert (report.executed, report.faulty, report.open) == (8, ("m5",), 0)


# --------------------------------------------------------------------------------------------------- every single value


def _changed(entry: Entry, path: tuple[Any, ...], new: Any) -> Entry | None:
    """Return the entry with one value replaced, or None if the result does not decode."""
    try:
        return decode(encode(changed_at(json.loads(entry.line), path, new)), Entry)
    except MalformedError:
        return None


@pytest.mark.slow
def test_verify_export_with_any_entry_value_forged_fails() -> None:
    seen: dict[Any, set[Any]] = defaultdict(set)
    for entry in builder().entries():
        for path, value in leaves(json.loads(entry.line)):
            if path and not isinstance(value, dict | list):
                seen[path[-1]].add(value)
    tried: Counter[tuple[Any, ...]] = Counter()
    forged = Counter[str]()
    passed = []
    for entry in builder().entries()[1:]:
        for path, value in leaves(json.loads(entry.line)):
            place = (entry.event_type, type(entry.data).__name__, *(key for key in path if not isinstance(key, int)))
            if not path or path[0] in LINKS or tried[place] >= EXAMPLES:
                continue
            tried[place] += 1
            for new in other_values(value, seen[path[-1]]):
                changed = _changed(entry, path, new)
                if changed is None or changed == entry:
                    continue
                forgery = new_forgery()
                height, at = forgery.locate(entry.sequence)
                forgery.blocks[height][1][at] = changed
                forged[entry.event_type] += 1
                try:
                    verify_export(forgery.lines(), builder().genesis)
                    passed.append((entry.sequence, entry.event_type, path, value, new))
                except VerificationError:
                    pass
    print(f"forged values: {dict(forged)}")
    assert not passed, "\n".join(map(str, passed))
    assert sum(forged.values()) > 500


# --------------------------------------------------------------------------------------------- whole entries and blocks


def _every_entry(change: Callable[[list[Entry], int], object]) -> Iterator[Forgery]:
    for entry in builder().entries()[1:]:
        forgery = new_forgery()
        height, at = forgery.locate(entry.sequence)
        change(forgery.blocks[height][1], at)
        yield forgery


def test_verify_export_with_entry_removed_fails() -> None:
    """Receipts and equivocation proofs are exempt, because later entries need not depend on them."""
    for sequence, forgery in enumerate(_every_entry(lambda entries, at: entries.pop(at)), start=1):
        entry = builder().entries()[sequence]
        if entry.event_type == "execute" or _is_blamed_for_late_vote(entry):
            continue
        assert refuses(forgery), entry


def _is_blamed_for_late_vote(entry: Entry) -> bool:
    return isinstance(entry.data, Equivocation)


@pytest.mark.slow
def test_verify_export_with_entry_duplicated_fails() -> None:
    for forgery in _every_entry(lambda entries, at: entries.insert(at, entries[at])):
        refuses(forgery)


def test_verify_export_rejects_swap_of_entries_whose_order_matters() -> None:
    def swap(entries: list[Entry], at: int) -> None:
        if at + 1 < len(entries):
            entries[at], entries[at + 1] = entries[at + 1], entries[at]

    kept = 0
    for sequence, forgery in enumerate(_every_entry(swap), start=1):
        first, other = (
            builder().entries()[sequence : sequence + 2] if sequence + 1 < builder().store.state.size else (None, None)
        )
        if first is None or other is None or forgery.locate(first.sequence)[0] != forgery.locate(other.sequence)[0]:
            continue
        if first.event_type == other.event_type == "vote" or {first.event_type, other.event_type} <= {
            "propose",
            "vote",
            "execute",
        }:
            kept += 1  # a block may order its commands freely
            continue
        refuses(forgery)
    assert kept


def test_verify_export_with_block_removed_fails() -> None:
    for height in range(1, builder().height):
        forgery = new_forgery()
        if any(isinstance(entry.data, CommittedBallot | Tally) for entry in forgery.blocks.pop(height)[1]):
            refuses(forgery)


def test_verify_export_rejects_block_with_same_timestamp_as_previous_block() -> None:
    forgery = new_forgery()
    header, entries = forgery.blocks[3]
    forgery.blocks[3] = (replace(header, time_ms=forgery.blocks[2][0].time_ms), entries)
    assert "not later" in refuses(forgery)


# ----------------------------------------------------------------------------------------------------- without the keys


@pytest.mark.slow
def test_verify_export_with_flipped_bit_fails() -> None:
    lines = builder().export()
    for number, line in enumerate(lines):
        for at in range(0, len(line) - 1, max(7, len(line) // 12)):
            forged = [*lines]
            forged[number] = line[:at] + bytes([line[at] ^ 1]) + line[at + 1 :]
            with pytest.raises(VerificationError):
                verify_export(forged, builder().genesis)


def test_verify_export_with_line_removed_or_duplicated_fails() -> None:
    lines = builder().export()
    for number in range(len(lines)):
        for forged in (lines[:number] + lines[number + 1 :], lines[: number + 1] + lines[number:]):
            with pytest.raises(VerificationError):
                verify_export(forged, builder().genesis)


def test_verify_export_rejects_approved_quarantine_with_empty_target(monkeypatch: pytest.MonkeyPatch) -> None:
    """The verifier rejects the empty target even though all voters approved it."""
    monkeypatch.setattr(admission, "STATUS_ACTIONS", frozenset())
    builder = LedgerBuilder()
    builder.decide(target="")
    with pytest.raises(VerificationError, match="not a valid name"):
        verify_export(builder.export(), builder.genesis)
