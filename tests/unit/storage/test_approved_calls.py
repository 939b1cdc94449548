"""Tests that a node has every call that a limit can count, or else knows that it lacks one."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from tests.support.checkpoints import archive_all, catch_up, installed, prepare
from tests.support.ledger_builder import LedgerBuilder

from replication._util.codec import decode, encode
from replication.ledger import quotas
from replication.ledger.state import DAY_MS
from replication.schema.epochs import RepairClock, UpdateRules
from replication.schema.records import Block
from replication.schema.voting_rules import ClusterRules
from replication.storage.approved_calls import ApprovedCall, approved_calls
from replication.storage.checkpoints import prune
from replication.storage.database import Store, StoreDamagedError, Write
from replication.storage.scrubber import scrub
from replication.storage.state_transfer import state_lines
from replication.verify import verify_export
from replication.verify.checkpoint import ExportedBlock


@pytest.fixture
def builder(fast_signatures: None) -> LedgerBuilder:
    return LedgerBuilder()


def approve(builder: LedgerBuilder) -> int:
    builder.approved_permit(builder.request())
    return builder.store.state.proposals


def history(store: Store, since_ms: int = 0) -> list[ApprovedCall]:
    calls: list[ApprovedCall] = []
    while page := approved_calls(store, since_ms, calls[-1].tally if calls else 0, limit=2):
        calls += page
    return calls


def test_approved_calls_are_in_the_order_of_approval_from_the_given_time(builder: LedgerBuilder) -> None:
    slow = builder.pending_call(builder.request())
    builder.block(builder.batch(slow, builder.pending_call(builder.request())))
    quick = approve(builder)
    builder.approved_permit(builder.request(), reject=True)
    builder.decide("quarantine", "another")
    builder.block(*builder.votes(slow, "m1 m2 m3 m4"))
    first, second = history(builder.store)
    assert (first.number, second.proposal, second.approved_ms) == (quick, slow, builder.now_ms)
    assert history(builder.store, builder.now_ms) == [second]
    assert history(builder.store, builder.now_ms + 1) == []


def test_checkpoint_keeps_the_calls_of_the_longest_window_at_every_step(builder: LedgerBuilder) -> None:
    builder.change(UpdateRules(replace(builder.epoch.rules, max_limit_window_days=12)))
    for _ in range(14):
        builder.block(after_ms=DAY_MS)
        approve(builder)
    since_ms = builder.now_ms - 12 * DAY_MS
    calls = history(builder.store, since_ms)
    assert len(calls) == 12
    for _ in range(2):
        builder.change(prepare(builder.store))
        for _ in prune(builder.store):
            assert approved_calls(builder.store, since_ms, limit=1) == calls[:1]
    for store in builder.store, catch_up(installed(builder), builder):
        gap, *kept = history(store)
        assert (gap.proposal, store.disclosures.get(gap.number), kept) == (None, None, calls)


@pytest.mark.parametrize("seed", range(4))
def test_history_after_archives_repairs_and_new_rules_is_complete_or_shows_its_gap(
    builder: LedgerBuilder, seed: int
) -> None:
    rng = random.Random(seed)
    times: dict[int, int] = {}
    archives = []
    for _ in range(5):
        for _ in range(rng.randint(1, 2)):
            number = approve(builder)
            times[number] = builder.now_ms
        days = rng.choice([0, 2, 11])
        for _ in range(days):
            builder.block(after_ms=DAY_MS)
        archives += archive_all(builder)
        if rng.random() < 0.5:
            builder.change(RepairClock())
            builder.block(after_ms=-days * DAY_MS - 1000)
            times = {number: min(time_ms, builder.now_ms) for number, time_ms in times.items()}
        else:
            window = rng.choice([days for days in (1, 7, 30) if days != builder.epoch.rules.max_limit_window_days])
            builder.change(UpdateRules(replace(builder.epoch.rules, max_limit_window_days=window)))
        joined = catch_up(installed(builder), builder)
        calls = history(joined)
        assert (calls, prepare(joined)) == (history(builder.store), prepare(builder.store))
        gap = max((call.number for call in calls if call.proposal is None), default=0)
        assert [call.number for call in calls if call.disclosure] == [number for number in times if number > gap]
        assert all(call.approved_ms == times[call.number] for call in calls)
    list(scrub(joined))
    verify_export(archives + builder.export(), builder.genesis)


def test_evidence_that_a_peer_left_out_of_the_state_is_missing_until_fetched(builder: LedgerBuilder) -> None:
    approve(builder)
    builder.block(after_ms=DAY_MS)
    archive_all(builder)

    def stripped(line: bytes) -> bytes:
        if b'"exportedblock"' not in line:
            return line
        block = decode(line, ExportedBlock)
        return encode(ExportedBlock(block.entries, block.commit))

    store = installed(builder, map(stripped, state_lines(builder.store, builder.store.base.height)))
    (call,) = history(builder.store)
    assert history(store) == [replace(call, disclosure=None)]
    assert store.disclosures.first_missing(0, 0) == (1, False)
    [(block, _)] = builder.store.blocks(1, 0)
    store.write(Write(disclosed=store.disclosures.missing_in(decode(block, Block))))
    assert history(store) == [call]


def test_retention_of_an_approved_call_counts_from_its_approval(builder: LedgerBuilder) -> None:
    call = builder.pending_call(builder.request())
    builder.block(builder.batch(call))
    builder.block(*builder.votes(call, "m1 m2 m3 m4"), after_ms=60_000)
    assert builder.store.disclosures.expired(0, builder.now_ms)[0] == []
    assert builder.store.disclosures.expired(0, builder.now_ms + 1)[0] == [1]


def test_counted_calls_stay_charged_for_their_space(builder: LedgerBuilder) -> None:
    approve(builder)
    archive_all(builder)
    fixed = len(builder.store._connection.serialize())
    for _ in range(40):
        approve(builder)
    builder.block(after_ms=DAY_MS)
    before = quotas.usage(builder.store.state)["m1 share"]
    archive_all(builder)
    stored = len(builder.store._connection.serialize()) - fixed
    assert stored <= quotas.usage(builder.store.state)["m1 share"] < before


@pytest.mark.parametrize("is_archived", [False, True])
@pytest.mark.parametrize("time_ms", [None, 1])
def test_damaged_time_of_an_approval_is_found_by_the_scrubber(
    builder: LedgerBuilder, time_ms: int | None, *, is_archived: bool
) -> None:
    approve(builder)
    if is_archived:
        archive_all(builder)
    builder.store.query("UPDATE proposals SET approved_ms = ? WHERE number = 1", time_ms)
    with pytest.raises(StoreDamagedError):
        list(scrub(builder.store))


@pytest.mark.parametrize(("window", "retention"), [(0, 184), (367, 400), (7, 6)])
def test_longest_window_out_of_range_or_beyond_the_retention_is_refused(window: int, retention: int) -> None:
    with pytest.raises(ValueError, match="max_limit_window_days"):
        ClusterRules(max_limit_window_days=window, evidence_retention_days=retention)
