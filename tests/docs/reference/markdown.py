"""Helpers that read docstrings and write Markdown."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any

import griffe
from tests.docs.pages import ROOT

PACKAGES = ("agent_consensus", "replication")


@cache
def _packages() -> Any:
    loader = griffe.GriffeLoader(search_paths=[ROOT / "src"], allow_inspection=False)
    for package in PACKAGES:
        loader.load(package)
    return loader.modules_collection


def definition(path: str) -> Any:
    """Return the parsed definition of a dotted name such as `replication.errors.UsageError`, without importing it."""
    member = _packages()[path]
    return member.final_target if member.is_alias else member


def describe(owner: type, attribute: str | None = None) -> str:
    """Return the docstring of a class, or of one of its attributes.

    Raises:
        ValueError: There is no docstring.
    """
    member = definition(f"{owner.__module__}.{owner.__qualname__}")
    if attribute is not None:
        member = member.all_members[attribute]
    return required(member.docstring.value if member.docstring else None, member.path)


def required(description: str | None, subject: str) -> str:
    """Return a description as Markdown, or raise ValueError if `subject` has none."""
    if not description:
        raise ValueError(f"{subject} has no description. Add one, because it is published in the reference.")
    return prose(description)


def prose(text: str) -> str:
    """Convert text to Markdown: outside code, format options as code and escape characters that look like markup."""
    parts = re.split(r"(```.*?```|``.*?``|`[^`]*`|^ {4}[^\n]*$)", text, flags=re.DOTALL | re.MULTILINE)
    for index in range(0, len(parts), 2):
        escaped = re.sub(r'(?<=["\w(])\*|\*(?=[").,])', r"\\*", parts[index]).replace("<", "&lt;")
        parts[index] = re.sub(r"(?<![\w-])--[a-z][a-z-]*", r"`\g<0>`", escaped)
    return "".join(parts)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table. Line breaks in a cell become spaces."""
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join("| " + " | ".join(map(_cell, line)) + " |" for line in lines)


def _cell(text: str) -> str:
    # Renderers disagree on how to escape a pipe inside a code span, so such a span is written as HTML.
    def replace_span(span: re.Match[str]) -> str:
        return f"<code>{span[1].replace('|', '&#124;')}</code>" if "|" in span[1] else span[0]

    return re.sub(r"`([^`]*)`", replace_span, " ".join(text.split())).replace("|", "&#124;")


def link(heading: str, text: str = "", page: str = "") -> str:
    """Return a link to a heading. The link's text defaults to the heading."""
    anchor = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
    return f"[{text or heading}]({page}#{anchor})"


def bullets(items: Iterable[str]) -> str:
    """Return a list with one line for each item."""
    return "\n".join(f"- {' '.join(item.split())}" for item in items)


def code_block(language: str, text: str) -> str:
    """Return a fenced code block."""
    return f"```{language}\n{text}\n```"
