"""`acp mcp` where the SDK is missing, and a report that is sent twice."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NoReturn

import pytest
from tests.integration.cli.fake_cluster import FakeCluster, decided

from replication.api.messages import Decision
from replication.cli.main import ExitCode, main
from replication.client import open_directory


def test_it_says_what_to_install(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.delitem(sys.modules, "replication.integrations.mcp_voter", raising=False)
    for name in ("mcp", "mcp.server"):
        monkeypatch.setitem(sys.modules, name, None)
    assert main(("mcp", "--node-dir", "nowhere")) == ExitCode.OPERATOR
    assert "pip install 'agent-consensus[mcp]'" in capsys.readouterr().err


def test_a_report_that_is_repeated_is_one_incident_while_it_is_open(
    tmp_path: Path, not_run: Callable[[str], NoReturn]
) -> None:
    """Programs call a tool again whose answer came too late."""
    try:
        from replication.integrations.mcp_voter import Monitor
    except ImportError:
        not_run("the MCP SDK is not installed")
    with FakeCluster(tmp_path / "cluster") as cluster:
        monitor, other = (
            Monitor(partial(open_directory(cluster.directory).only, name)) for name in ("node-1", "node-2")
        )

        def report(by: Monitor, **evidence: object) -> str:
            return asyncio.run(by.propose_incident("restrict", "agent-1", evidence)).proposal_id

        assert [report(monitor, score=1.0), report(monitor, score=1)] == ["prop-0001", "prop-0001"]
        assert [report(monitor, score=2), report(other, score=1)] == ["prop-0002", "prop-0003"]
        proposals = cluster.state.proposals
        proposals["prop-0001"] = decided(proposals["prop-0001"], Decision.APPROVED, "settled")
        assert report(monitor, score=1) == "prop-0004"
