"""Code shared by the integrations: selecting the tools that need a permit, and normalizing their arguments."""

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
from replication.schema.permits import permit_denied

_JSON_TYPES: Final[dict[type, str]] = {
    type(None): "null", bool: "boolean", int: "integer", float: "number", str: "string", list: "array", dict: "object",
}  # fmt: skip

_BOOLEAN_STRINGS: Final = frozenset({"0", "1", "f", "t", "false", "true", "n", "y", "no", "yes", "off", "on"})
"""The strings that Pydantic converts to a boolean."""

_KNOWN_KEYWORDS: Final = frozenset({
    "$ref", "allOf", "anyOf", "oneOf", "type", "properties", "required", "additionalProperties", "default", "title",
    "description", "examples",
})  # fmt: skip
"""The JSON Schema keywords under which a tool accepts a matching value without converting it.

`enum`, `const` and `items` are excluded. A schema cannot distinguish a literal from an enum, or a list from a tuple,
and enums and tuples are created by conversion.
"""

MAX_STEPS: Final = 100_000
"""The work limit for checking the arguments of one call: about a second, or three steps per value of a full request."""

MAX_PATH_CHARS: Final = 100
"""The maximum length of an argument's path in an error message."""


class _AmbiguousError(ValueError):
    """A value matches the schema in more than one way. Another matching union branch does not resolve this error."""


@dataclass
class _UnionResult:
    """The result of matching a value against every branch of a union.

    `fits` has the normalized value for each matching branch, and `errors` has the error for each other branch.
    `is_exact` is true if some branch certainly matches without conversion.
    """

    value: Any
    fits: list[Any] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    is_exact: bool = False


@dataclass
class _SchemaContext:
    """A tool's JSON Schema and the state of checking one call's arguments against it."""

    schema: Mapping[str, Any]
    unions: dict[tuple[int, int, str, bool], _UnionResult] = field(default_factory=dict)
    """Cached union results, by the identity of the value and the branches, the path, and `converts`.

    Without the cache, a recursive union would take time exponential in the depth of a value that the agent chooses.
    """
    steps: int = 0
    inexact_matches: int = 0
    """The number of values that matched the schema here but might not match in the tool's own validation."""
    converts: bool = False
    """Whether a value counts as matching if a framework could convert it to a matching value."""

    def charge(self, value: Any) -> None:
        """Count the work of inspecting a value, and raise `_AmbiguousError` above `MAX_STEPS`."""
        self.steps += 1 + (len(value) if isinstance(value, dict | list) else 0)
        if self.steps > MAX_STEPS:
            raise _AmbiguousError("it takes too many steps to check the arguments against the tool's schema")

    def resolve(self, reference: str) -> Any:
        """Return the subschema that a `$ref` points to, or raise `LookupError` or `TypeError`."""
        return reduce(getitem, reference.split("/")[1:], self.schema)


class PermitOptions(TypedDict, total=False):
    """The keyword arguments that make an integration require permits for tool calls.

    Attributes:
        permits: The client that requests permits.
        require_permit: Glob patterns for the tools that need a permit, such as "delete_*".
        context: Information about the run, which is passed to the voters' policies.
        wait: Whether a call that needs human approval blocks until it is decided, instead of pausing the run.
    """

    permits: PermitClient
    require_permit: Collection[str]
    context: dict[str, Any]
    wait: bool


class ToolFilter:
    """Validated `PermitOptions` that determine which tools need a permit.

    The constructor raises `CallerError` for options that would silently let a tool run without its permit.
    """

    def __init__(
        self,
        permits: PermitClient | None = None,
        require_permit: Collection[str] = (),
        context: dict[str, Any] | None = None,
        wait: bool = False,
    ) -> None:
        if isinstance(require_permit, str) or bool(require_permit) != (permits is not None):
            raise CallerError(
                "Pass permits= and require_permit= together. require_permit must be a collection of tool "
                "names or patterns, such as ['pay', 'delete_*']."
            )
        self._permits = permits
        self._patterns = tuple(map(str.lower, require_permit))
        self.context = context or {}
        self.wait = wait

    def client_for(self, tool: str) -> PermitClient | None:
        """Return the permit client for a tool, or None if the tool needs no permit.

        A pattern that fails to match lets the tool run without a permit, so matching is generous. It ignores case, and
        "pay" also matches `mcp__bank__pay`, which is how frameworks name the tools of an MCP server.
        """
        matches = (fnmatchcase(tool.lower(), form) for pattern in self._patterns for form in (pattern, f"*__{pattern}"))
        return self._permits if any(matches) else None


