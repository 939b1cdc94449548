"""A local substitute for the Anthropic Messages API, which lets `claude_agent.py` run without an API key."""

import json
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from tempfile import TemporaryDirectory
from threading import Thread


def next_message(calls, request):
    """Return the model's next response: a tool call, or the final text if the script has None at this turn."""
    turn = sum(item["role"] == "assistant" for item in request["messages"])
    blocks = [block for item in request["messages"] if isinstance(item["content"], list) for block in item["content"]]
    results = [block["content"] for block in blocks if block["type"] == "tool_result"]
    if turn and calls[turn - 1]:
        text = results[-1] if isinstance(results[-1], str) else results[-1][0]["text"]
        print("The model reads:", text.splitlines()[0].rpartition("]: ")[2])  # The prefix quotes the hook's command.
    block = {"type": "text", "text": "Finished"}
    if calls[turn]:
        name, arguments = calls[turn]
        block = {"type": "tool_use", "id": f"toolu_{turn}", "name": name, "input": arguments}
    return {
        "id": f"msg_{turn}",
        "type": "message",
        "role": "assistant",
        "model": "scripted",
        "content": [block],
        "stop_reason": "tool_use" if "input" in block else "end_turn",
        "usage": {"input_tokens": 1, "output_tokens": 1},
    }


@contextmanager
def scripted_model(calls):
    """Serve a model that makes the given calls in order, and yield the environment that selects it."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            # Claude Code retries a refused streaming request without streaming.
            is_served = self.path.partition("?")[0] == "/v1/messages" and not request.get("stream")
            self.send_response(200 if is_served else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(next_message(calls, request) if is_served else {}).encode())

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, TemporaryDirectory() as directory:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield {
                "ANTHROPIC_BASE_URL": f"http://127.0.0.1:{server.server_port}",
                "ANTHROPIC_API_KEY": "none",
                "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
                "CLAUDE_CONFIG_DIR": directory,
            }
        finally:
            server.shutdown()
