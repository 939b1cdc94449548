"""Runs the Claude Code binary from the Claude Agent SDK against a scripted model that serves the Messages API."""

from __future__ import annotations

import asyncio
import inspect
import json
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing
from pathlib import Path
from typing import Any

from claude_agent_sdk import ClaudeAgentOptions, create_sdk_mcp_server, query, tool
from tests.support.http_service import http_service

Calls = list[tuple[str, dict[str, Any]]]


def run_claude(
    directory: Path,
    script: Mapping[str, Calls],
    function: Callable[..., str],
    add_integration: Callable[[ClaudeAgentOptions], ClaudeAgentOptions],
    *,
    is_streamed: bool = True,
    cancel_when: Callable[[], object] | None = None,
    **options: Any,
) -> list[Any]:
    """Run Claude Code with the prompt "go", or resume a run, and return its messages.

    Args:
        directory: The directory in which Claude Code stores its conversations.
        script: The parallel tool calls with which the model responds to each prompt. Any other prompt gets "done".
        function: A tool of the MCP server `own`. The settings allow the tool unless `options` override them.
        add_integration: A function that adds the integration under test to the agent options.
        is_streamed: Whether the model streams its responses.
        cancel_when: A function that runs in a thread. The run is canceled when the function returns.
        **options: Additional fields of `ClaudeAgentOptions`.
    """

    def respond(_method: str, path: str, body: bytes, _headers: Mapping[str, str]) -> tuple[int, bytes]:
        if (
            path.partition("?")[0] != "/v1/messages"
            or (request := json.loads(body)).get("stream", False) != is_streamed
        ):
            return 404, b"{}"  # Claude Code then retries without streaming.
        conversation = json.dumps(request["messages"])
        calls = (
            []
            if '"tool_use"' in conversation
            else [call for key in script if f'"{key}"' in conversation for call in script[key]]
        )
        events = (f"event: {event['type']}\ndata: {json.dumps(event)}\n\n" for event in _events(_message(calls)))
        return 200, ("".join(events) if is_streamed else json.dumps(_message(calls))).encode()

    async def run(port: int) -> list[Any]:
        model = {"ANTHROPIC_BASE_URL": f"http://127.0.0.1:{port}", "ANTHROPIC_API_KEY": "none"}
        isolation = {
            "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
            "CLAUDE_CONFIG_DIR": str(directory),
            "HOME": str(directory),
        }
        defaults = {"mcp_servers": {"own": server_for(function)}, "allowed_tools": ["mcp__own"], "setting_sources": []}
        environment = model | isolation | {"IS_SANDBOX": "1"}  # Otherwise root cannot use bypassPermissions.
        agent_options = ClaudeAgentOptions(env=environment, cwd=directory, **defaults | options)
        prompt = _empty_prompt() if agent_options.resume else "go"
        async with aclosing(query(prompt=prompt, options=add_integration(agent_options))) as messages:
            return [message async for message in messages]

    async def run_until_canceled(port: int, condition: Callable[[], object]) -> list[Any]:
        task = asyncio.create_task(run(port))
        await asyncio.to_thread(condition)
        task.cancel()
        await asyncio.wait([task])
        return []

    with http_service(respond, content_type="application/json") as port:
        return asyncio.run(run_until_canceled(port, cancel_when) if cancel_when else run(port))


def server_for(function: Callable[..., Any]) -> Any:
    """Return an in-process MCP server whose only tool passes its arguments to a function."""

    async def call(arguments: dict[str, Any]) -> dict[str, Any]:
        result = function(**arguments)
        return {"content": [{"type": "text", "text": await result if inspect.isawaitable(result) else result}]}

    schema = {"type": "object", "properties": {}}
    return create_sdk_mcp_server("own", tools=[tool(function.__name__, "A test tool.", schema)(call)])


def sub_agent(prompt: str) -> tuple[str, dict[str, Any]]:
    """Return the tool call that starts a sub-agent with a prompt."""
    return "Agent", {
        "description": "x",
        "prompt": prompt,
        "subagent_type": "general-purpose",
        "run_in_background": False,
    }


async def _empty_prompt() -> AsyncIterator[dict[str, Any]]:
    for message in list[dict[str, Any]]():
        yield message


def _message(calls: Calls) -> dict[str, Any]:
    blocks = [
        {"type": "tool_use", "id": f"toolu_{name}_{index}", "name": name, "input": arguments}
        for index, (name, arguments) in enumerate(calls)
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
