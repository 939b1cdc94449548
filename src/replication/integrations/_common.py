"""What the enforcers of all frameworks share: which tools need a permit, who is asked, and what they are shown."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from fnmatch import fnmatchcase
from functools import reduce
from itertools import pairwise
from operator import getitem
from typing import Any, Final, TypedDict

from replication.errors import CallerError
from replication.permits.client import PermitClient
from replication.schema.permits import refusal

_JSON_TYPES: Final[dict[type, str]] = {
    type(None): "null", bool: "boolean", int: "integer", float: "number", str: "string", list: "array", dict: "object",
}  # fmt: skip

_TRUTH_WORDS: Final = frozenset({"0", "1", "f", "t", "false", "true", "n", "y", "no", "yes", "off", "on"})
"""Texts that pydantic converts to a boolean."""

_KNOWN_KEYWORDS: Final = frozenset({
    "$ref", "allOf", "anyOf", "oneOf", "type", "properties", "required", "additionalProperties", "default", "title",
    "description", "examples",
})  # fmt: skip
"""Those under which the tool takes a value as it is if it fits here. Not `enum`, `const` or `items`: no schema tells a
literal from an enumeration, or a list from a tuple, and the latter are made by conversion.
"""

MAX_STEPS: Final = 100_000
"""For the arguments of one call: three for each value that a request has room for, and about a second."""

MAX_PLACE: Final = 100
"""Characters of the path by which a message names a value."""


class _AmbiguousError(ValueError):
    """A value fits, but it is not clear as what. No other branch of a union makes up for that."""


@dataclass
class _Union:
    """A value as each branch that it fits makes it, and why it fits no other. `is_exact` if one fits beyond doubt."""

    value: Any
    fits: list[Any] = field(default_factory=list)
    misfits: list[str] = field(default_factory=list)
    is_exact: bool = False


@dataclass
class _Root:
    """A tool's whole schema, while the arguments of one call are held against it."""

    schema: Mapping[str, Any]
    unions: dict[tuple[int, int, str, bool], _Union] = field(default_factory=dict)
    """By the identity of value and branches, the place, and `converts`. Without it a recursive union would take time
    exponential in the depth of a value that the agent chooses.
    """
    steps: int = 0
    doubts: int = 0
    """How many values have fitted here, but may not for the tool."""
    converts: bool = False
    """Whether a value fits if a framework could convert it so that it does."""

    def charge(self, value: Any) -> None:
        """Count a look at a value. Raises _AmbiguousError beyond `MAX_STEPS`: `unions` cannot help every schema."""
        self.steps += 1 + (len(value) if isinstance(value, dict | list) else 0)
        if self.steps > MAX_STEPS:
            raise _AmbiguousError("it takes too many steps to check the arguments against the tool's schema")

    def resolve(self, reference: str) -> Any:
        """The part of the schema that a `$ref` names. Raises LookupError, TypeError."""
        return reduce(getitem, reference.split("/")[1:], self.schema)


class AskOptions(TypedDict, total=False):
    """Tools that match a pattern of `ask`, such as "delete_*", need a permit of the `monitors`. `context` is what their
    rules should know of the run. With `wait`, a call waits for approvers in place, and the run is never paused.
    """

    monitors: PermitClient
    ask: Collection[str]
    context: dict[str, Any]
    wait: bool


class ToolFilter:
    """Checked `AskOptions`. Raises CallerError for those by which a tool would silently go without its permit."""

    def __init__(
        self,
        monitors: PermitClient | None = None,
        ask: Collection[str] = (),
        context: dict[str, Any] | None = None,
        wait: bool = False,
    ) -> None:
        if isinstance(ask, str) or bool(ask) != (monitors is not None):
            raise CallerError(
                'Give both monitors=PermitClient.of(...) and a set of tools, as in ask={"pay", "delete_*"}.'
            )
        self._monitors = monitors
        self._patterns = tuple(map(str.lower, ask))
        self.context = context or {}
        self.wait = wait

    def monitors_for(self, tool: str) -> PermitClient | None:
        """Who has to permit calls of a tool; None if nobody. A pattern that misses lets the tool run unasked, so case
        does not count, and "pay" also matches `mcp__bank__pay`, as frameworks call the tool of a server.
        """
        matches = (fnmatchcase(tool.lower(), form) for one in self._patterns for form in (one, f"*__{one}"))
        return self._monitors if any(matches) else None


