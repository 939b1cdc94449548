"""Protects the agents of a Google ADK app."""

import asyncio
from contextvars import ContextVar
from uuid import uuid4

from google.adk.agents import Agent
from google.adk.apps import App
from google.adk.plugins import BasePlugin
from google.adk.runners import InMemoryRunner

from agent_consensus import PermitClient, protect
from agent_consensus.errors import AgentBlockedError

AGENT = "mail"
permits = PermitClient()
conversation, user_texts, events = ContextVar("conversation"), ContextVar("user_texts"), ContextVar("events")
protected = protect(
    permits,
    AGENT,
    conversation=conversation.get,
    user_messages=user_texts.get,
    messages=events.get,
    return_denials=True,
)


class PermitPlugin(BasePlugin):
    async def before_tool_callback(self, *, tool, tool_args, tool_context):
        """End the run of a stopped agent, and otherwise pass the events of all agents in the session."""
        if not (status := await permits.acheck(AGENT)).allowed:
            raise AgentBlockedError(status)
        events.set([event.content for event in tool_context.session.events if event.content and event.content.parts])


if __name__ == "__main__":
    from mail_tools import TASK, TOOLS

    agent = Agent(name="support", model="gemini-flash-latest", tools=[protected(tool) for tool in TOOLS])
    runner = InMemoryRunner(app=App(name="mail", root_agent=agent, plugins=[PermitPlugin("permits")]))
    conversation.set(str(uuid4()))
    user_texts.set([TASK])  # All messages that the user has written in this conversation
    asyncio.run(runner.run_debug(TASK, session_id=conversation.get()))
