"""Tests of the MCP voter against a fake cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NoReturn

from tests.integration.cli.fake_cluster import FakeCluster, decided

from replication.api.messages import Decision
from replication.client import ClientConfig


def test_repeated_mcp_proposal_is_deduplicated_while_open(tmp_path: Path, not_run: Callable[[str], NoReturn]) -> None:
    """Check that a retry creates no second proposal, because MCP clients repeat a tool call that timed out."""
    try:
        from agent_consensus.integrations.mcp_voter import McpVoter
    except ImportError:
        not_run("the MCP SDK is not installed")
    with FakeCluster(tmp_path / "cluster") as cluster:
        monitor, other = (
            McpVoter(partial(ClientConfig.from_directory(cluster.directory).only, name))
            for name in ("node-1", "node-2")
        )

        def report(by: McpVoter, **evidence: object) -> str:
            return asyncio.run(by.create_proposal("escalate", "agent-1", evidence)).proposal_id

        assert [report(monitor, score=1.0), report(monitor, score=1)] == ["prop-0001", "prop-0001"]
        assert [report(monitor, score=2), report(other, score=1)] == ["prop-0002", "prop-0003"]
        proposals = cluster.state.proposals
        proposals["prop-0001"] = decided(proposals["prop-0001"], Decision.APPROVED, "settled")
        assert report(monitor, score=1) == "prop-0004"
