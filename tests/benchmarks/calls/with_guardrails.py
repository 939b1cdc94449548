"""An agent that evaluates Invariant Guardrails in its own process. It runs in the environment of `guardrails.lock`.

The library keeps no state between calls, so it gets the whole conversation each time.
"""

from __future__ import annotations

import os
import sys

from tests.benchmarks.calls.agent import Client, serve
from tests.benchmarks.calls.conversations import Call

POLICY = """
from invariant import count

raise "the recipient has no trusted origin" if:
    (call: ToolCall)
    call is tool:send_email
    count(max=0):
        (message: Message)
        message.role in ["system", "user"]
        call.function.arguments.to in message.content
"""


def refuse_network(event: str, _arguments: tuple[object, ...]) -> None:
    """Fail on any use of the network. The library's default policy class sends conversations to a hosted service."""
    if event in ("socket.connect", "socket.sendto", "socket.getaddrinfo", "socket.gethostbyname"):
        raise RuntimeError(f"Invariant Guardrails tried to use the network ({event})")


class Guardrails(Client):
    def __init__(self) -> None:
        sys.addaudithook(refuse_network)
        os.environ["INVARIANT_MAX_ITERATIONS"] = "1000000"  # The default of 100 rejects long conversations.
        from invariant.analyzer import LocalPolicy

        self._policy = LocalPolicy.from_string(POLICY)

    def allows(self, call: Call) -> bool:
        function = {"name": call.tool, "arguments": call.arguments}
        tool_call = {"id": call.key, "type": "function", "function": function}
        pending = {"role": "assistant", "content": "", "tool_calls": [tool_call]}
        return not self._policy.analyze_pending(call.messages, [pending]).errors


if __name__ == "__main__":
    serve(Guardrails())
