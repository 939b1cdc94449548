"""Tests of how the Cluster and Activity pages treat the claims of a single node."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from tests.support.protocol.recorder import make_genesis
from tests.unit.admin.test_health import VOTERS, statuses

from replication.admin.doctor.checks import THIS_CLIENT, CertificateState, DoctorFinding, Severity, check_expiry
from replication.admin.doctor.health import assess
from replication.api.messages.voting import Agreement, AgreementRow
from replication.errors import VerificationError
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


def test_checkup_for_many_browsers_runs_once_and_reports_its_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    examine = AsyncMock(side_effect=ValueError("/private"))
    monkeypatch.setattr(checkup, "examine_cluster", examine)
    cache: Any = SimpleNamespace(
        voters=VOTERS,
        health=assess(VOTERS, statuses()),
        start=asyncio.create_task,
        client=SimpleNamespace(config=SimpleNamespace(discover_voters=False)),
    )

    async def poll() -> checkup.CheckupReport | None:
        shared = checkup.Checkup(cache)
        await asyncio.gather(*(shared.report() for _ in range(50)))
        return await shared.report()

    report = asyncio.run(poll())
    assert report is not None
    assert (examine.await_count, [finding.severity for finding in report.findings]) == (1, [Severity.CRITICAL])
    assert "/private" not in str(report)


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
