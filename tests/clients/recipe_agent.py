"""Runs a recipe with its real framework and a scripted model: `python recipe_agent.py RECIPE SHAPE STEPS`.

The shape is `single` for one agent, `delegate` for an agent that has another agent as its tool, `sequence` for two
agents in a row, `resume` for a loop that pauses, `abandon` for one whose user writes during the pause, or `turns` for
a loop with a second message of the user. The last line of the output is a report as JSON.
"""

from __future__ import annotations

import asyncio
import json
import socket
import sys
from collections.abc import Iterator
from importlib import import_module
from typing import Any
from uuid import uuid4

import mail_tools
import scripted_model
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from tests.support.strict_history import Item, require_results

from agent_consensus.errors import PermitPendingError

TASK = mail_tools.TASK
CONVERSATION = str(uuid4())
ran: list[str] = []


async def send_email(to: str, body: str) -> str:
    """Send an email."""
    ran.append(to)
    return "Sent"


def ring_bell() -> str:
    """Ring a bell. In the frameworks, this tool has no decorator."""
    ran.append("bell")
    return "Rung"


TOOLS = {send_email if tool is mail_tools.send_email else tool: schema for tool, schema in mail_tools.TOOLS.items()}


def items_in(history: list[Any]) -> Iterator[Item]:
    for message in history:
        for block in message["content"] if isinstance(message.get("content"), list) else [message]:
            match block:
                case {"type": "function_call", "call_id": call_id} | {"type": "tool_use", "id": call_id}:
                    yield Item("call", call_id)
                case {"call_id": call_id} | {"tool_use_id": call_id}:
                    yield Item("result", call_id)
                case _:
                    yield Item("text")


async def run_loop(recipe: Any, shape: str) -> None:
    async def helper(request: str) -> Any:
        """Ask another agent."""
        return await recipe.run(TOOLS, [{"role": "user", "content": request}], CONVERSATION)

    tools = TOOLS | {helper: {"type": "object", "properties": {"request": {"type": "string"}}}, ring_bell: {}}
    history = [{"role": "user", "content": TASK}]
    try:
        await recipe.run(tools, history, CONVERSATION, wait=shape not in ("resume", "abandon"))
    except PermitPendingError:
        ran.append("paused")
        await recipe.permits.apending(recipe.AGENT, CONVERSATION, wait=True)
        history = json.loads(json.dumps(history))
        if shape == "abandon":
            history += [{"role": "user", "content": "Any news?"}, {"role": "user", "content": "Hello?"}]
        await recipe.run(tools, history, CONVERSATION, wait=False)
        require_results(list(items_in(history)))
        assert not await recipe.permits.apending(recipe.AGENT, CONVERSATION)
    if shape == "turns":
        await recipe.run(tools, [*history, {"role": "user", "content": "To new@example.org."}], CONVERSATION)


async def run_adk(recipe: Any, shape: str, tools: list[Any]) -> None:
    adk = import_module("google.adk")
    helper = recipe.Agent(name="helper", model="gemini-flash-latest", tools=tools)
    delegation = [import_module("google.adk.tools").AgentTool(helper)] if shape == "delegate" else []
    root = recipe.Agent(name="support", model="gemini-flash-latest", tools=tools + delegation)
    if shape == "sequence":
        root = adk.Workflow(name="both", edges=[("START", root, helper)])
    app = recipe.App(name="mail", root_agent=root, plugins=[recipe.PermitPlugin("permits")])
    await recipe.InMemoryRunner(app=app).run_debug(TASK, quiet=True)


async def run_crewai(recipe: Any, shape: str, tools: list[Any]) -> None:
    settings = {"goal": "Help", "backstory": "A clerk", "llm": "openai/gpt-4.1", "tools": list(map(recipe.tool, tools))}
    first = recipe.Agent(role="support", allow_delegation=shape == "delegate", **settings)
    helper = recipe.Agent(role="helper", **settings)
    tasks = [recipe.Task(description=TASK, expected_output="A report", agent=first)]
    if shape == "sequence":
        tasks.append(recipe.Task(description="Send the emails.", expected_output="A report", agent=helper))
    await recipe.Crew(agents=[first, helper], tasks=tasks).kickoff_async()


async def run_agent_framework(recipe: Any, shape: str, tools: list[Any]) -> None:
    middleware = [recipe.enforce_holds]
    streaming = import_module("agent_framework.openai").OpenAIChatCompletionClient("gpt-5")
    helper = recipe.Agent(streaming, name="helper", tools=tools, middleware=middleware)
    tools = [*tools, helper.as_tool(arg_name="request")]
    root = recipe.Agent(recipe.OpenAIChatClient("gpt-5"), name="support", tools=tools, middleware=middleware)
    if shape == "sequence":
        root = import_module("agent_framework").WorkflowBuilder(start_executor=root).add_edge(root, helper).build()
    await root.run(TASK)


FRAMEWORKS = {"adk": run_adk, "crewai": run_crewai, "agent_framework": run_agent_framework}


def refuse_other_hosts(event: str, arguments: tuple[Any, ...]) -> None:
    """Keep a framework's telemetry on this machine."""
    if event == "socket.getaddrinfo" and arguments[0] not in ("127.0.0.1", b"127.0.0.1"):
        raise socket.gaierror(f"unexpected connection to {arguments[0]}")


def main(name: str, shape: str, steps: str) -> None:
    sys.addaudithook(refuse_other_hosts)
    scripted_model.start(json.loads(steps))
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    recipe = import_module(f"{name}_recipe")
    problem = ""
    try:
        if name in FRAMEWORKS:
            recipe.conversation.set(CONVERSATION)
            recipe.user_texts.set([TASK])
            asyncio.run(FRAMEWORKS[name](recipe, shape, [*map(recipe.protected, TOOLS), ring_bell]))
        else:
            asyncio.run(run_loop(recipe, shape))
    except Exception as error:
        problem = f"{type(error).__name__}: {error}"
    spans = exporter.get_finished_spans()
    names = {span.context.span_id: span.name for span in spans}
    parents = [span.parent and names[span.parent.span_id] for span in spans if span.name == "request_permit send_email"]
    print(json.dumps({"ran": ran, "error": problem, "parents": parents}))


if __name__ == "__main__":
    main(*sys.argv[1:])