def normalize_arguments(agent: str, tool: str, arguments: Any, schema: Mapping[str, Any]) -> dict[str, Any]:
    """Return a tool call's arguments as the tool will receive them, with the defaults from its JSON Schema.

    Only names and types are checked. Other constraints are left to the tool.

    Raises:
        PermitDeniedError: An argument has an undeclared name or type. Frameworks convert such values after the policies
            have seen them, so a rule against `force == true` would miss "yes".
    """
    try:
        return dict(_normalize(arguments, {**schema, "type": "object"}, _SchemaContext(schema), "arguments"))
    except (ValueError, TypeError, LookupError, RecursionError) as error:
        raise permit_denied(agent, tool, f"{error!s:.200}") from error


def _normalize(value: Any, schema: Any, root: _SchemaContext, path: str) -> Any:
    if not isinstance(schema, Mapping):
        return value
    root.charge(value)
    root.inexact_matches += not _is_exact(value, schema)
    # The path contains keys that the agent chooses, and it is stored for every nested item.
    path = path[:MAX_PATH_CHARS]
    if "$ref" in schema:
        value = _normalize(value, root.resolve(schema["$ref"]), root, path)
    for part in schema.get("allOf", ()):
        value = _normalize(value, part, root, path)
    if choices := schema.get("anyOf") or schema.get("oneOf"):
        value = _normalize_union(value, choices, root, path)
    if not (root.converts and _is_convertible(value, schema)):
        _check_type(value, schema, path)
    if isinstance(value, list):
        kinds = [*schema.get("prefixItems", ()), *[schema.get("items")] * len(value)]
        return [_normalize(item, kinds[index], root, f"{path}[{index}]") for index, item in enumerate(value)]
    return _normalize_object(value, schema, root, path) if isinstance(value, dict) else value


def _normalize_object(
    value: dict[Any, Any], schema: Mapping[str, Any], root: _SchemaContext, path: str
) -> dict[Any, Any]:
    fields = schema.get("properties", {})
    patterned = schema.get("patternProperties")
    others = schema.get("additionalProperties", not fields)
    unknown = value.keys() - fields.keys()
    # A tool may parse keys as integers, which no schema shows. "1" and "1.0" are then the same key, and the last value
    # wins. The keys are sorted rather than hashed, because an attacker can make the hashes of numbers collide.
    if any(
        item == other for item, other in pairwise(sorted(item for item in map(_as_integer, value) if item is not None))
    ):
        raise _AmbiguousError(f"{path} has two keys that are the same number")
    if missing := set(schema.get("required", ()) if path != "arguments" else ()) - value.keys():
        raise ValueError(f"{path} lacks the field {min(missing)}")  # This distinguishes union branches.
    if unknown and others is False and not patterned:
        raise ValueError(f"{path} has no field {min(unknown)}")
    spellings = {name.casefold(): name for name in fields} if unknown else {}
    for name in unknown:
        # Some decoders, such as Go's, ignore case.
        if (declared_name := spellings.get(str(name).casefold())) is not None:
            raise _AmbiguousError(f"{path} has {name} for {declared_name}")
    defaults = {
        name: item["default"] for name, item in fields.items() if isinstance(item, Mapping) and "default" in item
    }
    # Scalars are checked first, so that a branch with a different tag fails before its nested values are inspected.
    normalized = {
        name: _normalize_union(item, patterned, root, f"{path}.{name}"[:MAX_PATH_CHARS])
        if patterned and name in unknown
        else _normalize(item, fields.get(name, others), root, f"{path}.{name}")
        for name, item in sorted(value.items(), key=lambda item: isinstance(item[1], dict | list))
    }
    return defaults | value | normalized


