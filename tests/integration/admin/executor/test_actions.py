"""Tests for what the action handlers share: the documented request, and the options that select a handler."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from tests.support.admin.handlers import ACTION, Receiver, deliver, response, run, serving

from replication.cli.common.main import ExitCode, main

PAGE = Path(__file__).parents[4] / "deploy/docs/reference/executors.md"


def documented(heading: str) -> set[str]:
    """Return the names in the first column of the page's table that has this heading."""
    table = PAGE.read_text(encoding="utf-8").partition(f"\n| {heading} |")[2].partition("\n\n")[0]
    return set(re.findall(r"^\| `([\w-]+)` \|", table, re.MULTILINE))


def test_page_lists_the_fields_and_headers_that_a_webhook_receives() -> None:
    with serving(Receiver(lambda _: response(200))) as receiver:
        deliver(receiver.url)
    [request] = receiver.requests
    assert set(json.loads(request.body)) == documented("Field")
    assert set(request.headers) - {"Host", "Content-Length"} == documented("Header")
    assert (request.headers["Idempotency-Key"], json.loads(request.body)["target"]) == (ACTION.key, "agent-7")


def test_page_lists_the_variables_that_a_command_receives(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.environb", {})
    result = run(tmp_path, ["/usr/bin/env"])
    assert {line.partition("=")[0] for line in result.detail.splitlines()} == documented("Variable")


@pytest.mark.parametrize(
    "options",
    [
        ["--action-timeout", "nan"],
        ["--action-timeout", "inf"],
        ["--header-file", "headers.txt"],
        ["--action", "terminate;escalate"],
        ["--action", "Terminate"],
    ],
)
def test_execute_with_unusable_option_names_it(
    tmp_path: Path, options: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["service", "execute", "--node-dir", str(tmp_path), "--command", "true", *options]) == ExitCode.USAGE
    assert options[0] in capsys.readouterr().err
