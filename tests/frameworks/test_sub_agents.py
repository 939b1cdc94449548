"""Tests that integrations name sub-agents after their parents, so that a hold also blocks an agent's descendants."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest
from agents import Agent, Runner, RunState, function_tool, handoff
from agents.testing import ScriptedModel, assistant_message, function_call
from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from langgraph.graph import MessagesState, StateGraph
from tests.frameworks.claude_code import run_claude, sub_agent
from tests.frameworks.conftest import GatedWorld
from tests.frameworks.scripted import ScriptedChatModel

from replication.errors import AgentBlockedError
from replication.integrations.claude_agent_sdk import with_gate
from replication.integrations.langchain import GateMiddleware
from replication.integrations.openai_agents import GateHooks

GO = {"messages": "go"}


def agent_calling(tool: Any, middleware: GateMiddleware, name: str | None = None) -> Any:
    """Return a LangChain agent that calls a tool once."""
    call = {"name": tool.__name__, "args": {"path": "/x"}, "id": tool.__name__}
    model = ScriptedChatModel(messages=iter([AIMessage("", tool_calls=[call]), AIMessage("done")]))
    return create_agent(model, [tool], middleware=[middleware], name=name)


def in_node(name: str, graph: Any) -> Any:
    return StateGraph(MessagesState).add_node(name, graph).set_entry_point(name).compile()


@pytest.mark.parametrize("target", ["crew/team/researcher", "crew/team", "crew", "*"])
def test_langgraph_subgraph_inherits_holds_only_from_ancestors(world: GatedWorld, target: str) -> None:
    def run() -> None:
        in_node("team", in_node("researcher", agent_calling(world.delete, GateMiddleware(world.gate, "crew")))).invoke(
            GO
        )

    world.decide("quarantine", "crew/team/writer")
    run()
    world.decide("quarantine", target)
    with pytest.raises(AgentBlockedError, match="crew/team/researcher may not run"):
        run()
    assert len(world.calls) == 1


@pytest.mark.parametrize("config", [None, {"configurable": {"thread_id": "own"}}])
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("root", "name", "blocked"),
    [("crew", "writer", "crew/team/writer"), ("crew", None, "crew/team/delegate"), ("unrelated", None, "crew/team")],
)
def test_langchain_agent_invoked_by_tool_is_blocked_by_hold_on_caller(
    world: GatedWorld,
    root: str,
    name: str | None,
    blocked: str,
    is_async: bool,
    config: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Decide in advance, because tools run in threads that cannot use the ledger's SQLite connection.
    later = GatedWorld(tmp_path / "later")
    later.decide("quarantine", "crew/team")

    def delegate(path: str) -> None:
        """Delegate the task to two sub-agents."""
        for _ in range(2):
            agent_calling(world.delete, GateMiddleware(world.gate, root), name).invoke(GO, config)
            monkeypatch.setattr(world.gate, "check", later.gate.check)

    graph = in_node("team", agent_calling(delegate, GateMiddleware(world.gate, "crew"), "lead"))
    with pytest.raises(AgentBlockedError, match=f"^{blocked} may not run"):
        asyncio.run(graph.ainvoke(GO)) if is_async else graph.invoke(GO)
    assert len(world.calls) == 1


def scripted(name: str, call: str, arguments: dict[str, str] | None = None, **options: Any) -> Any:
    """Return an OpenAI Agents SDK agent that makes one tool call."""
    model = ScriptedModel([[function_call(call, arguments or {}, call_id=name)], [assistant_message("done")]])
    return Agent(name=name, model=model, **options)


def cleaner(world: GatedWorld, **options: Any) -> Any:
    return scripted("cleaner", "delete", {"path": "/x"}, tools=[function_tool(world.delete, **options)])


@pytest.mark.parametrize("declared", [handoff, lambda agent: agent])
@pytest.mark.parametrize(("is_detour", "name"), [(False, "crew/support/cleaner"), (True, "crew/cleaner")])
def test_openai_handoff_target_is_gated_as_sub_agent(
    world: GatedWorld, declared: Any, is_detour: bool, name: str
) -> None:
    def run() -> None:
        last = declared(cleaner(world))
        support = scripted("support", "transfer_to_cleaner", handoffs=[last])
        triage = scripted("triage", "transfer_to_support", handoffs=[declared(support), *[last] * is_detour])
        support.handoffs.append(triage)
        Runner.run_sync(triage, "go", hooks=GateHooks(world.gate, "crew"))

    run()
    world.decide("quarantine", name)
    with pytest.raises(AgentBlockedError, match=f"{name} may not run"):
        run()
    assert len(world.calls) == 1


def test_openai_agent_used_as_tool_is_blocked_as_sub_agent_of_caller(world: GatedWorld) -> None:
    for _ in range(2):
        hooks = GateHooks(world.gate, "crew")
        tool = cleaner(world).as_tool("clean", "Cleans.", hooks=hooks)
        Runner.run_sync(scripted("lead", "clean", {"input": "go"}, tools=[tool]), "go", hooks=hooks)
        assert len(world.calls) == 1
        world.decide("quarantine", "crew/cleaner")


def test_openai_resumed_run_keeps_sub_agent_names(world: GatedWorld) -> None:
    triage = scripted("triage", "transfer_to_cleaner", handoffs=[cleaner(world, needs_approval=True)])
    saved = Runner.run_sync(triage, "go", hooks=GateHooks(world.gate, "crew")).to_state().to_string()
    world.decide("quarantine", "crew/cleaner")
    state = asyncio.run(RunState.from_string(triage, saved))
    state.approve(state.get_interruptions()[0])
    with pytest.raises(Exception, match="crew/cleaner may not run"):
        Runner.run_sync(triage, state, hooks=GateHooks(world.gate, "crew", first=triage))
    assert world.calls == []


def test_claude_sub_agent_quarantine_blocks_sub_agent_but_not_parent(world: GatedWorld, tmp_path: Path) -> None:
    world.decide("quarantine", "crew/general-purpose")
    parent_call, sub_agent_call = (("mcp__own__delete", {"path": path}) for path in ("/own", "/helper"))
    script = {"go": [parent_call, sub_agent("help")], "help": [sub_agent_call]}
    messages = run_claude(tmp_path, script, world.delete, lambda options: with_gate(options, world.gate, "crew"))
    assert re.search(r"crew/general-purpose/\w+ may not run", str(messages))
    assert world.calls == ["/own"]
