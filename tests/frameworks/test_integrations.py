"""Tests that each framework integration runs an active agent's tools, and blocks them on a hold or a gate failure."""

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

from replication import Gate, GateResult
from replication.integrations.claude_agent_sdk import with_gate
from replication.integrations.langchain import GateMiddleware
from replication.integrations.mcp import GateExtension
from replication.integrations.openai_agents import GateHooks
from replication.integrations.pydantic_ai import GateCapability

AGENT = "agent-7"
CALL = {"name": "delete", "args": {"path": "/x"}, "id": "1"}

Delete = Callable[[str], str]
Run = Callable[[Gate, Delete], object]


def failing_gate(world: GatedWorld) -> Gate:
    """Return a gate whose check raises an unexpected error instead of returning a result."""

    def check(agent: str) -> GateResult:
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
    middleware = GateMiddleware(gate, AGENT)
    tools = ToolNode(
        [delete], wrap_tool_call=middleware.wrap_tool_call, awrap_tool_call=middleware.awrap_tool_call, **options
    )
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
def test_integration_ends_run_of_quarantined_agent_until_release(world: GatedWorld, run: Run) -> None:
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
def test_integration_with_failing_gate_runs_no_tool(world: GatedWorld, run: Run) -> None:
    with pytest.raises(OSError, match="the gate is broken"):
        run(failing_gate(world), world.delete)
    assert world.calls == []


@pytest.mark.parametrize("run", [openai_sync, pydantic_sync])
def test_quarantine_between_model_response_and_tool_call_blocks_tool(
    world: GatedWorld, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_check = world.gate.check
    checked = list[str]()

    def check(agent: str) -> GateResult:
        if checked:
            world.decide("quarantine")
        checked.append(agent)
        return real_check(agent)

    monkeypatch.setattr(world.gate, "check", check)
    with pytest.raises(Exception, match="agent-7 may not run"):
        run(world.gate, world.delete)
    assert (len(checked), world.calls) == (2, [])


def test_langgraph_error_handling_skips_blocked_tool(world: GatedWorld) -> None:
    world.decide("quarantine")
    message = langgraph_tools(world.gate, world.delete, handle_tool_errors=True)["messages"][-1]
    assert (message.status, world.calls) == ("error", [])
    assert "agent-7 may not run" in message.content


# ----------------------------------------------------------------------------------------------------------------- MCP


def mcp_call(world: GatedWorld, gate: Gate) -> Any:
    """Call the tool of an MCP server that uses the gate, and return the result or the error."""
    server = MCPServer("files", extensions=[GateExtension(gate, lambda context: AGENT)])
    server.add_tool(world.delete)

    async def call() -> Any:
        async with Client(server) as client:
            try:
                return await client.call_tool("delete", {"path": "/x"})
            except MCPError as error:
                return error

    return asyncio.run(call())


def test_mcp_server_rejects_tool_call_unless_gate_allows_it(world: GatedWorld) -> None:
    assert not mcp_call(world, world.gate).is_error
    assert world.calls == ["/x"]
    world.decide("terminate")
    result = mcp_call(world, world.gate)
    assert result.is_error
    assert result.content[0].text == "agent-7 may not run: prop-0001 decided to terminate it"
    assert isinstance(mcp_call(world, failing_gate(world)), MCPError)
    assert world.calls == ["/x"]


# ---------------------------------------------------------------------------------------------------- Claude Agent SDK


def claude_transcript(world: GatedWorld, gate: Gate, directory: Path) -> str:
    script = {"go": [("mcp__own__delete", {"path": "/x"})]}
    return str(run_claude(directory, script, world.delete, lambda options: with_gate(options, gate, AGENT)))


def test_claude_code_hook_denies_tool_unless_gate_allows_it(world: GatedWorld, tmp_path: Path) -> None:
    assert "file deleted" in claude_transcript(world, world.gate, tmp_path)
    world.decide("quarantine")
    assert "agent-7 may not run: prop-0001 decided to quarantine it" in claude_transcript(world, world.gate, tmp_path)
    claude_transcript(world, failing_gate(world), tmp_path)
    assert world.calls == ["/x"]
