"""Runs a Pydantic AI agent in a Temporal workflow: `python temporal_agent.py TEMPORAL_PROGRAM capability|decorator`."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

from temporalio import workflow

from agent_consensus import PermitClient, protect
from agent_consensus.integrations.pydantic_ai import PermitCapability

with workflow.unsafe.imports_passed_through():
    from mail_tools import TASK, send_email
    from pydantic_ai import Agent, ModelResponse, TextPart, ToolCallPart
    from pydantic_ai.durable_exec.temporal import PydanticAIPlugin, PydanticAIWorkflow, TemporalDurability
    from pydantic_ai.models.function import FunctionModel
    from temporalio import activity
    from temporalio.client import WorkflowFailureError
    from temporalio.testing import WorkflowEnvironment
    from temporalio.worker import Worker


async def model(messages: list[Any], _: Any) -> Any:
    if len(messages) == 1:
        return ModelResponse([ToolCallPart("send_email", {"to": "ana@example.com", "body": "Hello"})])
    return ModelResponse([TextPart(messages[-1].parts[0].content)])


permits = PermitClient()
protected = protect(permits, "mail", conversation=lambda: activity.info().workflow_id, user_messages=TASK)
capabilities = [PermitCapability(permits, "mail")] if sys.argv[2] == "capability" else []
tools = [send_email if capabilities else protected(send_email)]
agent = Agent(FunctionModel(model), name="support", tools=tools, capabilities=[*capabilities, TemporalDurability()])


@workflow.defn
class Support(PydanticAIWorkflow):
    __pydantic_ai_agents__ = (agent,)

    @workflow.run
    async def run(self) -> str:
        return str((await agent.run(TASK)).output)


async def main() -> None:
    server = await WorkflowEnvironment.start_local(dev_server_existing_path=sys.argv[1], plugins=[PydanticAIPlugin()])
    async with server, Worker(server.client, task_queue="mail", workflows=[Support]):
        try:
            print(await server.client.execute_workflow(Support.run, id="ticket-1", task_queue="mail"))
        except WorkflowFailureError as error:
            print("The workflow failed:", error.cause)


if __name__ == "__main__":
    asyncio.run(main())
