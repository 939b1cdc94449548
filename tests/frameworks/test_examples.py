"""Tests the example agents in deploy/examples/agents against a real cluster."""

from __future__ import annotations

import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import ModuleType

import pytest
from pydantic_ai.messages import ModelMessage, ModelResponse, ToolCallPart
from pydantic_ai.models.function import AgentInfo, FunctionModel
from tests.support.permits import approvers_decide
from tests.support.real_cluster import Cluster

from replication import ClusterSession

EXAMPLES = Path(__file__).parents[2] / "deploy" / "examples" / "agents"
VOTERS = ("node-1", "node-2", "node-3")

pytestmark = pytest.mark.cluster


def example(name: str) -> ModuleType:
    """Import an example by its module name."""
    sys.path.insert(0, str(EXAMPLES))
    try:
        return __import__(name)
    finally:
        sys.path.remove(str(EXAMPLES))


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
