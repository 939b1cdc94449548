"""Enforcers name sub-agents by their parents: a decision stops an agent and those below it, and nobody else."""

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

from replication.gate.gate import GateClosedError
from replication.integrations.claude_agent_sdk import guarded
from replication.integrations.langchain import GateMiddleware
from replication.integrations.openai_agents import GateHooks

GO = {"messages": "go"}


def calling(tool: Any, enforcer: GateMiddleware, name: str | None = None) -> Any:
    """A LangChain agent that calls its tool once."""
    call = {"name": tool.__name__, "args": {"path": "/x"}, "id": tool.__name__}
    model = ScriptedChatModel(messages=iter([AIMessage("", tool_calls=[call]), AIMessage("done")]))
    return create_agent(model, [tool], middleware=[enforcer], name=name)


def in_node(name: str, graph: Any) -> Any:
    return StateGraph(MessagesState).add_node(name, graph).set_entry_point(name).compile()


@pytest.mark.parametrize("target", ["crew/team/researcher", "crew/team", "crew", "*"])
def test_subgraphs(world: GatedWorld, target: str) -> None:
    def run() -> None:
        in_node("team", in_node("researcher", calling(world.delete, GateMiddleware(world.gate, "crew")))).invoke(GO)

    world.decide("quarantine", "crew/team/writer")
    run()
    world.decide("quarantine", target)
    with pytest.raises(GateClosedError, match="crew/team/researcher may not run"):
        run()
    assert len(world.calls) == 1


@pytest.mark.parametrize("config", [None, {"configurable": {"thread_id": "own"}}])
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("root", "name", "refused"),
    [("crew", "writer", "crew/team/writer"), ("crew", None, "crew/team/delegate"), ("stranger", None, "crew/team")],
)
def test_agents_that_tools_invoke(
    world: GatedWorld,
    root: str,
    name: str | None,
    refused: str,
    is_async: bool,
    config: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    later = GatedWorld(tmp_path / "later")  # decided beforehand: tools run in threads that cannot use its ledger
    later.decide("quarantine", "crew/team")

    def delegate(path: str) -> None:
        """Have two other agents do it."""
        for _ in range(2):
            calling(world.delete, GateMiddleware(world.gate, root), name).invoke(GO, config)
            monkeypatch.setattr(world.gate, "check", later.gate.check)

    graph = in_node("team", calling(delegate, GateMiddleware(world.gate, "crew"), "lead"))
    with pytest.raises(GateClosedError, match=f"^{refused} may not run"):
        asyncio.run(graph.ainvoke(GO)) if is_async else graph.invoke(GO)
    assert len(world.calls) == 1


def scripted(name: str, call: str, arguments: dict[str, str] | None = None, **options: Any) -> Any:
    """An agent of OpenAI Agents that makes one call."""
    model = ScriptedModel([[function_call(call, arguments or {}, call_id=name)], [assistant_message("done")]])
    return Agent(name=name, model=model, **options)


def cleaner(world: GatedWorld, **options: Any) -> Any:
    return scripted("cleaner", "delete", {"path": "/x"}, tools=[function_tool(world.delete, **options)])


@pytest.mark.parametrize("declared", [handoff, lambda agent: agent])
@pytest.mark.parametrize(("is_detour", "name"), [(False, "crew/support/cleaner"), (True, "crew/cleaner")])
def test_handoffs(world: GatedWorld, declared: Any, is_detour: bool, name: str) -> None:
    def run() -> None:
        last = declared(cleaner(world))
        support = scripted("support", "transfer_to_cleaner", handoffs=[last])
        triage = scripted("triage", "transfer_to_support", handoffs=[declared(support), *[last] * is_detour])
        support.handoffs.append(triage)
        Runner.run_sync(triage, "go", hooks=GateHooks(world.gate, "crew"))

    run()
    world.decide("quarantine", name)
    with pytest.raises(GateClosedError, match=f"{name} may not run"):
        run()
    assert len(world.calls) == 1


def test_an_agent_as_a_tool(world: GatedWorld) -> None:
    for _ in range(2):
        hooks = GateHooks(world.gate, "crew")
        tool = cleaner(world).as_tool("clean", "Cleans.", hooks=hooks)
        Runner.run_sync(scripted("lead", "clean", {"input": "go"}, tools=[tool]), "go", hooks=hooks)
        assert len(world.calls) == 1
        world.decide("quarantine", "crew/cleaner")


def test_a_resumed_run_keeps_its_names(world: GatedWorld) -> None:
    triage = scripted("triage", "transfer_to_cleaner", handoffs=[cleaner(world, needs_approval=True)])
    saved = Runner.run_sync(triage, "go", hooks=GateHooks(world.gate, "crew")).to_state().to_string()
    world.decide("quarantine", "crew/cleaner")
    state = asyncio.run(RunState.from_string(triage, saved))
    state.approve(state.get_interruptions()[0])
    with pytest.raises(Exception, match="crew/cleaner may not run"):
        Runner.run_sync(triage, state, hooks=GateHooks(world.gate, "crew", first=triage))
    assert world.calls == []


def test_sub_agents_of_claude(world: GatedWorld, tmp_path: Path) -> None:
    world.decide("quarantine", "crew/general-purpose")
    own, helpers = (("mcp__own__delete", {"path": path}) for path in ("/own", "/helper"))
    script = {"go": [own, sub_agent("help")], "help": [helpers]}
    said = run_claude(tmp_path, script, world.delete, lambda options: guarded(options, world.gate, "crew"))
    assert re.search(r"crew/general-purpose/\w+ may not run", str(said))
    assert world.calls == ["/own"]
