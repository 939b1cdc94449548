"""An OpenAI Agents SDK agent whose transfers need permits. The model is scripted, so no API key is needed.

    acp up --dir demo --detach --policy cel:deploy/examples/policies/payments.toml
    export ACP_SIDECAR=unix:demo/agent.sock
    python deploy/examples/agents/openai_agent.py

The last transfer waits until you approve it with `acp vote`.
"""

import asyncio
import os

from agents import Agent, Runner, RunState, ToolCallOutputItem, function_tool, set_tracing_disabled
from agents.testing import ScriptedModel, assistant_message, function_call

from agent_consensus import PermitClient
from agent_consensus.integrations.openai_agents import OpenAIPermitHooks

AGENT = os.environ.get("ACP_AGENT", "agent-7")


@function_tool
def transfer_funds(amount: int, to: str) -> str:
    """Transfer an amount to an account."""
    print(f"Transferred {amount} to {to}")
    return "done"


def scripted_model() -> ScriptedModel:
    """Request one transfer in each turn. Replace this model with a model name, such as "gpt-5"."""
    turns = [
        [function_call("transfer_funds", {"amount": amount, "to": "anna"}, call_id=f"call_{amount}")]
        for amount in (900, 9000, 2000)
    ]
    return ScriptedModel([*turns, [assistant_message("Finished")]])


async def main() -> None:
    set_tracing_disabled(True)
    agent = Agent(name="clerk", model=scripted_model(), tools=[transfer_funds])
    hooks = OpenAIPermitHooks(PermitClient(), AGENT)
    hooks.protect(agent)
    result = await Runner.run(agent, "Pay Anna's invoices.")
    for item in result.interruptions:
        print("Waiting for approval of", item.name, item.arguments, flush=True)
    while result.interruptions:
        await asyncio.sleep(0.5)
        saved = result.to_state().to_string()  # Another process can resume the run from this text.
        state = await RunState.from_string(agent, saved)
        result = await Runner.run(agent, await hooks.resolve(state))
    for item in result.new_items:
        if isinstance(item, ToolCallOutputItem):
            print("The model read:", item.output)
    print(result.final_output)


if __name__ == "__main__":
    asyncio.run(main())
