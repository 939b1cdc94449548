"""The reference of the `acp` and `acp-harness` commands."""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum
from functools import cache
from typing import Any

import typer.main
from tests.docs.reference.markdown import code_block, prose, required, table

from acp_harness import __main__ as harness
from replication.cli.common.help import parse_help
from replication.cli.common.main import application


@cache
def programs() -> dict[str, Any]:
    """Return the root command of each program, by name."""
    return {
        "acp": typer.main.get_command(application()),
        "acp-harness": typer.main.get_command(application(None, harness.COMMANDS, harness.ABOUT)),
    }


def render() -> Iterator[str]:
    """Yield the paragraphs of the page."""
    yield "# Command line"
    yield (
        "`acp` operates a cluster. `acp-harness` is the [fault-injection harness](../guides/fault-injection.md). "
        "Every command also accepts `--help`. The [exit codes](errors.md#exit-codes) are listed with the error codes."
    )
    for name, program in programs().items():
        yield from _command(name, program)


def _command(name: str, command: Any) -> Iterator[str]:
    text = parse_help(command.help or "")
    yield f"{'###' if ' ' in name else '##'} {name}"
    yield required(text.summary, name)
    for paragraph in text.paragraphs:
        yield code_block("text", paragraph) if "\n" in paragraph else prose(paragraph)
    subcommands = getattr(command, "commands", {})
    if subcommands:
        rows = []
        for verb, subcommand in sorted(subcommands.items()):
            link = f"[`{name} {verb}`](#{name.replace(' ', '-')}-{verb})"
            rows.append((link, prose(parse_help(subcommand.help or "").summary)))
        yield table(("Command", "Description"), rows)
    parameters = [
        parameter
        for parameter in command.params
        if not getattr(parameter, "hidden", False) and not parameter.name.endswith("_completion")
    ]
    if parameters:
        yield table(("Argument or option", "Description"), (_parameter(name, parameter) for parameter in parameters))
    yield code_block("bash", "\n".join(text.examples))
    for verb, subcommand in sorted(subcommands.items()):
        yield from _command(f"{name} {verb}", subcommand)


def _parameter(command: str, parameter: Any) -> tuple[str, str]:
    metavar = parameter.metavar or parameter.name.upper()
    if parameter.param_type_name == "argument":
        label = f"`{metavar}`"
    else:
        value = "" if parameter.is_flag else f" {metavar}"
        label = ", ".join(f"`{option}{value}`" for option in (*parameter.opts, *parameter.secondary_opts))
    notes = [required(parameter.help, f"{command} {label}")]
    descriptor = getattr(parameter, "type_descriptor", None)
    choices = (descriptor.is_choice and descriptor.choices) if descriptor else getattr(parameter.type, "choices", None)
    if choices:
        notes.append(f"Values: {', '.join(f'`{choice}`' for choice in choices)}.")
    default = parameter.default.value if isinstance(parameter.default, Enum) else parameter.default
    if parameter.required:
        notes.append("Required.")
    elif default and not callable(default) and "default" not in notes[0].lower():
        notes.append(f"Default: `{default}`.")
    if parameter.envvar:
        notes.append(f"Environment variable: `{parameter.envvar}`.")
    return label, " ".join(notes)
