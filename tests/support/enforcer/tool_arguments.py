"""Python values that plain JSON cannot represent, for tests of the encoding of tool arguments."""

from __future__ import annotations

import dataclasses
import re
from collections import OrderedDict, defaultdict, deque
from datetime import datetime, timedelta
from decimal import Decimal
from enum import Enum, IntFlag, StrEnum
from fractions import Fraction
from functools import reduce
from ipaddress import ip_address, ip_interface
from pathlib import PurePosixPath, PureWindowsPath
from types import SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
from pydantic import AnyUrl, BaseModel, ConfigDict, Field, PrivateAttr, RootModel, Secret, SecretBytes, SecretStr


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


OPAQUE_VALUES = [
    *(SecretStr("a"), "x" * 70_000, float("nan"), Decimal("NaN"), Decimal("1000.00000000000000000001"), 2**63),
    *(Decimal("1e999999"), b"\xff", "\ud800", {1: 1, "1": 2}, {(1,): 1}, nested(30), list(range(50_000))),
]


LARGE_VALUES = [
    "\n" * 70_000,
    ["x" * 1000] * 100,
    ["x" * 100] * 1000,
    {f"key{index}": index for index in range(20_000)},
    Slotted(bytes(70_000)),
]
