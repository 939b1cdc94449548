"""Options that commands share, and the checks of what the user has entered.

Declare an option as ``name: Annotated[type, "help"] = default``, optionally with a metavar after the help text. Use
`typer.Option` for any other setting. `typer_adapter` reads these declarations, and adds the options of `connection`.
It gives every `float` option the parser of durations, and every `list[str]` option that of names.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Literal

import typer

from replication._util.limits import format_proposal_id
from replication._util.names import split_names
from replication.cli.common.output import is_interactive, note
from replication.errors import CallerError

JsonOption = Annotated[bool, typer.Option("--json", help="Output in JSON format.")]
DirectoryOption = Annotated[Path | None, typer.Option("--dir", envvar="ACP_DIR", help="Cluster directory.")]
DeviceOption = Annotated[Path | None, "Device key file, for acting as an approver."]


def _announce_voter_file(policy: str) -> str:
    if policy.lower().endswith(".py"):
        note(
            f"{policy} votes only on proposals, so every tool call goes to review. To judge tool calls too, name the "
            "function under [voter] in a policy file."
        )
    return policy


EpochOption = Annotated[
    str,
    typer.Option(
        help=(
            "Trusted epoch, as printed by `acp status --epoch-pin`. Keys that were retired before this epoch are "
            "rejected. Default: the newest epoch in epochs.json, if there is one."
        ),
        metavar="N:DIGEST",
    ),
]
RequiredDirectoryOption = Annotated[Path, typer.Option("--dir", envvar="ACP_DIR", help="Cluster directory.")]
GenesisOption = Annotated[Path | None, "Trusted genesis file. Default: genesis.json in --dir."]
OutputOption = Annotated[Path | None, typer.Option("--output", "-o", help="Output file. Default: stdout.")]
PolicyOption = Annotated[
    str,
    typer.Option(
        help="Policy file, directory of policy files, Python file with a function vote(proposal), or manual.",
        metavar="PATH",
        callback=_announce_voter_file,
    ),
]
ApproversOption = Annotated[
    str,
    typer.Option(
        help=(
            "Group of approvers that the voter follows on everything that its policy leaves undecided, with the "
            "numbers of approvals and rejections that it waits for, such as oncall:2:1. The voting rules must define "
            "the group."
        ),
        metavar="GROUP:YES:NO",
    ),
]
RequestIdOption = Annotated[
    str | None, "Idempotency key. A repeated request with the same key and content is applied only once.", "ID"
]
RecoveryOption = Annotated[Path | None, "Recovery file from 'acp admin recover', to found a successor cluster."]
RoleName = Literal["node", "viewer", "operator", "admin", "executor", "enforcer"]
RulesOption = Annotated[
    Path | None, "TOML file with the voting rules: thresholds, voting windows and approval requirements."
]
WaitOption = Annotated[bool, "Wait until the proposal is decided or its voting window closes, regardless of --timeout."]
WindowOption = Annotated[
    float | None,
    (
        "Voting window, or 0 for no limit. If you set a shorter window than the cluster's "
        "default, a proposal that is still undecided at the end expires. Default: set by the voting rules."
    ),
]
YesOption = Annotated[
    bool,
    typer.Option(
        "--yes",
        help="Skip the confirmation prompt, which appears only in an interactive terminal.",
        callback=lambda yes: yes or not is_interactive(),
    ),
]


def normalize_proposal_id(value: str | None) -> str | None:
    """Expand a short proposal ID such as ``5`` or ``prop-5`` to ``prop-0005``.

    Any other value is returned unchanged for the client to validate.
    """
    match = re.fullmatch(r"(?:prop-)?([0-9]{1,15})", value or "", re.ASCII)
    return format_proposal_id(int(match[1])) if match else value


def parse_names(param: typer.CallbackParam, value: list[str] | None) -> list[str]:
    """Return the items of a repeatable option, each of whose values can be a list.

    Raises:
        CallerError: The option has no item. An omitted option often means "all", which the user has not asked for.
    """
    names = [name for text in value or () for name in split_names(text, keeps_blanks=param.opts[0] == "--agent")]
    if value and not names:
        raise CallerError(f"{param.opts[0]} is empty. Specify a value, or omit the option.")
    if doubtful := [name for name in names if " " in name and f'"{name}"' not in " ".join(value or ())]:
        note(f"{param.opts[0]} takes {doubtful[0]!r:.100} as one name. To give several, separate them with commas.")
    return names


def parse_single_name(param: typer.CallbackParam, value: str) -> str:
    """Return the name in a parameter that takes only one, or raise `CallerError` if it may be a list."""
    if quoted := re.fullmatch(r'"([^"]+)"', value):
        return quoted[1]
    if "," in value:
        raise CallerError(
            f"{param.opts[0]} takes one name, but {value!r:.100} looks like a list. Run the command for each name. If "
            """the comma is part of the name, add double quotes, as in '"a,b"'."""
        )
    return value


def parse_agent_name(param: typer.CallbackParam, value: str | list[str] | None) -> str | list[str] | None:
    """Convert agent names from the form that commands display to the form that the cluster stores.

    Every parameter that names an agent has this callback.

    Raises:
        CallerError: A name is invalid.
    """
    if isinstance(value, list):
        return [stored_agent_name(text) for text in parse_names(param, value)]
    return None if value is None else stored_agent_name(parse_single_name(param, value))


def stored_agent_name(text: str) -> str:
    """Return the stored form of one agent name, or raise `CallerError` if the name is invalid."""
    from agent_consensus.formats.names import AGENT_FORM, encode_name, is_agent

    name = encode_name(text)
    if not is_agent(name):
        raise CallerError(f"{text!r:.100} is not a valid agent name. An agent name is {AGENT_FORM}.")
    return name


def reject_options(reason: str, **values: object) -> None:
    """Raise `CallerError` if any of the named options has a value other than None. `reason` is a clause."""
    if names := [f"--{name.replace('_', '-')}" for name, value in values.items() if value is not None]:
        listed = ", ".join(names)
        raise CallerError(f"{listed} would have no effect, because {reason}. Omit {listed}.")


def is_entered(ctx: typer.Context, name: str | None) -> bool:
    """Return whether a parameter is on the command line, as opposed to coming from a default or the environment."""
    return getattr(ctx.get_parameter_source(name or ""), "name", "") == "COMMANDLINE"


def to_milliseconds(seconds: float | None) -> int | None:
    """Convert the value of a duration option from seconds to whole milliseconds, passing None through."""
    return None if seconds is None else round(seconds * 1000)
