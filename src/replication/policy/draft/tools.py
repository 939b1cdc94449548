"""Collects what recorded calls show about each of an agent's tools, from which `Draft` chooses the labels.

A tool appears in a recording in up to three ways: its declaration gives the parameters, its calls give the values of
the arguments, and its results give the fields that an operator could trust. An attacker may have written any of these,
so `is_literal` and `can_be_named` keep patterns and secrets out of the drafted file.

An MCP server can change a tool's declaration at any time. The drafted file therefore *pins* the first recorded
declaration, which means that it states the declaration's digest, and its labels apply only to that declaration.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, Final

from agent_consensus.formats.tags import plain_view
from agent_consensus.formats.transcripts import DECLARATION_KINDS, EntryKind, TranscriptEntry, declaration_digest
from replication._util.grouping import group_by_key
from replication.policy.checks.budget import Budget, TooComplexError
from replication.policy.checks.labels import Path
from replication.policy.checks.origin.declarations import Parameter, resolve_reference
from replication.policy.checks.origin.documents import parse_literal, parse_records
from replication.policy.checks.origin.values import EMPTY_VALUES, values_in
from replication.policy.draft.roles import Argument, ArgumentRole
from replication.policy.evaluation.traces import ReplayedCall
from replication.policy.file.format import OTHER_WILDCARDS, is_name
from replication.protocol.schema.call_masks import STAND_IN
from replication.protocol.schema.masks import mask_text

MAX_UNUSED_DEPTH: Final = 3
"""How deeply the draft follows nested parameters that no call has used, because a schema can refer to itself."""

_FIELD_NAME: Final = re.compile(r"[@$]?(?:[^\W\d]|-)+")


@dataclass(slots=True)
class Tool:
    """What the recordings show about one tool.

    Attributes:
        hints: What the pinned declaration says about the tool's effect, such as `readOnlyHint`.
        digests: The digests of its MCP declarations. The first is pinned, and the draft reads no other.
        schema: The declared parameters, or None without a declaration.
        calls: The arguments of each call, except those that a human denied.
        allowed: Those of `calls` from which the draft learns values.
        denied: The arguments of the denied calls.
        arguments: The arguments whose dotted paths, such as `address.city`, can be written in a policy file.
        may_read: Whether the tool may get the label `reads`. It may not if an argument could choose a host or be code.
        fields: The values in its results, by dotted path.
    """

    description: str = ""
    hints: dict[str, Any] = field(default_factory=dict)
    digests: list[str] = field(default_factory=list)
    schema: dict[str, Any] | None = None
    calls: list[dict[str, Any]] = field(default_factory=list)
    allowed: list[dict[str, Any]] = field(default_factory=list)
    denied: list[dict[str, Any]] = field(default_factory=list)
    arguments: list[Argument] = field(default_factory=list)
    may_read: bool = False
    fields: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))


def recorded_tools(
    calls: Sequence[ReplayedCall], denied: Sequence[ReplayedCall], unallowed: Container[str]
) -> dict[str, Tool]:
    """Return the recorded tools by name, sorted, without those whose name a policy file cannot state.

    A `denied` call adds its tool and its transcript. Its arguments can only rule out `may_read`. A call whose
    digest is in `unallowed` also adds the names and types of its arguments, but no values.
    """
    tools = defaultdict[str, Tool](Tool)
    for entry in _distinct_entries([*calls, *denied]):
        if entry.kind in DECLARATION_KINDS:
            _add_declaration(tools[entry.tool], entry)
        elif entry.kind == EntryKind.RESULT:
            fields = tools[entry.tool].fields
            with suppress(ValueError):
                for path, text in _fields(parse_records(entry.text), ()):
                    fields[path].add(text)
    for call in calls:
        tool = tools[call.tool]
        tool.calls.append(plain_view(call.arguments).arguments)
        if call.digest not in unallowed:
            tool.allowed.append(tool.calls[-1])
    for call in denied:
        tools[call.tool].denied.append(plain_view(call.arguments).arguments)
    # A schema without a `required` list is ambiguous: some frameworks never write that list, and others omit it when it
    # is empty. If any tool has the list, assume the second kind.
    lists_required = any("required" in (tool.schema or ()) for tool in tools.values())
    for tool in tools.values():
        with suppress(TooComplexError):  # The tool keeps no arguments, so the draft gives it a `review` rule.
            arguments = list(_arguments_of(tool, tool.calls, lists_required))
            allowed = {item.path: item.values for item in _arguments_of(tool, tool.allowed, lists_required)}
            tool.arguments = [
                replace(item, values=allowed.get(item.path, []), seen=item.values)
                for item in arguments
                if all(map(_is_key, item.path))
            ]
            arguments += _arguments_of(tool, tool.denied, lists_required) if tool.denied else ()
            tool.may_read = not any(argument.takes_host_or_code for argument in arguments)
    return {name: tools[name] for name in sorted(tools) if can_be_named(name)}


def constants_of(tools: Iterable[Tool], min_tools: int) -> dict[str, str | int]:
    """Return the value of each control argument that had the same value in every call of several tools."""
    passed = (argument for tool in tools for argument in tool.arguments if argument.values)
    uses = group_by_key((argument.name, argument) for argument in passed if argument.role is ArgumentRole.CONTROL)
    constants = {}
    for name, arguments in uses.items():
        first, *others = (value for argument in arguments for value in argument.values)
        if len(arguments) >= min_tools and first and is_literal(first) and all(value == first for value in others):
            constants[name] = first
    return constants


def is_literal(value: object) -> bool:
    """Return whether a file can state exactly this value: it is visible, and is neither a pattern nor a secret."""
    if STAND_IN.search(str(value)):
        return False
    if isinstance(value, str):
        return is_name(value) and "*" not in value and mask_text(value) == value
    return isinstance(value, int | float) and abs(value) < 2**53


def can_be_named(name: str) -> bool:
    """Return whether a file can state exactly this name."""
    return is_literal(name) and OTHER_WILDCARDS.isdisjoint(name)


def _is_key(key: str) -> bool:
    return can_be_named(key) and "." not in key and not key.isdigit()


def _distinct_entries(calls: Iterable[ReplayedCall]) -> Iterator[TranscriptEntry]:
    """Yield the entries of all transcripts. The calls of a conversation share most of them."""
    seen: set[str] = set()
    for call in calls:
        if call.transcript is not None:
            yield from call.transcript.since(len(call.transcript.longest_prefix(seen.__contains__)))
            seen.add(call.transcript.head)


def _add_declaration(tool: Tool, entry: TranscriptEntry) -> None:
    is_pinned = bool(tool.digests)
    if entry.kind == EntryKind.MCP_DECLARATION and (digest := declaration_digest(entry)) not in tool.digests:
        tool.digests.append(digest)
    if is_pinned:
        return
    with suppress(ValueError, TypeError, AttributeError):  # A declaration can have any form.
        tool.schema = {}
        declared = parse_literal(entry.text)
        tool.description = str(declared.get("description", ""))
        tool.schema = dict(declared.get("parameters") or {})
        tool.hints = dict(declared.get("annotations", {})) if tool.digests else {}


def _arguments_of(tool: Tool, calls: list[dict[str, Any]], lists_required: bool) -> Iterator[Argument]:
    """Yield the declared arguments, or else the recorded ones. An undeclared key of an object is data, and no name."""
    budget = Budget()

    def below(parent: Parameter, objects: list[dict[str, Any]], path: Path, is_required: bool) -> Iterator[Argument]:
        """Yield the arguments in an object, of which `parent` is the declaration and `objects` are the recordings."""
        for key in parent.properties or sorted({key for item in objects for key in item}):
            budget.charge()
            child = parent.child(key)
            passed = (item[key] for item in objects if key in item and not parent.is_default(key, item[key]))
            values = [value for data in passed for value in _items(data)]
            empty = [value for value in EMPTY_VALUES.values() if value in values]
            is_needed = (
                is_required
                and not empty
                and all(key in item for item in objects)
                and not any("default" in form for form in child.forms)
                and (not lists_required or _requires(parent, key))
            )
            nested = [value for value in values if isinstance(value, dict)]
            if child.properties and (nested or len(path) + 1 < MAX_UNUSED_DEPTH):
                yield from below(child, nested, (*path, key), is_needed)
                if empty:
                    yield Argument((*path, key), child.forms, empty, is_required=False)
            else:
                references = (str(form["$ref"]) for form in child.forms if "$ref" in form)
                unknown = [{"type": "object"} for name in references if not resolve_reference(name, tool.schema)]
                yield Argument((*path, key), [*child.forms, *unknown], values, is_needed)

    root = Parameter([tool.schema], tool.schema, budget)
    return below(root, calls, (), tool.schema is None or bool(root.properties))


def _requires(parent: Parameter, key: str) -> bool:
    """Return whether every declared form of an object requires a key."""
    lists = (form.get("required") for form in parent.forms if "properties" in form)
    return all(isinstance(keys, list) and key in keys for keys in lists)


def _items(data: object) -> Iterator[Any]:
    """Yield the items of nested lists, through which a path passes. An empty list is a value."""
    if isinstance(data, list) and data:
        for item in data:
            yield from _items(item)
    else:
        yield data


def _fields(data: object, path: Path) -> Iterator[tuple[str, str]]:
    """Yield the dotted path and the text of each string and number in a result."""
    for item in _items(data):
        if isinstance(item, dict):
            # One key that looks like a field's name rules out `*`, so that an added key cannot widen a path.
            is_mapping = all(isinstance(item[key], dict) and not _FIELD_NAME.fullmatch(key) for key in item)
            for key in filter(is_literal if is_mapping else _is_key, item):
                yield from _fields(item[key], (*path, "*" if is_mapping else key))
        elif item not in EMPTY_VALUES.values() and not isinstance(item, bool):
            yield from ((".".join(path), value.text) for value in values_in(item))
