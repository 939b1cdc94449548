"""Checks that the TypeScript client and the Python client get the same outcome for the same JSON call."""

from __future__ import annotations

import json
from functools import partial
from typing import Any, NamedTuple

import pytest
from tests.support.enforcer.permits import RunningSidecar, fill_slots, has_head
from tests.typescript.project import Node, call

from agent_consensus import PermitClient
from agent_consensus.collection.providers import from_request
from agent_consensus.errors import ReplicationError
from agent_consensus.formats.messages import from_messages
from replication._util.codec import decode
from replication.protocol.schema.tool_calls.permits import Permit

pytestmark = pytest.mark.cluster

AGENT = "agent-7"


class Case(NamedTuple):
    """A call's arguments as JSON text, and the code of its error."""

    text: str
    code: str = "allowed"
    agent: str = AGENT
    options: dict[str, Any] | None = None


CASES = {
    "empty": Case("{}"),
    "unicode": Case(r'{"to": "Zoë 😀 \u2028 \u0000 e\u0301 \ud83d\ude00", "😀": 1, "\uffff": 2, "": 3}'),
    "whole-numbers": Case('{"n": [1.0, 1e2, 0.0, -1, 9007199254740991]}'),
    "fractions": Case('{"n": [0.1, 1e-7, 5e-324, 0.30000000000000004, 123456789.123456789]}'),
    "large-numbers": Case('{"n": [1e21, -1.5e300, 1.7976931348623157e308]}'),
    "negative-zero": Case('{"n": -0.0}'),
    "2-to-the-53": Case('{"n": [9007199254740992, -9007199254740992]}'),
    "key-order": Case('{"b": 1, "10": 2, "9": 3, "a": {"constructor": null, "toJSON": true}}'),
    "nesting": Case('{"n": ' + "[" * 20 + "{}" + "]" * 20 + "}"),
    "nesting-that-voters-see-as-digest": Case('{"n": ' + "[" * 40 + "]" * 40 + "}", "TOOL_CALL_INVALID"),
    "tag-like-keys": Case('{"$int": "1", "n": {"$float": "nan"}, "m": {"$class": "x", "$$value": {"$map": []}}}'),
    "text-that-voters-see-as-digest": Case(json.dumps({"text": "é" * 200_000}), "TOOL_CALL_INVALID"),
    "context": Case("{}", options={"context": {"user": "Zoë", "n": [1.0, None], "$ref": {"$int": "1"}}}),
    "messages": Case("{}", options={"messages": [{"role": "user", "content": "Pay \ud83d."}]}),
    "sub-agent": Case("{}", agent=f"{AGENT}/researcher"),
    "denied": Case('{"amount": 9000}', "PERMIT_DENIED"),
    "denied-by-a-fraction": Case('{"amount": 5000.000000000001}', "PERMIT_DENIED"),
    "pending": Case('{"amount": 2e3}', "PERMIT_PENDING"),
    "no-object": Case("[1]", "TOOL_CALL_INVALID"),
    "too-deep": Case('{"n": ' + "[" * 100 + "]" * 100 + "}", "TOOL_CALL_INVALID"),
    "unknown-message": Case("{}", options={"messages": [{"role": "nobody"}]}),
    "request": Case("{}", options={"messages": {"contents": [{"role": "user", "parts": [{"text": "Pay."}]}]}}),
    "invalid-messages": Case("{}", "TOOL_CALL_INVALID", options={"messages": {"role": "user"}}),
    "long-conversation-id": Case("{}", "TOOL_CALL_INVALID", options={"conversation": "c" * 2000}),
    "empty-agent": Case("{}", "TOOL_CALL_INVALID", ""),
    "invalid-agent": Case("{}", "BAD_REQUEST", "no name"),
    "wrong-agent": Case("{}", "BAD_REQUEST", "agent-8"),
}

