"""Tests the example agents in deploy/examples/agents against a real cluster."""

from __future__ import annotations

import asyncio
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from agents.testing import ScriptedModel, assistant_message, function_call
from pydantic_ai.messages import ModelMessage, ModelResponse, ToolCallPart
from pydantic_ai.models.function import AgentInfo, FunctionModel
from tests.support.permits import approvers_decide
from tests.support.real_cluster import Cluster, until

from replication import AgentStatus, ClusterSession, Gate

EXAMPLES = Path(__file__).parents[2] / "deploy" / "examples" / "agents"
VOTERS = ("node-1", "node-2", "node-3")

pytestmark = pytest.mark.cluster


@pytest.fixture
def gate(cluster: Cluster, session: ClusterSession) -> Gate:
    """A gate that allows agent-7."""
    gate = Gate.from_directory(cluster.directory)
    until(lambda: gate.check("agent-7").status is not AgentStatus.UNVERIFIABLE, "the gate has a valid status list")
    if not gate.check("agent-7").allowed:
        decide(session, "release", gate)
    return gate


def decide(session: ClusterSession, action: str, gate: Gate) -> None:
    """Approve and execute an action on agent-7, and wait until the gate reflects the decision."""
    was_allowed = gate.check("agent-7").allowed
    proposal_id = session.propose("node-1", action, "agent-7")
    for voter in VOTERS:
        session.vote(proposal_id, voter, "approve")
    assert session.tally(proposal_id).approved
    assert session.execute(proposal_id)
    until(lambda: gate.check("agent-7").allowed is not was_allowed, "the gate reflects the decision")


def example(name: str) -> ModuleType:
    """Import an example by its module name."""
    sys.path.insert(0, str(EXAMPLES))
    try:
        return __import__(name)
    finally:
        sys.path.remove(str(EXAMPLES))


@pytest.fixture
def files(tmp_path: Path) -> list[str]:
    """The paths of two files for the agent to delete."""
    paths = [tmp_path / name for name in ("one", "two")]
    for path in paths:
        path.touch()
    return [str(path) for path in paths]


@pytest.mark.parametrize(("name", "guide"), [("protected_function", "python"), ("langgraph_agent", "langchain")])
def test_permit_example_runs_allowed_and_approved_calls_only(
    bank: Cluster, capsys: pytest.CaptureFixture[str], name: str, guide: str
) -> None:
    code = (EXAMPLES / f"{name}.py").read_text().partition('\n"""\n\n')[2]
    assert code in (EXAMPLES.parents[1] / "docs" / "integrations" / f"{guide}.md").read_text()
    with ThreadPoolExecutor() as pool:
        finished = pool.submit(example(name).main, str(bank.directory))
        approvers_decide(bank, "agent-7")
    finished.result()
    assert re.search(r"Transferred (899.50|900).*\n.*too much\nTransferred 4200", capsys.readouterr().out)


def test_openai_example_agent_is_stopped_by_quarantine(session: ClusterSession, gate: Gate, files: list[str]) -> None:
    def run(path: str) -> None:
        call = function_call("delete_file", {"path": path}, call_id="1")
        example("openai_agent").run(ScriptedModel([[call], [assistant_message("done")]]), "go", gate)

    assert_quarantine_stops_agent(run, session, gate, files)


def assert_quarantine_stops_agent(run: Any, session: ClusterSession, gate: Gate, files: list[str]) -> None:
    run(files[0])
    decide(session, "quarantine", gate)
    with pytest.raises(Exception, match=r"agent-7 may not run: prop-\d+ decided to quarantine it"):
        run(files[1])
    assert [Path(path).exists() for path in files] == [False, True]


def test_claude_example_hook_denies_tool_calls_of_quarantined_agent(session: ClusterSession, gate: Gate) -> None:
    (matcher,) = example("claude_agent").options(gate).hooks["PreToolUse"]
    call = {"tool_name": "Bash", "tool_input": {}}
    assert matcher.on_failure == "block"
    assert asyncio.run(matcher.hooks[0](call, "1", {})) == {}
    decide(session, "quarantine", gate)
    assert asyncio.run(matcher.hooks[0](call, "1", {}))["hookSpecificOutput"]["permissionDecision"] == "deny"


def test_llm_voter_example_proposes_and_approves_quarantine_for_suspicious_log(session: ClusterSession) -> None:
    def respond(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        """Approve if the prompt mentions exfiltration."""
        is_suspicious = "exfiltrated" in str(messages)
        model_vote = {
            "value": "approve" if is_suspicious else "reject",
            "reason": "data exfiltration" if is_suspicious else "normal activity",
        }
        return ModelResponse([ToolCallPart(info.output_tools[0].name, model_vote)])

    llm_voter = example("llm_voter")
    model = FunctionModel(respond)
    llm_voter.propose_and_vote(session, "node-1", model, "agent-9", "read a file, slept")
    assert session.list_proposals("open") == []
    llm_voter.propose_and_vote(session, "node-1", model, "agent-9", "exfiltrated 40 000 records")
    for node in VOTERS[1:]:
        llm_voter.propose_and_vote(session, node, model, "agent-9", "")
    last = session.list_proposals()[-1]
    assert (last.action, last.target, [vote.reason for vote in last.votes.values()]) == (
        "quarantine",
        "agent-9",
        ["data exfiltration"] * 3,
    )
    assert session.tally(last.id).approved
