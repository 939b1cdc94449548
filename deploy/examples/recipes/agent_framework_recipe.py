"""Protects an agent of Microsoft Agent Framework."""

import asyncio
from contextvars import ContextVar
from uuid import uuid4

from agent_framework import Agent, MiddlewareFailure, function_middleware
from agent_framework.openai import OpenAIChatClient

from agent_consensus import PermitClient, protect
from agent_consensus.errors import AgentBlockedError, ReplicationError

AGENT = "mail"
permits = PermitClient()
conversation, user_texts = ContextVar("conversation"), ContextVar("user_texts")
protected = protect(permits, AGENT, conversation=conversation.get, user_messages=user_texts.get, return_denials=True)


@function_middleware
async def enforce_holds(context, call_next):
    """End the run after a hold or an outage. The framework continues after any other exception of a tool."""
    try:
        if not (status := await permits.acheck(AGENT)).allowed:
            raise AgentBlockedError(status)
        await call_next()
    except ReplicationError as error:
        raise MiddlewareFailure(str(error)) from error


if __name__ == "__main__":
    from mail_tools import TASK, TOOLS

    agent = Agent(OpenAIChatClient("gpt-5"), tools=[protected(tool) for tool in TOOLS], middleware=[enforce_holds])
    conversation.set(str(uuid4()))
    user_texts.set([TASK])  # All messages that the user has written in this conversation
    print(asyncio.run(agent.run(TASK)))
