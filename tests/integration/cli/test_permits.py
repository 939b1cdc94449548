"""Tests of how `acp permits --last` selects tool calls."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from replication.cli.permits import latest_calls
from replication.schema.permits import PermitVerdict, VerdictValue
from replication.verify.permits import LogStatus


def verdicts_of(voter: str, *times_ms: int, status: LogStatus = LogStatus.COMMITTED) -> list[Any]:
    """Return one verdict of `voter` for the tool call at each of the given times."""
    return [
        SimpleNamespace(
            voter=voter,
            status=status,
            verdict=PermitVerdict(1, f"{time_ms:064x}", "enforcer", "agent-7", "pay", time_ms, VerdictValue.ALLOW, ""),
        )
        for time_ms in times_ms
    ]


def test_tool_call_listing_omits_old_calls_from_lagging_voter() -> None:
    verdicts = verdicts_of("node-1", 3, 4, 5) + verdicts_of("node-2", 3, 4, 5) + verdicts_of("node-3", 1, 2, 4)
    selected = latest_calls(verdicts, count=2, min_voters=2)
    assert [(item.voter, item.verdict.requested_ms) for item in selected] == [
        ("node-1", 4),
        ("node-1", 5),
        ("node-2", 4),
        ("node-2", 5),
        ("node-3", 4),
    ]


def test_one_voter_cannot_hide_tool_calls_by_inventing_newer_ones() -> None:
    verdicts = verdicts_of("node-1", 1, 2) + verdicts_of("node-2", 1, 2) + verdicts_of("node-4", 8, 9)
    assert {item.verdict.requested_ms for item in latest_calls(verdicts, count=1, min_voters=2)} == {2, 8, 9}


@pytest.mark.parametrize("status", [LogStatus.MISSING, LogStatus.CONTRADICTED])
def test_tool_call_listing_always_shows_missing_or_contradicted_verdicts(status: LogStatus) -> None:
    verdicts = [*verdicts_of("node-1", 8, 9), *verdicts_of("node-2", 8, 9), *verdicts_of("node-3", 1, status=status)]
    assert {item.voter for item in latest_calls(verdicts, count=1, min_voters=2)} == {"node-1", "node-2", "node-3"}