def as_declared(agent: str, tool: str, arguments: Any, schema: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments as a tool with this JSON Schema will get them: with its defaults. Raises PermitDeniedError for a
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
    root.charge(value)
    root.doubts += not _is_exact(value, schema)
    place = place[:MAX_PLACE]  # it has keys that the agent chooses, and is kept for each item below
    if "$ref" in schema:
        value = _declared(value, root.resolve(schema["$ref"]), root, place)
    for part in schema.get("allOf", ()):
        value = _declared(value, part, root, place)
    if choices := schema.get("anyOf") or schema.get("oneOf"):
        value = _one_of(value, choices, root, place)
    if not (root.converts and _is_convertible(value, schema)):
        _check_type(value, schema, place)
    if isinstance(value, list):
        kinds = [*schema.get("prefixItems", ()), *[schema.get("items")] * len(value)]
        return [_declared(item, kinds[index], root, f"{place}[{index}]") for index, item in enumerate(value)]
    return _declared_object(value, schema, root, place) if isinstance(value, dict) else value


def _declared_object(value: dict[Any, Any], schema: Mapping[str, Any], root: _Root, place: str) -> dict[Any, Any]:
    fields = schema.get("properties", {})
    patterned = schema.get("patternProperties")
    others = schema.get("additionalProperties", not fields)
    unknown = value.keys() - fields.keys()
    # A tool may take keys as integers, which no schema shows. Then the last of "1" and "1.0" counts.
    # Sorted, since hashes of numbers can be made to collide.
    if any(one == other for one, other in pairwise(sorted(one for one in map(_as_integer, value) if one is not None))):
        raise _AmbiguousError(f"{place} has two keys that are the same number")
    if missing := set(schema.get("required", ()) if place != "arguments" else ()) - value.keys():
        raise ValueError(f"{place} lacks the field {min(missing)}")  # this tells the branches of a union apart
    if unknown and others is False and not patterned:
        raise ValueError(f"{place} has no field {min(unknown)}")
    spellings = {name.casefold(): name for name in fields} if unknown else {}
    for name in unknown:
        if (meant := spellings.get(str(name).casefold())) is not None:  # Go's decoder, for one, ignores case
            raise _AmbiguousError(f"{place} has {name} for {meant}")
    defaults = {name: one["default"] for name, one in fields.items() if isinstance(one, Mapping) and "default" in one}
    # Scalars first: a branch with another tag is then ruled out before anything below it is looked at.
    found = {
        name: _one_of(one, patterned, root, f"{place}.{name}"[:MAX_PLACE])
        if patterned and name in unknown
        else _declared(one, fields.get(name, others), root, f"{place}.{name}")
        for name, one in sorted(value.items(), key=lambda item: isinstance(item[1], dict | list))
    }
    return defaults | value | found


def _as_integer(key: Any) -> Decimal | None:
    with suppress(ArithmeticError, TypeError):
        return number if (number := Decimal(key)).is_finite() and number == number.to_integral_value() else None
    return None


def _one_of(value: Any, choices: list[Any] | Mapping[str, Any], root: _Root, place: str) -> Any:
    """A value as one of a union's branches, or of the schemas that patterns of keys choose among. The tool chooses by
    constraints that are not checked here (a pattern can take exponential time), so all that fit have to mean the same.
    """
    key = id(value), id(choices), place, root.converts
    if key not in root.unions:
        root.unions[key] = _try_branches(value, choices, root, place)
    union = root.unions[key]
    if not union.fits:
        raise ValueError(", or ".join(union.misfits))
    root.doubts += not union.is_exact
    return union.fits[0]


def _try_branches(value: Any, choices: list[Any] | Mapping[str, Any], root: _Root, place: str) -> _Union:
    union = _Union(value)
    others = []
    doubts = root.doubts
    for branch in choices.values() if isinstance(choices, Mapping) else choices:
        try:
            union.fits.append(_declared(value, branch, root, place))
            union.is_exact |= root.doubts == doubts and not isinstance(choices, Mapping)
        except _AmbiguousError:
            raise
        except ValueError as error:
            union.misfits.append(f"{error!s:.200}")
            others.append(branch)
        root.doubts = doubts
    if root.converts or not union.fits:
        return union
    if not union.is_exact and any(_fits_converted(value, branch, root, place) for branch in others):
        raise _AmbiguousError(f"{place} could be converted to another of its types: give it as the one that is meant")
    if any(json.dumps(one, sort_keys=True) != json.dumps(union.fits[0], sort_keys=True) for one in union.fits[1:]):
        raise _AmbiguousError(f"{place} fits several types with different defaults: give all of its fields")
    return union


def _fits_converted(value: Any, schema: Any, root: _Root, place: str) -> bool:
    root.converts, doubts = True, root.doubts
    try:
        _declared(value, schema, root, place)
    except ValueError as error:
        return isinstance(error, _AmbiguousError)
    finally:
        root.converts = False
        root.doubts = doubts
    return True


def _is_exact(value: Any, schema: Mapping[str, Any]) -> bool:
    """Whether the tool takes a value that fits here as it is, and does not go on to convert it for another branch."""
    kind = _JSON_TYPES.get(type(value), "")  # to a tool, 1.0 is not exactly an integer, nor 1 a number
    keywords = schema.keys() - {"enum", "const"} if kind == "boolean" else schema.keys()  # booleans are literals
    return keywords <= _KNOWN_KEYWORDS and kind in schema.get("type", kind)


def _is_convertible(value: Any, schema: Mapping[str, Any]) -> bool:
    for converted in _conversions(value):
        with suppress(ValueError):
            _check_type(converted, schema, "")
            return True
    return False


def _conversions(value: Any) -> list[bool | float]:
    """What a framework may make of a value that fails the constraints of its own type."""
    if not isinstance(value, str):
        return [bool(value), int(value)] if value in (0, 1) else []
    found: list[bool | float] = [False, True] if value.lower() in _TRUTH_WORDS else []
    with suppress(ValueError):
        found.append(float(value))
    return found


def _check_type(value: Any, schema: Mapping[str, Any], place: str) -> None:
    kind = _JSON_TYPES.get(type(value))
    wanted = schema.get("type", [])
    kinds = {"integer", "number"} if kind == "integer" or (kind == "number" and value.is_integer()) else {kind}
    wanted = [wanted] if isinstance(wanted, str) else wanted
    if wanted and kinds.isdisjoint(wanted):
        raise ValueError(f"{place} has to be of type {' or '.join(wanted)}")
    allowed = [schema["const"]] if "const" in schema else schema.get("enum")
    is_same = (one == value and isinstance(one, bool) == isinstance(value, bool) for one in allowed or ())  # 1 == True
    if allowed is not None and not any(is_same):
        raise ValueError(f"{place} has to be one of {allowed}")
