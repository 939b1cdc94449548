"""Generates a request of any RPC from its type, and from everything that an attacker has read.

A request with random content would fail on its first unknown ID. The attackers in `attackers` therefore pass every
response to `Knowledge.learn`, and build their next requests from it.

A field gets a value that a response had under the same name, or else a value at a boundary of its type. A new RPC
needs no code here unless nodes reject all such requests, which `tests/simulation/test_deployment.py` reports.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any, Final

import msgspec
from msgspec import Struct, inspect, structs

from agent_consensus.formats.tools import MAX_ARGUMENT_BYTES

LARGE_OBJECT: Final = {"padding": "x" * (MAX_ARGUMENT_BYTES - 1024)}
"""An object that just fits into the arguments of a tool call, and therefore also into evidence."""

_REQUEST_FIELDS: Final = {
    "id": ("proposal_id",),
    "node_id": ("voter_id",),
    "target": ("agent",),
    "devicesigned": ("statement",),
    "signed": ("receipt",),
    "withdrawal_key": ("key",),
}
"""The request fields that can reuse a value which a response has under another name.

For example, the `id` in a response can fill a request's `proposal_id`. A key can also be a signed record's type tag.
"""

_RECENT: Final = 8
"""How many of a field's newest values count as recent, and also how often `_value` tries to reuse a value."""


class Knowledge:
    """The values that an attacker has seen, by field name."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._values = defaultdict[str, list[Any]](list)
        self._known: set[tuple[str, object]] = set()

    def learn(self, value: object, name: str = "") -> None:
        """Remember all parts of a value. A signed record is also kept in the form in which it can be replayed."""
        if isinstance(value, Struct | dict):
            fields = structs.asdict(value) if isinstance(value, Struct) else value
            for field, part in fields.items():
                self.learn(part, field)
            if "signature" in fields and "type" in fields:
                self.learn(msgspec.json.encode(fields), fields["type"])
        elif isinstance(value, list | tuple):
            for item in value:
                self.learn(item, name)
        elif value and (name, value) not in self._known:
            self._known.add((name, value))
            for field in (name, *_REQUEST_FIELDS.get(name, ())):
                self._values[field].append(value)

    def request(self, kind: type[Struct], **fixed: Any) -> Any:
        """Return a request with the `fixed` fields, all required fields and some optional ones."""
        optional_chance = self._rng.choice((0, 0.2, 0.7))
        values = {
            field.name: self._value(field)
            for field in _fields(kind)
            if field.required or self._rng.random() < optional_chance
        }
        return kind(**values | fixed)

    def fresh_name(self) -> str:
        return self._rng.randbytes(16).hex()

    def _value(self, field: structs.FieldInfo) -> Any:
        seen = self._values[field.name]
        for _ in range(_RECENT if seen and self._rng.random() < 0.8 else 0):
            with suppress(msgspec.ValidationError):
                candidates = self._rng.choice((seen, seen[:1], seen[-_RECENT:]))
                return msgspec.convert(self._rng.choice(candidates), field.type)
        return self._invent(_type_info(field.type))

    def _invent(self, kind: inspect.Type) -> Any:
        """Return a value of a type.

        Raises:
            NotImplementedError: No request had a field of this type so far.
        """
        choices: tuple[Any, ...]
        match kind:
            case inspect.UnionType():
                choices = tuple(map(self._invent, kind.types))
            case inspect.NoneType():
                choices = (None,)
            case inspect.BoolType():
                choices = (False, True)
            case inspect.IntType() | inspect.FloatType():
                choices = (kind.ge or 0, 1, kind.le or (kind.lt or 2**31) - 1)
            case inspect.StrType():
                choices = (self.fresh_name(), self.fresh_name() * 2, "x" * (kind.max_length or 1))
            case inspect.BytesType():
                choices = (b"{}", self._rng.randbytes(32))
            case inspect.EnumType():
                choices = tuple(kind.cls)
            case inspect.LiteralType():
                choices = kind.values
            case inspect.DictType():
                choices = ({}, LARGE_OBJECT)
            case inspect.VarTupleType():
                choices = tuple((self._invent(kind.item_type),) * size for size in (0, 1, kind.max_length or 2))
            case inspect.StructType():
                choices = (self.request(kind.cls),)
            case _:
                raise NotImplementedError(f"Add {kind} to {__name__}, so that attackers can fill such a field.")
        return self._rng.choice(choices)


_fields: Final[Callable[[Any], tuple[structs.FieldInfo, ...]]] = cache(structs.fields)
_type_info: Final = cache(inspect.type_info)
