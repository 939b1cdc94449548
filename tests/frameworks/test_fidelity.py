"""The differential test of fidelity: in every integration, the voters see exactly the values that the tool receives.

A driver makes its framework call a generated function once, with the JSON arguments that a model sent. The test then
compares the signed permit request with the function's arguments. The comparison shares no code with the encoder.
"""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
import json
from base64 import b64decode
from collections.abc import Callable
from copy import deepcopy
from datetime import date
from decimal import Decimal
from enum import Enum
from functools import wraps
from typing import Any

import agents
import pydantic_ai
import pytest
from agents.testing import ScriptedModel, assistant_message, function_call
from hypothesis import HealthCheck, event, given, settings
from langchain.agents import create_agent
from langchain_core.callbacks import BaseCallbackManager, BaseRunManager
from langchain_core.messages import AIMessage
from langchain_core.tools import BaseTool, StructuredTool, tool
from langgraph.graph import MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, ToolRuntime
from mcp import Client
from mcp.server.mcpserver import MCPServer
from pydantic import BaseModel, RootModel, SecretStr, validate_call
from pydantic_ai.models.function import FunctionModel
from tests.frameworks.generated_tools import SECRET_PREFIX, GeneratedTool, generated_tools
from tests.frameworks.scripted import ScriptedChatModel
from tests.support.enforcer.permits import signed_form

from agent_consensus import Permit, PermitClient, protect
from agent_consensus.integrations import openai_agents
from agent_consensus.integrations.langchain import PermitMiddleware
from agent_consensus.integrations.mcp import protect_server
from agent_consensus.integrations.pydantic_ai import PermitCapability

AGENT = "fidelity"

INJECTED = (BaseCallbackManager, BaseRunManager, ToolRuntime)
"""The types of the values that a framework injects, which are the only values that voters do not see."""

Function = Callable[..., Any]
Driver = Callable[[PermitClient, Function, dict[str, Any]], object]
"""A function that runs `function` (named `act`, sync or async) as a tool of `AGENT`, with the model's arguments."""

pytestmark = pytest.mark.cluster


def decorator(permits: PermitClient, function: Function, sent: dict[str, Any]) -> object:
    result = validate_call(protect(permits, AGENT)(inspect.unwrap(function)))(**sent)
    return asyncio.run(result) if inspect.iscoroutine(result) else result


def langchain_agent(permits: PermitClient, function: Function, sent: dict[str, Any]) -> object:
    script = [AIMessage("", tool_calls=[{"name": "act", "args": sent, "id": "1"}]), AIMessage("done")]
    agent = create_agent(
        ScriptedChatModel(messages=iter(script)), [function], middleware=[PermitMiddleware(permits, AGENT)]
    )
    if inspect.iscoroutinefunction(function):
        return asyncio.run(agent.ainvoke({"messages": "go"}))
    return agent.invoke({"messages": "go"})


def langgraph_tool_subclass(permits: PermitClient, function: Function, sent: dict[str, Any]) -> object:
    method = "_arun" if inspect.iscoroutinefunction(function) else "_run"
    subclass = type("Act", (BaseTool,), {"_run": print, method: staticmethod(function), "__module__": __name__})
    action = subclass(name="act", description="Act.", args_schema=tool(function).args_schema)
    node = ToolNode([action], awrap_tool_call=PermitMiddleware(permits, AGENT).awrap_tool_call)
    graph = StateGraph(MessagesState).add_node(node).set_entry_point("tools").compile()
    return asyncio.run(
        graph.ainvoke({"messages": [AIMessage("", tool_calls=[{"name": "act", "args": sent, "id": "1"}])]})
    )


def langchain_decorated(permits: PermitClient, function: Function, sent: dict[str, Any]) -> object:
    """Call a decorator that reorders its arguments. The schema validates nothing, so LangChain adds no defaults."""

    @wraps(function)
    def reorder(*args: Any, **kwargs: Any) -> Any:
        result = function(*reversed(args), **dict(reversed(kwargs.items())))
        return asyncio.run(result) if inspect.iscoroutine(result) else result

    parameters = inspect.signature(function).parameters
    required = {name: None for name, parameter in parameters.items() if parameter.default is parameter.empty}
    known = {name: value for name, value in sent.items() if name in parameters}
    arguments = json.loads(json.dumps(required | known).replace(SECRET_PREFIX, "plain"))
    return langchain_agent(permits, StructuredTool(name="act", args_schema={}, func=reorder), arguments)


def openai_agent(permits: PermitClient, function: Function, sent: dict[str, Any]) -> object:
    model = ScriptedModel([[function_call("act", json.dumps(sent), call_id="1")], [assistant_message("done")]])
    agent = agents.Agent("actor", model=model, tools=[agents.function_tool(function, strict_mode=False)])
    return asyncio.run(agents.Runner.run(openai_agents.OpenAIPermitHooks(permits, AGENT).protect(agent), "go"))


def pydantic_agent(permits: PermitClient, function: Function, sent: dict[str, Any]) -> object:
    def respond(messages: list[Any], _: Any) -> pydantic_ai.ModelResponse:
        call = pydantic_ai.ToolCallPart("act", json.dumps(sent))
        return pydantic_ai.ModelResponse([call if len(messages) == 1 else pydantic_ai.TextPart("done")])

    agent = pydantic_ai.Agent(FunctionModel(respond), tools=[function], capabilities=[PermitCapability(permits, AGENT)])
    return asyncio.run(agent.run("go"))


