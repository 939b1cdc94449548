"""Tests of `acp audit report --format csv` and of its filters, on exports."""

from __future__ import annotations

import csv
import io
import json
import subprocess
from dataclasses import replace
from xml.etree import ElementTree

import pytest
from tests.support.environment import program
from tests.support.history.random_logs import overtaken_change
from tests.support.history.summaries import saved
from tests.support.protocol.approvers import Phone
from tests.support.protocol.checkpoints import archive_all
from tests.support.protocol.ledger_builder import OPEN_ENDED, LedgerBuilder

from acp_harness.simulation.signatures import FastKey
from replication._util.limits import DAY_MS, PROTOCOL_VERSION
from replication.cli.audit import audit_report
from replication.cli.common.main import ExitCode, main
from replication.protocol.schema.epochs import Add, Remove
from replication.protocol.schema.proposals import Vote
from replication.protocol.verify.export import with_end
from replication.ui.report import sheet

pytestmark = pytest.mark.usefixtures("fast_signatures")

CURRENT_RULES = replace(OPEN_ENDED, protocol_version=PROTOCOL_VERSION)

TEXTS = {
    "=1+1": "'=1+1",
    "+1+1": "'+1+1",
    "-1+1": "'-1+1",
    "@SUM(1)": "'@SUM(1)",
    "  =1+1": "'  =1+1",
    "\u00a0=1+1": "'\u00a0=1+1",
    "\uff1d1+1": "'\uff1d1+1",
    "\ttab": "'\ttab",
    "\r=1+1": "'\\r=1+1",
    "\0=1+1": "'\\x00=1+1",
    "a;=1+1;b": "a;'=1+1;b",
    'a;"=1+1': "a;'\"=1+1",
    "a\r\n=1+1": "a\n'=1+1",
    "007": "'007",
    **{text: f"'{text}" for text in ("1/2", "true", "FALSE", "Jan-1", "march1", "1 March 2026")},
    "12345678901234567890": "'12345678901234567890",
    "\x1b[2J\x9b\u202e": "\\x1b[2J\\x9b\\u202e",
    **{text: text for text in ('a","=1+1', 'Grüße, "世界" ❤️\nC:\\new', "3 calls, 1 = 1", "marketing-1", "may")},
}
"""Reasons, and the cells that show them."""


@pytest.fixture
def report(tmp_path, capsys):
    """Return a function that runs the command on a ledger's files, and returns its exit code and its output."""

    def run(builder, *arguments, archives=()):
        (tmp_path / "genesis.json").write_bytes(builder.genesis.raw)
        saved(builder, archives, tmp_path)
        files = "--from", tmp_path, "--genesis", tmp_path / "genesis.json"
        return main(["audit", "report", *map(str, (*files, *arguments))]), capsys.readouterr()

    return run


def rows_of(result):
    code, output = result
    assert (code, output.out[0], output.out[-2:]) == (ExitCode.OK, "\N{BYTE ORDER MARK}", "\r\n")
    return list(csv.DictReader(io.StringIO(output.out[1:], newline=""), strict=True))


def with_reasons(reasons):
    builder = LedgerBuilder()
    for reason in reasons:
        proposal = builder.proposal("escalate", "=cmd|x")
        builder.block(builder.batch(proposal), *builder.votes(proposal, "m1 m2 m3", reason=reason))
    return builder


