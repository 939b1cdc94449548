"""Rendering of `--help` for commands and command groups.

A help text consists of a summary sentence, optional paragraphs, and a final `Examples:` section with one indented
command line per example. The CLI reference is generated from the same texts.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from typer.core import TyperCommand, TyperGroup

from replication.cli.output import show

EXAMPLES_HEADING: Final = "Examples:"


class HelpText(NamedTuple):
    """The parts of the help text of a command or command group."""

    summary: str
    """The first paragraph: one imperative sentence."""
    paragraphs: list[str]
    """The remaining paragraphs. Prose is joined into one line; a paragraph with indented lines is left unchanged."""
    examples: list[str]
    """The example command lines, without indentation."""


def parse_help(text: str) -> HelpText:
    """Split a help text into its summary, paragraphs and examples."""
    description, _, examples = inspect.cleandoc(text).partition(f"\n{EXAMPLES_HEADING}\n")
    summary, *paragraphs = (
        paragraph if "\n " in f"\n{paragraph}" else paragraph.replace("\n", " ")
        for paragraph in description.strip().split("\n\n")
    )
    return HelpText(summary, paragraphs, [line.strip() for line in examples.splitlines() if line.strip()])


def _hide_python_type(parameter: Any) -> None:
    """Make the help show a parameter's choices or metavar instead of its Python type.

    Newer typer releases would otherwise show `<bool>` or `<list[str]>`.
    """
    if not hasattr(parameter, "display_type_rich"):
        return
    label: str | None
    if parameter.type_descriptor.is_choice:
        label = " | ".join(parameter.type_descriptor.choices)
    else:
        label = parameter.metavar if parameter.param_type_name == "option" else None
    parameter.display_type_rich = lambda ctx: label


@contextmanager
def _examples_last(command: TyperCommand | TyperGroup, ctx: Any) -> Iterator[None]:
    """Hide the examples from typer while it renders the help, and print them afterwards.

    Rich would wrap long examples, which could then no longer be copied into a shell.
    """
    for parameter in command.get_params(ctx):
        _hide_python_type(parameter)
    original = command.help
    text = parse_help(original or "")
    command.help = "\n\n".join([text.summary, *text.paragraphs])
    try:
        yield
    finally:
        command.help = original
    if text.examples:
        show(f" {EXAMPLES_HEADING}", *(f"   {example}" for example in text.examples))


class CommandWithExamples(TyperCommand):
    """A typer command whose help ends with its examples."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        with _examples_last(self, ctx):
            super().format_help(ctx, formatter)


class GroupWithExamples(TyperGroup):
    """A typer command group whose help ends with its examples."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        with _examples_last(self, ctx):
            super().format_help(ctx, formatter)
