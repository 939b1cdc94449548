"""Tests for the content and safety of the HTML report."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest
from tests.support.html_page import Page
from tests.support.ledger_builder import START_MS
from tests.support.recorder import Recorder, sample_recorder
from tests.unit.ui.test_health import VOTERS, status_of, statuses
from tests.unit.ui.test_report_summary import report_data_of

from replication.admin.doctor import Finding, Severity
from replication.api.messages import UnmetCondition
from replication.ui.console.health import assess
from replication.ui.console.report import page as module
from replication.ui.console.report.page import LiveStatus, ReportInput, render
from replication.ui.console.report.summary import build_report_data
from replication.ui.text.describe import Description

EVIL = "<script>alert(1)</script>"


def report_input_of(recorder: Recorder, last: int = 10_000) -> ReportInput:
    return ReportInput(
        "west", "ab" * 32, START_MS + 99_000, "From a test.", report_data_of(recorder, last), head="cd" * 32
    )


def test_report_shows_proposals_votes_and_receipts() -> None:
    html = render(report_input_of(sample_recorder()))
    page = Page(html)
    for expected in (
        "Agent Consensus: west",
        "2023-11-14",
        "From a test.",
        "cdcdcdcdcdcdcdcd",
        "cluster health was not checked",
        "1approved but not executed",
        "0equivocated",
        "Pending",
        "Execution reported by node-2 (not an executor): failed it does not answer",
        "prop-0001, proposed by node-1, decided after 1.00 s",
        "score0.97",
        "node-1Approved",
        "No quorum",
        "75%",
    ):
        assert expected in page.text, expected
    assert page.loads == []
    assert "script" not in page.tags


def test_report_of_empty_audit_log_shows_no_proposals() -> None:
    page = Page(render(ReportInput("", "ab" * 32, START_MS, "", build_report_data([], None))))
    assert "No proposals." in page.text
    assert "figure" not in page.tags


def test_report_escapes_untrusted_text() -> None:
    recorder = Recorder()
    recorder.report(recorder.decide("quarantine", EVIL), "node-2", "failed", EVIL)
    open_id = recorder.propose("quarantine", EVIL)
    missing = {open_id: (UnmetCondition("group <i>", 1, (EVIL,)),)}
    report = replace(report_input_of(recorder), name=EVIL, source=EVIL, missing=missing)
    for proposal in report.data.proposals:
        proposal.action = EVIL  # Not valid in an audit log, but a Byzantine node can return anything.
        proposal.description = Description(f"{proposal.action} {proposal.target}")
    html = render(report)
    assert {"script", "i"}.isdisjoint(Page(html).tags)
    assert "Needs 1 approval from group <i> (<script>" in Page(html).text
    assert html.count("&lt;script&gt;") > 8


def test_report_over_row_limit_lists_only_the_newest_proposals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_ROWS", 3)
    text = Page(render(report_input_of(sample_recorder()))).text
    assert "The newest 3 of 5." in text
    assert "prop-0005" in text
    assert "prop-0001" not in text


def test_report_of_running_cluster_shows_node_health_and_findings() -> None:
    reports = statuses("node-1", down="node-4")
    reports["node-2"] = status_of("node-2", down="node-4", signing_disabled_reason=f"its disk is new {EVIL}")
    finding = Finding(Severity.CRITICAL, "cluster", f"it cannot decide {EVIL}", "Bring them back.")
    report = report_input_of(sample_recorder())
    page = Page(render(replace(report, live=LiveStatus(assess(VOTERS, reports), [finding]))))
    for expected in (
        "No quorum2 of 4 voters are online and signing. The quorum is 3.",
        "node-1 Coordinator Online",
        "node-2 Not signing its disk is new",
        "node-3 Reachable only by peers",
        "node-4 Unreachable",
        "cluster it cannot decide",
    ):
        assert expected in " ".join(page.text.split()), expected
    assert "script" not in page.tags
    page = Page(render(replace(report, live=LiveStatus(assess(VOTERS, statuses()), []))))
    assert "Tolerates 1 more fault" in page.text
    assert "Findings" not in page.text


def test_report_draws_a_chart_only_with_enough_decisions(monkeypatch: pytest.MonkeyPatch) -> None:
    report = report_input_of(sample_recorder())
    assert "figure" not in Page(render(report)).tags
    monkeypatch.setattr(module, "MIN_CHART_DECISIONS", 1)
    assert Page(render(report)).tags.count("figure") == 1


def test_report_states_which_agents_a_decision_applies_to() -> None:
    recorder = Recorder()
    for action, target in (("quarantine", "<b>crew"), ("release", "a/b"), ("restrict", "*"), ("escalate", "other")):
        recorder.decide(action, target)
    output = re.sub(r"<[^>]*>", "", render(report_input_of(recorder)))
    assert "Applies to &#34;&lt;b&gt;crew&#34; and all agents below it" in output
    assert "Ends the holds up to prop-0001 on a/b itself. Holds on a, * or agents below it remain." in output
    assert "Applies to every agent. It adds to the other holds" in output
    assert "Applies to other" not in output
