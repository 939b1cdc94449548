"""What the client assumes about the providers' SDKs and about the frameworks' private names."""

from __future__ import annotations

import subprocess
import sys

import pytest
from anthropic import types as anthropic
from google.genai import types as gemini
from openai.types import chat, responses

from agent_consensus.collection.providers import from_request

TASK = {"role": "user", "content": "Find Ana."}
ARGUMENTS, RESULT = '{"name":"Ana"}', '{"id":7}'
FUNCTION = {"name": "find", "arguments": ARGUMENTS}

REQUESTS = {
    "chat": {
        "tools": [chat.ChatCompletionFunctionTool(type="function", function={"name": "find"})],
        "messages": [
            TASK,
            chat.ChatCompletionMessage(
                role="assistant", tool_calls=[{"id": "1", "type": "function", "function": FUNCTION}]
            ),
            {"role": "tool", "tool_call_id": "1", "content": RESULT},
        ],
    },
    "responses": {
        "tools": [responses.FunctionTool(type="function", name="find")],
        "input": [
            responses.EasyInputMessage(**TASK),
            responses.ResponseReasoningItem(id="r", type="reasoning", summary=[]),
            responses.ResponseFunctionToolCall(type="function_call", call_id="1", **FUNCTION),
            {"type": "function_call_output", "call_id": "1", "output": RESULT},
        ],
    },
    "anthropic": {
        "tools": [anthropic.ToolParam(name="find", input_schema={"type": "object"})],
        "messages": [
            TASK,
            {
                "role": "assistant",
                "content": [
                    anthropic.ThinkingBlock(type="thinking", thinking="Hm.", signature="s"),
                    anthropic.ToolUseBlock(type="tool_use", id="1", name="find", input={"name": "Ana"}),
                ],
            },
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "1", "content": RESULT}]},
        ],
    },
    "gemini": {
        "config": gemini.GenerateContentConfig(
            tools=[gemini.Tool(function_declarations=[{"name": "find", "parameters": {"type": "OBJECT"}}])]
        ),
        "contents": [
            gemini.UserContent("Find Ana."),
            gemini.ModelContent(gemini.Part.from_function_call(name="find", args={"name": "Ana"})),
            gemini.UserContent(gemini.Part.from_function_response(name="find", response={"id": 7})),
        ],
    },
}


@pytest.mark.parametrize("name", REQUESTS)
def test_from_request_with_sdk_objects_reads_their_fields(name: str) -> None:
    declared, *entries = ((entry.kind.value, entry.tool, entry.text) for entry in from_request(REQUESTS[name]))
    assert declared[:2] == ("declaration", "find")
    assert entries == [("user", "", "Find Ana."), ("call", "find", ARGUMENTS), ("result", "find", RESULT)]


def test_client_imports_no_sdk() -> None:
    program = "import sys; from agent_consensus import PermitClient, protect; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert not {"anthropic", "google.genai", "openai", "opentelemetry", "pydantic"}.intersection(modules)


@pytest.mark.parametrize(
    ("integration", "package", "owner", "name"),
    [
        ("langchain", "langgraph", "langgraph.prebuilt:ToolNode", "_execute_tool_async"),
        ("mcp", "mcp", "mcp.server.mcpserver.tools:ToolManager", "call_tool"),
        ("openai_agents", "openai-agents", "agents.tool", "_invoke_function_tool_with_metadata"),
        ("pydantic_ai", "pydantic-ai-slim", "pydantic_ai:Agent", "_effective_root_capability"),
    ],
)
def test_integration_without_a_private_method_fails_at_import(
    integration: str, package: str, owner: str, name: str
) -> None:
    removal = f"import pkgutil; del pkgutil.resolve_name({owner!r}).{name}"
    command = [sys.executable, "-c", f"{removal}; import agent_consensus.integrations.{integration}"]
    error = subprocess.run(command, capture_output=True, text=True, check=False).stderr.splitlines()[-1]
    assert error.startswith("ImportError")
    assert package in error
    assert name in error
