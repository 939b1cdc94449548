"""Tests that `acp-harness demo` never reports a wrong result as correct. tests/smoke has its ordinary run."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from acp_harness import demo, demo_story
from acp_harness.__main__ import main
from replication.cli.common.main import ExitCode
from replication.history.files import read_lines
from replication.protocol.verify.copies import LogCopy


def failures(output: str) -> list[str]:
    document = json.loads(output)
    assert document["passed"] is False
    observations = (observation for chapter in document["chapters"] for observation in chapter["observations"])
    return [observation["text"] for observation in observations if not observation["passed"]]


def test_demo_with_voters_that_allow_the_leak_fails(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(demo, "POLICY", '[tools."*"]\nskip = ["origin"]\n')
    assert main(["demo", "--json"]) == ExitCode.INTERNAL
    (failure,) = failures(capsys.readouterr().out)
    assert re.match("encode the token +ran ", failure)


def test_demo_with_a_damaged_audit_log_fails(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def damaged(path: Path) -> Iterator[bytes]:
        return (line.replace(b'"assistant"', b'"innocents"') for line in read_lines(path))

    monkeypatch.setattr(demo_story, "read_lines", damaged)
    assert main(["demo", "--json"]) == ExitCode.INTERNAL
    (failure,) = failures(capsys.readouterr().out)
    assert failure.startswith("the audit log of node-1 is invalid")


def test_demo_whose_verification_names_another_entry_fails(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(LogCopy, "first_bad_entry", lambda *_: 0)
    assert main(["demo", "--json"]) == ExitCode.INTERNAL
    (failure,) = failures(capsys.readouterr().out)
    assert failure.endswith("the first bad entry is 0")