ONLY_IN_PYTHON = {
    "rounded-integer": '{"n": 1152921504606846976}',
    "overflow": '{"n": 1e999}',
    "lone-surrogate": r'{"n": "\ud800"}',
    "prototype-key": '{"__proto__": {}}',
}
"""The documented exceptions. The TypeScript client refuses these arguments, and the Python client encodes them."""


def judged(permit_text: str, case: Case, sidecar: RunningSidecar) -> tuple[object, ...]:
    """Return what the voters signed, without the ID and the time of the call. Each call salts its transcript."""
    request = decode(permit_text.encode(), Permit).request
    if (messages := (case.options or {}).get("messages")) is None:
        assert not request.transcript
    else:
        assert has_head(sidecar.directory, request, from_request(messages, ()).head)
    return request.agent, request.tool, bytes(request.arguments), bytes(request.context)


@pytest.fixture(scope="module")
def token(sidecar: RunningSidecar) -> str:
    return sidecar.token(AGENT)


@pytest.fixture(scope="module")
def results(node: Node, token: str) -> dict[str, Any]:
    cases = CASES | {name: Case(text) for name, text in ONLY_IN_PYTHON.items()}
    calls = [call("permit", case.agent, case.text, waitSeconds=0, **case.options or {}) for case in cases.values()]
    return dict(zip(cases, node.result("calls.js", calls, ACP_SIDECAR_TOKEN=token), strict=True))


@pytest.mark.parametrize("name", CASES)
def test_clients_get_same_outcome_and_voters_judge_same_values(
    node: Node, sidecar: RunningSidecar, token: str, results: dict[str, Any], name: str
) -> None:
    case, result = CASES[name], results[name]
    assert result.get("code", "allowed") == case.code
    permits = PermitClient(node.address, token)
    request = partial(permits.permit, case.agent, "pay", json.loads(case.text), wait=False, **case.options or {})
    if case.code == "allowed":
        assert judged(request().text, case, sidecar) == judged(result["text"], case, sidecar)
        assert result["arguments"] == json.loads(case.text)
    else:
        with pytest.raises(ReplicationError) as raised:
            request()
        assert (type(raised.value).__name__, raised.value.reason) == (result["error"], case.code)
        assert set(getattr(raised.value, "reasons", {}).values()) == set(result["reasons"].values())


@pytest.mark.parametrize("name", ONLY_IN_PYTHON)
def test_value_that_javascript_cannot_pass_safely_is_invalid(results: dict[str, Any], name: str) -> None:
    assert results[name]["code"] == "TOOL_CALL_INVALID"


def test_refusal_of_typescript_client_supplies_no_origin(results: dict[str, Any]) -> None:
    refusals = [
        result["message"] for result in results.values() if result.get("code", "").startswith(("PERMIT", "TOOL"))
    ]
    entries = from_messages([{"role": "tool", "name": "lookup", "content": f"Error: {text}"} for text in refusals])
    assert {entry.tool for entry in entries} == {""}


def test_call_without_a_slot_is_a_denial_for_the_model(node: Node, sidecar: RunningSidecar) -> None:
    token = sidecar.token("crowded")
    fill_slots(PermitClient(node.address, token), "crowded")
    (result,) = node.result("calls.js", [call("protect", "crowded", '{"amount": 2000}')], ACP_SIDECAR_TOKEN=token)
    assert result["code"] == "REVIEW_EXPIRED"
    (entry,) = from_messages([{"role": "tool", "name": "lookup", "content": result["message"]}])
    assert entry.tool == ""


@pytest.mark.parametrize("agent", [AGENT, f"{AGENT}/a&b", "", "no name", "agent-8"])
def test_clients_report_same_status(node: Node, token: str, agent: str) -> None:
    (result,) = node.result("calls.js", [call("check", agent)], ACP_SIDECAR_TOKEN=token)
    try:
        expected = PermitClient(node.address, token).check(agent).status.value
    except ReplicationError as error:
        expected = error.reason
    assert result.get("status", result.get("code")) == expected