def mcp_server(permits: PermitClient, function: Function, sent: dict[str, Any]) -> object:
    server = MCPServer("generated", log_level="CRITICAL")
    protect_server(server, permits, AGENT)
    server.add_tool(function)

    async def call() -> object:
        async with Client(server) as client:
            return await client.call_tool("act", sent)

    return asyncio.run(call())


DRIVERS: list[Driver] = [
    openai_agent,
    pydantic_agent,
    decorator,
    langchain_agent,
    langchain_decorated,
    langgraph_tool_subclass,
    mcp_server,
]


class Oracle:
    """A reader of encoded arguments that compares them with live values, written from the documented formats."""

    def __init__(self) -> None:
        self._secrets: dict[str, str] = {}
        """The secret that each digest has stood for. A digest that stands for two secrets hides a difference."""

    def matches(self, shown: Any, value: Any) -> bool:
        match shown:
            case {"$secret": digest}:
                secret = value.get_secret_value()
                return isinstance(value, SecretStr) and self._secrets.setdefault(digest, secret) == secret
            case {"$large": {"length": length}}:
                return bool(len(value) == length)
            case {"$class": name}:
                return name.endswith(type(value).__qualname__) and self._matches_object(shown, value)
            case {"$map": pairs}:
                return type(value) is dict and self._matches_unordered(pairs, [list(item) for item in value.items()])
            case list():
                return type(value) is list and len(shown) == len(value) and all(map(self.matches, shown, value))
        if isinstance(shown, dict) and not shown.keys() & {"$int", "$float", "$decimal", "$bytes"}:
            return type(value) is dict and self._matches_entries(shown, value)
        return _matches_scalar(shown, value)

    def _matches_entries(self, shown: dict[str, Any], entries: dict[str, Any]) -> bool:
        unescaped = {key[1:] if key.startswith("$$") else key: item for key, item in shown.items()}
        return unescaped.keys() == entries.keys() and all(self.matches(unescaped[key], entries[key]) for key in entries)

    def _matches_unordered(self, shown: list[Any], items: list[Any]) -> bool:
        return len(shown) == len(items) and all(any(self.matches(part, item) for part in shown) for item in items)

    def _matches_object(self, shown: dict[str, Any], value: Any) -> bool:
        content = shown.get("$value")
        attributes = {key: item for key, item in shown.items() if key not in ("$class", "$unset")}
        if isinstance(value, RootModel | Enum):
            return self.matches(content, value.root if isinstance(value, RootModel) else value.value)
        if isinstance(value, BaseModel):
            fields = type(value).model_fields
            names = [*fields, *(value.model_extra or ()), *type(value).__private_attributes__]
            is_unset_shown = set(shown.get("$unset", ())) == fields.keys() - value.model_fields_set
            return is_unset_shown and self._matches_entries(attributes, {name: getattr(value, name) for name in names})
        if dataclasses.is_dataclass(value):
            return self._matches_entries(
                attributes, {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
            )
        if isinstance(value, set):
            return self._matches_unordered(shown["$value"], list(value))
        if isinstance(value, tuple):
            return self.matches(content, list(value))
        return bool(content == (value.isoformat() if isinstance(value, date) else str(value)))


def _matches_scalar(shown: Any, value: Any) -> bool:
    match shown:
        case {"$int": text}:
            return type(value) is int and value == int(text)
        case {"$float": text}:
            return type(value) is float and value.hex() == float(text).hex()
        case {"$decimal": text}:
            return type(value) is Decimal and value.as_tuple() == Decimal(text).as_tuple()
        case {"$bytes": text}:
            return type(value) is bytes and value == b64decode(text)
    if type(value) is float:
        return type(shown) in (int, float) and value.hex() == float(shown).hex()
    return type(shown) is type(value) and shown == value


@pytest.fixture
def granted(permits: PermitClient, monkeypatch: pytest.MonkeyPatch) -> list[Permit]:
    """The permits that the voters have granted through `permits`."""
    granted: list[Permit] = []
    admit = permits.admit
    aadmit = permits.aadmit

    def record(*arguments: Any) -> Permit:
        granted.append(admit(*arguments))
        return granted[-1]

    async def arecord(*arguments: Any) -> Permit:
        granted.append(await aadmit(*arguments))
        return granted[-1]

    monkeypatch.setattr(permits, "admit", record)
    monkeypatch.setattr(permits, "aadmit", arecord)
    monkeypatch.setattr("agent_consensus.values._SCRYPT_COST", 2)
    return granted


@pytest.mark.parametrize("driver", DRIVERS)
def test_integration_with_generated_tool_shows_voters_the_values_that_the_tool_receives(
    permits: PermitClient, granted: list[Permit], driver: Driver
) -> None:
    oracle = Oracle()
    outcomes: list[bool] = []

    @settings(
        max_examples=max(40, settings().max_examples // 5), deadline=None, suppress_health_check=list(HealthCheck)
    )
    @given(generated_tools())
    def check(generated: GeneratedTool) -> None:
        granted.clear()
        received: list[dict[str, Any]] = []
        driver(permits, generated.function(received), deepcopy(generated.sent))
        outcomes.append(bool(received))
        event("the tool ran" if received else "the framework refused the call")
        assert len(granted) == len(received) <= 1
        for permit, arguments in zip(granted, received, strict=True):
            values = {name: value for name, value in arguments.items() if not isinstance(value, INJECTED)}
            request = signed_form(permit).request
            raw = bytes(request.arguments)
            assert request.tool == "act"
            assert SECRET_PREFIX.encode() not in raw
            assert oracle.matches(json.loads(raw), values), (
                f"the voters saw {raw!r:.2000}, the tool got {values!r:.2000}"
            )

    check()
    assert sum(outcomes) > len(outcomes) / 2, "most generated calls must run, or the test proves little"
