"""Approvers are told, by a process beside a node: what waits, what became of it, and what nobody carried out."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.e2e.conftest import MakeCluster
from tests.e2e.test_monitoring import metrics_port, value
from tests.support import acp_processes
from tests.support.real_cluster import WAIT_SECONDS, run_acp, until
from tests.support.webhooks import webhook

from replication._util.files import write_private

pytestmark = pytest.mark.cluster


@contextmanager
def notifier(node_dir: Path) -> Iterator[None]:
    """`acp notify` beside the node of a node directory, ended with SIGTERM."""
    process = acp_processes.start("notify", "--node-dir", str(node_dir), log=node_dir.parent / "notify.log")
    try:
        yield
    finally:
        process.terminate()
        assert process.wait(WAIT_SECONDS) == 0


def noted(node_dir: Path) -> str:
    """What it remembers to have said."""
    state = node_dir / "notify.state"
    return state.read_text() if state.exists() else ""


def test_from_a_proposal_to_what_was_not_carried_out(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(executors=["fence-1"], metrics=True)  # which does not run
    node_dir = cluster.node_dir("node-2")
    with webhook() as approvers, cluster.client() as client:
        settings = (
            f'urls = ["{approvers.url}"]\nconsole = "https://votes.example"\npolicy_seconds = 0\nexecutor_seconds = 0'
        )
        write_private(node_dir / "notify.toml", settings.encode())
        assert run_acp("notify", "--node-dir", str(node_dir), "--test").out == "JSON (address 1): sent\n"

        with notifier(node_dir):
            made = client.propose("terminate", "agent-42 <!channel> @here", {"score": 0.97}, node="node-1")
            until(lambda: "prop-0001" in noted(node_dir), "approvers hear of it")
            matter = 'terminate "agent-42 [<]!channel> [@]here"'
            assert approvers.titles[1] == f"{matter}: your vote is needed"
            proposer, missing, command, link = approvers.taken[1]["message"].split("\n")
            assert proposer == "prop-0001, proposed by node-1 (says: for admin)"
            assert missing.startswith("needs 3 more approvals from node-1, node-2, node-3 or node-4; ")
            assert "the vote closes in 59 min" in missing
            assert link == "https://votes.example/proposals/prop-0001"
            assert value(metrics_port(cluster, "node-2"), "acp_votes_awaited") == 1
            assert value(metrics_port(cluster, "node-2"), "acp_vote_half_time_timestamp_seconds") > time.time()
            assert run_acp(*command.split()[1:]).out.count("agent-42") == 1
        with notifier(node_dir):
            for node in ("node-2", "node-3", "node-4"):
                client.vote(made.id, "approve", node=node)
            until(lambda: len(approvers.taken) == 4, "approvers hear of the end")
        assert value(metrics_port(cluster, "node-2"), "acp_votes_awaited") == 0
        assert approvers.titles[2:] == [f"{matter}: approved", f"{matter}: approved, but not carried out"]
        assert "carried out: not yet, no executor has reported" in approvers.taken[3]["message"]
    assert "secret-path" not in (cluster.directory / "notify.log").read_text()
