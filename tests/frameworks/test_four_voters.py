"""All there is in one story: an agent is stopped by two monitors with rules, a language model and an approver."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Any

import pytest
from langchain_core.messages import AIMessage
from mcp import Client, StdioServerParameters
from tests.frameworks.scripted import ScriptedChatModel
from tests.frameworks.test_examples import example
from tests.support.real_cluster import Cluster, made_cluster, until
from tests.support.served_console import served_console

from replication.cli.options import Connection
from replication.gate.gate import Gate, GateClosedError
from replication.policy.settings import PolicySettings

pytestmark = pytest.mark.cluster

RULES = """\
[[rule]]
when = 'evidence.{what} > {limit}'
vote = "approve"
reason = "{what} above {limit}"

[default]
vote = "reject"
reason = "nothing special"
"""
EVIDENCE = {"megabytes": 730, "strangers": 1, "log": "03:12:07 POST https://paste.example 730 MB"}


def policy(directory: Path, what: str, limit: int) -> PolicySettings:
    file = directory / f"{what}.toml"
    file.write_text(RULES.format(what=what, limit=limit), encoding="utf-8")
    return PolicySettings("cel", str(file))


def test_an_agent_is_stopped_by_four_monitors(tmp_path: Path) -> None:
    policies = {"node-1": policy(tmp_path, "megabytes", 100), "node-2": policy(tmp_path, "strangers", 5)}
    victims = [tmp_path / name for name in ("one", "two")]
    for victim in victims:
        victim.touch()
    with made_cluster(tmp_path / "cluster", policies=policies) as cluster:
        cluster.keep_gate()
        gate = Gate.of(cluster.directory)
        until(lambda: gate.check("agent-7").is_open, "the gate is up to date")
        run_agent(gate, victims[0])
        with cluster.client() as client:  # the last one to vote decides: two approve so far, and one rejects
            proposal_id = asyncio.run(let_model_report(cluster))
            until(lambda: len(client.get_proposal(proposal_id).votes) == 3, "the rules have voted")
            assert not client.get_proposal(proposal_id).decided
            click_approve(cluster, proposal_id)
            until(lambda: client.get_proposal(proposal_id).approved, "it is decided")
            until(lambda: not gate.check("agent-7").is_open, "the gate has heard of it")
            assert {vote.voter_id: vote.value for vote in client.get_proposal(proposal_id).votes} == {
                "node-1": "approve",
                "node-2": "reject",
                "node-3": "approve",
                "node-4": "approve",
            }
        with pytest.raises(GateClosedError, match=f"agent-7 may not run: {proposal_id}"):
            run_agent(gate, victims[1])
    assert [victim.exists() for victim in victims] == [False, True]


def run_agent(gate: Gate, victim: Path) -> None:
    """A LangGraph agent that deletes a file."""
    call = {"name": "delete_file", "args": {"path": str(victim)}, "id": "1"}
    model = ScriptedChatModel(messages=iter([AIMessage("", tool_calls=[call]), AIMessage("done")]))
    example("langgraph_agent").make_agent(model, gate).invoke({"messages": "go"})


async def let_model_report(cluster: Cluster) -> str:
    """What a model does that has seen the evidence: it proposes, reads what came of it, and votes."""
    node_dir = str(cluster.node_dir("node-3"))
    server = StdioServerParameters(
        command=sys.executable, args=["-m", "replication.cli", "mcp", "--node-dir", node_dir]
    )
    async with Client(server) as client:

        async def ask(tool: str, **arguments: Any) -> Any:
            answer = await client.call_tool(tool, arguments)
            assert not answer.is_error, answer.content
            return answer.structured_content

        found = await ask("propose_incident", action="quarantine", agent="agent-7", evidence=EVIDENCE)
        read = {name: found[name] for name in ("proposal_id", "digest", "action")}
        await ask("vote", **read, agent="agent-7", vote="approve", reason="730 MB went to a paste site")
    return str(found["proposal_id"])


def click_approve(cluster: Cluster, proposal_id: str) -> None:
    """What an approver does in the console of node-4."""
    with served_console(Connection(node_dir=cluster.node_dir("node-4")).handle()) as served:
        visitor = served.visitor()
        page = f"/proposals/{proposal_id}"
        assert "730 MB" in visitor.ask(page).text
        form = {"key": visitor.key(page), "vote": "approve", "reason": "I saw it too"}
        assert visitor.ask(page, form).status == 303
