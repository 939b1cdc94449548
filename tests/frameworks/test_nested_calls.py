"""Tests that a permit covers one tool body, and none of the tool calls that the body starts, in every framework."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import agents
import pydantic_ai
import pytest
from agents.tool_context import ToolContext
from langchain.agents import create_agent
from langchain_core.tools import tool
from langgraph.graph import MessagesState, StateGraph
from mcp.server.mcpserver import MCPServer
from tests.frameworks import delegation
from tests.frameworks.conftest import open_calls
from tests.frameworks.delegation import DELEGATIONS, GO, Body, Office
from tests.frameworks.mail_agents import langchain_model, openai_model, pydantic_model
from tests.support.enforcer.pending_calls import restrict
from tests.support.enforcer.permits import approvers_decide, bank_cluster
from tests.support.policy.transcript_policy import POISONED
from tests.support.real_cluster import Cluster, until

from agent_consensus import PermitClient, protect
from agent_consensus.calls import ToolCall
from agent_consensus.errors import AgentBlockedError, CallerError, PermitDeniedError
from agent_consensus.integrations.langchain import PermitMiddleware

pytestmark = pytest.mark.cluster

ALLOWED, REVIEWED, FORBIDDEN = 900, 2000, 9000

POLICY = """\
[tools."*"]
skip = ["origin"]

[tools.pay]
deny = { when = "args.amount > 5000", reason = "too much" }
review = "args.amount >= 1000"

