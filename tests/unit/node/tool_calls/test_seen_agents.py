"""The table of the agents that a voter has seen calling: its limits, and its place in the verdict log."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from shutil import copytree

import pytest
from msgspec.structs import replace
from tests.support.node.agent_views import record_calls, verdict_on

from replication.api.messages.tool_calls.verdicts import SeenAgent
from replication.node.tool_calls.verdicts import seen_agents
from replication.node.tool_calls.verdicts.seen_agents import SeenAgentTable
from replication.node.tool_calls.verdicts.verdict_log import VerdictLog
from replication.protocol.schema.tool_calls.permits import VerdictValue


@pytest.fixture
def table(monkeypatch: pytest.MonkeyPatch) -> SeenAgentTable:
    monkeypatch.setattr(seen_agents, "MAX_SUB_AGENTS", 3)
    monkeypatch.setattr(seen_agents, "MAX_ENFORCER_ROWS", 8)
    monkeypatch.setattr(seen_agents, "MAX_ROWS", 12)
    return SeenAgentTable(sqlite3.connect(":memory:"))


def names(table: SeenAgentTable) -> list[str]:
    return [row.name for row in table.page([""], "", 100)]


def flood(table: SeenAgentTable, prefix: str, enforcer: str = "gateway") -> None:
    for number in range(20, 40):
        record_calls(table, [f"{prefix}{number}"], number, enforcer=enforcer)


def test_invented_sub_agents_displace_only_their_own_rows(table: SeenAgentTable) -> None:
    record_calls(table, ["good", "good/child", "evil"], 1)
    flood(table, "evil/")
    assert names(table) == ["evil", "evil/37", "evil/38", "evil/39", "good", "good/child"]


def test_invented_sub_agents_at_a_full_enforcement_point_displace_only_their_own_rows(table: SeenAgentTable) -> None:
    others = [f"good-{number}" for number in range(7)]
    record_calls(table, others, 1)
    flood(table, "evil/")
    assert names(table) == ["evil/39", *others]


def test_invented_agents_displace_only_the_rows_of_their_enforcement_point(table: SeenAgentTable) -> None:
    record_calls(table, ["good", "shared"], 1)
    record_calls(table, ["shared"], 2, enforcer="evil")
    flood(table, "evil-", "evil")
    assert names(table) == [*(f"evil-{number}" for number in range(32, 40)), "good", "shared"]


def test_full_table_displaces_the_rows_of_the_largest_enforcement_point(table: SeenAgentTable) -> None:
    record_calls(table, ["good"], 1)
    flood(table, "evil-", "evil")
    flood(table, "worse-", "worse")
    assert len(names(table)) == 12
    assert "good" in names(table)


def test_expiry_deletes_only_agents_that_have_not_called_since(table: SeenAgentTable) -> None:
    record_calls(table, ["old", "busy"], 1)
    record_calls(table, ["busy"], 3)
    table.expire(2)
    assert table.page([""], "", 9) == [SeenAgent("busy", 1, 3, 2, 0, 0, 0)]


def test_probe_is_not_an_agent(table: SeenAgentTable) -> None:
    table.note("acp doctor", ["admin"], [verdict_on("acp-doctor", enforcer="acp-doctor")], 1)
    table.write()
    assert names(table) == []


def test_verdict_log_after_a_kill_counts_each_verdict_once(tmp_path: Path) -> None:
    (tmp_path / "live").mkdir()
    with closing(VerdictLog(tmp_path / "live" / "log")) as log:
        log.append("gateway", ["a"], [replace(verdict_on("a/b"), number=1000)], 1)
        log.flush()
        log.append("gateway", ["a"], [replace(verdict_on("a/b", VerdictValue.DENY), number=1001)], 2)
        assert log.agents.find(["a/b"]) == [SeenAgent("a/b", 1, 1, 1, 0, 0, 0)]
        copytree(tmp_path / "live", tmp_path / "killed")
    with closing(VerdictLog(tmp_path / "killed" / "log")) as log:
        assert log.read_agents(lambda table: table.find(["a", "a/b"])) == [SeenAgent("a/b", 1, 2, 1, 1, 0, 0)]
