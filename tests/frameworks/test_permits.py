"""Agents of each framework ask a real cluster before a risky tool, wait for people, and go on after a restart."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from agents import Agent as OpenAIAgent
from agents import Runner, RunState, function_tool
from agents.testing import ScriptedModel, assistant_message, function_call
from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from pydantic_ai import Agent, DeferredToolRequests, DeferredToolResults
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from tests.frameworks.scripted import ScriptedChatModel
from tests.support.permits import bank_cluster, gateway_service, people_decide
from tests.support.real_cluster import Cluster
from tests.support.served_console import served_console

from replication.agents.frameworks.claude_agent_sdk import gate_hooks
from replication.agents.frameworks.langchain import GateMiddleware
from replication.agents.frameworks.openai_agents import GateHooks
from replication.agents.frameworks.pydantic_ai import GateCapability
from replication.agents.gate import Gate
from replication.agents.permits import Monitors
from replication.cli.options import Connection
from replication.errors import CallerError

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def bank(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with bank_cluster(tmp_path_factory.mktemp("bank")) as made:
        yield made


class Run:
    """An agent that wants to pay. Each method of a framework starts it, or resumes it from what that framework has
    `saved`, with everything else made anew; and returns what its model has seen.
    """

    def __init__(self, cluster: Cluster, name: str, amount: int) -> None:
        self.cluster, self.name, self.arguments = cluster, name, {"amount": amount}
        self.paid: list[int] = []
        self.saved: Any = None

    def pay(self, amount: int) -> str:
        """Pay."""
        self.paid.append(amount)
        return "paid"

    @contextmanager
    def guard(self, kind: Any) -> Iterator[Any]:
        with Monitors.of(self.cluster.directory) as monitors:
            yield kind(Gate.of(self.cluster.directory), self.name, monitors=monitors, ask={"pa*"})

    def langgraph(self, is_async: bool = False) -> object:
        call = AIMessage("", tool_calls=[{"name": "pay", "args": self.arguments, "id": "1"}])
        script, given = ([call], {"messages": "go"}) if self.saved is None else ([], Command(resume=True))
        self.saved, config = self.saved or InMemorySaver(), {"configurable": {"thread_id": "1"}}
        with self.guard(GateMiddleware) as guard:
            model = ScriptedChatModel(messages=iter([*script, AIMessage("done")]))
            agent = create_agent(model, [self.pay], middleware=[guard], checkpointer=self.saved)
            return asyncio.run(agent.ainvoke(given, config)) if is_async else agent.invoke(given, config)

    def langgraph_async(self) -> object:
        return self.langgraph(is_async=True)

    def openai(self, is_guarded: bool = True) -> object:
        script = [] if self.saved else [[function_call("pay", self.arguments, call_id="1")]]
        model, given = ScriptedModel([*script, [assistant_message("done")]]), "go"
        agent = OpenAIAgent(name="clerk", model=model, tools=[function_tool(self.pay)])
        with self.guard(GateHooks) as hooks:
            agent = hooks.guard(agent) if is_guarded else agent
            if self.saved:
                given = state = asyncio.run(RunState.from_string(agent, self.saved))
                state.approve(*state.get_interruptions())
            result = asyncio.run(Runner.run(agent, given, hooks=hooks))
        self.saved = self.saved or result.to_state().to_string()
        return result.to_input_list()

    def pydantic(self) -> object:
        def answer(messages: list[Any], _: Any) -> Any:
            return ModelResponse([ToolCallPart("pay", self.arguments, "1") if len(messages) == 1 else TextPart("done")])

        resumed = {"message_history": self.saved, "deferred_tool_results": DeferredToolResults(approvals={"1": True})}
        with self.guard(GateCapability) as guard:
            kinds = [str, DeferredToolRequests]
            agent = Agent(FunctionModel(answer), tools=[self.pay], capabilities=[guard], output_type=kinds)
            seen = asyncio.run(agent.run(**resumed) if self.saved else agent.run("go")).all_messages()
        self.saved = self.saved or seen
        return seen

    def claude(self) -> object:
        with self.guard(gate_hooks) as hooks:
            [[hook]] = (matcher.hooks for matcher in hooks["PreToolUse"])
            denial = asyncio.run(hook({"tool_name": "pay", "tool_input": self.arguments}, "1", {}))
        return denial or self.pay(**self.arguments)


PAUSING = ["langgraph", "langgraph_async", "openai", "pydantic"]


@pytest.mark.parametrize("framework", [*PAUSING, "claude"])
def test_the_tool_runs_or_the_model_is_told_why_not(bank: Cluster, framework: str) -> None:
    for amount, told, paid in ((900, "paid", [900]), (9000, "too much", [])):
        run = Run(bank, framework, amount)
        assert told in str(getattr(run, framework)())
        assert run.paid == paid


@pytest.mark.parametrize("framework", PAUSING)
def test_a_run_goes_on_after_people_have_approved_in_the_console(bank: Cluster, framework: str) -> None:
    run = Run(bank, framework, 2000)
    getattr(run, framework)()
    assert run.paid == []
    bank.settle()
    with bank.client() as client:
        [page] = (f"/proposals/{one.id}" for one in client.list_proposals("open") if one.target == framework)
    for node in bank.ids[:3]:
        with served_console(Connection(home=bank.home(node)).handle()) as served:
            person = served.visitor()
            assert "amount" in person.ask(page).text
            assert person.ask(page, {"key": person.key(page), "vote": "approve"}).status == 303
    for _ in range(2):  # a run that is resumed twice pays once
        getattr(run, framework)()
        assert run.paid == [2000]


@pytest.mark.parametrize("framework", PAUSING)
def test_resuming_a_run_allows_nothing(bank: Cluster, framework: str) -> None:
    run = Run(bank, f"hasty/{framework}", 2000)
    getattr(run, framework)()
    with ThreadPoolExecutor() as pool:
        resumed = pool.submit(getattr(run, framework))
        people_decide(bank, run.name, "reject")
    assert ("was rejected" in str(resumed.result()), run.paid) == (True, [])


def test_a_mistake_in_the_setup_lets_no_tool_through(bank: Cluster) -> None:
    run = Run(bank, "forgetful", 9000)
    with pytest.raises(Exception, match="too much"):
        run.openai(is_guarded=False)
    assert run.paid == []
    with pytest.raises(CallerError, match="Give both"):
        GateMiddleware(Gate.of(bank.directory), "agent-7", ask={"pay"})


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("package", "module"), [("autogen-agentchat", "autogen_agentchat"), ("crewai", "crewai")])
def test_beside_frameworks_that_want_another_protobuf(bank: Cluster, tmp_path: Path, package: str, module: str) -> None:
    [line] = re.findall(r"`(pip install msgspec .*?)`", (ROOT / "deploy/agents.md").read_text(encoding="utf-8"))
    program = f"""import {module}, sys
from replication.agents.permits import Monitors
print(Monitors.of(sys.argv[1]).permit("agent-7", "pay", dict(amount=900)).arguments)"""
    script = f"""set -e; unset PYTHONPATH; export PIP_NO_COMPILE=0 OTEL_SDK_DISABLED=true CREWAI_DISABLE_TELEMETRY=true
{sys.executable} -m venv venv; . venv/bin/activate; cp -r {ROOT}/{{src,pyproject.toml,README.md}} .
pip install {package}; {line}; python -c '{program}' {bank.directory}; rm -r venv"""
    with gateway_service(bank):
        done = subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.stdout.endswith("{'amount': 900}\n"), done.stderr
