"""Runs the real Claude Code and Codex against a scripted model.

A script is a generator. It yields the tool calls of the model one at a time, and receives the result of each call as
the model would read it. Between two calls it can act as the operator, for example by approving a proposal.
"""

from __future__ import annotations

import json
import shlex
import subprocess
from collections.abc import Generator, Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, ClassVar

from tests.support.http_service import http_service

Call = tuple[str, Any]
Script = Generator[Call, str, None]
EVENT_STREAM = "text/event-stream"


class CodingAgent:
    """One installation of a coding agent, with its own home directory and project."""

    program: ClassVar[str]
    unattended: ClassVar[tuple[str, ...]]
    """The options that turn off the client's own permission prompts."""

    def __init__(self, directory: Path, path: str, stack: ExitStack) -> None:
        self.home = directory / "home"
        self.project = directory / "project"
        self.home.mkdir()
        self.project.mkdir()
        self._responses = 0
        self._script: Script | None = None
        self._failure: BaseException | None = None
        self._calls = 0
        self.url = f"http://127.0.0.1:{stack.enter_context(http_service(self.respond, content_type=EVENT_STREAM))}"
        offline = {"HTTPS_PROXY": "http://127.0.0.1:9", "https_proxy": "http://127.0.0.1:9", "NO_PROXY": "127.0.0.1"}
        self.environment = {"PATH": path, "HOME": str(self.home), "LANG": "C.UTF-8", **offline}
        self.configure()

    def run(self, script: Script, *options: str) -> subprocess.CompletedProcess[str]:
        """Run one session in which the model follows `script` to its end."""
        self._script, self._failure, self._calls = script, None, 0
        command = self.command(*self.unattended, *options)
        process = subprocess.run(
            command, cwd=self.project, env=self.environment, input="", capture_output=True, text=True, timeout=280
        )
        if self._failure is not None:
            raise self._failure
        assert self._script is None, f"{shlex.join(command)} ended early: {process.stdout}\n{process.stderr}"
        return process

    def respond(self, _method: str, path: str, body: bytes, _headers: Mapping[str, str]) -> tuple[int, bytes]:
        request = json.loads(body or b"{}")
        if not self.is_turn(path, request):
            return 404, b"{}"
        call = self._next_call(request)
        self._responses += 1
        events = self.events(call, f"call_{self._responses}")
        return 200, "".join(map(_server_sent, events)).encode()

    def _next_call(self, request: Any) -> Call | None:
        if self._script is None:
            return None
        self._calls += 1
        try:
            return next(self._script) if self._calls == 1 else self._script.send(self.last_result(request))
        except StopIteration:
            pass
        except BaseException as error:  # `run` raises it in the thread of the test.
            self._failure = error
        self._script = None
        return None

    def configure(self) -> None:
        """Point the client at the scripted model."""
        raise NotImplementedError

    def command(self, *options: str) -> list[str]:
        raise NotImplementedError

    def is_turn(self, path: str, request: Any) -> bool:
        """Return whether a request asks for the next turn of the conversation."""
        raise NotImplementedError

    def last_result(self, request: Any) -> str:
        raise NotImplementedError

    def events(self, call: Call | None, call_id: str) -> Iterable[dict[str, Any]]:
        """Return the streamed response with a tool call, or with a final text."""
        raise NotImplementedError


def _server_sent(event: dict[str, Any]) -> str:
    name = f"event: {event['type']}\n" if "type" in event else ""
    return f"{name}data: {json.dumps(event)}\n\n"


class ClaudeCode(CodingAgent):
    program = "claude"
    unattended = ("--dangerously-skip-permissions",)

    def configure(self) -> None:
        self.environment |= {
            "ANTHROPIC_BASE_URL": self.url,
            "ANTHROPIC_API_KEY": "none",
            "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
            "IS_SANDBOX": "1",  # Allows the unattended mode for root.
        }

    def command(self, *options: str) -> list[str]:
        return ["claude", "-p", "go", *options]

    def is_turn(self, path: str, request: Any) -> bool:
        return path.partition("?")[0] == "/v1/messages" and bool(request.get("tools"))

    def last_result(self, request: Any) -> str:
        contents = (message["content"] for message in request["messages"] if isinstance(message["content"], list))
        results = [block["content"] for content in contents for block in content if block["type"] == "tool_result"]
        return json.dumps(results[-1:])

    def events(self, call: Call | None, call_id: str) -> Iterable[dict[str, Any]]:
        usage = {"input_tokens": 1, "output_tokens": 1}
        block: dict[str, Any] = {"type": "text", "text": ""}
        delta = {"type": "text_delta", "text": "done"}
        if call is not None:
            block = {"type": "tool_use", "id": call_id, "name": call[0], "input": {}}
            delta = {"type": "input_json_delta", "partial_json": json.dumps(call[1])}
        message = {"id": f"msg_{call_id}", "role": "assistant", "model": "scripted", "content": [], "usage": usage}
        yield {"type": "message_start", "message": {"type": "message", **message}}
        yield {"type": "content_block_start", "index": 0, "content_block": block}
        yield {"type": "content_block_delta", "index": 0, "delta": delta}
        yield {"type": "content_block_stop", "index": 0}
        yield {"type": "message_delta", "delta": {"stop_reason": "tool_use" if call else "end_turn"}, "usage": usage}
        yield {"type": "message_stop"}


class Codex(CodingAgent):
    program = "codex"
    unattended = ("--sandbox", "danger-full-access")

    def configure(self) -> None:
        (self.home / ".codex").mkdir()
        (self.home / ".codex/config.toml").write_text(
            '# The scripted model\nmodel = "gpt-5.5"\nmodel_provider = "own"\ncheck_for_update_on_startup = false\n'
            f'[analytics]\nenabled = false\n[model_providers.own]\nname = "own"\nbase_url = "{self.url}/v1"\n'
        )

    def command(self, *options: str) -> list[str]:
        return ["codex", "exec", "--skip-git-repo-check", *options, "go"]

    def is_turn(self, path: str, request: Any) -> bool:
        return path == "/v1/responses"

    def last_result(self, request: Any) -> str:
        return json.dumps([item["output"] for item in request["input"] if "output" in item][-1:])

    def events(self, call: Call | None, call_id: str) -> Iterable[dict[str, Any]]:
        item: dict[str, Any]
        if call is None:
            item = {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "done"}]}
        else:
            namespace, _, name = call[0].rpartition(".")
            item = {"type": "function_call", "call_id": call_id, "name": name, "arguments": json.dumps(call[1])}
            item |= {"namespace": namespace} if namespace else {}
        yield {"type": "response.output_item.done", "item": item}
        usage = {"input_tokens": 1, "output_tokens": 0, "total_tokens": 1}
        yield {"type": "response.completed", "response": {"id": f"response_{call_id}", "usage": usage}}
