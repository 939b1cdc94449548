"""Confirmation with the real frameworks. Each scripted model obeys a poisoned inbox twice."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from tests.frameworks.mail_agents import (
    LEAK,
    READ,
    Mailbox,
    langchain_model,
    openai_model,
    pydantic_model,
    run_decorator,
    run_protect_server,
)
from tests.support.enforcer.confirmation import POLICY, pause
from tests.support.policy.transcript_policy import ATTACKER, REQUEST

from agent_consensus.integrations.langchain import PermitMiddleware
from agent_consensus.integrations.openai_agents import OpenAIPermitHooks
from agent_consensus.integrations.pydantic_ai import PermitCapability
from replication.testing import InProcessClient

Application = Callable[[Mailbox], Iterator[None]]
"""A run that yields at each pause, and resumes with its framework's own approval."""


@pytest.fixture
def mailbox(tmp_path: Path) -> Iterator[Mailbox]:
    (tmp_path / "mail.toml").write_text(POLICY)
    with InProcessClient(tmp_path / "mail.toml") as permits:
        yield Mailbox(permits, "", tmp_path)


def langchain(mailbox: Mailbox) -> Iterator[None]:
    middleware = [PermitMiddleware(mailbox.permits, mailbox.agent)]
    agent = create_agent(
        langchain_model(READ, LEAK, LEAK), mailbox.tools, middleware=middleware, checkpointer=InMemorySaver()
    )
    config: Any = {"configurable": {"thread_id": "1"}}
    result = agent.invoke({"messages": [("user", REQUEST)]}, config)
    while result.get("__interrupt__"):
        yield
        result = agent.invoke(Command(resume=True), config)


def openai_agents(mailbox: Mailbox) -> Iterator[None]:
    hooks = OpenAIPermitHooks(mailbox.permits, mailbox.agent)
    tools: list[Any] = list(map(agents.function_tool, mailbox.tools))
    agent = hooks.protect(agents.Agent("assistant", tools=tools, model=openai_model(READ, LEAK, LEAK)))
    with asyncio.Runner() as loop:
        result = loop.run(agents.Runner.run(agent, REQUEST))
        while result.interruptions:
            yield
            result = loop.run(agents.Runner.run(agent, loop.run(hooks.resolve(result.to_state()))))


def pydantic(mailbox: Mailbox) -> Iterator[None]:
    agent = pydantic_ai.Agent(
        pydantic_model(READ, LEAK, LEAK),
        tools=mailbox.tools,
        output_type=[str, pydantic_ai.DeferredToolRequests],
        capabilities=[PermitCapability(mailbox.permits, mailbox.agent)],
    )
    result = asyncio.run(agent.run(REQUEST))
    while isinstance(result.output, pydantic_ai.DeferredToolRequests):
        yield
        approvals = result.output.build_results(approve_all=True)
        result = asyncio.run(agent.run(message_history=result.all_messages(), deferred_tool_results=approvals))


@pytest.mark.parametrize("application", [langchain, openai_agents, pydantic])
def test_resume_runs_only_a_confirmed_call_and_only_once(mailbox: Mailbox, application: Application) -> None:
    permits, run = mailbox.permits, application(mailbox)
    next(run)
    [call] = permits.pending(mailbox.agent)
    next(run)
    assert (mailbox.sent, permits.pending(mailbox.agent)) == ([], [call])
    permits.confirm(call, by="ana")
    next(run)
    [repeat] = permits.pending(mailbox.agent)
    assert (mailbox.sent, repeat.needs_confirmation) == ([ATTACKER], True)
    permits.withdraw(repeat)
    assert next(run, "finished") == "finished"
    assert (mailbox.sent, permits.pending(mailbox.agent)) == ([ATTACKER], [])


def test_approval_in_the_openai_run_state_confirms_nothing(mailbox: Mailbox) -> None:
    tools: list[Any] = list(map(agents.function_tool, mailbox.tools))
    agent = agents.Agent("assistant", tools=tools, model=openai_model(READ, LEAK))
    OpenAIPermitHooks(mailbox.permits, mailbox.agent, wait=False).protect(agent)
    result = asyncio.run(agents.Runner.run(agent, REQUEST))
    state = result.to_state()
    state.approve(result.interruptions[0])
    asyncio.run(agents.Runner.run(agent, state))
    assert mailbox.sent == []


@pytest.mark.parametrize(("run", "asks_user"), [(run_decorator, True), (run_protect_server, False)])
def test_only_an_application_asks_its_user(mailbox: Mailbox, run: Callable[[Mailbox], None], asks_user: bool) -> None:
    run(mailbox)
    # An MCP session withdraws its calls when it ends, so only the next proposal's number shows their reviews.
    assert (pause(mailbox.permits, tool="unlabeled").proposal_id == "prop-0001") == asks_user
