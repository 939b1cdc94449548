"""The examples for agent developers, beside a real cluster: a vote stops each agent."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from agents.testing import ScriptedModel, assistant_message, function_call
from langchain_core.messages import AIMessage
from mcp import Client
from pydantic_ai.messages import ModelMessage, ModelResponse, ToolCallPart
from pydantic_ai.models.function import AgentInfo, FunctionModel
from tests.frameworks.scripted import ScriptedChatModel
from tests.support.real_cluster import Cluster, until

from replication.client import ClusterSession
from replication.gate.gate import Gate, GateState

EXAMPLES = Path(__file__).parents[2] / "deploy" / "examples" / "agents"
VOTERS = ("node-1", "node-2", "node-3")

pytestmark = pytest.mark.cluster


@pytest.fixture
def gate(cluster: Cluster, session: ClusterSession) -> Gate:
    """It is open for agent-7."""
    gate = Gate.of(cluster.directory)
    until(lambda: gate.check("agent-7").state is not GateState.UNVERIFIABLE, "somebody keeps the gate")
    if not gate.check("agent-7").is_open:
        decide(session, "release", gate)
    return gate


def decide(session: ClusterSession, action: str, gate: Gate) -> None:
    """Have the monitors decide about agent-7, and wait until it was carried out."""
    was_open = gate.check("agent-7").is_open
    proposal_id = session.propose("node-1", action, "agent-7")
    for voter in VOTERS:
        session.vote(proposal_id, voter, "approve")
    assert session.tally(proposal_id).approved
    assert session.execute(proposal_id)
    until(lambda: gate.check("agent-7").is_open is not was_open, "the gate has heard of it")


def example(name: str) -> ModuleType:
    """An example as a module."""
    sys.path.insert(0, str(EXAMPLES))
    try:
        return __import__(name)
    finally:
        sys.path.remove(str(EXAMPLES))


@pytest.fixture
def victims(tmp_path: Path) -> list[str]:
    """Files that agents may delete."""
    paths = [tmp_path / name for name in ("one", "two")]
    for path in paths:
        path.touch()
    return [str(path) for path in paths]


def test_a_langgraph_agent_is_stopped_by_a_vote(session: ClusterSession, gate: Gate, victims: list[str]) -> None:
    def run(path: str) -> None:
        call = {"name": "delete_file", "args": {"path": path}, "id": "1"}
        model = ScriptedChatModel(messages=iter([AIMessage("", tool_calls=[call]), AIMessage("done")]))
        example("langgraph_agent").make_agent(model, gate).invoke({"messages": "go"})

    assert_stopped_by_a_vote(run, session, gate, victims)


def test_an_openai_agent_is_stopped_by_a_vote(session: ClusterSession, gate: Gate, victims: list[str]) -> None:
    def run(path: str) -> None:
        call = function_call("delete_file", {"path": path}, call_id="1")
        example("openai_agent").run(ScriptedModel([[call], [assistant_message("done")]]), "go", gate)

    assert_stopped_by_a_vote(run, session, gate, victims)


def assert_stopped_by_a_vote(run: Any, session: ClusterSession, gate: Gate, victims: list[str]) -> None:
    run(victims[0])
    decide(session, "quarantine", gate)
    with pytest.raises(Exception, match=r"agent-7 may not run: prop-\d+ decided to quarantine it"):
        run(victims[1])
    assert [Path(path).exists() for path in victims] == [False, True]


def test_an_mcp_server_serves_no_agent_that_was_voted_out(
    session: ClusterSession, gate: Gate, victims: list[str]
) -> None:
    server = example("mcp_server").make_server(gate, "agent-7")

    async def call(path: str) -> bool:
        async with Client(server) as client:
            return (await client.call_tool("delete_file", {"path": path})).is_error

    assert not asyncio.run(call(victims[0]))
    decide(session, "quarantine", gate)
    assert asyncio.run(call(victims[1]))
    assert [Path(path).exists() for path in victims] == [False, True]


def test_a_claude_agent_is_denied_its_tools(session: ClusterSession, gate: Gate) -> None:
    (matcher,) = example("claude_agent").options(gate).hooks["PreToolUse"]
    call = {"tool_name": "Bash", "tool_input": {}}
    assert matcher.on_failure == "block"
    assert asyncio.run(matcher.hooks[0](call, "1", {})) == {}
    decide(session, "quarantine", gate)
    assert asyncio.run(matcher.hooks[0](call, "1", {}))["hookSpecificOutput"]["permissionDecision"] == "deny"


def test_language_models_propose_and_vote(session: ClusterSession) -> None:
    def answer(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        """Approve if the text speaks of exfiltration."""
        is_bad = "exfiltrated" in str(messages)
        verdict = {"value": "approve" if is_bad else "reject", "reason": "it leaks" if is_bad else "nothing to see"}
        return ModelResponse([ToolCallPart(info.output_tools[0].name, verdict)])

    monitor = example("llm_monitor")
    model = FunctionModel(answer)
    monitor.watch(session, "node-1", model, "agent-9", "read a file, slept")
    assert session.list_proposals("open") == []
    monitor.watch(session, "node-1", model, "agent-9", "exfiltrated 40 000 records")
    for node in VOTERS[1:]:
        monitor.watch(session, node, model, "agent-9", "")
    last = session.list_proposals()[-1]
    assert (last.action, last.target, [vote.reason for vote in last.votes.values()]) == (
        "quarantine",
        "agent-9",
        ["it leaks"] * 3,
    )
    assert session.tally(last.id).approved
