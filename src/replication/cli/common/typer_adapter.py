"""The adapter that turns a function into a typer command.

A command that connects to a cluster takes ``client: Client`` as its first parameter, or ``options: ConnectionOptions``
if it needs the connection settings. `as_command` then adds the connection options. It also adds --json to every command
that returns a `CommandResult`.
"""

from __future__ import annotations

import functools
import gc
import inspect
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

import typer

from replication._util.times import UNIT_MS, parse_duration_ms
from replication.cli.common.completion import voter_ids
from replication.cli.common.connection import SIGNS, ConnectionOptions
from replication.cli.common.host_service import SIGNING_USERS, RunAsService, switch_to_owner
from replication.cli.common.options import JsonOption, parse_names
from replication.cli.common.output import print_results
from replication.errors import CallerError


def as_command(function: Callable[..., Any]) -> Callable[..., int]:
    """Wrap a command function for typer.

    A first parameter named `options` or `client` is replaced by the connection options. If the function returns a
    `CommandResult`, the wrapper adds --json and prints the result. A function that prints while it runs declares
    `as_json` itself. If root's command needs a service of an installed host, it starts again as that service's user.
    """
    signature = inspect.signature(function, eval_str=True)
    declared = list(signature.parameters.values())
    shared = list[inspect.Parameter]()
    first = declared[0].name if declared else ""
    signs = first == "client" and SIGNS in get_args(declared[0].annotation)
    if first in ("options", "client"):
        del declared[0]
        shared = [
            _with_typer_info(item) for item in inspect.signature(ConnectionOptions, eval_str=True).parameters.values()
        ]
        for item in shared:
            option = item.annotation.__metadata__[0]
            option.rich_help_panel = "Connection"
            # `ConnectionOptions` cannot declare this, because the completion reads the other connection options.
            option.autocompletion = voter_ids if item.name == "node" else None
    has_json = "as_json" in signature.parameters
    if signature.return_annotation is not None and not has_json:
        declared.append(
            inspect.Parameter("as_json", inspect.Parameter.KEYWORD_ONLY, default=False, annotation=JsonOption)
        )

    @functools.wraps(function)
    def run(as_json: bool = False, **values: Any) -> int:
        if not gc.isenabled():  # See `replication.cli.__main__`.
            gc.freeze()
            gc.enable()
        for value in values.values():
            if isinstance(value, Path) and str(value).startswith("--"):  # for example, `--html --help`
                raise CallerError(f"Expected a file name but got the option {value}. Specify a file name before it.")
        try:
            return call(as_json, **values)
        except RunAsService as service:
            from replication.cli.common.service_user import continue_as

            if not (values.get("directory") or values.get("node_dir")):
                values["node_dir" if service.user in SIGNING_USERS else "directory"] = service.directory
            return continue_as(service.user, values, functools.partial(call, as_json))

    def call(as_json: bool, /, **values: Any) -> int:
        values |= {"as_json": as_json} if has_json else {}
        options = ConnectionOptions(**{item.name: values.pop(item.name) for item in shared})
        options = options.with_defaults() if shared else options
        if selected := options.node_dir or options.directory or values.get("node_dir"):
            switch_to_owner(selected)
        if not shared:
            return print_results(function(**values), as_json=as_json)
        with options.open(signs=signs) if first == "client" else nullcontext(options) as first_argument:
            return print_results(function(first_argument, **values), as_json=as_json)

    # typer finds the options in the signature, so `run` has to declare the parameters that it receives in `values`.
    parameters = [
        item.replace(kind=inspect.Parameter.KEYWORD_ONLY) for item in (*map(_with_typer_info, declared), *shared)
    ]
    vars(run)["__signature__"] = inspect.Signature(parameters)
    run.__annotations__ = {item.name: item.annotation for item in parameters}
    return run


def _with_typer_info(parameter: inspect.Parameter) -> inspect.Parameter:
    """Convert a plain help text in a parameter's annotation to a `typer.Option`, and add a metavar and a parser.

    Boolean options get no --no- form. A `float` is a duration in seconds, or in days if that is its metavar. A
    `list[str]` is a list of names, unless its metavar ends with PATH or POLICY, because a file name can have commas.
    """
    if get_origin(parameter.annotation) is not Annotated:
        return parameter
    kind, info, *metavar = get_args(parameter.annotation)
    option, is_argument = f"--{parameter.name.replace('_', '-')}", isinstance(info, typer.models.ArgumentInfo)
    if isinstance(info, str):
        info = typer.Option(*([option] if kind is bool else []), help=info, metavar=metavar[0] if metavar else None)
    if info.metavar is None:
        info.metavar = parameter.name.upper() if is_argument else _default_metavar(parameter.name, kind)
    if kind in (float, float | None):
        unit = "d" if info.metavar == "DAYS" else "s"
        limits = {"min_ms": (info.min or 0) * UNIT_MS[unit]} | (
            {"max_ms": info.max * UNIT_MS[unit]} if info.max else {}
        )
        info.parser = lambda text: parse_duration_ms(str(text), option, unit, **limits) / UNIT_MS[unit]
        parameter = parameter.replace(default=parameter.default and f"{parameter.default:g}{unit}")
    elif kind == list[str] | None and not is_argument and not info.metavar.endswith(("PATH", "POLICY")):
        info.callback, info.metavar = info.callback or parse_names, info.metavar.removesuffix(",...") + ",..."
    return parameter.replace(annotation=Annotated[kind, info])


def _default_metavar(name: str, kind: Any) -> str | None:
    """Return the metavar for an option's type, or None for a flag or an option with fixed choices."""
    while get_args(kind) and get_origin(kind) is not Literal:  # unwrap `X | None` and `list[X]`
        kind = get_args(kind)[0]
    if kind is Path:
        return "DIR" if name.endswith(("dir", "directory")) else "FILE"
    return {int: "N", float: "DURATION", str: name.upper()}.get(kind)
