"""Parses TOML into a dataclass, with errors that name the file, the line and the fix.

Operators write policy files by hand, so an error must lead them to the mistake. `tomllib` reports no positions for
keys, and msgspec omits the name of a tool from the location of an error. `Document` therefore compares the parsed
values with the dataclass's types itself, and finds the line of each key by parsing the text a statement at a time.
`loading.LoadedFile` is the subclass for policy files.
"""

from __future__ import annotations

import json
import re
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache, cached_property
from typing import Any, Final, TypeVar

import msgspec
from msgspec import inspect

from agent_consensus.errors import did_you_mean
from replication._util.toml import TomlError, parse_toml
from replication.policy.errors import PolicyError

T = TypeVar("T")

Keys = tuple[str | int, ...]
"""The keys and array indexes that lead to a value."""

_TYPES: Final[dict[type, tuple[tuple[type, ...], str]]] = {
    inspect.BoolType: ((bool,), "a boolean"),
    inspect.IntType: ((int,), "an integer"),
    inspect.FloatType: ((int, float), "a number"),
    inspect.StrType: ((str,), "a string in quotes"),
    inspect.VarTupleType: ((list,), "an array in [brackets]"),
    inspect.DictType: ((dict,), "a table"),
    inspect.DataclassType: ((dict,), "a table"),
}
"""The parsed types that each declared type accepts, and their name in an error."""

_ADVICE: Final = {
    "allow": "no rule allows, because a call is allowed if nothing objects; write deny or review instead",
    "rule": "write rules about tool calls under [tools.NAME], and rules about proposals under [[proposal]]",
}
"""The fixes for unknown names that are not misspellings."""

_type_info: Final[Callable[[type], inspect.Type]] = cache(inspect.type_info)


class Document:
    """The text of one TOML file, and the path by which errors name it."""

    def __init__(self, path: str, text: str) -> None:
        self.path = path
        self.text = text

    def parse(self, kind: type[T]) -> T:
        """Return the document as an instance of a dataclass.

        Raises:
            PolicyError: The text is not TOML, a key is unknown or missing, or a value is invalid.
        """
        try:
            table = parse_toml(self.text)
        except TomlError as error:
            position = re.search(r"at line (\d+)", str(error))
            line = position[1] if position else self.text.rstrip().count("\n") + 1
            raise PolicyError(f"{self.path}:{line}: the file is not valid TOML: {error}. Correct the syntax") from error
        self._validate(table, _type_info(kind), (), _type_info(kind))
        return msgspec.convert(table, kind)

    def line(self, keys: Keys) -> int:
        """Return the number of the line that sets a key, or else of the nearest table around it."""
        return next(self._lines[keys[:end]] for end in range(len(keys), -1, -1) if keys[:end] in self._lines)

    def error(self, keys: Keys, message: str) -> PolicyError:
        """Return an error about the value at `keys`."""
        return PolicyError(f"{self.path}:{self.line(keys)}: {message}")

    def _validate(self, value: Any, declared: inspect.Type, keys: Keys, root: Any) -> None:
        """Check a value from the inside out. msgspec would omit the name of a tool from the location of an error."""
        options = [kind for kind in getattr(declared, "types", [declared]) if not isinstance(kind, inspect.NoneType)]
        kind = next((option for option in options if _accepts(option, value)), None)
        if kind is None:
            name = next(key for key in reversed(keys) if isinstance(key, str))
            expected = " or ".join(map(_describe, options))
            if isinstance(value, dict) and keys == (name,) and isinstance(declared, inspect.VarTupleType):
                expected = f"an array; an array of tables is written [[{name}]]"
            elif isinstance(value, dict) and keys[-2:-1] == ("known",):
                expected += '; a path needs quotes, as in { "items.quantity" = [{ min = 0, max = 5 }] }'
            raise self.error(keys, f"{name} = {json.dumps(value, default=str):.80} is invalid: it must be {expected}")
        if isinstance(kind, inspect.VarTupleType):
            for index, item in enumerate(value):
                self._validate(item, kind.item_type, (*keys, index), root)
        elif isinstance(kind, inspect.DictType):
            for key, item in value.items():
                self._validate(item, kind.value_type, (*keys, key), root)
        elif isinstance(kind, inspect.DataclassType):
            self._validate_table(value, kind, keys, root)

    def _validate_table(self, table: dict[str, Any], kind: inspect.DataclassType, keys: Keys, root: Any) -> None:
        fields = {field.name: field for field in kind.fields}
        for key, item in table.items():
            if key not in fields:
                advice = _ADVICE.get(key) or did_you_mean(key, fields)
                if any(field.name == key for field in root.fields):
                    advice = "it is a top-level key, so move it above the first table"
                elif len(keys) == 2 and isinstance(item, dict) and not fields.keys().isdisjoint(item):
                    advice = f'a name with a dot needs quotes: [{keys[0]}."{keys[1]}.{key}"]'
                raise self.error((*keys, key), f"unknown key {key!r:.80}; {advice}")
            self._validate(item, fields[key].type, (*keys, key), root)
        for field in kind.fields:
            if field.required and field.name not in table:
                raise self.error(keys, f"the table lacks the key {field.name!r}; add it")
        try:
            msgspec.convert(table, kind.cls)
        except msgspec.ValidationError as error:
            # The message of a dataclass's own validation starts with the key.
            raise self.error((*keys, str(error).partition(" ")[0]), str(error)) from error

    @cached_property
    def _lines(self) -> dict[Keys, int]:
        """The line on which each key first appears. Each `[[name]]` header starts the next index of its array."""
        lines: dict[Keys, int] = {(): 1}
        array_lengths = Counter[Keys]()
        table: Keys = ()
        for number, statement, parsed in _statements(self.text):
            is_header = statement.startswith("[")
            keys = () if is_header else table
            value: Any = parsed
            # A statement such as `a.b = 1` or `[a.b]` parses as nested tables with one key each.
            while isinstance(value, dict) and len(value) == 1:
                [(key, value)] = value.items()
                keys += (key,)
                lines.setdefault(keys, number)
                if is_header and isinstance(value, list):
                    array_lengths[keys] += 1
                if keys in array_lengths:
                    keys += (array_lengths[keys] - 1,)
                    lines.setdefault(keys, number)
            if is_header:
                table = keys
        return lines


def _statements(text: str) -> Iterator[tuple[int, str, dict[str, Any]]]:
    """Yield the first line, the text and the content of each header and assignment of a valid document.

    `tomllib` reports no positions. A statement is the shortest run of lines that it accepts.
    """
    pending: list[str] = []
    for number, line in enumerate(text.split("\n"), 1):
        pending.append(line)
        if len(pending) > 1 and not any(end in line for end in ("]", "}", "'''", '"""')):
            continue
        statement = "\n".join(pending).lstrip()
        try:
            parsed = tomllib.loads(statement + "\n")
        except tomllib.TOMLDecodeError:
            continue
        yield number - len(pending) + 1, statement, parsed
        pending = []


def _choices(kind: inspect.Type) -> list[object]:
    if isinstance(kind, inspect.EnumType):
        return [member.value for member in kind.cls]
    return list(kind.values) if isinstance(kind, inspect.LiteralType) else []


def _accepts(kind: inspect.Type, value: object) -> bool:
    if choices := _choices(kind):
        return value in choices
    return isinstance(kind, inspect.AnyType) or type(value) in _TYPES[type(kind)][0]


def _describe(kind: inspect.Type) -> str:
    return " or ".join(map(json.dumps, _choices(kind))) or _TYPES[type(kind)][1]
