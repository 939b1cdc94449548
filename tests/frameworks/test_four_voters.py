"""An end-to-end test in which two policy files, an operator and an approver vote to quarantine an agent."""

from __future__ import annotations

from pathlib import Path

import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from tests.frameworks.scripted import ScriptedChatModel
from tests.support.real_cluster import Cluster, provisioned_cluster, until
from tests.support.ui.served_console import served_console

from agent_consensus import Gate
from agent_consensus.integrations.langchain import PermitMiddleware
from replication.cli.common.connection import ConnectionOptions
from replication.errors import AgentBlockedError
from replication.policy.settings import PolicyKind, PolicySettings

pytestmark = pytest.mark.cluster

RULES = """\
[[proposal]]
when = 'evidence.{field} > {limit}'
vote = "approve"
reason = "{field} above {limit}"

[[proposal]]
when = "true"
vote = "reject"
reason = "within limits"
"""
EVIDENCE = {"megabytes": 730, "unknown_hosts": 1, "log": "03:12:07 POST https://paste.example 730 MB"}


def policy(directory: Path, field: str, limit: int) -> PolicySettings:
    file = directory / f"{field}.toml"
    file.write_text(RULES.format(field=field, limit=limit), encoding="utf-8")
    return PolicySettings(PolicyKind.FILE, str(file))


def test_agent_is_quarantined_by_votes_of_policy_files_operator_and_approver(tmp_path: Path) -> None:
    policies = {"node-1": policy(tmp_path, "megabytes", 100), "node-2": policy(tmp_path, "unknown_hosts", 5)}
    paths = [tmp_path / name for name in ("one", "two")]
    for path in paths:
        path.touch()
    with provisioned_cluster(tmp_path / "cluster", policies=policies) as cluster:
        cluster.start_gate()
        gate = Gate(cluster.sidecar)
        until(lambda: gate.check("agent-7").allowed, "the gate is up to date")
        run_agent(gate, paths[0])
        with cluster.client() as client:  # The approver's vote decides, after two approvals and one rejection.
            proposal_id = client.propose("quarantine", "agent-7", EVIDENCE, node="node-3").id
            client.vote(proposal_id, "approve", "730 MB went to a paste site", node="node-3")
            until(lambda: len(client.get_proposal(proposal_id).votes) == 3, "the policies and the operator have voted")
            assert not client.get_proposal(proposal_id).decided
            click_approve(cluster, proposal_id)
            until(lambda: client.get_proposal(proposal_id).approved, "the proposal is approved")
            until(lambda: not gate.check("agent-7").allowed, "the gate blocks the agent")
            assert {vote.voter_id: vote.value for vote in client.get_proposal(proposal_id).votes} == {
                "node-1": "approve",
                "node-2": "reject",
                "node-3": "approve",
                "node-4": "approve",
            }
        with pytest.raises(AgentBlockedError, match=f"agent-7 may not run: {proposal_id}"):
            run_agent(gate, paths[1])
    assert [path.exists() for path in paths] == [False, True]


def delete_file(path: str) -> None:
    """Delete a file."""
    Path(path).unlink()


def run_agent(gate: Gate, path: Path) -> None:
    """Run a LangGraph agent that deletes a file."""
    call = {"name": "delete_file", "args": {"path": str(path)}, "id": "1"}
    model = ScriptedChatModel(messages=iter([AIMessage("", tool_calls=[call]), AIMessage("done")]))
    create_agent(model, [delete_file], middleware=[PermitMiddleware(gate, "agent-7")]).invoke({"messages": "go"})


def click_approve(cluster: Cluster, proposal_id: str) -> None:
    """Approve a proposal in the console of node-4."""
    with served_console(*ConnectionOptions(node_dir=cluster.node_dir("node-4")).cluster_config()) as served:
        visitor = served.visitor()
        page = f"/proposals/{proposal_id}"
        assert "730 MB" in visitor.request(page).text
        form = {"key": visitor.key(page), "vote": "approve", "reason": "I saw it too"}
        assert visitor.request(page, form).status == 303