def test_csv_row_has_each_vote_with_its_reason_and_the_execution(report):
    builder = LedgerBuilder(rules=CURRENT_RULES)
    phone = Phone(builder.genesis.cluster, "anna", key=FastKey)
    builder.decide("governance", "anna", evidence=phone.enrollment)
    proposal = builder.proposal("escalate", "crew/%C3%BC", requested_by="dora")
    builder.block(builder.batch(proposal), builder.relay(phone.approval(proposal.digest, reason="seen")))
    builder.block(*builder.votes(proposal, "m1 m2 m3", reason="risky", requested_by="bob"), after_ms=1000)
    builder.block(builder.ballot("m4", Vote(proposal.digest, "reject", "harmless", late=True)))
    builder.block(builder.receipt("m1", proposal, "failed", "timeout"))
    builder.block(after_ms=DAY_MS)
    builder.block(builder.receipt("m2", proposal))
    assert rows_of(report(builder, "--format", "csv", "--agent", "crew/ü")) == [
        {
            **{"proposal": "prop-0002", "proposed_utc": "2023-11-14 22:13:20", "decided_utc": "2023-11-14 22:13:21"},
            **{"action": "escalate", "target": "crew/ü", "tool": "", "proposer": "m1", "requested_by": "dora"},
            **{"decision": "approved", "cause": "settled", "execution": "succeeded"},
            **{"executed_utc": "2023-11-15 22:13:21", "receipts": "m1 failed: timeout\nm2 succeeded"},
            **{f"m{number} vote": "approve" for number in (1, 2, 3)},
            **{f"m{number} reason": "risky" for number in (1, 2, 3)},
            **{"m4 vote": "reject (late)", "m4 reason": "harmless"},
            **{"approver anna vote": "approve", "approver anna reason": "seen"},
            **{"votes_requested_by": "m1: bob\nm2: bob\nm3: bob", "evidence": '{"seen": "it"}'},
            **{"verified": "yes", "partial": "no", "absent_when_needed": ""},
        }
    ]


def test_csv_has_columns_for_former_and_later_voters(report):
    builder = LedgerBuilder()
    first = builder.proposal()
    builder.block(builder.batch(first), *builder.votes(first, "m1 m2 m3"))
    builder.change(Add(builder.voter("x1")))
    builder.block(builder.rejoin("x1"))
    builder.change(Remove("m1"))
    last = builder.proposal(target="b", by="m2")
    builder.block(builder.batch(last), *builder.votes(last, "x1 m2 m3"))
    rows = rows_of(report(builder, "--format", "csv", "--action", "quarantine"))
    assert [[row[f"{name} vote"] for name in ("m1", "m4", "x1")] for row in rows] == [
        ["approve", "none", ""],
        ["", "none", "approve"],
    ]


def test_csv_names_each_outcome_of_an_execution(report):
    builder = LedgerBuilder(5)
    overtaken_change(builder)
    builder.decide("terminate")
    builder.decide("terminate")
    builder.block(builder.receipt("m1", builder.decide("escalate", "b"), "failed"))
    builder.approved_permit(builder.request("c"))
    builder.decide(reject=True)
    executions = [row["execution"] for row in rows_of(report(builder, "--format", "csv"))]
    assert executions == ["skipped", "applied", "superseded", "pending", "failed", "permitted", ""]


def test_csv_keeps_text_that_looks_like_a_formula_or_a_number_as_text(report):
    rows = rows_of(report(with_reasons(TEXTS), "--format", "csv"))
    assert [row["m1 reason"] for row in rows] == list(TEXTS.values())
    assert {row["target"] for row in rows} == {"'=cmd|x"}


def test_csv_cuts_a_cell_that_excel_would_split(report):
    builder = LedgerBuilder()
    builder.decide(evidence={"text": "x" * 40_000})
    [row] = rows_of(report(builder, "--format", "csv"))
    assert (len(row["evidence"]), row["evidence"][-1]) == (sheet.MAX_CELL, "…")


def test_csv_on_a_terminal_has_one_harmless_line_for_each_row(report, monkeypatch):
    builder = with_reasons(TEXTS)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    lines = report(builder, "--format", "csv")[1].out.removesuffix("\n").split("\n")
    assert (len(lines), all(map(str.isprintable, lines))) == (len(TEXTS) + 1, True)


@pytest.mark.external
@pytest.mark.slow
@pytest.mark.parametrize("separators", ["44", "59"], ids=["comma", "semicolon"])
def test_csv_opens_in_libreoffice_with_dates_and_without_formulas(report, tmp_path, separators):
    soffice = program("soffice")
    assert report(with_reasons(TEXTS), "--format", "csv", "-o", tmp_path / "log.csv")[0] == ExitCode.OK
    (tmp_path / "control.csv").write_text('"=1+1"\n')
    profile = f"-env:UserInstallation={(tmp_path / 'profile').as_uri()}"
    # The options detect special numbers, trim blanks and evaluate formulas.
    options = f"--infilter=CSV:{separators},34,76,1,,1033,false,true,false,false,true,0,true"
    command = [soffice, profile, "--headless", options, "--convert-to", "fods", "log.csv", "control.csv"]
    subprocess.run(command, cwd=tmp_path, check=True, capture_output=True, timeout=120)
    assert "table:formula=" in (tmp_path / "control.fods").read_text()
    text = (tmp_path / "log.fods").read_text()
    assert "table:formula=" not in text
    if separators == "44":
        rows = ElementTree.fromstring(text).findall(".//{*}table-row")  # The test made the file.
        assert (len(rows), text.count('office:value-type="float"')) == (len(TEXTS) + 1, 0)
        assert 'office:date-value="2023-11-14T22:13:20"' in text
        assert "Grüße, &quot;世界&quot;" in text


