"""How voters and their policies read encoded tool arguments."""

from __future__ import annotations

from decimal import Decimal
from pathlib import PurePosixPath
from typing import Any

import pytest
from pydantic import SecretStr
from tests.support.evaluations import evaluate_now
from tests.support.tool_arguments import (
    DIFFERENT_VALUES,
    LARGE_VALUES,
    OPAQUE_VALUES,
    Mode,
    Refund,
    Structured,
)

from agent_consensus.values import encode_arguments
from replication.consensus import VoteValue
from replication.policy.engine import PolicyError, PolicyInput, PolicyResult, PythonPolicy, parse_cel_policy
from replication.schema.permits import read_object


@pytest.fixture(autouse=True)
def cheap_scrypt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent_consensus.values._SCRYPT_COST", 2)


def test_read_object_with_any_encoded_value_accepts_it() -> None:
    for value in (*DIFFERENT_VALUES, *OPAQUE_VALUES, *LARGE_VALUES):
        assert "value" in read_object(encode_arguments({"value": value}))
    assert "$large" in read_object(encode_arguments({f"key{index}": index for index in range(20_000)}))


def call(**arguments: Any) -> PolicyInput:
    evidence = {"tool": "act", "arguments": read_object(encode_arguments(arguments))}
    return PolicyInput("enforcer", "permit", "agent-7", evidence, True, 0, 0, 0, "node-1")


def vote_after(reject_when: str, **arguments: Any) -> str:
    """Return the vote of a policy that rejects on a condition, and otherwise approves even opaque arguments."""
    rules = f"""
    rule = [{{when = '{reject_when}', vote = "reject", reason = "forbidden"}}]
    default = {{vote = "approve", reason = "allowed", allow_opaque = true}}
    """
    result = parse_cel_policy(rules, "rules").evaluate(call(**arguments)).result
    return "none" if result is None else result.value.value


@pytest.mark.parametrize(
    ("condition", "value"),
    [
        ('evidence.arguments.value == "delete"', Mode.DELETE),
        ('evidence.arguments.value in ["/etc"]', PurePosixPath("/etc")),
        ('"admin" in evidence.arguments.value', {"admin"}),
        ("evidence.arguments.value.amount > 1000", Structured(Decimal("1000.5"))),
        ("evidence.arguments.value == 1311223344556677889", 1311223344556677889),
        ("evidence.arguments.value > 1000", float("inf")),
        ("has(evidence.arguments.value.force)", {"force": True, 1: 1}),
        ('evidence.encoded_arguments.value["$class"].endsWith(".Refund")', Refund()),
    ],
)
def test_cel_reject_rule_with_tagged_value_matches(condition: str, value: Any) -> None:
    assert vote_after(condition, value=value) == "reject"


@pytest.mark.parametrize(
    "condition",
    [
        "evidence.arguments.order.value == 5",
        "evidence.arguments.order.value.force == true",
        "has(evidence.arguments.order.value.force)",
        '"admin" in evidence.arguments.order.value',
        'evidence["arguments"]["order"]["value"] == 5',
        "evidence.arguments.order.exists(key, evidence.arguments.order[key] == 5)",
        "[evidence.arguments].exists(all, all.order.value == 5)",
        "evidence . arguments . order . value . size() == 99",
    ],
)
def test_cel_reject_rule_that_reads_opaque_value_withholds_later_approval(condition: str) -> None:
    for value in (float("nan"), SecretStr("a"), ["admin", "x" * 70_000]):
        assert vote_after(condition, order={"value": value}) != "approve"


@pytest.mark.parametrize(
    "condition",
    [
        'evidence.arguments.file.path.startsWith("/etc")',
        'evidence.tool == "other" && evidence.arguments.file.text == ""',
    ],
)
def test_cel_reject_rule_that_does_not_depend_on_opaque_value_permits_later_approval(condition: str) -> None:
    assert vote_after(condition, file={"path": "/srv", "text": "x" * 70_000}) == "approve"


def test_cel_rule_with_allow_opaque_and_other_vote_is_refused() -> None:
    with pytest.raises(PolicyError, match="allow_opaque"):
        parse_cel_policy('default = {vote = "reject", reason = "no", allow_opaque = true}', "rules")


def test_python_policy_sees_plain_arguments_and_keeps_allow_opaque() -> None:
    def policy(policy_input: PolicyInput) -> PolicyResult:
        return PolicyResult(VoteValue.APPROVE, policy_input.evidence["arguments"]["mode"], allow_opaque=True)

    result = evaluate_now(PythonPolicy(policy), call(mode=Mode.DELETE)).result
    assert result == PolicyResult(VoteValue.APPROVE, "delete", allow_opaque=True)
