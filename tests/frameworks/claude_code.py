"""The real Claude Code, which the Claude Agent SDK brings along, with a scripted model behind the Messages API."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from claude_agent_sdk import ClaudeAgentOptions, create_sdk_mcp_server, query, tool
from tests.support.http_service import http_service

Calls = list[tuple[str, dict[str, Any]]]


def run_claude(
    directory: Path,
    script: Mapping[str, Calls],
    function: Callable[..., str],
    guard: Callable[[ClaudeAgentOptions], ClaudeAgentOptions],
    *,
    is_streamed: bool = True,
    **options: Any,
) -> list[Any]:
    """The messages of a run with the prompt "go", or of one that is resumed, in a process that keeps its conversations
    in `directory`. To a prompt in `script` the model answers with those calls side by side, and to all else with "done".
    `function` is a tool of the server `own`; the settings allow it, unless `options` say otherwise.
    """

    def answer(_method: str, path: str, body: bytes, _headers: Mapping[str, str]) -> tuple[int, bytes]:
        if path.partition("?")[0] != "/v1/messages" or (asked := json.loads(body)).get("stream", False) != is_streamed:
            return 404, b"{}"  # without a stream it asks again, for the answer in one piece
        said = json.dumps(asked["messages"])
        calls = [] if '"tool_use"' in said else [call for key in script if f'"{key}"' in said for call in script[key]]
        events = (f"event: {event['type']}\ndata: {json.dumps(event)}\n\n" for event in _events(_message(calls)))
        return 200, ("".join(events) if is_streamed else json.dumps(_message(calls))).encode()

    async def own(arguments: dict[str, Any]) -> dict[str, Any]:
        return {"content": [{"type": "text", "text": function(**arguments)}]}

    async def run(port: int) -> list[Any]:
        model = {"ANTHROPIC_BASE_URL": f"http://127.0.0.1:{port}", "ANTHROPIC_API_KEY": "none"}
        alone = {
            "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
            "CLAUDE_CONFIG_DIR": str(directory),
            "HOME": str(directory),
        }
        offered = tool(function.__name__, "Does it.", {"type": "object", "properties": {}})(own)
        tools = {"mcp_servers": {"own": create_sdk_mcp_server("own", tools=[offered])}, "allowed_tools": ["mcp__own"]}
        given = ClaudeAgentOptions(env=model | alone, cwd=directory, setting_sources=[], **tools | options)
        return [one async for one in query(prompt=_nothing() if given.resume else "go", options=guard(given))]

    with http_service(answer, content_type="application/json") as port:
        return asyncio.run(run(port))


def sub_agent(prompt: str) -> tuple[str, dict[str, Any]]:
    """The call that starts one."""
    return "Agent", {
        "description": "x",
        "prompt": prompt,
        "subagent_type": "general-purpose",
        "run_in_background": False,
    }


async def _nothing() -> AsyncIterator[dict[str, Any]]:
    for message in list[dict[str, Any]]():
        yield message


def _message(calls: Calls) -> dict[str, Any]:
    blocks = [
        {"type": "tool_use", "id": f"toolu_{name}_{place}", "name": name, "input": arguments}
        for place, (name, arguments) in enumerate(calls)
    ]
    return {
        "id": f"msg_{len(calls)}",
        "type": "message",
        "role": "assistant",
        "model": "scripted",
        "content": blocks or [{"type": "text", "text": "done"}],
        "stop_reason": "tool_use" if calls else "end_turn",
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
