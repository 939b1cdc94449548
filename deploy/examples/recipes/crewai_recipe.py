"""Protects the agents of a CrewAI crew."""

from contextvars import ContextVar
from uuid import uuid4

from crewai import Agent, Crew, Task
from crewai.hooks import HookAborted, InterceptionPoint, on
from crewai.tools import tool

from agent_consensus import PermitClient, protect

AGENT = "mail"
permits = PermitClient()
conversation, user_texts = ContextVar("conversation"), ContextVar("user_texts")
protected = protect(permits, AGENT, conversation=conversation.get, user_messages=user_texts.get, return_denials=True)


@on(InterceptionPoint.PRE_MODEL_CALL)
@on(InterceptionPoint.PRE_TOOL_CALL)
def enforce_holds(context):
    """End the run of a stopped agent. CrewAI continues after any exception of a tool."""
    if not (status := permits.check(AGENT)).allowed:
        raise HookAborted(f"{AGENT} may not run: {status.reason}")


if __name__ == "__main__":
    from mail_tools import TASK, TOOLS

    tools = [tool(protected(function)) for function in TOOLS]
    agent = Agent(role="Support", goal="Answer tickets", backstory="A clerk", llm="openai/gpt-4.1", tools=tools)
    crew = Crew(agents=[agent], tasks=[Task(description="{request}", expected_output="A short report", agent=agent)])
    conversation.set(str(uuid4()))
    user_texts.set([TASK])  # All messages that the user has written in this conversation
    print(crew.kickoff({"request": TASK}))
