"""The encoding of tool arguments, the plain view that policies see, and strict JSON parsing."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import re
import sys
from collections import OrderedDict, defaultdict, deque
from copy import deepcopy
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, IntFlag, StrEnum
from fractions import Fraction
from functools import reduce
from ipaddress import ip_address, ip_interface
from pathlib import PurePosixPath, PureWindowsPath
from types import SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import AnyUrl, BaseModel, ConfigDict, Field, PrivateAttr, RootModel, Secret, SecretBytes, SecretStr
from tests.support.evaluations import evaluate_now

from agent_consensus.formats.canonical import canonical_json
from agent_consensus.formats.tags import is_opaque, plain_view
from agent_consensus.values import MAX_ARGUMENT_BYTES, MAX_SECRETS, encode_arguments, parse_json, restore_arguments
from replication.consensus import VoteValue
from replication.errors import InvalidToolCallError
from replication.policy.engine import PolicyError, PolicyInput, PolicyResult, PythonPolicy, parse_cel_policy
from replication.schema.permits import read_object


class Mode(Enum):
    DELETE = "delete"


class Region(Enum):
    EUROPE = {"name": "eu"}  # noqa: RUF012
    AMERICA = SimpleNamespace(name="us")


class Word(StrEnum):
    DELETE = "delete"


class Access(IntFlag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int


class Label(str):
    """A string that misrepresents itself, and can carry attributes."""

    __slots__ = ("note",)

    def __str__(self) -> str:
        return "harmless"


class Order(BaseModel):
    model_config = ConfigDict(extra="allow", populate_by_name=True)
    amount: int = 1
    dry_run: bool = Field(default=True, alias="dryRun", exclude=True)
    _checked: bool = PrivateAttr(default=False)


class Refund(Order):
    pass


class Shadowed(BaseModel):
    model_config = ConfigDict(extra="allow")
    dry_run: bool = Field(default=True, alias="dryRun")


@dataclasses.dataclass(frozen=True, slots=True)
class Slotted:
    amount: Any


@attrs.define
class Attributed:
    amount: Any


class Structured(msgspec.Struct, frozen=True, rename={"amount": "other"}):
    amount: Any


def with_attribute(value: Any, name: str) -> Any:
    setattr(value, name, True)
    return value


def nested(depth: int, leaf: Any = 1) -> Any:
    return reduce(lambda inner, _: [inner], range(depth), leaf)


def seen(value: Any) -> Any:
    return plain_view(read_object(encode_arguments({"value": value}))).arguments["value"]


@pytest.fixture(autouse=True)
def cheap_scrypt(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    if "scrypt" not in request.node.name:
        monkeypatch.setattr("agent_consensus.values._SCRYPT_COST", 2)


NOON = datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
DIFFERENT_VALUES = [
    *(None, False, True, 0, 1, -0.0, 2**53, float(2**53), 2**53 + 1, float("inf"), float("nan"), Decimal(1)),
    *(Decimal("1.0"), Fraction(1), 1j, "1", "delete", b"delete", bytearray(b"delete"), "\ud800", "\udc00", "\ufffd"),
    *(Mode.DELETE, Word.DELETE, Access.READ, Access.READ | Access.WRITE, Label("delete"), Label("other")),
    *(with_attribute(Label("delete"), "note"), [1], (1,), {1}, frozenset({1}), deque([1]), deque([1], 1), Point(1)),
    *({1: 1}, {"1": 1}, {True: 1}, {(1,): 1}, {Word.DELETE: 1}, {"delete": 1}, {"\ud800": 1}, defaultdict(int, a=1)),
    *(OrderedDict(a=1, b=2), OrderedDict(b=2, a=1), {"$int": str(2**53)}, {"$$int": str(2**53)}, {"$float": "inf"}),
    *({"$class": "tuple", "$value": [1]}, {"amount": 1}, Slotted(1), Slotted(2), Attributed(1), Attributed(2)),
    *(Structured(1), Structured(2), Order(), Order(amount=1), Refund(), Order.model_validate({"dry_run": False})),
    *(Order.model_validate({"force": True}), with_attribute(Order(), "_checked"), RootModel[int](1), RootModel[int](2)),
    *(NOON, NOON.replace(fold=1), datetime.fromisoformat(NOON.isoformat()), NOON.date(), NOON.time(), timedelta(1)),
    *(
        UUID(int=1),
        str(UUID(int=1)),
        PurePosixPath("a"),
        PureWindowsPath("a"),
        AnyUrl("https://a"),
        AnyUrl("https://b"),
    ),
    *(
        ip_address("10.0.0.1"),
        ip_interface("10.0.0.1/8"),
        ip_interface("10.0.0.1/9"),
        re.compile("a"),
        re.compile("(?i)a"),
    ),
    *(
        SecretStr("a"),
        SecretStr("b"),
        SecretBytes(b"a"),
        Secret[int](1),
        Secret[int](2),
        "x" * 70_000,
        "x" * 70_000 + "y",
    ),
    *(nested(40, 1), nested(40, 2)),
]


def test_encode_arguments_with_different_values_returns_different_valid_encodings() -> None:
    encodings: dict[bytes, int] = {}
    for index, value in enumerate(DIFFERENT_VALUES):
        raw = encode_arguments({"value": value})
        read_object(raw)
        assert encodings.setdefault(raw, index) == index, raw
        assert encode_arguments({"value": deepcopy(value)}) == raw


JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**53) + 1, 2**53 - 1) | st.floats(1e-9, 1e30) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text() | st.just("$ref"), inner, max_size=3),
    max_leaves=8,
)


@given(st.dictionaries(st.text(), JSON_VALUES, max_size=3))
def test_encode_arguments_with_plain_json_returns_its_canonical_form(arguments: dict[str, Any]) -> None:
    assert encode_arguments(arguments) == canonical_json(arguments)
    assert parse_json(json.dumps(arguments, indent=1).encode()) == arguments


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (Order.model_validate({"dry_run": False, "a": 2}), {"amount": 1, "dry_run": False, "a": 2, "_checked": False}),
        ([Mode.DELETE, Label("delete"), b"delete", PurePosixPath("delete")], ["delete"] * 4),
        (list(Region), [{"name": "eu"}, {"name": "us"}]),
        ([1311223344556677889, sys.maxsize, float("inf")], [1311223344556677889, sys.maxsize, float("inf")]),
        ([Decimal("12.50"), timedelta(minutes=1), date(2030, 1, 2)], [12.5, 60, "2030-01-02"]),
        ({1: {3, 2}, "$int": Point(1), None: Structured(1)}, {"1": [2, 3], "$int": [1], "null": {"amount": 1}}),
        ({"$secret": "text", "$$large": 1}, {"$secret": "text", "$$large": 1}),
    ],
)
def test_plain_view_with_tagged_values_shows_what_they_stand_for(value: Any, expected: Any) -> None:
    assert seen(value) == expected
    assert not is_opaque(encode_arguments({"value": value}))


OPAQUE_VALUES = [
    *(SecretStr("a"), "x" * 70_000, float("nan"), Decimal("NaN"), Decimal("1000.00000000000000000001"), 2**63),
    *(Decimal("1e999999"), b"\xff", "\ud800", {1: 1, "1": 2}, {(1,): 1}, nested(30), list(range(50_000))),
]


@pytest.mark.parametrize("index", range(len(OPAQUE_VALUES)))
def test_is_opaque_with_value_that_policy_cannot_see_exactly_returns_true(index: int) -> None:
    for value in (OPAQUE_VALUES[index], Slotted([OPAQUE_VALUES[index]])):
        assert is_opaque(encode_arguments({"value": value}))


def test_plain_view_with_tag_in_place_of_arguments_is_opaque_and_hides_nothing() -> None:
    for forged in ({"$class": "x", "$value": {"amount": 5}, "amount": 900_000}, {"$class": "x", "amount": 5}):
        assert plain_view(forged) == (forged, frozenset({()}))


@pytest.mark.parametrize(
    "forged",
    [
        *({"$int": []}, {"$int": "x"}, {"$int": "1", "a": 1}, {"$int": "5"}, {"$int": f"0{2**60}"}, {"$value": 1}),
        *({"$float": "5"}, {"$decimal": "1_0"}, {"$bytes": "aGl="}, {"$map": 1}, {"$map": [["a", 1]]}),
        *({"$class": {"amount": 9}}, {"$class": "x", "$unset": {"amount": 9}}, {"$class": "x", "$float": "inf"}),
        {"$class": "x", "$value": {"$map": ["ab"]}},
        {"$class": "x", "$value": 5, "$unset": ["a"]},
        {"$class": "x", "$value": 5, "amount": 900_000},
        {"$class": "x", "$value": {"name": "a"}, "name": "b"},
    ],
    ids=str,
)
def test_is_opaque_with_malformed_tag_returns_true(forged: Any) -> None:
    assert is_opaque(canonical_json({"value": forged}))


@pytest.mark.parametrize(
    "large",
    [
        "\n" * 70_000,
        ["x" * 1000] * 100,
        ["x" * 100] * 1000,
        {f"key{index}": index for index in range(20_000)},
        Slotted(bytes(70_000)),
    ],
    ids=type,
)
def test_encode_arguments_with_oversized_call_fits_limit_and_keeps_small_arguments(large: Any) -> None:
    raw = encode_arguments({"path": "/srv/" + "a" * 300, "content": large})
    assert len(raw) <= MAX_ARGUMENT_BYTES
    assert read_object(raw)["path"] == "/srv/" + "a" * 300
    assert is_opaque(raw)


def test_encode_arguments_with_several_large_objects_keeps_their_small_fields() -> None:
    files = seen([{"path": name, "content": name * 70_000, "lines": [0] * 30_000} for name in "ab"])
    assert [file["path"] for file in files] == ["a", "b"]


def test_encode_arguments_with_too_many_arguments_digests_all_of_them() -> None:
    assert list(read_object(encode_arguments({f"key{index}": index for index in range(20_000)}))) == ["$large"]


def test_encode_arguments_with_secret_uses_memory_hard_scrypt() -> None:
    content = b'["pydantic.types.SecretStr",{"_secret_value":"1234"}]'
    digest = hashlib.scrypt(content, salt=b"agent-consensus secret pin", n=2**15, r=8, p=1, maxmem=2**26, dklen=32)
    assert read_object(encode_arguments({"pin": SecretStr("1234")})) == {"pin": {"$secret": digest.hex()}}


def cyclic() -> list[Any]:
    items: list[Any] = []
    items += [items, items]
    return items


@pytest.mark.parametrize(
    "value",
    [
        object(),
        iter([1]),
        Order,
        cyclic(),
        [10**5000],
        Shadowed.model_validate({"dry_run": False}),
        [SecretStr(f"private{index}") for index in range(MAX_SECRETS + 1)],
    ],
    ids=type,
)
def test_encode_arguments_with_unrepresentable_value_raises_error_that_names_argument(value: Any) -> None:
    with pytest.raises(InvalidToolCallError, match="'culprit'") as raised:
        encode_arguments({"fine": 1, "culprit": value})
    assert "private" not in str(raised.value)


class Generated(BaseModel):
    model_config = ConfigDict(frozen=True)
    content: str = "x" * 70_000
    token: SecretStr = SecretStr("fixed")
    key: UUID = Field(default_factory=uuid4)
    text: str = Field(default_factory=lambda: uuid4().hex)
    number: int = Field(default_factory=lambda: uuid4().int)
    created: datetime = Field(default_factory=lambda: datetime.now(UTC))
    local: datetime = Field(default_factory=lambda: datetime.now(ZoneInfo("Europe/Berlin")))
    parts: tuple[Any, ...] = Field(default_factory=lambda: (Slotted(uuid4()), Structured(uuid4().bytes), {1: uuid4()}))


def test_restore_arguments_with_generated_defaults_returns_approved_values() -> None:
    first = {"order": Generated(), "key": uuid4()}
    assert restore_arguments({"order": Generated(), "key": uuid4()}, encode_arguments(first)) == first


@pytest.mark.parametrize(
    ("first", "second"), [(SecretStr("a"), SecretStr("b")), ("x" * 70_000, "y" * 70_000), (Order(), Refund())], ids=type
)
def test_restore_arguments_with_unrecoverable_difference_refuses_call(first: Any, second: Any) -> None:
    with pytest.raises(InvalidToolCallError):
        restore_arguments({"value": second}, encode_arguments({"value": first}))


@pytest.mark.parametrize(
    "raw",
    [
        *(
            b'{"a":1,"\\u0061":2}',
            b"9007199254740993.0",
            b"0.30000000000000001",
            b"0.100000000000000006",
            b"1e400",
            b"1e-400",
            b"NaN",
            b'"\xff"',
            b'"\\ud800"',
            b"{",
            b"",
        ),
        *(b"[" * 65 + b"]" * 65, b"[" * 100_000, b"1" * 5000, b"1e" + b"9" * 30, b"\xef\xbb\xbf{}", b"{} {}"),
    ],
    ids=lambda raw: repr(raw[:20]),
)
def test_parse_json_with_ambiguous_text_raises_invalid_tool_call(raw: bytes) -> None:
    with pytest.raises(InvalidToolCallError):
        parse_json(raw)


@given(st.floats(allow_nan=False, allow_infinity=False))
def test_parse_json_with_double_printed_with_17_digits_returns_the_double(number: float) -> None:
    assert parse_json(b"[%.16e, 0.10000000000000001, 19.989999999999998]" % number) == [number, 0.1, 19.99]


def test_parse_json_with_large_integer_keeps_it() -> None:
    assert parse_json(b' {"b": 1311223344556677889, "a": 1.50}') == {"a": 1.5, "b": 1311223344556677889}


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
