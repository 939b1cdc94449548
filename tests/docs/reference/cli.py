"""The reference of the `acp` and `acp-harness` commands."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from enum import Enum
from functools import cache
from typing import Any

import typer.main
from tests.docs.reference.markdown import code_block, link, prose, required, table

from acp_harness import __main__ as harness
from replication.cli.common.help import parse_help
from replication.cli.common.main import COMMANDS, application

MIN_SHARING_COMMANDS = 3
"""The number of commands that must have the same option for it to be described in one place."""

Row = tuple[str, str]

VALUES = (
    (
        "Duration",
        "Numbers with the units `ms`, `s`, `m`, `h`, `d` and `w`, such as `90s`, `1.5h`, `1h30m` or `1 h 30 min`. "
        "A number alone means seconds, or days for `--days`. `--cooldown`, `--every`, `--expires` and `--lifetime` "
        "need a unit.",
    ),
    (
        "Time",
        "An age such as `1h` or `4 min ago`, `2026-01-31`, `2026-01-31 14:00:00 UTC`, ISO 8601, or Unix time in "
        "seconds or milliseconds. Without an offset, it is in UTC. `14:00` means today. `--until` includes the whole "
        "day, minute or second that it names, also for a grant.",
    ),
    (
        "List, shown as `NAME,...`",
        "Items with commas or blanks between them, a repeated option, or both. Only commas separate agents, whose "
        "names can have blanks. Double quotes keep any name whole: `--agent '\"a,b\"'`.",
    ),
)


@cache
def programs() -> dict[str, Any]:
    """Return the root command of each program, by name."""
    return {
        "acp": typer.main.get_command(application()),
        "acp-harness": typer.main.get_command(application(None, harness.COMMANDS, harness.ABOUT)),
    }


def render() -> Iterator[str]:
    """Yield the paragraphs of the page."""
    tasks = {task: [f"acp {name}" for name in names] for task, names in COMMANDS.items()}
    tasks["acp-harness"] = [f"acp-harness {name}" for names in harness.COMMANDS.values() for name in names]
    yield "# Command line"
    yield (
        "`acp` operates a cluster, and `acp-harness` is the [fault-injection harness](../cluster/fault-injection.md). "
        "Every command also accepts `--help`. The [exit codes](errors.md#exit-codes) are listed with the error codes."
    )
    yield table(("Task", "Commands"), ((link(task), _index(names)) for task, names in tasks.items()))
    yield from _command("acp")
    yield "## Shared options"
    yield "Each command names the shared options that it takes."
    yield "### Durations, times and lists"
    yield table(("Value", "Forms"), VALUES)
    yield "### Connection options"
    yield table(("Option", "Description"), _connection_options())
    yield "### Common options"
    yield table(("Option", "Description"), _common_options())
    for task, names in tasks.items():
        yield from _command(task) if task in programs() else [f"## {task}"]
        for name in names:
            yield from _command(name)


@cache
def _commands() -> dict[str, Any]:
    """Return every program, group and command by its full name."""
    found = list(programs().items())
    for name, command in found:
        found += [(f"{name} {verb}", subcommand) for verb, subcommand in getattr(command, "commands", {}).items()]
    return dict(found)


def _index(names: list[str]) -> str:
    """Return links to the commands that can be run, with one line for the subcommands of each group."""
    lines: dict[str, list[str]] = {}
    for name in names:
        if _parameters(name) or not hasattr(_commands()[name], "commands"):
            parent, _, verb = name.rpartition(" ")
            lines.setdefault(parent, []).append(link(name, verb))
    return "<br>".join(f"`{parent}` {', '.join(links)}" for parent, links in lines.items())


def _parameters(name: str, panel: str = "") -> list[Row]:
    """Return the visible parameters of a command, or only those under one heading of its help."""
    return [
        _parameter(name, parameter)
        for parameter in _commands()[name].params
        if not getattr(parameter, "hidden", False)
        and not parameter.name.endswith("_completion")
        and panel in ("", parameter.rich_help_panel)
    ]


@cache
def _connection_options() -> list[Row]:
    return _parameters("acp status", "Connection")


def _own_parameters(name: str) -> list[Row]:
    """Return the parameters of a command, without the connection options if it has them all."""
    rows = _parameters(name)
    return [row for row in rows if row not in _connection_options()] if _connects(name) else rows


def _connects(name: str) -> bool:
    return set(_connection_options()) <= set(_parameters(name))


@cache
def _common_options() -> list[Row]:
    """Return the options that several commands describe alike. Of two with one name, the more frequent is chosen."""
    counts = Counter(row for name in _commands() for row in _own_parameters(name) if row[0].startswith("`-"))
    frequent = [row for row, count in counts.most_common() if count >= MIN_SHARING_COMMANDS]
    return sorted(dict(reversed(frequent)).items())


def _command(name: str) -> Iterator[str]:
    command = _commands()[name]
    text = parse_help(command.help or "")
    yield f"{'###' if ' ' in name else '##'} {name}"
    yield required(text.summary, name)
    for paragraph in text.paragraphs:
        yield code_block("text", paragraph) if "\n" in paragraph else prose(paragraph)
    if hasattr(command, "commands") and name not in programs():
        yield f"Subcommands: {', '.join(link(f'{name} {verb}', f'`{verb}`') for verb in command.commands)}."
    rows = _own_parameters(name)
    if own := [row for row in rows if row not in _common_options()]:
        yield table(("Argument or option", "Description"), own)
    flags = [row[0].split()[0].strip("`,") for row in rows if row in _common_options()]
    shared = [link("Common options", f"`{flag}`") for flag in flags]
    if _connects(name):
        shared.append(link("connection options"))
    if shared:
        yield f"Shared options: {', '.join(shared)}."
    # A group's examples repeat those of its subcommands, and a bare command repeats the heading.
    if rows and text.examples != [name]:
        yield code_block("bash", "\n".join(text.examples))


def _parameter(command: str, parameter: Any) -> Row:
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
