"""Each guard lets a tool run, refuses it once the monitors have decided so, and refuses it when it breaks itself."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from agents import Agent as OpenAIAgent
from agents import Runner, function_tool
from agents.testing import ScriptedModel, assistant_message, function_call
from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from langgraph.graph import MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from mcp import Client, MCPError
from mcp.server.mcpserver import MCPServer
from pydantic_ai import Agent
from pydantic_ai.models.test import TestModel
from tests.frameworks.claude_code import run_claude
from tests.frameworks.conftest import GatedWorld
from tests.frameworks.scripted import ScriptedChatModel

from replication.gate.gate import Gate, GateStatus
from replication.integrations.claude_agent_sdk import guarded
from replication.integrations.langchain import GateMiddleware
from replication.integrations.mcp import GateExtension
from replication.integrations.openai_agents import GateHooks
from replication.integrations.pydantic_ai import GateCapability

AGENT = "agent-7"
CALL = {"name": "delete", "args": {"path": "/x"}, "id": "1"}

Delete = Callable[[str], str]
Run = Callable[[Gate, Delete], object]


def broken(world: GatedWorld) -> Gate:
    """A gate that fails, and does not even say that it is closed."""

    def check(target: str) -> GateStatus:
        raise OSError("the gate is broken")

    world.gate.check = check  # type: ignore[method-assign]
    return world.gate


def langchain_agent(gate: Gate, delete: Delete) -> Any:
    model = ScriptedChatModel(messages=iter([AIMessage("", tool_calls=[CALL]), AIMessage("done")]))
    return create_agent(model, [delete], middleware=[GateMiddleware(gate, AGENT)])


def langchain_sync(gate: Gate, delete: Delete) -> None:
    langchain_agent(gate, delete).invoke({"messages": "go"})


def langchain_async(gate: Gate, delete: Delete) -> None:
    asyncio.run(langchain_agent(gate, delete).ainvoke({"messages": "go"}))


def langgraph_tools(gate: Gate, delete: Delete, **options: Any) -> Any:
    guard = GateMiddleware(gate, AGENT)
    tools = ToolNode([delete], wrap_tool_call=guard.wrap_tool_call, awrap_tool_call=guard.awrap_tool_call, **options)
    graph = StateGraph(MessagesState).add_node("tools", tools)
    return graph.set_entry_point("tools").compile().invoke({"messages": [AIMessage("", tool_calls=[CALL])]})


def openai_run(gate: Gate, delete: Delete) -> tuple[Any, dict[str, Any]]:
    model = ScriptedModel([[function_call("delete", {"path": "/x"}, call_id="1")], [assistant_message("done")]])
    agent = OpenAIAgent(name="cleaner", model=model, tools=[function_tool(delete)])
    return agent, {"input": "go", "hooks": GateHooks(gate, AGENT)}


def openai_sync(gate: Gate, delete: Delete) -> None:
    agent, options = openai_run(gate, delete)
    Runner.run_sync(agent, **options)


def openai_async(gate: Gate, delete: Delete) -> None:
    agent, options = openai_run(gate, delete)
    asyncio.run(Runner.run(agent, **options))


def pydantic_agent(gate: Gate, delete: Delete) -> Agent[None, str]:
    return Agent(TestModel(), tools=[delete], capabilities=[GateCapability(gate, AGENT)])


def pydantic_sync(gate: Gate, delete: Delete) -> None:
    pydantic_agent(gate, delete).run_sync("go")


def pydantic_async(gate: Gate, delete: Delete) -> None:
    asyncio.run(pydantic_agent(gate, delete).run("go"))


RAISING: list[Run] = [
    langchain_sync, langchain_async, langgraph_tools, openai_sync, openai_async, pydantic_sync, pydantic_async,
]  # fmt: skip


@pytest.mark.parametrize("run", RAISING)
def test_the_run_ends_when_the_gate_closes(world: GatedWorld, run: Run) -> None:
    run(world.gate, world.delete)
    assert len(world.calls) == 1
    world.decide("quarantine")
    with pytest.raises(Exception, match="agent-7 may not run: prop-0001 decided to quarantine it"):
        run(world.gate, world.delete)
    assert len(world.calls) == 1
    world.decide("release")
    run(world.gate, world.delete)
    assert len(world.calls) == 2


@pytest.mark.parametrize("run", RAISING)
def test_no_tool_runs_when_the_guard_breaks(world: GatedWorld, run: Run) -> None:
    with pytest.raises(OSError, match="the gate is broken"):
        run(broken(world), world.delete)
    assert world.calls == []


@pytest.mark.parametrize("run", [openai_sync, pydantic_sync])
def test_a_decision_between_the_answer_and_its_tool_counts(
    world: GatedWorld, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = world.gate.check
    asked = list[str]()

    def check(target: str) -> GateStatus:
        if asked:
            world.decide("quarantine")
        asked.append(target)
        return ask(target)

    monkeypatch.setattr(world.gate, "check", check)
    with pytest.raises(Exception, match="agent-7 may not run"):
        run(world.gate, world.delete)
    assert (len(asked), world.calls) == (2, [])


def test_a_graph_that_handles_errors_of_tools_goes_on_without_the_tool(world: GatedWorld) -> None:
    world.decide("quarantine")
    answer = langgraph_tools(world.gate, world.delete, handle_tool_errors=True)["messages"][-1]
    assert (answer.status, world.calls) == ("error", [])
    assert "agent-7 may not run" in answer.content


# ----------------------------------------------------------------------------------------------------------------- MCP


def mcp_call(world: GatedWorld, gate: Gate) -> Any:
    """What a client gets that calls the tool of a server."""
    server = MCPServer("files", extensions=[GateExtension(gate, lambda context: AGENT)])
    server.add_tool(world.delete)

    async def call() -> Any:
        async with Client(server) as client:
            try:
                return await client.call_tool("delete", {"path": "/x"})
            except MCPError as error:
                return error

    return asyncio.run(call())


def test_an_mcp_server_refuses_who_was_voted_out(world: GatedWorld) -> None:
    assert not mcp_call(world, world.gate).is_error
    assert world.calls == ["/x"]
    world.decide("terminate")
    refused = mcp_call(world, world.gate)
    assert refused.is_error
    assert refused.content[0].text == "agent-7 may not run: prop-0001 decided to terminate it"
    assert isinstance(mcp_call(world, broken(world)), MCPError)
    assert world.calls == ["/x"]


# ---------------------------------------------------------------------------------------------------- Claude Agent SDK


def claude_says(world: GatedWorld, gate: Gate, directory: Path) -> str:
    script = {"go": [("mcp__own__delete", {"path": "/x"})]}
    return str(run_claude(directory, script, world.delete, lambda options: guarded(options, gate, AGENT)))


def test_claude_code_is_denied_an_allowed_tool(world: GatedWorld, tmp_path: Path) -> None:
    assert "gone" in claude_says(world, world.gate, tmp_path)
    world.decide("quarantine")
    assert "agent-7 may not run: prop-0001 decided to quarantine it" in claude_says(world, world.gate, tmp_path)
    claude_says(world, broken(world), tmp_path)
    assert world.calls == ["/x"]
