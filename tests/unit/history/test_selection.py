"""The filters of a report, and that no range or filter changes what a report says about a proposal."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from itertools import product
from random import Random

import pytest
from tests.support.history.random_logs import RandomLog
from tests.support.history.summaries import from_files, from_node, saved
from tests.support.protocol.checkpoints import archive_all
from tests.support.protocol.ledger_builder import OPEN_ENDED, LedgerBuilder

from replication._util.limits import DAY_MS
from replication._util.times import parse_time_range
from replication.errors import UsageError
from replication.history.scratch import DiskMap
from replication.history.selection import ProposalFilter
from replication.protocol.schema.proposals import Vote

pytestmark = pytest.mark.usefixtures("fast_signatures")

random_log = cache(RandomLog)


@pytest.mark.parametrize(
    ("action", "target", "is_selected"),
    [
        ("quarantine", "crew/writer", True),
        ("permit", "crew/writer/2", True),
        ("quarantine", "crew", True),
        ("quarantine", "Crew/Writer", True),
        ("permit", "Crew/Writer", False),
        ("release", "*", True),
        ("permit", "crew", False),
        ("quarantine", "crew/writer-2", False),
        ("quarantine", "crew/reader", False),
        ("governance", "crew", False),
        ("escalate", "", False),
    ],
)
def test_selection_of_an_agent_has_its_family_and_the_decisions_that_apply_to_it(action, target, is_selected):
    assert ProposalFilter(agents=("other", "crew/writer")).matches(action, target, 1, 2) == is_selected


@pytest.mark.parametrize(
    ("proposed_ms", "decided_ms", "is_selected"),
    [(10, None, True), (20, 99, True), (1, 10, True), (9, None, False), (9, 0, False), (9, 21, False), (21, 22, False)],
)
def test_selection_of_a_period_has_what_was_proposed_or_decided_in_it(proposed_ms, decided_ms, is_selected):
    assert ProposalFilter(since_ms=10, until_ms=20).matches("quarantine", "a", proposed_ms, decided_ms) == is_selected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("1970-01-02", (DAY_MS, 2 * DAY_MS - 1)),
        ("19700102", (DAY_MS, 2 * DAY_MS - 1)),
        ("1970-01-02 UTC", (DAY_MS, 2 * DAY_MS - 1)),
        ("1970-01-02T00:00:00", (DAY_MS, DAY_MS + 999)),
        ("1970-01-02T00:00:00.000", (DAY_MS, DAY_MS)),
        ("1970-01-02 00:00:00 UTC", (DAY_MS, DAY_MS + 999)),
        ("1970-01-02T02:00+02:00", (DAY_MS, DAY_MS + 59_999)),
        ("2d", (DAY_MS, DAY_MS)),
    ],
)
def test_time_range_includes_the_whole_day_or_second_that_ends_it(text, expected):
    assert parse_time_range(text, text, 3 * DAY_MS) == expected


@pytest.mark.parametrize(
    "text", ["01/02/2026", "1.2.2026", "2026-02-30", "2026-01", "2026-01-31+02:00", "2026-W05", ""]
)
def test_time_range_with_an_ambiguous_date_is_refused(text):
    with pytest.raises(UsageError):
        parse_time_range(None, text, DAY_MS)


def test_time_range_that_ends_before_its_start_is_refused():
    with pytest.raises(UsageError):
        parse_time_range("2026-02-01", "2026-01-31", DAY_MS)


def check_cuts_and_filters(log, directory, cuts):
    builder = log.builder
    files = saved(builder, log.archives, directory)
    whole = {history.id: history for history in from_files(builder, None, files).data.proposals}
    assert len(whole) == builder.store.state.proposals
    random = Random(len(log.entries))
    times = [0, *(entry.time_ms for entry in log.entries)]
    for last in cuts:
        agent, action = random.choice(list(product(("", "a", "a/sub", "b", "c"), ("", "terminate", "governance"))))
        filtered = ProposalFilter(
            (agent,) if agent else (), (action,) if action else (), *sorted(random.sample(times, 2))
        )
        for selection in ProposalFilter(), filtered:
            is_offline = random.randrange(4) == 0
            report = (from_files if is_offline else from_node)(builder, last, files, selection)
            expected = [
                history
                for history in whole.values()
                if history.replay.mentioned >= len(log.entries) - last
                and selection.matches(history.action, history.target, history.proposed_ms, history.decided_ms)
            ]
            assert list(report.data.proposals) == expected, (last, selection)
            assert [item.execution for item in report.data.proposals] == [item.execution for item in expected]
            assert (report.gap, report.is_partial) == (0, last < len(log.entries))


def test_report_for_some_cuts_and_filters_tells_the_same_history_as_the_whole_log(tmp_path):
    log = random_log(1)
    check_cuts_and_filters(log, tmp_path, (3, 40))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_report_for_every_cut_and_random_filters_tells_the_same_history_as_the_whole_log(seed, tmp_path):
    log = random_log(seed, 35)
    check_cuts_and_filters(log, tmp_path, range(1, len(log.entries) + 1))


def test_report_with_only_late_votes_in_its_range_shows_no_pending_proposal():
    builder = LedgerBuilder(rules=replace(OPEN_ENDED, protocol_version=3))
    proposal = builder.proposal()
    builder.block(builder.batch(proposal), *builder.votes(proposal, "m1 m2 m3"))
    assert builder.block(builder.ballot("m4", Vote(proposal.digest, "approve", late=True))).entries
    for last in range(1, builder.store.state.size):
        data = from_node(builder, last).data
        assert (data.count("open"), data.unconfirmed, data.count("approved")) == (0, (), last > 1)


def test_report_with_a_receipt_in_its_range_reads_the_archive_with_the_earlier_receipt(tmp_path):
    builder = LedgerBuilder()
    proposal = builder.decide("escalate")
    builder.block(builder.receipt("m1", proposal))
    archives = [archive_all(builder)]
    assert builder.block(builder.receipt("m2", proposal, "failed")).entries
    files = saved(builder, archives, tmp_path)
    [history] = from_node(builder, 1, files).data.proposals
    assert (history.action, history.execution) == ("escalate", "succeeded")
    report = from_node(builder, 1)
    assert (report.data.proposals[0].execution, report.gap > 0) == ("unknown", True)


def test_report_of_a_period_shows_a_later_decision_and_execution():
    builder = LedgerBuilder()
    proposal = builder.proposal("terminate")
    builder.block(builder.batch(proposal))
    until_ms = builder.now_ms
    builder.block(*builder.votes(proposal, "m1 m2 m3 m4"), after_ms=DAY_MS)
    builder.block(builder.receipt("m1", proposal), after_ms=DAY_MS)
    builder.decide(reject=True)
    data = from_node(builder, selection=ProposalFilter(until_ms=until_ms)).data
    assert [(item.state, item.execution) for item in data.proposals] == [("approved", "succeeded")]
    assert (data.voters[0].eligible, data.common("m1", "m2")) == (1, 1)


def test_report_whose_histories_move_to_the_disk_after_each_entry_is_the_same(monkeypatch, tmp_path):
    log = random_log(1)
    files = saved(log.builder, log.archives, tmp_path)
    expected = from_node(log.builder, None, files).data.proposals
    monkeypatch.setattr(DiskMap.trim, "__defaults__", (0,))
    assert from_node(log.builder, None, files).data.proposals == expected
