"""Tests that agents in each framework request permits from a real cluster, wait for approvers, and resume afterward."""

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
from tests.support.permits import approvers_decide, bank_cluster, running_sidecar
from tests.support.real_cluster import Cluster
from tests.support.served_console import served_console

from replication import Gate, PermitClient
from replication.cli.options import ConnectionOptions
from replication.errors import CallerError
from replication.integrations.claude_agent_sdk import with_gate
from replication.integrations.langchain import GateMiddleware
from replication.integrations.openai_agents import GateHooks
from replication.integrations.pydantic_ai import GateCapability

ROOT = Path(__file__).parents[2]
THREAD = {"configurable": {"thread_id": "1"}}

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def bank(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with bank_cluster(tmp_path_factory.mktemp("bank")) as cluster:
        yield cluster


class Run:
    """An agent run that makes one parallel `pay` call for each amount.

    Each framework method starts the run, or resumes it from the state in `saved` with newly created objects. The method
    returns the messages that the model received.
    """

    def __init__(self, cluster: Cluster, name: str, *amounts: int | dict[str, Any]) -> None:
        self.cluster = cluster
        self.name = name
        self.calls = {
            str(index): amount if isinstance(amount, dict) else {"amount": amount}
            for index, amount in enumerate(amounts)
        }
        self.paid: list[int] = []
        self.saved: Any = None

    def pay(self, amount: int = 9000, abroad: bool = False) -> str:
        """Pay an amount."""
        self.paid.append(amount)
        return "paid"

    @contextmanager
    def integration(self, factory: Any) -> Iterator[Any]:
        with PermitClient.from_directory(self.cluster.directory) as permits:
            yield factory(
                Gate.from_directory(self.cluster.directory), self.name, permits=permits, require_permit={"Pa*"}
            )

    def message(self) -> AIMessage:
        return AIMessage(
            "",
            tool_calls=[{"name": "pay", "args": arguments, "id": call_id} for call_id, arguments in self.calls.items()],
        )

    def langgraph(self, is_async: bool = False) -> object:
        resumed = Command(resume=True) if is_async else None
        script, run_input = ([self.message()], {"messages": "go"}) if self.saved is None else ([], resumed)
        self.saved = self.saved or InMemorySaver()
        with self.integration(GateMiddleware) as integration:
            model = ScriptedChatModel(messages=iter([*script, AIMessage("done")]))
            agent = create_agent(model, [self.pay], middleware=[integration], checkpointer=self.saved)
            return asyncio.run(agent.ainvoke(run_input, THREAD)) if is_async else agent.invoke(run_input, THREAD)

    def langgraph_async(self) -> object:
        return self.langgraph(is_async=True)

    def tool_node(self) -> object:
        run_input = None if self.saved else {"messages": [self.message()]}
        self.saved = self.saved or InMemorySaver()
        with self.integration(GateMiddleware) as integration:
            graph = StateGraph(MessagesState).add_node(ToolNode([self.pay], wrap_tool_call=integration.wrap_tool_call))
            return graph.set_entry_point("tools").compile(self.saved).invoke(run_input, THREAD)

    def openai(self, is_wrapped: bool = True) -> object:
        script = [] if self.saved else [[function_call("pay", args, call_id=key) for key, args in self.calls.items()]]
        model = ScriptedModel([*script, [assistant_message("done")]])
        run_input = "go"
        agent = OpenAIAgent(name="clerk", model=model, tools=[function_tool(self.pay)])
        with self.integration(GateHooks) as hooks:
            agent = hooks.wrap_agent(agent) if is_wrapped else agent
            if self.saved:
                run_input = state = asyncio.run(RunState.from_string(agent, self.saved))
                state.approve(*state.get_interruptions())
            result = asyncio.run(Runner.run(agent, run_input, hooks=hooks))
        self.saved = self.saved or result.to_state().to_string()
        return result.to_input_list()

    def pydantic_unvalidated(self) -> object:
        schema = Tool(self.pay).tool_def.parameters_json_schema
        return self.pydantic(Tool.from_schema(self.pay, "pay", "Pay.", schema))

    def pydantic(self, tool: Any = None) -> object:
        def respond(messages: list[Any], _: Any) -> Any:
            calls = [ToolCallPart("pay", arguments, call_id) for call_id, arguments in self.calls.items()]
            return ModelResponse(calls if len(messages) == 1 else [TextPart("done")])

        approved = DeferredToolResults(approvals={max(self.calls): True})
        with self.integration(GateCapability) as integration:
            output_types = [str, DeferredToolRequests]
            agent = Agent(
                FunctionModel(respond), tools=[tool or self.pay], capabilities=[integration], output_type=output_types
            )
            run = (
                agent.run(message_history=self.saved, deferred_tool_results=approved) if self.saved else agent.run("go")
            )
            history = asyncio.run(run).all_messages()
        self.saved = self.saved or history
        return history

    def claude(self, prompt: str = "go", **options: Any) -> object:
        script = {
            "go": [sub_agent(prompt)],
            prompt: [("mcp__own__pay", arguments) for arguments in self.calls.values()],
        }
        with self.integration(
            lambda *args, **kwargs: lambda options: with_gate(options, *args, **kwargs)
        ) as integration:
            messages = run_claude(
                self.cluster.directory.parent, script, self.pay, integration, resume=self.saved, **options
            )
        self.saved = self.saved or messages[-1].session_id
        return messages


PAUSING = ["langgraph", "langgraph_async", "tool_node", "openai", "pydantic", "claude"]


def run_with_approver_votes(run: Run, step: Callable[[], object], *votes: str) -> str:
    """Run a step that may pause or block while approvers vote, resume the run, and return the model's messages."""
    with ThreadPoolExecutor() as pool:
        first = pool.submit(step)
        for vote in votes:
            approvers_decide(run.cluster, run.name, vote)
            run.cluster.settle()
    return f"{first.result()} {step()}"


@pytest.mark.parametrize("framework", PAUSING)
def test_integration_runs_permitted_call_and_returns_denial_reason_to_model(bank: Cluster, framework: str) -> None:
    run = Run(bank, framework, 9000, 900)
    assert ("too much" in str(getattr(run, framework)()), run.paid) == (True, [900])


@pytest.mark.parametrize("framework", ["langgraph", "openai", "pydantic", "pydantic_unvalidated"])
def test_policy_evaluates_same_arguments_that_tool_receives(bank: Cluster, framework: str) -> None:
    run = Run(bank, framework, {"amount": 1, "abroad": "yes"}, {"amount": "9000"}, {}, {"amount": 2, "abroad": False})
    assert ("too much" in str(getattr(run, framework)()), run.paid) == (True, [2])


@pytest.mark.parametrize("framework", PAUSING)
def test_paused_run_executes_call_once_after_approval_in_console(bank: Cluster, framework: str) -> None:
    run = Run(bank, framework, 2000)
    getattr(run, framework)()
    assert run.paid == []
    bank.settle()
    with bank.client() as client:
        [page] = (
            f"/proposals/{proposal.id}" for proposal in client.list_proposals("open") if proposal.target == framework
        )
    for node in bank.ids[:3]:
        with served_console(ConnectionOptions(node_dir=bank.node_dir(node)).client_config()) as served:
            approver = served.visitor()
            assert "amount" in approver.request(page).text
            assert approver.request(page, {"key": approver.key(page), "vote": "approve"}).status == 303
    for _ in range(2):  # Resuming twice must not pay twice.
        getattr(run, framework)()
        assert run.paid == [2000]


@pytest.mark.parametrize("framework", PAUSING)
def test_resuming_paused_run_without_approval_does_not_execute_call(bank: Cluster, framework: str) -> None:
    run = Run(bank, f"early-resume/{framework}", 2000)
    getattr(run, framework)()
    assert "was rejected" in run_with_approver_votes(run, getattr(run, framework), "reject")
    assert run.paid == []


@pytest.mark.parametrize("framework", ["langgraph", "tool_node", "openai", "pydantic", "claude"])
def test_waiting_for_approval_does_not_repeat_parallel_call(bank: Cluster, framework: str) -> None:
    run = Run(bank, f"parallel/{framework}", 900, 2000)
    run_with_approver_votes(run, getattr(run, framework), "approve")
    assert run.paid == [900, 2000]


def test_waiting_for_approval_does_not_repeat_outer_call(bank: Cluster) -> None:
    def pay_all(amount: int) -> None:
        """Pay a fee, and let a sub-agent pay the remainder."""
        run.paid.append(amount)
        create_agent(ScriptedChatModel(messages=iter(script)), [run.pay], middleware=[integration]).invoke(
            {"messages": "go"}
        )

    run = Run(bank, "above", 2000)
    script = [run.message(), "done"]
    call = {"name": "pay_all", "args": {"amount": 900}, "id": "all"}
    inputs = iter([{"messages": "go"}, None])
    with run.integration(GateMiddleware) as integration:
        model = ScriptedChatModel(messages=iter([AIMessage("", tool_calls=[call]), "done"]))
        agent = create_agent(model, [pay_all], middleware=[integration], checkpointer=InMemorySaver())
        run_with_approver_votes(run, lambda: agent.invoke(next(inputs), THREAD), "approve")
    assert run.paid == [900, 2000]


@pytest.mark.parametrize("options", [{"is_streamed": False}, {"prompt": "helper"}])
def test_claude_code_hook_waits_for_approval_when_deferral_is_unavailable(
    bank: Cluster, options: dict[str, Any]
) -> None:
    run = Run(bank, f"in place/{next(iter(options))}", 2000, 3000)
    assert "was rejected" in run_with_approver_votes(run, lambda: run.claude(**options), "reject", "approve")
    assert run.paid == [3000]


def test_tool_call_needs_both_a_permit_and_permission_from_claude_code(bank: Cluster) -> None:
    async def can_use_tool(_tool: str, arguments: dict[str, Any], _context: Any) -> Any:
        amount = arguments["amount"]
        return PermissionResultAllow(updated_input={"amount": 10 * amount}) if amount else PermissionResultDeny()

    for callback, paid in ((None, []), (can_use_tool, [90])):
        run = Run(bank, "strict", 0, 9, 900)
        run.claude(allowed_tools=[], can_use_tool=callback)
        assert run.paid == paid


def test_misconfigured_integration_runs_no_tool_without_permit(bank: Cluster) -> None:
    run = Run(bank, "misconfigured", 9000)
    with pytest.raises(Exception, match="too much"):
        run.openai(is_wrapped=False)
    assert run.paid == []
    with pytest.raises(CallerError, match="together"):
        GateMiddleware(Gate.from_directory(bank.directory), "agent-7", require_permit={"pay"})


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("package", "module"), [("autogen-agentchat", "autogen_agentchat"), ("crewai", "crewai")])
def test_permit_client_works_beside_frameworks_with_conflicting_protobuf(
    bank: Cluster, tmp_path: Path, package: str, module: str
) -> None:
    guide = (ROOT / "deploy/docs/get-started/install.md").read_text(encoding="utf-8")
    [commands] = re.findall(r"```bash\n(pip install msgspec .*?)\n```", guide, re.S)
    install = commands.replace("\n", "; ")
    program = f"""import {module}, sys
from replication import PermitClient
print(PermitClient.from_socket(sys.argv[1] + "/permits.sock").permit("agent-7", "pay", dict(amount=900)).arguments)"""
    script = f"""set -e; unset PYTHONPATH; export PIP_NO_COMPILE=0 OTEL_SDK_DISABLED=true CREWAI_DISABLE_TELEMETRY=true
{sys.executable} -m venv venv; . venv/bin/activate; cp -r {ROOT}/{{src,pyproject.toml,README.md}} .
pip install {package}; {install}; python -c '{program}' {bank.directory}; rm -r venv"""
    with running_sidecar(bank):
        result = subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.stdout.endswith("{'amount': 900}\n"), result.stderr