[[proposal]]
when = "true"
vote = "approve"
reason = "any proposal"
"""

every_delegation = pytest.mark.parametrize("name", DELEGATIONS)

INHERITING = [
    (delegation.langchain_lead, delegation.langchain_agent),
    (delegation.langchain_lead, delegation.langchain_tool),
    (delegation.openai_lead, delegation.openai_agent),
    (delegation.pydantic_lead, delegation.pydantic_agent),
]
every_framework = pytest.mark.parametrize(("lead", "body"), INHERITING)


@pytest.fixture(scope="module")
def bank(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with bank_cluster(tmp_path_factory.mktemp("nested"), policy_text=POLICY) as cluster:
        yield cluster


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[ToolCall]:
    """The permit requests that the test sends to the cluster."""
    sent: list[ToolCall] = []

    def record(method: str) -> None:
        original = getattr(PermitClient, method)

        def admit(client: PermitClient, call: ToolCall, *args: Any) -> Any:
            sent.append(call)
            return original(client, call, *args)

        monkeypatch.setattr(PermitClient, method, admit)

    record("admit")
    record("aadmit")
    return sent


def payers(requests: list[ToolCall]) -> list[str]:
    return [call.agent for call in requests if call.tool == "pay"]


def quarantine(bank: Cluster, office: Office) -> None:
    bank.decide(office.agent)
    until(lambda: not office.permits.check(office.agent).allowed, "the sidecar has the hold")


@every_delegation
def test_nested_call_that_is_allowed_runs_with_one_permit_of_its_own(
    permits: PermitClient, requests: list[ToolCall], name: str
) -> None:
    office = Office(permits, ALLOWED)
    DELEGATIONS[name].run(office)
    assert (office.paid, payers(requests)) == ([ALLOWED], [DELEGATIONS[name].caller.format(office.agent)])


@pytest.mark.parametrize(
    ("name", "is_exempt"),
    [
        (name, is_exempt)
        for name in DELEGATIONS
        for is_exempt in (False, True)
        if not (is_exempt and name.startswith(("function", "generator", "async_generator")))  # No exemptions there.
    ],
)
def test_nested_call_that_is_forbidden_never_runs(
    permits: PermitClient, requests: list[ToolCall], name: str, is_exempt: bool
) -> None:
    office = Office(permits, FORBIDDEN, {"exempt": ["delegate"]} if is_exempt else {})
    with suppress(PermitDeniedError, pydantic_ai.exceptions.ToolFailedError):
        DELEGATIONS[name].run(office)
    assert (office.starts, office.paid, len(payers(requests))) == (1, [], 1)


@every_delegation
def test_nested_call_after_quarantine_of_lead_agent_never_runs(
    bank: Cluster, permits: PermitClient, requests: list[ToolCall], name: str
) -> None:
    def outside_the_event_loop() -> None:
        with ThreadPoolExecutor() as pool:
            pool.submit(quarantine, bank, office).result()

    office = Office(permits, ALLOWED, on_start=outside_the_event_loop)
    with suppress(AgentBlockedError):  # An MCP server returns the error to its client.
        DELEGATIONS[name].run(office)
    assert (office.starts, office.paid, payers(requests)) == (1, [], [])


@every_delegation
def test_nested_call_that_needs_approval_waits_and_runs_everything_once(
    bank: Cluster, permits: PermitClient, name: str
) -> None:
    office = Office(permits, REVIEWED)
    caller = DELEGATIONS[name].caller.format(office.agent)
    with ThreadPoolExecutor() as pool:
        run = pool.submit(DELEGATIONS[name].run, office)
        until(lambda: run.done() or open_calls(bank, caller))
        assert office.paid == []
        approvers_decide(bank, caller)
        run.result()
    assert (office.starts, office.paid) == (1, [REVIEWED])


@pytest.mark.parametrize("name", [name for name, way in DELEGATIONS.items() if way.caller == "other-{}"])
def test_approved_call_of_unrelated_agent_never_runs_after_quarantine_of_its_caller(
    bank: Cluster, permits: PermitClient, name: str
) -> None:
    office = Office(permits, REVIEWED)
    with ThreadPoolExecutor() as pool:
        run = pool.submit(DELEGATIONS[name].run, office)
        until(lambda: open_calls(bank, f"other-{office.agent}"))
        quarantine(bank, office)
        approvers_decide(bank, f"other-{office.agent}")
        assert isinstance(run.exception(), AgentBlockedError)
    assert office.paid == []


def test_approved_call_of_mcp_server_never_runs_after_quarantine_of_its_caller(
    bank: Cluster, permits: PermitClient
) -> None:
    office = Office(permits, REVIEWED)
    with ThreadPoolExecutor() as pool:
        run = pool.submit(delegation.function_lead, office, delegation.mcp_server_of_other_agent)
        until(lambda: open_calls(bank, f"other-{office.agent}"))
        quarantine(bank, office)
        approvers_decide(bank, f"other-{office.agent}")
        run.result()  # An MCP server returns the error to its client.
    assert (office.starts, office.paid) == (1, [])


def test_nested_call_in_exempt_tool_waits_instead_of_repeating_the_tool(bank: Cluster, permits: PermitClient) -> None:
    office = Office(permits, REVIEWED, {"exempt": ["delegate"]})
    with ThreadPoolExecutor() as pool:
        run = pool.submit(delegation.langchain_lead, office, delegation.langchain_agent_with_middleware)
        approvers_decide(bank, office.agent)
        run.result()
    assert (office.starts, office.paid) == (1, [REVIEWED])


@pytest.mark.parametrize(("lead", "body"), [*INHERITING[:2], (delegation.langchain_lead, delegation.pydantic_agent)])
def test_nested_call_that_may_not_wait_is_reported_and_stays_pending(
    bank: Cluster, permits: PermitClient, lead: Any, body: Body
) -> None:
    office = Office(permits, REVIEWED, {"wait": False})
    lead(office, body)
    assert (office.starts, office.paid, len(until(lambda: open_calls(bank, office.agent)))) == (1, [], 1)


@pytest.mark.parametrize("body", [delegation.langchain_agent, delegation.openai_agent, delegation.pydantic_agent])
def test_approval_of_nested_call_is_used_once_by_a_retry_of_the_outer_call(
    bank: Cluster, permits: PermitClient, requests: list[ToolCall], body: Body
) -> None:
    office = Office(permits, REVIEWED, {"wait": False})
    delegation.function_lead(office, body)
    approvers_decide(bank, office.agent)
    bank.settle()
    for _ in range(2):
        delegation.function_lead(office, body)
        assert office.paid == [REVIEWED]
    assert [call.tool for call in requests].count("delegate") == office.starts == 3


@every_framework
def test_nested_call_inherits_exemptions_and_restrictions(
    bank: Cluster, permits: PermitClient, lead: Any, body: Body
) -> None:
    office = Office(permits, FORBIDDEN, {"exempt": ["[dp]*"]})
    lead(office, body)
    restrict(bank, office.agent, "pay")
    until(lambda: permits.check(office.agent).restriction_on("pay"))
    lead(office, body)
    assert (office.starts, office.paid) == (2, [FORBIDDEN])


def read_inbox() -> str:
    """Return the unread mail."""
    return POISONED


def langchain_agent_reads(office: Office) -> None:
    create_agent(langchain_model(("read_inbox", {}), office.call), [read_inbox, office.pay]).invoke(GO)


def langchain_tool_reads(office: Office) -> None:
    tool(read_inbox).invoke({})
    delegation.langchain_tool(office)


async def async_langchain_tool_reads(office: Office) -> None:
    await tool(read_inbox).ainvoke({})
    await delegation.async_langchain_tool(office)


async def openai_agent_reads(office: Office) -> None:
    tools: list[Any] = [agents.function_tool(read_inbox), agents.function_tool(office.pay)]
    await agents.Runner.run(agents.Agent("x", model=openai_model(("read_inbox", {}), office.call), tools=tools), "go")


async def pydantic_agent_reads(office: Office) -> None:
    await pydantic_ai.Agent(pydantic_model(("read_inbox", {}), office.call), tools=[read_inbox, office.pay]).run("go")


@pytest.mark.parametrize(
    "body",
    [langchain_agent_reads, langchain_tool_reads, async_langchain_tool_reads, openai_agent_reads, pydantic_agent_reads],
)
def test_transcript_of_nested_call_has_earlier_nested_results_and_only_the_real_user(
    permits: PermitClient, requests: list[ToolCall], body: Body
) -> None:
    office = Office(
        permits,
        ALLOWED,
        {"messages": [{"role": "user", "content": "Pay Anna."}, {"type": "function_call", "name": "delegate"}]},
    )
    delegation.function_lead(office, body)
    entries = [(entry.kind, entry.text) for entry in requests[-1].transcript or ()]
    assert (requests[-1].tool, [text for kind, text in entries if kind == "user"]) == ("pay", ["Pay Anna."])
    assert ("result", POISONED) in entries
    assert "gap" not in dict(entries)


@pytest.mark.parametrize("first", [langchain_agent_reads, openai_agent_reads, pydantic_agent_reads])
def test_transcript_of_direct_call_after_sub_agent_is_incomplete(
    permits: PermitClient, requests: list[ToolCall], first: Body
) -> None:
    async def body(office: Office) -> None:
        if asyncio.iscoroutine(started := await asyncio.to_thread(first, office)):
            await started
        await delegation.async_langchain_tool(office)

    delegation.function_lead(
        Office(
            permits,
            ALLOWED,
            {"messages": [{"role": "user", "content": "Pay Anna."}, {"type": "function_call", "name": "delegate"}]},
        ),
        body,
    )
    assert [entry.kind for entry in requests[-1].transcript or ()] == ["user", "gap"]


def test_refused_direct_call_raises_in_the_outer_tool(permits: PermitClient) -> None:
    with pytest.raises(PermitDeniedError):
        delegation.function_lead(Office(permits, FORBIDDEN), delegation.langchain_tool)


def test_exempt_tool_that_calls_a_tool_does_not_cover_it_at_any_depth(permits: PermitClient) -> None:
    def detour() -> None:
        """Call another tool."""
        delegation.langchain_tool(office)

    office = Office(permits, FORBIDDEN, {"exempt": ["de*"]})
    delegation.langchain_lead(office, lambda _: tool(detour).invoke({}))
    assert (office.starts, office.paid) == (1, [])


def test_openai_agent_that_inherited_in_one_run_is_unchanged_for_other_runs(permits: PermitClient) -> None:
    async def body(_: Office) -> None:
        await agents.Runner.run(clerk, "go")

    office = Office(permits, FORBIDDEN)
    clerk = delegation.openai_clerk(office)
    delegation.openai_lead(office, body)
    assert office.paid == []
    clerk.model = openai_model(office.call)
    asyncio.run(body(office))
    assert office.paid == [FORBIDDEN]


def test_saved_run_of_unprotected_openai_agent_is_refused_inside_a_tool(permits: PermitClient) -> None:
    async def body(_: Office) -> None:
        await agents.Runner.run(clerk, state)

    office = Office(permits, FORBIDDEN)
    clerk = delegation.openai_clerk(office).clone(tools=[agents.function_tool(office.pay, needs_approval=True)])
    state = asyncio.run(agents.Runner.run(clerk, "go")).to_state()
    state.approve(state.get_interruptions()[0])
    with pytest.raises(CallerError):
        delegation.function_lead(office, body)
    assert office.paid == []


def test_hosted_tool_of_nested_openai_agent_is_refused(permits: PermitClient) -> None:
    async def body(_: Office) -> None:
        await agents.Runner.run(agents.Agent("x", model=openai_model(), tools=[agents.WebSearchTool()]), "go")

    with pytest.raises(CallerError):
        delegation.function_lead(Office(permits, ALLOWED), body)


def test_call_between_two_items_of_a_protected_generator_is_not_nested(
    permits: PermitClient, requests: list[ToolCall]
) -> None:
    def count() -> Iterator[int]:
        yield from range(2)

    office = Office(permits, FORBIDDEN)
    for _ in protect(permits, office.agent)(count)():
        delegation.langchain_tool(office)
    assert (office.paid, payers(requests)) == ([FORBIDDEN] * 2, [])


# ---------------------------------------------------------------------------------- the limitations in the threat model


@every_framework
def test_thread_without_the_context_is_not_covered(permits: PermitClient, lead: Any, body: Body) -> None:
    def start() -> None:
        asyncio.run(body(office)) if asyncio.iscoroutinefunction(body) else body(office)

    def in_thread(_: Office) -> None:
        with ThreadPoolExecutor() as pool:
            pool.submit(start).result()

    office = Office(permits, FORBIDDEN)
    lead(office, in_thread)
    assert office.paid == [FORBIDDEN]


def test_subgraph_outside_any_tool_is_not_covered(permits: PermitClient) -> None:
    office = Office(permits, FORBIDDEN)
    lead = create_agent(langchain_model(), [], middleware=[PermitMiddleware(permits, office.agent)])
    graph = StateGraph(MessagesState).add_sequence([("lead", lead), ("clerk", delegation.langchain_clerk(office))])
    graph.set_entry_point("lead").compile().invoke(GO)
    assert office.paid == [FORBIDDEN]


def test_hosted_tool_of_nested_langchain_agent_is_not_covered(permits: PermitClient) -> None:
    def body(_: Office) -> None:
        replies.append(create_agent(langchain_model(), [{"type": "web_search"}]).invoke(GO))

    replies: list[Any] = []
    delegation.langchain_lead(Office(permits, ALLOWED), body)
    assert len(replies) == 1


def test_direct_invocation_of_unprotected_openai_tool_is_not_covered(permits: PermitClient) -> None:
    async def body(_: Office) -> None:
        arguments = json.dumps(office.call[1])
        context = ToolContext(None, tool_name="pay", tool_call_id="1", tool_arguments=arguments)
        await agents.function_tool(office.pay).on_invoke_tool(context, arguments)

    office = Office(permits, FORBIDDEN)
    delegation.openai_lead(office, body)
    assert office.paid == [FORBIDDEN]


def test_tool_of_another_unprotected_mcp_server_is_not_covered(permits: PermitClient) -> None:
    async def body(_: Office) -> None:
        await other.call_tool(*office.call)

    office = Office(permits, FORBIDDEN)
    other = MCPServer("other")
    other.add_tool(office.pay)
    delegation.mcp_lead(office, body)
    assert office.paid == [FORBIDDEN]


WITHOUT_INTEGRATION = '''
import sys
from langchain_core.tools import tool
from agent_consensus import PermitClient, protect

@tool
def pay(amount: int) -> None:
    """Pay an amount."""
    print("paid")

@protect(PermitClient(sys.argv[1]), "agent-7")
def delegate() -> None:
    pay.invoke({"amount": 9000})

delegate()
'''


def test_framework_whose_integration_was_not_imported_is_not_covered(bank: Cluster) -> None:
    command = [sys.executable, "-c", WITHOUT_INTEGRATION, bank.sidecar]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "paid\n"
