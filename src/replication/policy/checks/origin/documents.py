"""Strict parsers for the structured texts of a transcript: JSON, Python literals and YAML.

A policy can trust single fields of a tool's result, such as an email's sender, while an outsider writes the other
fields. The origin check must therefore parse the result in a way that lets no text in one field pose as another field.
The parsers reject what a serializer would not write, such as a repeated key, and they take linear time.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

import yaml

from replication._util.patterns import atomic_repeat
from replication.policy.checks.labels import matches_name

MAX_DEPTH: Final = 32
"""The deepest nesting. A fixed limit keeps the outcome independent of the interpreter's stack."""

_YAML_LOADER: Final = getattr(yaml, "CBaseLoader", yaml.BaseLoader)
_AMBIGUOUS_BREAK: Final = re.compile(r"[\x85\u2028\u2029]|\r(?!\n)")
"""A line break for this parser that a serializer can take for ordinary text, as YAML 1.2 does with the first three."""
_STRING_CONTENT: Final = atomic_repeat(r"\\.|(?!\1)[^\\]")
_PYTHON_TOKEN: Final = re.compile(rf"""(['"])({_STRING_CONTENT})(\1)?|True|False|None|nan""", re.DOTALL)
_PYTHON_ESCAPE: Final = re.compile(r'\\U00([0-9a-f]{6})|\\.|"')
_AS_JSON: Final = {
    "True": "true",
    "False": "false",
    "None": "null",
    "nan": "NaN",
    '"': '\\"',
    "\\'": "'",
    "\\x": "\\u00",
}


def parse_literal(text: str) -> Any:
    """Parse JSON, or what Python's `str` writes for the same data.

    Raises:
        ValueError: The text is neither, repeats a key or is nested too deeply.
    """
    try:
        try:
            document = json.loads(text, object_pairs_hook=_mapping)
        except json.JSONDecodeError:
            document = json.loads(_PYTHON_TOKEN.sub(_json_token, text), object_pairs_hook=_mapping)
    except RecursionError:
        raise ValueError("nested too deeply") from None
    _check_depth(document, 0)
    return document


def parse_records(text: str) -> list[dict[str, Any]]:
    """Return the top-level records of a result, which is one object or a list of objects.

    Raises:
        ValueError: The result is not well formed.
    """
    document = _parse_yaml(text) if is_yaml(text) else parse_literal(text)
    if isinstance(document, dict) and document.keys() == {"result"} and isinstance(document["result"], list):
        document = document["result"]  # MCP and Google's ADK wrap a list in this way.
    return [item for item in (document if isinstance(document, list) else [document]) if isinstance(item, dict)]


def fields_at(data: object, keys: Sequence[str]) -> Iterator[object]:
    """Yield the parts of JSON data at a path, which passes through lists. Each of `keys` can be a pattern."""
    if not keys:
        yield data
    elif isinstance(data, list):
        for item in data:
            yield from fields_at(item, keys)
    elif isinstance(data, dict):
        for key in filter(partial(matches_name, keys[0]), data) if "*" in keys[0] else data.keys() & keys[:1]:
            yield from fields_at(data[key], keys[1:])


def is_yaml(text: str) -> bool:
    """Return whether `parse_records` reads a text as YAML."""
    # YAML would accept a Python literal too, but it ends a string at an escaped quote, which could forge a field.
    return not text.lstrip().startswith(("[", "{"))


def _mapping(pairs: Sequence[tuple[Any, Any]]) -> dict[str, Any]:
    mapping = {key: value for key, value in pairs if isinstance(key, str)}
    if len(mapping) != len(pairs):
        raise ValueError("a key is repeated, or is not a string")
    return mapping


def _json_token(match: re.Match[str]) -> str:
    opening, content, closing = match.groups()
    if not opening:
        return _AS_JSON[match[0]]
    if not closing:
        raise ValueError("a string does not end")
    return '"' + _PYTHON_ESCAPE.sub(_json_escape, content) + '"'


def _json_escape(match: re.Match[str]) -> str:
    return chr(int(match[1], 16)) if match[1] else _AS_JSON.get(match[0], match[0])


def _check_depth(value: object, depth: int) -> None:
    if depth > MAX_DEPTH:
        raise ValueError("nested too deeply")
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            _check_depth(item, depth + 1)


def _parse_yaml(text: str) -> Any:
    if _AMBIGUOUS_BREAK.search(text):
        raise ValueError("a line break is ambiguous")
    try:
        [document] = _yaml_nodes(yaml.parse(text, _YAML_LOADER), 0)
    except yaml.YAMLError:
        raise ValueError("not YAML") from None
    return document


def _yaml_nodes(events: Iterator[yaml.Event], depth: int) -> list[Any]:
    """Return the nodes up to the end of the current collection. Every scalar is a string."""
    nodes: list[Any] = []
    for event in events:
        if depth > MAX_DEPTH or isinstance(event, yaml.AliasEvent):
            raise ValueError("nested too deeply, or has an alias")
        if isinstance(event, yaml.ScalarEvent):
            nodes.append(event.value)
        elif isinstance(event, yaml.SequenceStartEvent):
            nodes.append(_yaml_nodes(events, depth + 1))
        elif isinstance(event, yaml.MappingStartEvent):
            items = _yaml_nodes(events, depth + 1)
            nodes.append(_mapping(list(zip(items[::2], items[1::2], strict=True))))
        elif isinstance(event, yaml.CollectionEndEvent):
            break
    return nodes