def test_csv_file_stays_unchanged_after_a_failure_midway(report, tmp_path, monkeypatch):
    builder = with_reasons(["first", "second"])
    target = tmp_path / "log.csv"
    target.write_text("earlier")
    as_text = sheet.as_text

    def fill_disk(text):
        if text == "second":
            raise OSError(28, "No space left on device")
        return as_text(text)

    monkeypatch.setattr(sheet, "as_text", fill_disk)
    assert report(builder, "--format", "csv", "-o", target)[0] == ExitCode.OPERATOR
    assert (target.read_text(), list(tmp_path.glob(".*"))) == ("earlier", [])


def test_filters_and_csv_cover_the_whole_log_and_the_plain_report_says_that_it_is_partial(report, monkeypatch):
    builder = LedgerBuilder()
    builder.decide("escalate", "crew/a", reject=True)
    archives = [archive_all(builder)]
    builder.block(after_ms=DAY_MS)
    builder.decide("restrict", "other")
    monkeypatch.setattr(audit_report, "RECENT_ENTRIES", 2)

    def listed(*arguments):
        document = json.loads(report(builder, "--json", *arguments, archives=archives)[1].out)
        return [item["action"] for item in document["proposals"]], document["partial"]

    assert listed() == (["restrict"], True)
    assert "partial" in report(builder, archives=archives)[1].err
    assert listed("--agent", "crew") == listed("--action", "Escalate") == (["escalate"], False)
    assert listed("--action", "escalate,restrict") == (["escalate", "restrict"], False)
    assert listed("--until", "2023-11-14") == (["escalate", "governance"], False)
    assert listed("--since", "2023-11-15", "--until", "2023-11-15") == (["restrict"], False)
    assert "prop-0001" in report(builder, "--agent", "crew", archives=archives)[1].out
    assert len(rows_of(report(builder, "--format", "csv", archives=archives))) == 3


def test_csv_without_an_archive_says_that_it_is_partial(report):
    builder = LedgerBuilder()
    builder.decide(reject=True)
    archive_all(builder)
    result = report(builder, "--format", "csv")
    assert ([row["partial"] for row in rows_of(result)], "lacks" in result[1].err) == (["yes"], True)


@pytest.mark.parametrize("end", ["archive", "incomplete"])
def test_csv_from_a_file_without_an_attested_end_says_that_it_is_partial(report, monkeypatch, end):
    builder = LedgerBuilder(rules=CURRENT_RULES)
    builder.decide()
    *lines, last = builder.export()
    monkeypatch.setattr(builder, "export", lambda: [*lines, with_end(last, end)])
    result = report(builder, "--format", "csv")
    assert ([row["partial"] for row in rows_of(result)], "warning" in result[1].err) == (["yes"], True)


def test_report_from_an_export_says_up_to_which_time_the_log_is_complete(report):
    builder = LedgerBuilder(rules=CURRENT_RULES)
    builder.decide()
    assert json.loads(report(builder, "--json")[1].out)["complete_ms"] == builder.now_ms
    assert "complete up to 2023-11-14 22:13:20 UTC" in report(builder, "--format", "csv")[1].err


@pytest.mark.parametrize(
    "arguments",
    ["--format csv --json", "--format csv --voter m1", "-o log.csv", "--until 01/02/2026", "--agent a//b"],
)
def test_report_with_unusable_options_is_refused(report, arguments):
    assert report(LedgerBuilder(), *arguments.split())[0] == ExitCode.USAGE


def test_csv_masks_the_credentials_that_the_log_has_stored(report):
    builder = with_reasons(["pwd=hunter2"])
    builder.decide(evidence={"pin": 1234})
    first, second = rows_of(report(builder, "--format", "csv"))
    assert (first["m1 reason"], second["evidence"]) == ("pwd=[masked:password]", '{"pin": "[masked:number]"}')
