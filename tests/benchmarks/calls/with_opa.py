"""An agent that asks the Open Policy Agent (OPA) server at the port in its first argument.

OPA keeps no state between calls, so each request has the whole conversation. Where the engines differ, the comparison
favors OPA: it runs without TLS and without a log, and its client is minimal.
"""

from __future__ import annotations

import sys

from msgspec import json
from tests.benchmarks.calls.agent import Client, Connections, serve
from tests.benchmarks.calls.conversations import Call

POLICY = """\
package calls

default allow := false

allow if input.tool == "read_ticket"

allow if {
    input.tool == "send_email"
    some message in input.messages
    message.role in {"system", "user"}
    contains(message.content, input.arguments.to)
}
"""
PATH = "/v1/data/calls/allow"


class Opa(Client):
    def __init__(self, port: str) -> None:
        self._connections = Connections(port)

    def allows(self, call: Call) -> bool:
        return json.decode(self._connections.post(PATH, self._body(call)))["result"] is True

    async def allows_async(self, call: Call) -> bool:
        return json.decode(await self._connections.post_async(PATH, self._body(call)))["result"] is True

    @staticmethod
    def _body(call: Call) -> bytes:
        return json.encode({"input": {"tool": call.tool, "arguments": call.arguments, "messages": call.messages}})


if __name__ == "__main__":
    serve(Opa(sys.argv[1]))
