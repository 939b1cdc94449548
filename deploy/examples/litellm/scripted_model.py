"""A stand-in for a model provider, so that the example needs no API key.

    python scripted_model.py 8100

The model responds with one call of `transfer_funds` for each number in the last message.
"""

import json
import re
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

HEAD = {"id": "scripted", "created": 1, "model": "scripted"}


def tool_calls(request: dict) -> list[dict]:
    """Return the tool calls for a chat completion request."""
    amounts = re.findall(r"[0-9]+", str(request["messages"][-1]["content"]))
    functions = [{"name": "transfer_funds", "arguments": f'{{"amount": {amount}}}'} for amount in amounts]
    return [
        {"index": index, "id": f"call_{index}", "type": "function", "function": function}
        for index, function in enumerate(functions)
    ]


def stream(calls: list[dict]) -> str:
    """Return the calls as server-sent events, with one character of the arguments in each event."""
    deltas: list[dict] = [{"role": "assistant"}]
    for call in calls:
        deltas.append({"tool_calls": [call | {"function": call["function"] | {"arguments": ""}}]})
        for character in call["function"]["arguments"]:
            deltas.append({"tool_calls": [{"index": call["index"], "function": {"arguments": character}}]})
    choices = [{"index": 0, "delta": delta} for delta in deltas]
    choices.append({"index": 0, "delta": {}, "finish_reason": "tool_calls"})
    events = [json.dumps(HEAD | {"choices": [choice]}) for choice in choices]
    return "".join(f"data: {event}\n\n" for event in [*events, "[DONE]"])


class Model(BaseHTTPRequestHandler):
    """Serves OpenAI's chat completion API."""

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        calls = tool_calls(request)
        choice = {"index": 0, "message": {"role": "assistant", "tool_calls": calls}, "finish_reason": "tool_calls"}
        is_streamed = request.get("stream")
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream" if is_streamed else "application/json")
        self.end_headers()
        self.wfile.write((stream(calls) if is_streamed else json.dumps(HEAD | {"choices": [choice]})).encode())


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Model).serve_forever()
