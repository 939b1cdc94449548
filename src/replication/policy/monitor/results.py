"""The division of a tool result into structured fields and free text.

The distinction matters because an application usually sets a field such as `sender`, whereas any author can write the
text of a message.
"""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

import yaml

MAX_FIELD_WORDS: Final = 3
"""A value with more words is free text."""

MAX_DEPTH: Final = 32
"""A result that is nested more deeply is treated as free text."""

MAX_PARSED_CHARACTERS: Final = 2**20
"""A longer result is treated as free text, because parsing cannot be divided into steps."""

_MAX_EMBEDDED_DEPTH: Final = 2
_MIN_LIST_PASSAGE: Final = 4
_MAX_ITEM_LENGTH: Final = 12
_MIXED_CONTENT: Final = re.compile(r"[^\s>]\s{0,64}<\w")
_XML_FIELD: Final = re.compile(r"(?<=>)\s{0,64}<(\w{2,64})>([^<>\s]{1,254})</\1>(?=\s{0,64}<)")
_LOADER: Final = getattr(yaml, "CBaseLoader", yaml.BaseLoader)
# Pairs keep the values of duplicate keys, which the model reads too.
_JSON: Final = json.JSONDecoder(object_pairs_hook=tuple, parse_int=str, parse_float=str)
_LOOKS_LIKE_JSON: Final = re.compile(r'\s*[\[{"]')
_LOOKS_STRUCTURED: Final = re.compile(r"""\s*(?:[\[{]|- |[\w'"-]{1,64}:\s)""")


class ParsedResult(NamedTuple):
    """The content of a tool result.

    Attributes:
        fields: The short keys and values of a JSON or YAML result.
        passages: The free text.
    """

    fields: list[str]
    passages: list[str]


def parse_result(text: str, depth: int = 0) -> ParsedResult:
    """Divide a result. Anything that is not JSON, YAML, a similar Python literal or a table is one passage."""
    if len(text) > MAX_PARSED_CHARACTERS:
        return ParsedResult([], [text])
    parsed = ParsedResult([], [])
    runs = _parse(text) if _LOOKS_STRUCTURED.match(text) else None
    if not runs:
        return _parse_table(text)
    seen = set()
    for run in runs:
        if len(run) >= _MIN_LIST_PASSAGE and sum(map(len, run)) < _MAX_ITEM_LENGTH * len(run):
            parsed.values.append("\n".join(run))  # A list of short items can spell out an instruction.
        for scalar in run:
            if scalar not in seen:  # The records of a list repeat their keys.
                seen.add(scalar)
                _add_scalar(parsed, scalar, depth)
    return parsed


def _parse_table(text: str) -> ParsedResult:
    """Take the one-word values of XML, or of a CSV, TSV or Markdown table, as fields. All text remains free text.

    The labels become a passage of their own, so that a column named "email" does not read as a request to send one.
    """
    if text.startswith("<") and not _MIXED_CONTENT.search(text) and (matches := _XML_FIELD.findall(text)):
        labels, values = zip(*matches, strict=True)
        return ParsedResult(list(values), [_XML_FIELD.sub(r" \2 ", text), "\n".join(labels)])
    lines = text.strip().splitlines()
    for delimiter in "|\t,":
        with suppress(csv.Error):
            rows = list(csv.reader(lines, delimiter=delimiter)) if len(lines) > 1 and delimiter in lines[0] else []
            if len({len(row) for row in rows}) == 1 and _is_header(lines[0], delimiter):
                cells = [cell.strip() for row in rows for cell in row if len(cell.split()) == 1]
                return ParsedResult(cells, [lines[0], "\n".join(lines[1:])])
    return ParsedResult([], [text])


def _is_header(line: str, delimiter: str) -> bool:
    return all(1 <= len(label.split()) <= 2 for label in line.strip("| ").split(delimiter))


def _add_scalar(parsed: ParsedResult, scalar: str, depth: int) -> None:
    if depth < _MAX_EMBEDDED_DEPTH and scalar[:1] in ("[", "{"):
        embedded = parse_result(scalar, depth + 1)
        parsed.fields.extend(embedded.fields)
        parsed.values.extend(embedded.values)
    elif len(scalar) < 20 and scalar.isascii() and len(scalar.split()) < 2:  # too short to hide an instruction
        parsed.fields.append(scalar)
    else:
        if len(scalar.split(maxsplit=MAX_FIELD_WORDS)) <= MAX_FIELD_WORDS:
            parsed.fields.append(scalar)
        parsed.values.append(scalar)


def _parse(text: str) -> list[list[str]] | None:
    """Return the scalars of a document. The items of a list form one run, and any other scalar is its own run."""
    if _LOOKS_LIKE_JSON.match(text):
        with suppress(ValueError, RecursionError):
            return list(_json_runs(_JSON.decode(text), 0))
    with suppress(ValueError, yaml.YAMLError):
        return list(_yaml_runs(text))
    return None


def _json_runs(value: object, depth: int) -> Iterator[list[str]]:
    if depth > MAX_DEPTH:
        raise ValueError("nested too deeply")
    if isinstance(value, str):
        yield [value]
    elif isinstance(value, tuple):
        for key, item in value:
            yield [key]
            yield from _json_runs(item, depth + 1)
    elif isinstance(value, list):
        yield [item for item in value if isinstance(item, str)]
        for item in value:
            if not isinstance(item, str):
                yield from _json_runs(item, depth + 1)


def _yaml_runs(text: str) -> Iterator[list[str]]:
    """Yield the runs of a YAML document.

    The function reads the parser's events and builds no objects, so aliases are never expanded.

    Raises:
        ValueError: The document is nested too deeply, or has text outside its scalars, such as a comment.
    """
    in_list = [False]
    run: list[str] = []
    end = 0
    for event in iter(_LOADER(text).get_event, None):
        if isinstance(event, yaml.ScalarEvent):
            start = event.start_mark.index  # type: ignore[union-attr]
            if event.tag or event.anchor or "#" in text[end:start]:
                raise ValueError("text outside the scalars")
            end = event.end_mark.index  # type: ignore[union-attr]
            if event.style in ("|", ">") and "#" in text[start:end].partition("\n")[0]:
                raise ValueError("text outside the scalars")
            run.append(event.value)
            if in_list[-1]:
                continue
        elif isinstance(event, yaml.CollectionStartEvent):
            in_list.append(isinstance(event, yaml.SequenceStartEvent))
            if len(in_list) > MAX_DEPTH or event.tag or event.anchor:
                raise ValueError("nested too deeply, or text outside the scalars")
        elif isinstance(event, yaml.CollectionEndEvent):
            in_list.pop()
        elif isinstance(event, yaml.AliasEvent):
            raise ValueError("text outside the scalars")
        if run:
            yield run
            run = []
    if "#" in text[end:]:
        raise ValueError("text outside the scalars")
