"""Lists the values that the model chose for a tool call, which are the values that the origin check examines.

They differ from the call's arguments in two ways. A framework may have filled in a default, which the model did not
choose. And a key can be a choice too, as in `{"shares": {"eve@example.com": "write"}}`. Only the tool's *declaration*,
its JSON Schema in the transcript, tells these cases apart, so `chosen_values` walks the arguments and the schema
together. `Parameter` is the schema's side of that walk.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, repeat
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from agent_consensus.formats.tags import RESERVED_KEYS
from replication._util.grouping import group_by_key
from replication.policy.checks.budget import Budget
from replication.policy.checks.labels import Labels, Path
from replication.policy.checks.origin.values import Value, values_in

_SAME_PATH: Final = ("anyOf", "oneOf", "allOf", "then", "else", "items", "prefixItems")
"""The keywords whose schemas describe the same path. A path has no list indexes, so a list's items share its path."""
_VERBATIM: Final = ("default", "$ref")
"""The keywords whose values `outline` keeps unchanged, even if they are strings."""
_PARTS_PER_STEP: Final = 16
"""The number of schemas that count as one step against the `Budget`, which limits the work on one call."""
_ARGUMENT_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_-]*")


class Parameter:
    """What a declaration says about one *path*, which is a sequence of keys into the arguments, such as `user.email`.

    Nothing has validated the declaration, so it can be any JSON value, and its references can form a cycle.

    Args:
        schemas: The schemas of the path. There can be several, because each alternative of an `anyOf` can declare it.
        root: The schema of all parameters, in which references are resolved.
        budget: The limit on the work for this parameter and those below it.

    Attributes:
        forms: Those schemas, and all others that they lead to through `$ref` or a keyword in `_SAME_PATH`.
        properties: The schemas of each key that one of the forms declares.
        is_mapping: Whether an object at the path has keys of the model's choice, instead of declared fields.

    Raises:
        TooComplexError: The budget has run out.
    """

    def __init__(self, schemas: Sequence[object], root: object, budget: Budget) -> None:
        self._root = root
        self._budget = budget
        self._children: dict[str | None, Parameter] = {}
        forms: dict[int, dict[str, Any]] = {}
        parts = list(schemas)
        for part in parts:  # The loop also visits the parts that it appends.
            if isinstance(part, list):
                parts += part
            elif isinstance(part, dict) and id(part) not in forms:
                forms[id(part)] = part
                parts += [part[keyword] for keyword in _SAME_PATH if keyword in part]
                if isinstance(reference := part.get("$ref"), str):
                    budget.charge(reference, steps=0)
                    parts.append(resolve_reference(reference, root))
        self.forms = list(forms.values())
        self.properties = group_by_key(chain(*[_entries(form.get("properties")).items() for form in self.forms]))
        work = len(parts) + sum(map(len, self.properties.values()))
        budget.charge(steps=work // _PARTS_PER_STEP)
        budget.charge_inline(work / 2)
        self.is_mapping = not self.properties and all(
            "patternProperties" in form or form.get("additionalProperties", "properties" not in form) is not False
            for form in self.forms
        )
        self._defaults = [form["default"] for form in self.forms if isinstance(form.get("default"), dict)]

    def child(self, key: str) -> Parameter:
        """Return the parameter below a key. An undeclared key has the schemas of a mapping's values."""
        name = key if key in self.properties else None
        if name not in self._children:
            schemas = self.properties.get(key) or [form.get("additionalProperties") for form in self.forms]
            self._children[name] = Parameter(schemas, self._root, self._budget)
        return self._children[name]

    def is_default(self, key: str, data: object) -> bool:
        """Return whether `data` is the default of `key` in every form that declares the key.

        The enclosing object can have a default too, which must not give the key another value.
        """
        schemas = self.properties.get(key, [{}])
        self._budget.charge(steps=(len(schemas) + len(self._defaults)) // _PARTS_PER_STEP)
        for schema in map(_entries, schemas):
            if "default" not in schema or not _is_same(schema["default"], data):
                return False
        return all(key not in default or _is_same(default[key], data) for default in self._defaults)


class Place(NamedTuple):
    """The position of a value in a call's arguments.

    Attributes:
        path: The keys that lead to the value.
        named: The number of leading keys that the declaration or a label names. The model chose the next key.
            For `("shares", "eve@example.com")`, it is 1. Labels are the policy file's statements about the tool.
        is_taken: Whether the tool accepts every key of the path. If it does not, the tool may ignore the value.
    """

    path: Path = ()
    named: int = 0
    is_taken: bool = True

    @property
    def name(self) -> str:
        """The dotted path for findings and grants. It ends before the first nested key that the model chose."""
        return ".".join(self.path[: self.named or 1])


def chosen_values(
    arguments: Mapping[str, Any], declared: Parameter | None, labels: Labels, budget: Budget
) -> Iterator[tuple[Place, Value]]:
    """Yield the values that the model chose for a call.

    Frameworks fill in defaults, so a declared default counts as omitted. A key can name a recipient, so it is a value
    of the object that has it, unless the declaration or a label names the key.

    Args:
        arguments: The plain view of the arguments.
        declared: The tool's parameters, or None if the tool has no trusted declaration.
        labels: The tool's labels.
        budget: The limit on the work.

    Raises:
        TooComplexError: The budget has run out.
    """
    walk = _Walk(declared is not None, labels, budget)
    return walk.in_object(arguments, declared or Parameter((), None, budget), Place())


class _Walk(NamedTuple):
    """The recursion of `chosen_values`. Nested functions would leave a reference cycle behind for every call."""

    has_declaration: bool
    labels: Labels
    budget: Budget

    def in_object(self, data: Mapping[str, Any], parameter: Parameter, place: Place) -> Iterator[tuple[Place, Value]]:
        takes_any_key = parameter.is_mapping if place.path else not self.has_declaration
        for key, item in data.items():
            self.budget.charge_inline(1)
            if parameter.is_default(key, item):
                continue
            path = (*place.path, key)
            self.budget.charge("".join(path), steps=0)
            is_declared = key in parameter.properties
            # If no parameters are declared, a top-level key that looks like an identifier counts as an argument's name.
            is_plain = not place.path and not parameter.properties and _ARGUMENT_NAME.fullmatch(key) is not None
            is_named = is_declared or is_plain or self.labels.names(path)
            named = len(path) if is_named and place.named == len(place.path) else place.named
            below = Place(path, named, place.is_taken and (is_declared or takes_any_key))
            if not is_named:
                yield from ((below._replace(path=place.path or path), value) for value in values_in(key))
            yield from self.in_value(item, parameter, below)

    def in_value(self, data: object, parent: Parameter, place: Place) -> Iterator[tuple[Place, Value]]:
        if isinstance(data, dict) and data and RESERVED_KEYS.isdisjoint(data):
            yield from self.in_object(data, parent.child(place.path[-1]), place)
        elif isinstance(data, list) and data:
            for item in data:
                yield from self.in_value(item, parent, place)
        else:
            yield from zip(repeat(place), values_in(data))


def outline(schema: object) -> object:
    """Return a schema without its descriptions and other texts, which `chosen_values` does not read."""
    if isinstance(schema, list):
        return [outline(part) for part in schema if not isinstance(part, str)]
    if isinstance(schema, dict):
        kept = ((key, part) for key, part in schema.items() if key in _VERBATIM or not isinstance(part, str))
        return {key: part if key in _VERBATIM else outline(part) for key, part in kept}
    return schema


def resolve_reference(reference: str, root: Any) -> object:
    """Return the target of a JSON Pointer (RFC 6901) in the same schema, or None."""
    document, *keys = unquote(reference).split("/")
    try:
        for key in keys:
            root = root[int(key) if isinstance(root, list) else key.replace("~1", "/").replace("~0", "~")]
    except (ValueError, LookupError, TypeError):
        return None
    return root if document == "#" and isinstance(root, dict) else None


def _entries(data: object) -> dict[str, Any]:
    return data if isinstance(data, dict) else {}


def _is_same(default: object, data: object) -> bool:
    """Compare two values so that `false` differs from 0. A request writes 1.0 as 1."""
    if default != data:
        return False
    return len({json.dumps(value, sort_keys=True).removesuffix(".0") for value in (default, data)}) == 1