def _as_integer(key: Any) -> Decimal | None:
    with suppress(ArithmeticError, TypeError):
        return number if (number := Decimal(key)).is_finite() and number == number.to_integral_value() else None
    return None


def _normalize_union(value: Any, choices: list[Any] | Mapping[str, Any], root: _SchemaContext, path: str) -> Any:
    """Normalize a value against the branches of a union, or against the schemas of `patternProperties`.

    The tool selects a branch by constraints that are not checked here, because a regular expression can take
    exponential time. All matching branches must therefore produce the same result.
    """
    key = id(value), id(choices), path, root.converts
    if key not in root.unions:
        root.unions[key] = _try_branches(value, choices, root, path)
    union = root.unions[key]
    if not union.fits:
        raise ValueError(", or ".join(union.errors))
    root.inexact_matches += not union.is_exact
    return union.fits[0]


def _try_branches(value: Any, choices: list[Any] | Mapping[str, Any], root: _SchemaContext, path: str) -> _UnionResult:
    union = _UnionResult(value)
    others = []
    inexact_matches = root.inexact_matches
    for branch in choices.values() if isinstance(choices, Mapping) else choices:
        try:
            union.fits.append(_normalize(value, branch, root, path))
            union.is_exact |= root.inexact_matches == inexact_matches and not isinstance(choices, Mapping)
        except _AmbiguousError:
            raise
        except ValueError as error:
            union.errors.append(f"{error!s:.200}")
            others.append(branch)
        root.inexact_matches = inexact_matches
    if root.converts or not union.fits:
        return union
    if not union.is_exact and any(_fits_converted(value, branch, root, path) for branch in others):
        raise _AmbiguousError(f"{path} could be converted to another of its types: pass it as the intended type")
    if any(json.dumps(item, sort_keys=True) != json.dumps(union.fits[0], sort_keys=True) for item in union.fits[1:]):
        raise _AmbiguousError(f"{path} fits several types with different defaults: pass all of its fields")
    return union


def _fits_converted(value: Any, schema: Any, root: _SchemaContext, path: str) -> bool:
    root.converts = True
    inexact_matches = root.inexact_matches
    try:
        _normalize(value, schema, root, path)
    except ValueError as error:
        return isinstance(error, _AmbiguousError)
    finally:
        root.converts = False
        root.inexact_matches = inexact_matches
    return True


def _is_exact(value: Any, schema: Mapping[str, Any]) -> bool:
    """Return whether the tool certainly accepts a matching value without converting it for another branch."""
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
    """Return the values to which a framework might convert a value that fails the constraints of its own type."""
    if not isinstance(value, str):
        return [bool(value), int(value)] if value in (0, 1) else []
    converted_values: list[bool | float] = [False, True] if value.lower() in _BOOLEAN_STRINGS else []
    with suppress(ValueError):
        converted_values.append(float(value))
    return converted_values


def _check_type(value: Any, schema: Mapping[str, Any], path: str) -> None:
    kind = _JSON_TYPES.get(type(value))
    wanted = schema.get("type", [])
    kinds = {"integer", "number"} if kind == "integer" or (kind == "number" and value.is_integer()) else {kind}
    wanted = [wanted] if isinstance(wanted, str) else wanted
    if wanted and kinds.isdisjoint(wanted):
        raise ValueError(f"{path} must be of type {' or '.join(wanted)}")
    allowed = [schema["const"]] if "const" in schema else schema.get("enum")
    is_same = (
        item == value and isinstance(item, bool) == isinstance(value, bool) for item in allowed or ()
    )  # 1 == True
    if allowed is not None and not any(is_same):
        raise ValueError(f"{path} must be one of {allowed}")
