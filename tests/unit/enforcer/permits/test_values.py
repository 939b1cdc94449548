"""How voters and their policies read encoded tool arguments."""

from __future__ import annotations

from decimal import Decimal
from pathlib import PurePosixPath
from typing import Any

import pytest
from pydantic import SecretStr
from tests.support.enforcer.tool_arguments import DIFFERENT_VALUES, LARGE_VALUES, OPAQUE_VALUES, Mode, Structured
from tests.support.policy.evaluations import encoded_call, evaluate_now

from agent_consensus.values import encode_arguments
from replication.policy.engine import EncodedCall
from replication.policy.file.loading import parse_policy
from replication.policy.file.policy import FilePolicy
from replication.protocol.schema.tool_calls.permits import read_object


@pytest.fixture(autouse=True)
def cheap_scrypt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent_consensus.values._SCRYPT_COST", 2)


def test_read_object_with_any_encoded_value_accepts_it() -> None:
    for value in (*DIFFERENT_VALUES, *OPAQUE_VALUES, *LARGE_VALUES):
        assert "value" in read_object(encode_arguments({"value": value}))
    assert "$large" in read_object(encode_arguments({f"key{index}": index for index in range(20_000)}))


def call(**arguments: Any) -> EncodedCall:
    return encoded_call("act", read_object(encode_arguments(arguments)))


def answer_after(deny_when: str, **arguments: Any) -> str:
    """Return the answer of a policy that denies on a condition, and otherwise allows even opaque arguments."""
    text = f"tools.act = {{ deny = '{deny_when}', content = ['*'], opaque = ['*'] }}"
    return evaluate_now(FilePolicy(parse_policy({"policy.toml": text})), call(**arguments)).answer


@pytest.mark.parametrize(
    ("condition", "value"),
    [
        ('args.value == "delete"', Mode.DELETE),
        ('args.value in ["/etc"]', PurePosixPath("/etc")),
        ('"admin" in args.value', {"admin"}),
        ("args.value.amount > 1000", Structured(Decimal("1000.5"))),
        ("args.value == 1311223344556677889", 1311223344556677889),
        ("args.value > 1000", float("inf")),
        ("has(args.value.force)", {"force": True, 1: 1}),
    ],
)
def test_deny_rule_with_tagged_value_matches(condition: str, value: Any) -> None:
    assert answer_after(condition, value=value) == "deny"


@pytest.mark.parametrize(
    "condition",
    [
        "args.order.value == 5",
        "args.order.value.force == true",
        "has(args.order.value.force)",
        '"admin" in args.order.value',
        'args["order"]["value"] == 5',
        "args.order.exists(key, args.order[key] == 5)",
        "[args].exists(all, all.order.value == 5)",
        "args . order . value . size() == 99",
    ],
)
def test_deny_rule_that_reads_opaque_value_makes_the_call_invalid(condition: str) -> None:
    for value in (float("nan"), SecretStr("a"), ["admin", "x" * 70_000]):
        assert answer_after(condition, order={"value": value}) == "invalid"


@pytest.mark.parametrize(
    "condition",
    [
        'args.file.path.startsWith("/etc")',
    ],
)
def test_deny_rule_that_does_not_depend_on_opaque_value_allows_the_call(condition: str) -> None:
    assert answer_after(condition, file={"path": "/srv", "text": "x" * 70_000}) == "allow"


def test_input_of_custom_check_has_plain_and_encoded_arguments() -> None:
    seen = call(mode=Mode.DELETE).decode()
    assert seen.arguments["mode"] == "delete"
    assert seen.encoded_arguments["mode"] != "delete"
