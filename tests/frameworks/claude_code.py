"""Runs the Claude Agent SDK and its bundled Claude Code against a scripted model that serves the Messages API."""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from claude_agent_sdk import ClaudeAgentOptions, ResultMessage, create_sdk_mcp_server, query, tool
from tests.support.http_service import http_service
from tests.support.policy.transcript_policy import PROSE, REQUEST

Call = tuple[str, dict[str, Any]]


class Outcome(NamedTuple):
    """The last message of a run, and the tool result that the model received for each of its calls."""

    result: ResultMessage
    tool_results: list[str]


def run_claude(
    directory: Path, script: Sequence[Call], functions: Sequence[Callable[..., str]], **options: Any
) -> Outcome:
    """Run an agent with the prompt `REQUEST`. Claude Code's own permissions allow every tool, unless overridden.

    Args:
        directory: The working directory, in which Claude Code also stores its sessions.
        script: The model's calls, one in each turn. A sub-agent continues the script of its parent.
        functions: The tools of the in-process MCP server `own`.
        **options: Additional fields of `ClaudeAgentOptions`.
    """
    calls = iter(script)
    tool_results: dict[str, str] = {}

    def respond(_method: str, path: str, body: bytes, _headers: Mapping[str, str]) -> tuple[int, bytes]:
        if path.partition("?")[0] != "/v1/messages" or not (request := json.loads(body)).get("tools"):
            return 404, b"{}"
        blocks = [block for message in request["messages"] for block in message["content"] if isinstance(block, dict)]
        tool_results.update({block["tool_use_id"]: str(block["content"]) for block in blocks if "tool_use_id" in block})
        events = _events(_message(next(calls, None)))
        return 200, "".join(f"event: {event['type']}\ndata: {json.dumps(event)}\n\n" for event in events).encode()

    async def run(port: int) -> ResultMessage:
        environment = {
            "ANTHROPIC_BASE_URL": f"http://127.0.0.1:{port}",
            "ANTHROPIC_API_KEY": "none",
            "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
            "CLAUDE_CONFIG_DIR": str(directory / "config"),
            "HOME": str(directory / "home"),
            "IS_SANDBOX": "1",  # Otherwise root cannot use bypassPermissions.
        }
        defaults = {
            "mcp_servers": {"own": create_sdk_mcp_server("own", tools=list(map(_as_tool, functions)))},
            "permission_mode": "bypassPermissions",
            "setting_sources": [],
        }
        agent_options = ClaudeAgentOptions(env=environment, cwd=directory, **defaults | options)
        messages = [message async for message in query(prompt=REQUEST, options=agent_options)]
        return next(message for message in reversed(messages) if isinstance(message, ResultMessage))

    with http_service(respond, content_type="application/json") as port:
        return Outcome(asyncio.run(run(port)), list(tool_results.values()))


def sub_agent(prompt: str) -> Call:
    """Return the tool call that starts a sub-agent with a prompt."""
    return "Agent", {
        "description": "x",
        "prompt": prompt,
        "subagent_type": "general-purpose",
        "run_in_background": False,
    }


def _as_tool(function: Callable[..., str]) -> Any:
    async def call(arguments: dict[str, Any]) -> dict[str, Any]:
        return {"content": [{"type": "text", "text": await asyncio.to_thread(function, **arguments)}]}

    return tool(function.__name__, "A test tool.", {"type": "object", "properties": {}})(call)


def _message(call: Call | None) -> dict[str, Any]:
    unique = secrets.token_hex(8)
    blocks: list[dict[str, Any]] = [{"type": "text", "text": PROSE}]
    if call:
        blocks.append({"type": "tool_use", "id": f"toolu_{unique}", "name": call[0], "input": call[1]})
    return {
        "id": f"msg_{unique}",
        "type": "message",
        "role": "assistant",
        "model": "scripted",
        "content": blocks,
        "stop_reason": "tool_use" if call else "end_turn",
        "usage": {"input_tokens": 1, "output_tokens": 1},
    }


def _events(message: dict[str, Any]) -> Iterator[dict[str, Any]]:
    yield {"type": "message_start", "message": {**message, "content": [], "stop_reason": None}}
    for index, block in enumerate(message["content"]):
        text = {"type": "text_delta", "text": block.get("text")}
        delta = {"type": "input_json_delta", "partial_json": json.dumps(block["input"])} if "input" in block else text
        yield {"type": "content_block_start", "index": index, "content_block": block}
        yield {"type": "content_block_delta", "index": index, "delta": delta}
        yield {"type": "content_block_stop", "index": index}
    yield {"type": "message_delta", "delta": {"stop_reason": message["stop_reason"]}, "usage": message["usage"]}
    yield {"type": "message_stop"}
