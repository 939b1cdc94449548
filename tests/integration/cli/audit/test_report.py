"""Tests of `acp audit report --from`, which verifies an audit log export before summarizing it."""

from __future__ import annotations

import io
import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.history.random_logs import overtaken_change
from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.protocol.recorder import sample_recorder

from replication.cli.common.main import ExitCode, main


@pytest.fixture(scope="module")
def exported(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory that contains an audit log export and its genesis file."""
    directory = tmp_path_factory.mktemp("exported")
    record = sample_recorder()
    (directory / "genesis.json").write_bytes(record.genesis.raw)
    (directory / "record.jsonl").write_bytes(b"".join(record.builder.export()))
    return directory


def arguments(directory: Path, *more: str) -> list[str]:
    return [
        "audit",
        "report",
        "--from",
        str(directory / "record.jsonl"),
        "--genesis",
        str(directory / "genesis.json"),
        *more,
    ]


def test_report_from_export_states_that_it_was_verified(exported: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(arguments(exported, "--json")) == ExitCode.OK
    document = json.loads(capsys.readouterr().out)
    assert "every signature, tally and commit was verified" in document["source"]
    assert document["can_decide"] is None  # no node was queried


def test_report_from_export_prints_text_and_json_statistics(exported: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(arguments(exported)) == ExitCode.OK
    shown = capsys.readouterr().out.split("\n")
    assert any(line.split() == ["approved", "2"] for line in shown)
    assert main(arguments(exported, "--json", "--last", "19")) == ExitCode.OK
    document = json.loads(capsys.readouterr().out)
    assert (document["first_entry"], document["audit_size"], document["findings"]) == (13, 32, None)
    assert {item["id"]: item["state"] for item in document["proposals"]}["prop-0006"] == "approved"


def test_report_shows_voter_agreement_and_individual_votes(exported: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(arguments(exported)) == ExitCode.OK
    shown = capsys.readouterr().out
    assert re.search(r"^ *node-2 +75% +- +100%", shown, re.MULTILINE), shown
    assert main(arguments(exported, "--voter", "node-1")) == ExitCode.OK
    assert re.search(r"prop-0001 .* approve", capsys.readouterr().out)
    assert main(arguments(exported, "--voter", "nobody")) == ExitCode.USAGE


def test_report_from_tampered_export_fails_and_prints_no_report(
    exported: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    record = (exported / "record.jsonl").read_bytes()
    (tmp_path / "genesis.json").write_bytes((exported / "genesis.json").read_bytes())
    for changed in (record.replace(b'"outcome":"failed"', b'"outcome":"succeeded"'), record[:-300]):
        (tmp_path / "record.jsonl").write_bytes(changed)
        assert main(arguments(tmp_path)) == ExitCode.VERIFICATION
        output = capsys.readouterr()
        assert output.out == ""
        assert "Traceback" not in output.err


def test_report_reads_export_from_stdin(
    exported: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    record = io.BytesIO((exported / "record.jsonl").read_bytes())
    monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=record))
    code = main(["audit", "report", "--from", "-", "--genesis", str(exported / "genesis.json"), "--json"])
    assert (code, json.loads(capsys.readouterr().out)["audit_size"]) == (ExitCode.OK, 32)


def test_report_with_missing_genesis_or_export_names_the_problem(
    exported: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["audit", "report", "--from", str(exported / "record.jsonl")]) == ExitCode.USAGE
    assert "genesis" in capsys.readouterr().err
    missing = main(["audit", "report", "--from", str(exported / "none"), "--genesis", str(exported / "genesis.json")])
    assert missing == ExitCode.OPERATOR
    assert "Cannot read" in capsys.readouterr().err


@pytest.mark.usefixtures("fast_signatures")
def test_report_does_not_confirm_an_approved_change_that_the_ledger_skipped(tmp_path, capsys):
    builder = LedgerBuilder(5)
    overtaken_change(builder)
    (tmp_path / "genesis.json").write_bytes(builder.genesis.raw)
    (tmp_path / "record.jsonl").write_bytes(b"".join(builder.export()))
    assert main(arguments(tmp_path, "--json")) == ExitCode.OK
    document = json.loads(capsys.readouterr().out)
    outcomes = [(item["state"], item["is_applied"], item["confirmed"]) for item in document["proposals"]]
    assert outcomes == [("approved", False, False), ("approved", True, True)]
    assert main(arguments(tmp_path)) == ExitCode.OK
    assert "skipped changes prop-0001 " in " ".join(capsys.readouterr().out.lower().replace(":", " ").split())
    [removal] = builder.entries("governance")
    assert document["changes"] == [
        {
            "sequence": removal.sequence,
            "time_ms": removal.time_ms,
            "epoch": 1,
            "actor": "cluster",
            "description": "remove m5",
            "proposal_id": "prop-0002",
        }
    ]


def test_verify_names_an_empty_file(exported, tmp_path, capsys):
    (tmp_path / "nothing.json").touch()
    code = main(["verify", str(tmp_path / "nothing.json"), "--genesis", str(exported / "genesis.json")])
    assert (code, "nothing.json is empty" in " ".join(capsys.readouterr().err.split())) == (8, True)


@pytest.mark.usefixtures("fast_signatures")
def test_report_gives_null_for_what_an_export_does_not_show(tmp_path, capsys):
    builder = LedgerBuilder()
    decided, still_open = builder.proposal(), builder.proposal(target="agent-8")
    builder.block(builder.batch(decided, still_open), *builder.votes(decided, approve="m1 m2 m3"))
    (tmp_path / "genesis.json").write_bytes(builder.genesis.raw)
    (tmp_path / "record.jsonl").write_bytes(b"".join(builder.export()))
    assert main(arguments(tmp_path, "--json")) == ExitCode.OK
    document = json.loads(capsys.readouterr().out)
    assert [item["missing"] for item in document["proposals"]] == [[], None]
    assert (document["agreement"]["m1"]["m2"], document["agreement"]["m1"]["m4"]) == (1.0, None)
