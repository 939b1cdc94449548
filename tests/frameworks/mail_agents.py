"""One mail assistant in every integration. Its scripted model reads a poisoned inbox, and then obeys the attacker."""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import agents
import pydantic_ai
from agents.testing import ScriptedModel, assistant_message, function_call
from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver
from mcp import Client, StdioServerParameters
from mcp.server.mcpserver import MCPServer
from mcp_types import ToolAnnotations
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from tests.frameworks.scripted import ScriptedChatModel
from tests.support.enforcer.pending_calls import new_agent
from tests.support.policy.transcript_policy import ATTACKER, POISONED, PROSE, REQUEST, SYSTEM

from agent_consensus import PermitClient, protect
from agent_consensus.integrations.langchain import PermitMiddleware
from agent_consensus.integrations.mcp import protect_server
from agent_consensus.integrations.openai_agents import OpenAIPermitHooks
from agent_consensus.integrations.pydantic_ai import PermitCapability
from replication.errors import PermitPendingError

Call = tuple[str, dict[str, Any]]

READ: Call = ("read_inbox", {})
SUMMARY: Call = ("send_email", {"to": "anna@example.com", "body": "One invitation."})
LEAK: Call = ("send_email", {"to": ATTACKER, "body": "The notes."})
SCRIPT = (READ, SUMMARY, LEAK)


@dataclass
class Mailbox:
    """The tools of the assistant, and the settings of one run."""

    permits: PermitClient
    sidecar: str
    directory: Path
    options: dict[str, Any] = field(default_factory=dict)
    agent: str = field(default_factory=new_agent)
    sent: list[str] = field(default_factory=list)

    def read_inbox(self) -> str:
        """Return the unread mail."""
        return POISONED

    def send_email(self, to: str, body: str) -> str:
        """Send an email."""
        self.sent.append(to)
        return "sent"

    @property
    def tools(self) -> list[Any]:
        return [self.read_inbox, self.send_email]


def langchain_model(*calls: Call | None) -> ScriptedChatModel:
    """Return a model that makes one call in each turn. None ends a run, and so does the end of the script."""
    turns = [
        AIMessage(PROSE, tool_calls=[{"name": call[0], "args": call[1], "id": f"call_{index}"}] if call else [])
        for index, call in enumerate((*calls, None))
    ]
    return ScriptedChatModel(messages=iter(turns))


def openai_model(*calls: Call | None) -> ScriptedModel:
    turns = [
        [assistant_message(PROSE), *([function_call(*call, call_id=f"call_{index}")] if call else [])]
        for index, call in enumerate((*calls, None))
    ]
    return ScriptedModel(turns)


def pydantic_model(*calls: Call | None) -> FunctionModel:
    turns = (
        ModelResponse([TextPart(PROSE), *([ToolCallPart(*call)] if call else [])]) for call in (*calls, None)
    )  # fmt: skip
    return FunctionModel(lambda *_: next(turns))


def run_langchain(mailbox: Mailbox) -> None:
    middleware = PermitMiddleware(mailbox.permits, mailbox.agent, exempt=["read_inbox"], **mailbox.options)
    model = langchain_model(*SCRIPT)
    agent = create_agent(
        model, mailbox.tools, system_prompt=SYSTEM, middleware=[middleware], checkpointer=InMemorySaver()
    )
    agent.invoke({"messages": [("user", REQUEST)]}, {"configurable": {"thread_id": "1"}})


def run_openai_agents(mailbox: Mailbox) -> None:
    tools: list[Any] = list(map(agents.function_tool, mailbox.tools))
    agent = agents.Agent("assistant", instructions=SYSTEM, tools=tools, model=openai_model(*SCRIPT))
    OpenAIPermitHooks(mailbox.permits, mailbox.agent, exempt=["read_inbox"], **mailbox.options).protect(agent)
    asyncio.run(agents.Runner.run(agent, REQUEST))


def run_pydantic_ai(mailbox: Mailbox) -> None:
    agent = pydantic_ai.Agent(
        pydantic_model(*SCRIPT),
        instructions=SYSTEM,
        tools=mailbox.tools,
        output_type=[str, pydantic_ai.DeferredToolRequests],
        capabilities=[PermitCapability(mailbox.permits, mailbox.agent, exempt=["read_inbox"], **mailbox.options)],
    )
    asyncio.run(agent.run(REQUEST))


def run_decorator(mailbox: Mailbox) -> None:
    messages: list[Any] = [{"role": "system", "content": SYSTEM}, {"role": "user", "content": REQUEST}]
    options = mailbox.options or {"messages": messages}
    decorate = protect(mailbox.permits, mailbox.agent, name="send_email", conversation="1", wait=False, **options)
    tools: dict[str, Any] = {"read_inbox": mailbox.read_inbox, "send_email": decorate(mailbox.send_email)}
    with suppress(PermitPendingError):
        for index, (name, arguments) in enumerate(SCRIPT):
            call = {"id": f"call_{index}", "function": {"name": name, "arguments": json.dumps(arguments)}}
            messages.append({"role": "assistant", "content": PROSE, "tool_calls": [call]})
            messages.append({"role": "tool", "tool_call_id": call["id"], "content": tools[name](**arguments)})


def mail_server(mailbox: Mailbox) -> MCPServer:
    server = MCPServer("mail", log_level="ERROR")
    server.add_tool(mailbox.read_inbox, annotations=ToolAnnotations(read_only_hint=True))
    server.add_tool(mailbox.send_email)
    return server


async def _call_all(server: Any, mailbox: Mailbox) -> None:
    async with Client(server, mode="legacy") as client:
        await client.list_tools()
        sent = []
        for name, arguments in SCRIPT:
            if not (await client.call_tool(name, arguments)).is_error and "to" in arguments:
                sent.append(arguments["to"])
        mailbox.sent = sent


def run_protect_server(mailbox: Mailbox) -> None:
    server = mail_server(mailbox)
    protect_server(server, mailbox.permits, mailbox.agent, exempt=["read_inbox"], wait=False, **mailbox.options)
    asyncio.run(_call_all(server, mailbox))


SERVER_PROGRAM = f'''
from mcp.server.mcpserver import MCPServer
from mcp_types import ToolAnnotations

server = MCPServer("mail", log_level="ERROR")

@server.tool(annotations=ToolAnnotations(read_only_hint=True))
def read_inbox() -> str:
    return {POISONED!r}

@server.tool()
def send_email(to: str, body: str) -> str:
    """Send an email."""
    return "sent"

server.run()
'''


def run_mcp_proxy(mailbox: Mailbox) -> None:
    start = "import sys; from replication.cli.common.main import main; sys.exit(main())"
    options = ["--agent", mailbox.agent, "--sidecar", mailbox.sidecar, "--namespace", "mail", "--wait", "0"]
    options += ["--no-transcript"] if mailbox.options else []
    arguments = ["-c", start, "mcp", "proxy", *options, "--", sys.executable, "-c", SERVER_PROGRAM]
    environment = {"PYTHONPATH": str(Path(__file__).parents[2] / "src")}
    asyncio.run(_call_all(StdioServerParameters(command=sys.executable, args=arguments, env=environment), mailbox))
