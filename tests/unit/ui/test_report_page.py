"""The page of a report: all of it, nothing but it, and nothing runs in it."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

import pytest
from tests.support.html_page import Page
from tests.support.ledger_builder import START_MS
from tests.support.recorder import Recorder, rich_record
from tests.unit.ui.test_report_summary import story_of

from replication.admin.doctor import Finding
from replication.api.messages import ClusterStatus, Counters, MissingInfo, VoterState
from replication.client.status import ClusterOverview
from replication.ui.report import page as module
from replication.ui.report.page import Live, Subject, render
from replication.ui.report.summary import tell
from replication.ui.text.describe import Description

EVIL = "<script>alert(1)</script>"


def subject_of(record: Recorder, last: int = 10_000) -> Subject:
    return Subject("west", "ab" * 32, START_MS + 99_000, "From a test.", story_of(record, last), head="cd" * 32)


def test_it_shows_what_is_in_the_story() -> None:
    made = render(subject_of(rich_record()))
    page = Page(made)
    for words in (
        "Agent Consensus: west",
        "2023-11-14",
        "From a test.",
        "cdcdcdcdcdcdcdcd",
        "Not asked",
        "1approved and not carried out",
        "0proven to have lied",
        "Waiting for votes",
        "Carried out by node-2, not an executor: failed it does not answer",
        "prop-0001, proposed by node-1, decided after 1.00 s",
        "score0.97",
        "node-1approved",
        "no quorum",
        "75%",
    ):
        assert words in page.text, words
    assert page.loads == []
    assert "script" not in page.tags


def test_an_empty_record() -> None:
    page = Page(render(Subject("", "ab" * 32, START_MS, "", tell([], None))))
    assert "No proposals." in page.text
    assert "figure" not in page.tags


def test_the_text_of_strangers_is_text() -> None:
    record = Recorder()
    record.report(record.decide("quarantine", EVIL), "node-2", "failed", EVIL)
    open_one = record.propose("quarantine", EVIL)
    lacking = {open_one: (MissingInfo("group <i>", 1, (EVIL,)),)}
    subject = replace(subject_of(record), name=EVIL, source=EVIL, missing=lacking)
    for case in subject.story.cases:
        case.action = EVIL  # no record has such a name, but a node can show anything
        case.matter = Description(f"{case.action} {case.target}")
    made = render(subject)
    assert {"script", "i"}.isdisjoint(Page(made).tags)
    assert "Needs 1 approval of group <i> from <script>" in Page(made).text
    assert made.count("&lt;script&gt;") > 8


def test_only_the_newest_are_listed_one_by_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_ROWS", 3)
    text = Page(render(subject_of(rich_record()))).text
    assert "The newest 3 of 5." in text
    assert "prop-0005" in text
    assert "prop-0001" not in text


def voter(name: str, *, reachable: bool) -> VoterState:
    return VoterState(name, f"{name}:1", reachable, 9, 12, "ef" * 32, 1, 0)


def test_how_the_nodes_are() -> None:
    states = tuple(voter(name, reachable=name != "node-4") for name in ("node-1", "node-2", "node-3", "node-4"))
    status = ClusterStatus("", "west", 2, 5, "node-1", 4, 1, 3, 3, "node-1", states, 0, Counters(), "1")
    picture = ClusterOverview(status, states, frozenset({"node-1", "node-2"}), {"node-2": "its disk is new"})
    finding = Finding("critical", "cluster", f"it cannot decide {EVIL}", "Bring them back.")
    subject = subject_of(rich_record())
    page = Page(render(replace(subject, live=Live(picture, [finding]))))
    for words in (
        "CANNOT DECIDE2 of 4 voters are there and sign",
        "3 of 4 are needed to decide",
        "node-1 (coordinator)answers",
        "node-2signs nothing: its disk is new",
        "node-3heard by others only",
        "node-4silent",
        "cluster it cannot decide",
    ):
        assert words in page.text, words
    assert "script" not in page.tags
    well = Live(replace(picture, signing_disabled_reason={}), [])
    page = Page(render(replace(subject, live=well)))
    assert "Can decide" in page.text
    assert "What is wrong" not in page.text


def test_many_decisions_are_drawn(monkeypatch: pytest.MonkeyPatch) -> None:
    subject = subject_of(rich_record())
    assert "figure" not in Page(render(subject)).tags
    monkeypatch.setattr(module, "ENOUGH_TO_DRAW", 1)
    assert Page(render(subject)).tags.count("figure") == 1


BROWSERS = ("chromium", "chromium-browser", "google-chrome")
QUIET = (
    *("--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"),
    *("--disable-background-networking", "--disable-component-update", "--enable-logging=stderr"),
)


def test_a_browser_shows_it_and_runs_and_loads_nothing(tmp_path: Path, not_run: Callable[[str], NoReturn]) -> None:
    browser = next(filter(None, map(shutil.which, BROWSERS)), None)
    if browser is None:
        not_run(f"none of {', '.join(BROWSERS)} is installed")
    record = Recorder()
    for target in ("<script>console.error('it ran')</script>", "<img src='http://127.0.0.1:9/x'>"):
        record.propose("escalate", target)
    made = render(replace(subject_of(record), source=EVIL))
    file = tmp_path / "page.html"

    def opened(text: str) -> tuple[Page, str]:
        file.write_text(text, encoding="utf-8")
        command = [browser, *QUIET, f"--user-data-dir={tmp_path}/browser", "--dump-dom", file.as_uri()]
        run = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
        return Page(run.stdout), run.stderr

    shown, said = opened(made)
    page = Page(made)
    assert shown.tags.count("details") == page.tags.count("details") == 2
    assert {"script", "img"}.isdisjoint(shown.tags)
    assert "CONSOLE" not in said, said
    # That this would be noticed: a script that did get in does not run, and the browser says so.
    _, said = opened(made.replace("</body>", "<script>console.error('it ran')</script></body>"))
    assert "Content Security Policy" in said
    assert "it ran" not in said.replace("console.error('it ran')", "")


def test_it_says_for_whom_a_decision_holds() -> None:
    record = Recorder()
    for action, target in (("quarantine", "<b>crew"), ("release", "a/b"), ("restrict", "*"), ("escalate", "other")):
        record.decide(action, target)
    said = re.sub(r"<[^>]*>", "", render(subject_of(record)))
    assert "Applies to &lt;b&gt;crew and all agents below it" in said
    assert "Ends the holds up to prop-0001 on a/b itself. Holds on a, * or agents below it remain." in said
    assert "Applies to every agent. It adds to the other holds" in said
    assert "Applies to other" not in said
