"""Tests of how the Cluster and Activity pages treat the claims of a single node."""

from __future__ import annotations

import asyncio
import re
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from rich.console import Console
from tests.support.protocol.recorder import Recorder, make_genesis
from tests.unit.admin.test_health import VOTERS, status_of, statuses
from tests.unit.history.test_summary import report_data_of

from replication.admin.doctor.checks import (
    THIS_CLIENT,
    Availability,
    CertificateState,
    DoctorFinding,
    Observations,
    Severity,
    check_expiry,
)
from replication.admin.doctor.health import assess
from replication.api.messages.cluster import ClusterStatus
from replication.api.messages.voting import Agreement, AgreementRow
from replication.cli.audit.voter_report import VoterReport
from replication.errors import VerificationError
from replication.node.rpc import cluster_responses
from replication.protocol.schema.tool_calls.permits import VerdictValue
from replication.ui.activity.calls import CallOutcome, LoggedCall, VoterVerdict
from replication.ui.activity.dissent import recent_shared_dissent
from replication.ui.console import checkup
from replication.ui.console.pages.activity import call_row, parse_query
from replication.ui.console.pages.cluster import proposal_matrix
from replication.verify import EpochChain


@pytest.mark.parametrize("subject", ["node-4", "invented-{}"])
def test_findings_for_viewers_omit_local_files_and_one_nodes_flood(subject: str) -> None:
    flood = [DoctorFinding(Severity.CRITICAL, subject.format(number), "x" * 10_000, "") for number in range(100)]
    real = DoctorFinding(Severity.WARNING, "node-2", "the node is unreachable", "")
    own = check_expiry(THIS_CLIENT, CertificateState(1, 1, "cannot write /private/tls"), 0)
    shown = checkup.for_viewers([*flood, real, *own], VOTERS)
    assert real in shown
    assert len(shown) == checkup.MAX_FINDINGS_PER_SUBJECT + 2
    assert max(len(finding.message) for finding in shown) == checkup.MAX_CHARACTERS
    assert "/private" not in str(shown)


def test_findings_for_viewers_list_a_dead_node_before_other_warnings() -> None:
    shadow = DoctorFinding(Severity.WARNING, "cluster", "shadow mode is on", "")
    dead = DoctorFinding(Severity.WARNING, "node-2", "the node is unreachable", "")
    critical = DoctorFinding(Severity.CRITICAL, "node-3", "the volume is full", "")
    assert checkup.for_viewers([shadow, dead, critical], VOTERS, ["node-2"]) == [critical, dead, shadow]


