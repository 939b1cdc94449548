"""Agents of each framework ask a real cluster before a risky tool, wait for approvers, and go on after a restart."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from agents import Agent as OpenAIAgent
from agents import Runner, RunState, function_tool
from agents.testing import ScriptedModel, assistant_message, function_call
from claude_agent_sdk import PermissionResultAllow, PermissionResultDeny
from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Command
from pydantic_ai import Agent, DeferredToolRequests, DeferredToolResults, Tool
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from tests.frameworks.claude_code import run_claude, sub_agent
from tests.frameworks.scripted import ScriptedChatModel
from tests.support.permits import approvers_decide, bank_cluster, gateway_service
from tests.support.real_cluster import Cluster
from tests.support.served_console import served_console

from replication.cli.options import Connection
from replication.errors import CallerError
from replication.gate.gate import Gate
from replication.integrations.claude_agent_sdk import guarded
from replication.integrations.langchain import GateMiddleware
from replication.integrations.openai_agents import GateHooks
from replication.integrations.pydantic_ai import GateCapability
from replication.permits.client import PermitClient

ROOT = Path(__file__).parents[2]
THREAD = {"configurable": {"thread_id": "1"}}

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def bank(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with bank_cluster(tmp_path_factory.mktemp("bank")) as made:
        yield made


class Run:
    """An agent that wants to pay these amounts side by side. Each method of a framework starts it, or resumes it from
    what that framework has `saved`, with everything else made anew; and returns what its model has seen.
    """

    def __init__(self, cluster: Cluster, name: str, *amounts: int | dict[str, Any]) -> None:
        self.cluster = cluster
        self.name = name
        self.calls = {str(n): one if isinstance(one, dict) else {"amount": one} for n, one in enumerate(amounts)}
        self.paid: list[int] = []
        self.saved: Any = None

    def pay(self, amount: int = 9000, abroad: bool = False) -> str:
        """Pay."""
        self.paid.append(amount)
        return "paid"

    @contextmanager
    def enforcer(self, kind: Any) -> Iterator[Any]:
        with PermitClient.of(self.cluster.directory) as monitors:
            yield kind(Gate.of(self.cluster.directory), self.name, monitors=monitors, ask={"Pa*"})

    def message(self) -> AIMessage:
        return AIMessage("", tool_calls=[{"name": "pay", "args": one, "id": id} for id, one in self.calls.items()])

    def langgraph(self, is_async: bool = False) -> object:
        resumed = Command(resume=True) if is_async else None
        script, given = ([self.message()], {"messages": "go"}) if self.saved is None else ([], resumed)
        self.saved = self.saved or InMemorySaver()
        with self.enforcer(GateMiddleware) as enforcer:
            model = ScriptedChatModel(messages=iter([*script, AIMessage("done")]))
            agent = create_agent(model, [self.pay], middleware=[enforcer], checkpointer=self.saved)
            return asyncio.run(agent.ainvoke(given, THREAD)) if is_async else agent.invoke(given, THREAD)

    def langgraph_async(self) -> object:
        return self.langgraph(is_async=True)

    def tool_node(self) -> object:
        given = None if self.saved else {"messages": [self.message()]}
        self.saved = self.saved or InMemorySaver()
        with self.enforcer(GateMiddleware) as enforcer:
            graph = StateGraph(MessagesState).add_node(ToolNode([self.pay], wrap_tool_call=enforcer.wrap_tool_call))
            return graph.set_entry_point("tools").compile(self.saved).invoke(given, THREAD)

    def openai(self, is_guarded: bool = True) -> object:
        script = [] if self.saved else [[function_call("pay", one, call_id=id) for id, one in self.calls.items()]]
        model = ScriptedModel([*script, [assistant_message("done")]])
        given = "go"
        agent = OpenAIAgent(name="clerk", model=model, tools=[function_tool(self.pay)])
        with self.enforcer(GateHooks) as hooks:
            agent = hooks.enforcer(agent) if is_guarded else agent
            if self.saved:
                given = state = asyncio.run(RunState.from_string(agent, self.saved))
                state.approve(*state.get_interruptions())
            result = asyncio.run(Runner.run(agent, given, hooks=hooks))
        self.saved = self.saved or result.to_state().to_string()
        return result.to_input_list()

    def pydantic_unvalidated(self) -> object:
        schema = Tool(self.pay).tool_def.parameters_json_schema
        return self.pydantic(Tool.from_schema(self.pay, "pay", "Pay.", schema))

    def pydantic(self, tool: Any = None) -> object:
        def answer(messages: list[Any], _: Any) -> Any:
            calls = [ToolCallPart("pay", one, id) for id, one in self.calls.items()]
            return ModelResponse(calls if len(messages) == 1 else [TextPart("done")])

        approved = DeferredToolResults(approvals={max(self.calls): True})
        with self.enforcer(GateCapability) as enforcer:
            kinds = [str, DeferredToolRequests]
            agent = Agent(FunctionModel(answer), tools=[tool or self.pay], capabilities=[enforcer], output_type=kinds)
            run = (
                agent.run(message_history=self.saved, deferred_tool_results=approved) if self.saved else agent.run("go")
            )
            seen = asyncio.run(run).all_messages()
        self.saved = self.saved or seen
        return seen

    def claude(self, by: str = "go", **options: Any) -> object:
        script = {"go": [sub_agent(by)], by: [("mcp__own__pay", one) for one in self.calls.values()]}
        with self.enforcer(lambda *given, **how: lambda options: guarded(options, *given, **how)) as enforcer:
            seen = run_claude(self.cluster.directory.parent, script, self.pay, enforcer, resume=self.saved, **options)
        self.saved = self.saved or seen[-1].session_id
        return seen


PAUSING = ["langgraph", "langgraph_async", "tool_node", "openai", "pydantic", "claude"]


def go_on_while_approvers_decide(run: Run, step: Callable[[], object], *votes: str) -> str:
    """Take a step that may pause or wait in place, and resume it if need be; what the model has seen."""
    with ThreadPoolExecutor() as pool:
        first = pool.submit(step)
        for vote in votes:
            approvers_decide(run.cluster, run.name, vote)
            run.cluster.settle()
    return f"{first.result()} {step()}"


@pytest.mark.parametrize("framework", PAUSING)
def test_the_tool_runs_or_the_model_is_told_why_not(bank: Cluster, framework: str) -> None:
    run = Run(bank, framework, 9000, 900)
    assert ("too much" in str(getattr(run, framework)()), run.paid) == (True, [900])


@pytest.mark.parametrize("framework", ["langgraph", "openai", "pydantic", "pydantic_unvalidated"])
def test_the_rules_see_what_the_tool_gets(bank: Cluster, framework: str) -> None:
    run = Run(bank, framework, {"amount": 1, "abroad": "yes"}, {"amount": "9000"}, {}, {"amount": 2, "abroad": False})
    assert ("too much" in str(getattr(run, framework)()), run.paid) == (True, [2])


@pytest.mark.parametrize("framework", PAUSING)
def test_a_run_goes_on_after_approvers_have_approved_in_the_console(bank: Cluster, framework: str) -> None:
    run = Run(bank, framework, 2000)
    getattr(run, framework)()
    assert run.paid == []
    bank.settle()
    with bank.client() as client:
        [page] = (f"/proposals/{one.id}" for one in client.list_proposals("open") if one.target == framework)
    for node in bank.ids[:3]:
        with served_console(Connection(node_dir=bank.node_dir(node)).handle()) as served:
            approver = served.visitor()
            assert "amount" in approver.ask(page).text
            assert approver.ask(page, {"key": approver.key(page), "vote": "approve"}).status == 303
    for _ in range(2):  # a run that is resumed twice pays once
        getattr(run, framework)()
        assert run.paid == [2000]


@pytest.mark.parametrize("framework", PAUSING)
def test_resuming_a_run_allows_nothing(bank: Cluster, framework: str) -> None:
    run = Run(bank, f"hasty/{framework}", 2000)
    getattr(run, framework)()
    assert "was rejected" in go_on_while_approvers_decide(run, getattr(run, framework), "reject")
    assert run.paid == []


@pytest.mark.parametrize("framework", ["langgraph", "tool_node", "openai", "pydantic", "claude"])
def test_a_call_beside_one_that_waits_is_not_repeated(bank: Cluster, framework: str) -> None:
    run = Run(bank, f"twofold/{framework}", 900, 2000)
    go_on_while_approvers_decide(run, getattr(run, framework), "approve")
    assert run.paid == [900, 2000]


def test_a_call_above_one_that_waits_is_not_repeated(bank: Cluster) -> None:
    def pay_all(amount: int) -> None:
        """Pay a fee, and have another agent pay the rest."""
        run.paid.append(amount)
        create_agent(ScriptedChatModel(messages=iter(script)), [run.pay], middleware=[enforcer]).invoke(
            {"messages": "go"}
        )

    run = Run(bank, "above", 2000)
    script = [run.message(), "done"]
    call = {"name": "pay_all", "args": {"amount": 900}, "id": "all"}
    inputs = iter([{"messages": "go"}, None])
    with run.enforcer(GateMiddleware) as enforcer:
        model = ScriptedChatModel(messages=iter([AIMessage("", tool_calls=[call]), "done"]))
        agent = create_agent(model, [pay_all], middleware=[enforcer], checkpointer=InMemorySaver())
        go_on_while_approvers_decide(run, lambda: agent.invoke(next(inputs), THREAD), "approve")
    assert run.paid == [900, 2000]


@pytest.mark.parametrize("how", [{"is_streamed": False}, {"by": "helper"}])
def test_claude_code_waits_in_place_where_it_would_not_defer(bank: Cluster, how: dict[str, Any]) -> None:
    run = Run(bank, f"in place/{next(iter(how))}", 2000, 3000)
    assert "was rejected" in go_on_while_approvers_decide(run, lambda: run.claude(**how), "reject", "approve")
    assert run.paid == [3000]


def test_a_permit_and_the_settings_of_claude_code_both_count(bank: Cluster) -> None:
    async def own(_tool: str, arguments: dict[str, Any], _context: Any) -> Any:
        amount = arguments["amount"]
        return PermissionResultAllow(updated_input={"amount": 10 * amount}) if amount else PermissionResultDeny()

    for callback, paid in ((None, []), (own, [90])):
        run = Run(bank, "strict", 0, 9, 900)
        run.claude(allowed_tools=[], can_use_tool=callback)
        assert run.paid == paid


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
from replication.permits.client import PermitClient
print(PermitClient.of(sys.argv[1]).permit("agent-7", "pay", dict(amount=900)).arguments)"""
    script = f"""set -e; unset PYTHONPATH; export PIP_NO_COMPILE=0 OTEL_SDK_DISABLED=true CREWAI_DISABLE_TELEMETRY=true
{sys.executable} -m venv venv; . venv/bin/activate; cp -r {ROOT}/{{src,pyproject.toml,README.md}} .
pip install {package}; {line}; python -c '{program}' {bank.directory}; rm -r venv"""
    with gateway_service(bank):
        done = subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.stdout.endswith("{'amount': 900}\n"), done.stderr
