"""What the guards of all frameworks share: which tools need a permit, who is asked, and what they are shown."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from fnmatch import fnmatchcase
from typing import Any, Final, TypedDict

from replication.agents.permits import Monitors
from replication.errors import CallerError
from replication.permits import refusal

_JSON_TYPES: Final[dict[type, str]] = {
    type(None): "null", bool: "boolean", int: "integer", float: "number", str: "string", list: "array", dict: "object",
}  # fmt: skip


class _AmbiguousError(ValueError):
    """A value fits, but it is not clear as what. No other branch of a union makes up for that."""


@dataclass
class _Root:
    """A tool's whole schema, while the arguments of one call are held against it."""

    schema: Mapping[str, Any]
    unions: dict[tuple[int, int, str], tuple[Any, Any, list[Any], list[str]]] = field(default_factory=dict)
    """What fits and what not, by the identity of value and branches, which are kept alive here, and the place. Without
    it a recursive union would take time exponential in the depth of a value that the agent chooses.
    """


class AskOptions(TypedDict, total=False):
    """Tools that match a pattern of `ask`, such as "delete_*", need a permit of the `monitors`. `context` is what their
    rules should know of the run. With `wait`, a call waits for people in place, and the run is never paused.
    """

    monitors: Monitors
    ask: Collection[str]
    context: dict[str, Any]
    wait: bool


class Asking:
    """Checked `AskOptions`. Raises CallerError for those by which a tool would silently go without its permit."""

    def __init__(
        self,
        monitors: Monitors | None = None,
        ask: Collection[str] = (),
        context: dict[str, Any] | None = None,
        wait: bool = False,
    ) -> None:
        if isinstance(ask, str) or bool(ask) != (monitors is not None):
            raise CallerError('Give both monitors=Monitors.of(...) and a set of tools, as in ask={"pay", "delete_*"}.')
        self._monitors, self._patterns = monitors, tuple(map(str.lower, ask))
        self.context, self.wait = context or {}, wait

    def monitors_for(self, tool: str) -> Monitors | None:
        """Who has to permit calls of a tool; None if nobody. A pattern that misses lets the tool run unasked, so case
        does not count, and "pay" also matches `mcp__bank__pay`, as frameworks call the tool of a server.
        """
        matches = (fnmatchcase(tool.lower(), form) for one in self._patterns for form in (one, f"*__{one}"))
        return self._monitors if any(matches) else None


def as_declared(agent: str, tool: str, arguments: Any, schema: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments as a tool with this JSON Schema will get them: with its defaults. Raises PermitRefusedError for a
    name or type that it does not declare, since frameworks convert those after the rules have seen them: a rule against
    `force == true` would miss "yes". All other constraints are left to the tool.
    """
    try:
        return dict(_declared(arguments, {**schema, "type": "object"}, _Root(schema), "arguments"))
    except (ValueError, TypeError, LookupError, RecursionError) as error:
        raise refusal(agent, tool, f"{error!s:.200}") from error


def _declared(value: Any, schema: Any, root: _Root, place: str) -> Any:
    if not isinstance(schema, Mapping):
        return value
    if "$ref" in schema:
        target: Any = root.schema
        for part in schema["$ref"].split("/")[1:]:
            target = target[part]
        value = _declared(value, target, root, place)
    for part in schema.get("allOf", ()):
        value = _declared(value, part, root, place)
    if choices := schema.get("anyOf") or schema.get("oneOf"):
        value = _one_of(value, choices, root, place)
    _check_type(value, schema, place)
    if isinstance(value, list):
        kinds = [*schema.get("prefixItems", ()), *[schema.get("items")] * len(value)]
        return [_declared(item, kinds[index], root, f"{place}[{index}]") for index, item in enumerate(value)]
    if not isinstance(value, dict):
        return value
    fields = schema.get("properties", {})
    others = schema.get("additionalProperties", not fields)
    if patterned := schema.get("patternProperties"):
        others = {"anyOf": list(patterned.values())} if len(patterned) > 1 else next(iter(patterned.values()))
    # A tool may take keys as integers, which no schema shows. Then the last of "1" and "1.0" counts.
    numbers = [number for number in map(_as_integer, value) if number is not None]
    if len(set(numbers)) < len(numbers):
        raise _AmbiguousError(f"{place} has two keys that are the same number")
    if missing := set(schema.get("required", ()) if place != "arguments" else ()) - value.keys():
        raise ValueError(f"{place} lacks the field {min(missing)}")  # this tells the branches of a union apart
    if others is False and (unknown := value.keys() - fields.keys()):
        raise ValueError(f"{place} has no field {min(unknown)}")
    defaults = {name: one["default"] for name, one in fields.items() if isinstance(one, Mapping) and "default" in one}
    given = {name: _declared(one, fields.get(name, others), root, f"{place}.{name}") for name, one in value.items()}
    return defaults | given


def _as_integer(key: Any) -> Decimal | None:
    with suppress(ArithmeticError, TypeError):
        return number if (number := Decimal(key)).is_finite() and number == number.to_integral_value() else None
    return None


def _one_of(value: Any, choices: list[Any], root: _Root, place: str) -> Any:
    """The tool chooses a branch by constraints that are not checked here, so all that fit have to mean the same."""
    key = id(value), id(choices), place
    is_new = key not in root.unions
    _, _, fits, misfits = root.unions.setdefault(key, (value, choices, [], []))
    for choice in choices if is_new else ():
        try:
            fits.append(_declared(value, choice, root, place))
        except _AmbiguousError:
            raise
        except ValueError as error:
            misfits.append(f"{error!s:.200}")
    if not fits:
        raise ValueError(", or ".join(misfits))
    if any(json.dumps(one, sort_keys=True) != json.dumps(fits[0], sort_keys=True) for one in fits[1:]):
        raise _AmbiguousError(f"{place} fits several types with different defaults: give all of its fields")
    return fits[0]


def _check_type(value: Any, schema: Mapping[str, Any], place: str) -> None:
    kind, wanted = _JSON_TYPES.get(type(value)), schema.get("type", [])
    kinds = {"integer", "number"} if kind == "integer" or (kind == "number" and value.is_integer()) else {kind}
    wanted = [wanted] if isinstance(wanted, str) else wanted
    if wanted and kinds.isdisjoint(wanted):
        raise ValueError(f"{place} has to be of type {' or '.join(wanted)}")
    allowed = [schema["const"]] if "const" in schema else schema.get("enum", [value])
    if not any(one == value and isinstance(one, bool) == isinstance(value, bool) for one in allowed):  # 1 == True
        raise ValueError(f"{place} has to be one of {allowed}")
