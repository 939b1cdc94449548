"""A LangChain agent whose tool calls need permits. The model is scripted, so no API key is needed.

    acp up --dir demo --detach --policy cel:deploy/examples/policies/payments.toml
    export ACP_SIDECAR=unix:demo/agent.sock
    python deploy/examples/agents/langgraph_agent.py

The third transfer interrupts the run until you approve it with `acp vote`.
"""

import time
from typing import Any

from langchain.agents import create_agent
from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver

from agent_consensus import PermitClient
from agent_consensus.integrations.langchain import PermitMiddleware


class ScriptedModel(GenericFakeChatModel):
    """A stand-in for a language model."""

    def bind_tools(self, *_: Any, **__: Any) -> "ScriptedModel":
        """Ignore the tools, because the script already contains the calls."""
        return self


def transfer_funds(amount: int) -> str:
    """Transfer money."""
    return f"Transferred {amount}"


def main() -> None:
    """Let agent-7 make three transfers."""
    calls = [{"name": "transfer_funds", "args": {"amount": amount}, "id": str(amount)} for amount in (900, 9000, 4200)]
    model = ScriptedModel(messages=iter([AIMessage("", tool_calls=calls), AIMessage("Done.")]))
    config = {"configurable": {"thread_id": "conversation-1"}}

    middleware = PermitMiddleware(PermitClient(), "agent-7")
    agent = create_agent(model, [transfer_funds], middleware=[middleware], checkpointer=InMemorySaver())
    state = agent.invoke({"messages": "Pay the three invoices."}, config)
    for pause in state.get("__interrupt__", []):
        print("Waiting for approval of", pause.value["proposal_id"], flush=True)
    while "__interrupt__" in state:
        time.sleep(1)
        state = agent.invoke(None, config)

    for message in state["messages"]:
        if message.type == "tool":
            print(message.content)


if __name__ == "__main__":
    main()
