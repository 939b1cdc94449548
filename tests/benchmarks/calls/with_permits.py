"""An agent that gets permits from the sidecar at the address in its first argument.

It uses only the public API, because it also runs with the client of another checkout.
"""

from __future__ import annotations

import sys
import time
from typing import Any

from tests.benchmarks.calls.agent import TIMEOUT_SECONDS, Client, serve
from tests.benchmarks.calls.conversations import TOOLS, Call, Conversation, Kind

from agent_consensus import PermitClient
from agent_consensus.errors import PermitError, PermitPendingError

POLICY = """\
user = "trusted"
system = "trusted"
history = "complete"

[tools.read_ticket]
reads = true

[tools.send_email]
content = ["body"]

[tools.refund]
content = ["amount"]
limit = { sum = "args.amount", max = 1000000000, window = "24h" }
"""
"""The policy of the README, with a tool for each further kind of call."""


class Permits(Client):
    is_stateless = False

    def __init__(self, address: str) -> None:
        self._permits = PermitClient(address)

    def allows(self, call: Call) -> bool:
        try:
            self._permits.permit(call.agent, call.tool, call.arguments, **self._options(call))
        except PermitPendingError as error:
            self._permits.withdraw(error.call)  # An open review would use CPU time during the measurements.
            return False
        return True

    async def allows_async(self, call: Call) -> bool:
        await self._permits.apermit(call.agent, call.tool, call.arguments, **self._options(call))
        return True

    def wait_until_ready(self) -> None:
        """Wait until a limited call succeeds, which needs the sidecar, its status list and a block."""
        conversation = Conversation("starting", "start", 2)
        deadline = time.monotonic() + 2 * TIMEOUT_SECONDS
        while True:
            try:
                if self.allows(conversation.next_call(Kind.LIMITED)):
                    return
            except PermitError:
                if time.monotonic() > deadline:
                    raise
            time.sleep(0.5)

    @staticmethod
    def _options(call: Call) -> dict[str, Any]:
        transcript = {"messages": call.messages, "tools": TOOLS} if call.messages else {}
        return {"wait": False, "conversation": call.conversation, "idempotency_key": call.key, **transcript}


if __name__ == "__main__":
    permits = Permits(sys.argv[1])
    permits.wait_until_ready()
    serve(permits)
