"""Rendering of `--help` for commands and command groups.

A help text consists of a summary sentence, optional paragraphs, and a final `Examples:` section with one indented
command line per example. The CLI reference is generated from the same texts.

The help is plain text, because importing typer's Rich renderer takes longer than everything else that `--help` does.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from typing import Any, Final, NamedTuple

from typer.core import TyperCommand, TyperGroup

from replication.cli.common.output import show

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
    """Make the help show a parameter's choices or metavar instead of its Python type, such as `<list[str]>`."""
    if parameter.type_descriptor.is_choice:
        label = "|".join(parameter.type_descriptor.choices)
    elif parameter.param_type_name == "option":
        label = parameter.metavar or parameter.name.upper()
    else:
        label = ""
    parameter.display_type_rich = lambda ctx: label


def _sections(command: Any, ctx: Any) -> dict[str, list[tuple[str, str]]]:
    """Return the name and description of each parameter and subcommand, by heading."""
    sections = defaultdict[str, list[tuple[str, str]]](list, Arguments=[], Options=[])
    for parameter in command.get_params(ctx):
        _hide_python_type(parameter)
        if row := parameter.get_help_record(ctx):
            default_heading = "Arguments" if parameter.param_type_name == "argument" else "Options"
            sections[parameter.rich_help_panel or default_heading].append(row)
    for name, subcommand in getattr(command, "commands", {}).items():
        sections[subcommand.rich_help_panel or "Commands"].append((name, subcommand.short_help))
    return {heading: rows for heading, rows in sections.items() if rows}


def _write_help(command: TyperCommand | TyperGroup, ctx: Any, formatter: Any) -> None:
    """Write the help. Examples and indented paragraphs are not wrapped, so that they can be copied into a shell."""
    text = parse_help(command.help or "")
    command.format_usage(ctx, formatter)
    for paragraph in (text.summary, *text.paragraphs):
        formatter.write_paragraph()
        if "\n" in paragraph or paragraph.startswith(" "):
            formatter.write(f"{paragraph}\n")
        else:
            formatter.write_text(paragraph)
    for heading, rows in _sections(command, ctx).items():
        with formatter.section(heading):
            formatter.write_dl(rows)
    if any(parameter.metavar in ("DURATION", "DAYS") for parameter in command.params):
        formatter.write("\nWrite a duration with units, such as 500ms, 90s, 10m, 1.5h, 1h30m or 7d.\n")
    if text.examples:
        formatter.write(f"\n{EXAMPLES_HEADING}\n")
        formatter.write("".join(f"  {example}\n" for example in text.examples))


class CommandWithExamples(TyperCommand):
    """A typer command whose help ends with its examples."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _write_help(self, ctx, formatter)


class GroupWithExamples(TyperGroup):
    """A typer command group whose help ends with its examples."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _write_help(self, ctx, formatter)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Show the help for an empty command line, and exit with the code of a usage error."""
        if not args and self.no_args_is_help and not ctx.resilient_parsing:
            show(*ctx.get_help().split("\n"))
            ctx.exit(2)
        return super().parse_args(ctx, args)
