"""Displays a *passage*, the piece of untrusted text that voters quote to show an approver where a value came from.

The voters mark the value in the passage, and leave gaps where they omit text. An attacker may have written the text,
and must not be able to imitate a mark or a gap. A passage is therefore split into `TextRun`s, whose roles come from its
structure and never from its characters. The console styles each role, and a terminal gives each line a prefix.
"""

from __future__ import annotations

import json
import re
import textwrap
import unicodedata
from collections.abc import Iterator
from contextlib import suppress
from itertools import groupby
from typing import Final, NamedTuple

from agent_consensus.formats.escape import Escaped, concat, printable
from agent_consensus.formats.quoting import quote
from replication.protocol.schema.tool_calls.explanations import Passage
from replication.ui.text.calls import render_name, render_value

MAX_LINES: Final = 24
"""The number of lines above which a passage is one paragraph, so that line breaks cannot push text off the screen."""

_MAX_COMBINING_MARKS: Final = 3
_TERMINAL_WIDTH: Final = 70


class TextRun(NamedTuple):
    """A piece of displayed text. `role` is "text", "mark", "break" for a new line, or "gap" for omitted text."""

    role: str
    text: str = ""


def passage_runs(passage: Passage) -> Iterator[TextRun]:
    """Yield a passage as escaped prose. A marked value follows the stricter rules of a call's arguments."""
    keeps_lines = sum(part.text.count("\n") for part in passage.parts) < MAX_LINES
    for part in passage.parts:
        if part.omitted:
            yield TextRun("gap", f"{part.omitted:,} {'character' if part.omitted == 1 else 'characters'} not shown")
        elif part.is_marked:
            yield TextRun("mark", Escaped(quote(part.text)[1:-1]))
        else:
            yield from text_runs(part.text) if keeps_lines else [TextRun("text", prose(part.text))]


def text_runs(text: str) -> Iterator[TextRun]:
    """Yield a text as escaped prose, in at most `MAX_LINES` lines."""
    for number, line in enumerate(re.split(r"\r?\n", text, maxsplit=MAX_LINES - 1)):
        if number:
            yield TextRun("break")
        yield TextRun("text", prose(line))


def prose(text: str) -> Escaped:
    """Escape invisible characters, and stacks of combining marks that could paint over other lines."""
    pieces = [""]
    for is_mark, group in groupby(text, lambda char: unicodedata.category(char)[0] == "M"):
        run = "".join(group)
        if is_mark and len(run) > _MAX_COMBINING_MARKS:
            pieces.append("")  # `printable` escapes marks that have no letter before them.
        pieces[-1] += run
    return Escaped("".join(map(printable, pieces)))


def passage_arguments(passage: Passage) -> Escaped:
    """Render the arguments of the call that returned a passage, such as `(path="README.md")`, or an empty string."""
    with suppress(ValueError, RecursionError):
        if isinstance(arguments := json.loads(passage.arguments), dict):
            entries = (f"{render_name(name)}={render_value(value)}" for name, value in arguments.items())
            return Escaped(f"({', '.join(entries)})" if arguments else "")
    return Escaped(passage.arguments and f"({quote(passage.arguments)})")


def passage_lines(passage: Passage) -> Iterator[Escaped]:
    """Render a passage for a terminal. Every line has a prefix, so quoted text cannot imitate a mark or a gap."""
    arguments = passage_arguments(passage)
    yield concat(
        "Looked up in " if passage.is_lookup else "Untrusted text from ",
        prose(passage.source),
        arguments and " ",
        arguments,
    )
    for role, text in passage_runs(passage):
        if role == "gap":
            yield Escaped(f"  [{text}]")
        elif role == "mark":
            yield Escaped(f"  > {text}")
        else:
            yield from (Escaped(f"  | {line}") for line in textwrap.wrap(text.strip(), _TERMINAL_WIDTH))
