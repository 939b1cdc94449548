"""A Pydantic AI agent whose transfers need permits. The model is scripted, so no API key is needed.

    acp up --dir demo --detach --policy cel:deploy/examples/policies/payments.toml
    export ACP_SIDECAR=unix:demo/agent.sock
    python deploy/examples/agents/pydantic_agent.py

The last transfer waits until you approve it with `acp vote`.
"""

import asyncio
import os

from pydantic_ai import Agent, DeferredToolRequests, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from agent_consensus import PermitClient
from agent_consensus.integrations.pydantic_ai import PermitCapability

AGENT = os.environ.get("ACP_AGENT", "agent-7")
AMOUNTS = [900, 9000, 2000]


def transfer_funds(amount: int, to: str) -> str:
    """Transfer an amount to an account."""
    print(f"Transferred {amount} to {to}")
    return "done"


def scripted_model(messages, _info):
    """Request one transfer in each turn. Replace FunctionModel with a model name, such as "openai:gpt-5"."""
    if len(messages) > 1:
        print("The model reads:", messages[-1].parts[0].content)
    if not AMOUNTS:
        return ModelResponse([TextPart("Finished")])
    return ModelResponse([ToolCallPart("transfer_funds", {"amount": AMOUNTS.pop(0), "to": "anna"})])


async def main() -> None:
    agent = Agent(
        FunctionModel(scripted_model),
        tools=[transfer_funds],
        output_type=[str, DeferredToolRequests],
        capabilities=[PermitCapability(PermitClient(), AGENT)],
    )
    result = await agent.run("Pay Anna's invoices.")
    if isinstance(result.output, DeferredToolRequests):
        for metadata in result.output.metadata.values():
            print("Waiting for approval of", metadata["proposal_id"], flush=True)
    while isinstance(result.output, DeferredToolRequests):
        await asyncio.sleep(0.5)
        # The messages can be saved and resumed in another process. Resuming grants no permit.
        resume = result.output.build_results(approve_all=True)
        result = await agent.run(message_history=result.all_messages(), deferred_tool_results=resume)
    print(result.output)


if __name__ == "__main__":
    asyncio.run(main())