class Examined:
    """A checkup whose survey, examination and clock the test controls."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 0.0
        self.cache: Any = SimpleNamespace(
            voters=VOTERS,
            statuses=statuses(),
            health=assess(VOTERS, statuses()),
            start=asyncio.create_task,
            client=SimpleNamespace(config=None),
        )
        self.observe = AsyncMock()
        monkeypatch.setattr(checkup, "collect_observations", self.observe)
        monkeypatch.setattr(checkup, "examine_nodes", AsyncMock(return_value=([], ())))
        monkeypatch.setattr(checkup, "time", SimpleNamespace(monotonic=lambda: self.now))
        self.checkup = checkup.Checkup(self.cache)

    def examine(self, seen: dict[str, ClusterStatus], browsers: int = 1) -> None:
        async def request() -> None:
            for task in [self.checkup.refresh() for _ in range(browsers)]:
                await task

        self.observe.return_value = Observations(seen, 0, {})
        asyncio.run(request())

    @property
    def verdict(self) -> Availability | None:
        report = self.checkup.report()
        return report and report.availability


@pytest.fixture
def examined(monkeypatch: pytest.MonkeyPatch) -> Examined:
    return Examined(monkeypatch)


ONE_DOWN = statuses(*VOTERS[:3], down="node-4")
NO_QUORUM = {node: status_of(node, can_progress=False) for node in VOTERS[:2]}


def test_checkup_for_many_browsers_runs_once_and_reports_its_failure(examined: Examined) -> None:
    examined.observe.side_effect = ValueError("/private")
    examined.examine({}, browsers=50)
    report = examined.checkup.report()
    assert report is not None
    assert (examined.observe.await_count, [finding.severity for finding in report.findings]) == (1, [Severity.CRITICAL])
    assert (report.availability, "/private" in str(report)) == (Availability.UNKNOWN, False)


def test_checkup_after_the_quorum_is_lost_or_regained_withholds_the_earlier_verdict(examined: Examined) -> None:
    for seen, verdict in [(statuses(), "Healthy"), (NO_QUORUM, "UNAVAILABLE"), (statuses(), "Healthy")]:
        examined.cache.statuses = seen
        assert examined.verdict is None
        examined.now += checkup.MIN_INTERVAL_SECONDS
        examined.examine(seen)
        assert examined.verdict == verdict


def test_checkup_with_a_voter_that_comes_and_goes_shows_each_new_report_for_a_while(examined: Examined) -> None:
    examined.examine(statuses())
    examined.cache.statuses = ONE_DOWN
    assert examined.verdict is Availability.HEALTHY
    examined.now += checkup.MIN_INTERVAL_SECONDS
    assert examined.verdict is None


def test_checkup_that_differs_from_the_survey_shows_the_voters_that_it_saw(examined: Examined) -> None:
    examined.cache.statuses = NO_QUORUM
    examined.examine(ONE_DOWN)
    examined.now += checkup.INTERVAL_SECONDS
    report = examined.checkup.report()
    assert report is not None
    assert (report.availability, report.health.down) == (Availability.DEGRADED, ["node-4"])


def test_checkup_without_changes_runs_less_often_and_its_report_expires(examined: Examined) -> None:
    for second in range(100):
        examined.now = second
        examined.examine(statuses())
    assert examined.observe.await_count == 5  # After 0, 6, 18, 42 and 72 s.
    examined.now += checkup.MAX_AGE_SECONDS
    assert examined.verdict is None


def test_proposal_matrix_has_the_rates_and_blocs_of_the_report() -> None:
    recorder = Recorder()
    for number in range(23):
        votes = {"node_4": "reject" if number < 10 else "approve"} | dict.fromkeys(("node_1", "node_2"), "approve")
        recorder.vote(recorder.propose("escalate", f"agent-{number}"), **votes, node_3="approve")
    data = report_data_of(recorder)
    matrix = proposal_matrix(cluster_responses.agreement(data.pairs, data.voter_ids), data.voter_ids)
    assert matrix.blocs == data.blocs != []
    with (terminal := Console(width=200)).capture() as printed:
        terminal.print(*VoterReport(data, {}, {}).tables())
    assert matrix.pairs["node-4"]["node-1"].percent == "56%"  # 13 of 23 is 56.5%.
    assert re.search(r"node-4 +56% +56% ", printed.get())


def test_proposal_matrix_with_malformed_rates_omits_them() -> None:
    agreement = Agreement(VOTERS, (AgreementRow((1.0, 0.5, float("nan"), 7.0), (4, 4, 4, 4)), AgreementRow((), ())))
    assert proposal_matrix(agreement, VOTERS).pairs["node-1"] == {"node-2": (2, 4)}


def test_shared_dissent_in_votes_that_too_few_voters_confirm_accuses_nobody() -> None:
    async def pages(_request: object) -> Any:
        yield SimpleNamespace(verified=False, items=())

    client: Any = SimpleNamespace(audit_head=AsyncMock(return_value=SimpleNamespace(audit_size=9)), pages=pages)
    with pytest.raises(VerificationError):
        asyncio.run(recent_shared_dissent(client, (*VOTERS, "node-5")))


def test_call_row_of_unconfirmed_call_shows_no_outcome() -> None:
    verdicts = (VoterVerdict("node-4", VerdictValue.ALLOW),)
    call = LoggedCall("", 0, "", "agent", "tool", CallOutcome.ALLOWED, verdicts, is_confirmed=False)
    row = call_row(call, EpochChain(make_genesis()))
    assert (row.label, row.style, row.silent) == ("Unconfirmed", "odd", list(VOTERS[:3]))


def test_call_row_with_one_deviating_reason_shows_the_common_reason() -> None:
    verdicts = tuple(
        VoterVerdict(voter, VerdictValue.DENY, "fake" if voter == "node-1" else "leak") for voter in VOTERS
    )
    row = call_row(LoggedCall("", 0, "", "agent", "tool", CallOutcome.DENIED, verdicts), EpochChain(make_genesis()))
    assert row.reason == (list(VOTERS[1:]), "leak")


def test_activity_query_on_a_later_page_keeps_the_time_range() -> None:
    first = parse_query({"since": "1h"}, 10**12)
    assert parse_query({"since": "1h", "at": str(first.end_ms)}, 2 * 10**12) == first
