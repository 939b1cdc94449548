"""Options shared by commands, and the adapter that turns a function into a command.

A command that speaks to a cluster is written as ``def verb(client: Client, ...) -> Answer``, or with ``options:
Connection`` where it has to know how the cluster is reached. `as_command` gives it the options of a connection, and
each that has an `Answer` the option --json.

An option is declared as ``name: Annotated[type, "its help"] = default``, and by `typer.Option` where there is more to
say.
"""

from __future__ import annotations

import functools
import inspect
import os
import re
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, get_args, get_origin

import typer

from replication._util.limits import id_of
from replication.cli.completion import proposal_ids, voter_ids
from replication.cli.output import is_terminal, print_answers
from replication.errors import CallerError

if TYPE_CHECKING:
    from replication.client import Client, ClientConfig
    from replication.schema.genesis import Genesis

CLIENT_ROUNDS: Final = 3
"""How often a command tries all nodes before it says that none answers: about half a second for a stopped cluster."""

MARKS: Final = {"config.toml": "node_dir", "executor.crt": "node_dir", "clients": "directory"}
"""Files that identify a node directory or a cluster directory, and the `Connection` field that it belongs in."""

MAX_SECONDS: Final = 10 * 365 * 24 * 3600
"""Ten years; longer is a mistake in the unit."""

JsonOption = Annotated[bool, typer.Option("--json", help="Print one JSON document on stdout.")]
DirectoryOption = Annotated[Path | None, typer.Option("--dir", envvar="ACP_DIR", help="Cluster directory.")]
EpochOption = Annotated[
    str, typer.Option(help="Believe no keys retired before this epoch, as acp status prints it.", metavar="N:DIGEST")
]
RequiredDirectoryOption = Annotated[Path, typer.Option("--dir", envvar="ACP_DIR", help="Cluster directory.")]
GenesisOption = Annotated[Path | None, "The genesis file to trust. Default: the one in --dir."]
OutputOption = Annotated[Path | None, typer.Option("--output", "-o", help="Write to this file instead of stdout.")]
PolicyOption = Annotated[
    str,
    typer.Option(
        help="How the voters decide: manual, cel:FILE, python:package.module:callable or approvers:GROUP:YES:NO. "
        "The last follows keys of f + 1 places: with phones alone, four nodes need two consoles.",
        metavar="POLICY",
    ),
]
RequestIdOption = Annotated[str | None, "Repeating a request with the same id does nothing twice."]
RulesOption = Annotated[Path | None, "Voting rules (TOML): shares, windows, and what approval needs."]
WaitOption = Annotated[bool, "Return when it is decided, or the vote has closed."]
WindowOption = Annotated[
    float | None,
    "Seconds to collect votes; 0: no limit. Default: the cluster's. With fewer, an unsettled proposal expires.",
]
YesOption = Annotated[
    bool,
    typer.Option(
        "--yes",
        help="Do not ask first. A terminal is asked, a script is not.",
        callback=lambda given: given or not is_terminal(),
    ),
]


def whole_id(given: str | None) -> str | None:
    """Expand ``5`` and ``prop-5`` to prop-0005. Anything else is left for the client to refuse."""
    found = re.fullmatch(r"(?:prop-)?([0-9]{1,15})", given or "", re.ASCII)
    return id_of(int(found[1])) if found else given


ProposalArgument = Annotated[
    str,
    typer.Argument(metavar="ID", help="The proposal: 5 or prop-0005.", callback=whole_id, autocompletion=proposal_ids),
]


@dataclass(frozen=True, slots=True)
class Connection:
    """Where to connect and as whom. The fields are the shared options."""

    directory: Annotated[Path | None, typer.Option("--dir", help="Cluster directory. Default: $ACP_DIR.")] = None
    node_dir: Annotated[
        Path | None,
        "Speak as the node or executor of this node directory, on its own host. Default: $ACP_NODE_DIR.",
    ] = None
    role: Annotated[
        Literal["viewer", "operator", "admin", "executor"] | None,
        "Client certificate to use. Default: the one that is there.",
    ] = None
    endpoint: Annotated[list[str] | None, "[ID=]HOST:PORT of a node; may be repeated."] = None
    cert: Annotated[Path | None, "Client certificate (PEM)."] = None
    key: Annotated[Path | None, "Its private key (PEM)."] = None
    ca: Annotated[Path | None, "The cluster's authority (PEM)."] = None
    node: Annotated[str | None, typer.Option(help="Ask this voter and no other.", autocompletion=voter_ids)] = None
    timeout: Annotated[float, "Seconds for the whole call."] = 10.0

    def with_defaults(self) -> Connection:
        """These options, with a cluster filled in if they name none: ``ACP_DIR``, ``ACP_NODE_DIR``, or `place_here`."""
        if self.directory is not None or self.node_dir is not None:
            return self
        if directory := os.environ.get("ACP_DIR"):
            return replace(self, directory=Path(directory))
        if self.endpoint:
            return self
        if node_dir := os.environ.get("ACP_NODE_DIR"):
            return replace(self, node_dir=Path(node_dir))
        return replace(self, **place_here())

    def handle(self) -> ClientConfig:
        """The connection that these options describe. With --node it reaches only that voter, whose address is looked
        up in the cluster if needed. Raises as `replication.client.resolve`.
        """
        from replication.client import Client, resolve

        if self.node_dir is not None:
            handle = _of_node_dir(self.node_dir, self.endpoint or [])
        else:
            handle = resolve(
                directory=self.directory,
                role=self.role or "",
                endpoints=self.endpoint or (),
                certificate=self.cert,
                key=self.key,
                authority=self.ca,
            )
        if not self.node:
            return handle
        with Client(handle, rounds=1) as client:
            endpoint = client.endpoint_of(self.node, timeout_seconds=self.timeout)
        return replace(handle, endpoints=(endpoint,), may_learn=False)

    def open(self) -> Client:
        """A client on that connection."""
        from replication.client import Client

        return Client(self.handle(), rounds=CLIENT_ROUNDS, timeout_seconds=self.timeout)


def typed(ctx: typer.Context) -> str:
    """The connection options on this command line, shell-quoted, to append to suggested commands."""
    words = []
    for option in ctx.command.params:
        name = option.name or ""
        source = ctx.get_parameter_source(name)
        if name in Connection.__slots__ and source is not None and source.name == "COMMANDLINE":
            given = ctx.params[name]
            words += [f" {option.opts[0]} {quote(str(one))}" for one in (given if name == "endpoint" else [given])]
    return "".join(words)


def place_here() -> dict[str, Any]:
    """The `Connection` field for the working directory if it is a node directory or cluster directory, or contains exactly one.
    Directories of other users are ignored.
    """
    found = []
    with suppress(OSError):  # what cannot be read is not ours
        for directory in (Path(), *sorted(Path().iterdir())):
            is_ours = directory.lstat().st_uid == os.getuid() and (directory / "genesis.json").is_file()
            kind = next((kind for file, kind in MARKS.items() if is_ours and (directory / file).exists()), None)
            if kind is not None:
                found.append({kind: directory})
                if directory == Path():
                    break
    return found[0] if len(found) == 1 else {}


def _of_node_dir(node_dir: Path, endpoints: list[str]) -> ClientConfig:
    """A connection with the certificate that a node directory has: of a node to itself, of an executor to all nodes."""
    from replication._util.files import require_guarded
    from replication.admin.health import own_address
    from replication.admin.local_cluster import is_executor
    from replication.client import resolve
    from replication.node.directory import check_access

    if is_executor(node_dir):
        require_guarded(node_dir, node_dir / "genesis.json", node_dir / "ca.crt")
        return resolve(
            endpoints=endpoints,
            certificate=node_dir / "executor.crt",
            key=node_dir / "executor.key",
            authority=node_dir / "ca.crt",
            genesis=node_dir / "genesis.json",
        )
    checked = check_access(node_dir)
    handle = resolve(
        endpoints=[f"{checked.config.id}={own_address(checked)}"],
        certificate=checked.node_dir.tls_certificate,
        key=checked.node_dir.tls_key,
        authority=checked.node_dir.tls_authority,
        genesis=checked.node_dir.genesis,
    )
    return handle.only(checked.config.id)


def load_trusted(genesis: Path | None, directory: Path | None) -> Genesis:
    """The genesis file to verify against. Raises `CallerError` when none is given."""
    from replication.schema.genesis import load_genesis

    if genesis is None and directory is None:
        raise CallerError("A genesis file is needed to know whom to trust. Give it with --genesis FILE.")
    return load_genesis(genesis or Path(directory or ".") / "genesis.json")


def as_command(function: Callable[..., Any]) -> Callable[..., int]:
    """Adapt `function` for typer.

    A first parameter `options` or `client` is replaced by the fields of `Connection`. A returned `Answer` is printed,
    and adds the option --json. A function that prints while it runs declares `as_json` itself.
    """
    signature = inspect.signature(function, eval_str=True)
    own = list(signature.parameters.values())
    shared = list[inspect.Parameter]()
    first = own[0].name if own else ""
    if first in ("options", "client"):
        del own[0]
        shared = [_described(item) for item in inspect.signature(Connection, eval_str=True).parameters.values()]
        for item in shared:
            item.annotation.__metadata__[0].rich_help_panel = "Connection"
    has_json = "as_json" in signature.parameters
    if signature.return_annotation is not None and not has_json:
        own.append(inspect.Parameter("as_json", inspect.Parameter.KEYWORD_ONLY, default=False, annotation=JsonOption))

    @functools.wraps(function)
    def run(as_json: bool = False, **given: Any) -> int:
        for value in given.values():
            if isinstance(value, Path) and str(value).startswith("--"):  # as in `--html --help`
                raise CallerError(f"{value} stands where the name of a file belongs. Give one before it.")
        given |= {"as_json": as_json} if has_json else {}
        connection = {item.name: given.pop(item.name) for item in shared}
        if not shared:
            return print_answers(function(**given), as_json=as_json)
        options = Connection(**connection).with_defaults()
        with options.open() if first == "client" else nullcontext(options) as reached:
            return print_answers(function(reached, **given), as_json=as_json)

    parameters = [item.replace(kind=inspect.Parameter.KEYWORD_ONLY) for item in (*map(_described, own), *shared)]
    vars(run)["__signature__"] = inspect.Signature(parameters)
    run.__annotations__ = {item.name: item.annotation for item in parameters}
    return run


def _described(item: inspect.Parameter) -> inspect.Parameter:
    """Turn a bare help text in an annotation into a `typer.Option`. Booleans get no --no- form."""
    kind, *notes = get_args(item.annotation) if get_origin(item.annotation) is Annotated else [None]
    if not notes or not isinstance(notes[0], str):
        return item
    names = [f"--{item.name.replace('_', '-')}"] if kind is bool else []
    return item.replace(annotation=Annotated[kind, typer.Option(*names, help=notes[0])])


def to_milliseconds(seconds: float | None, option: str) -> int | None:
    """Convert an option in seconds to whole milliseconds; None stays None. Raises `CallerError` if out of range."""
    if seconds is None:
        return None
    if not 0 <= seconds <= MAX_SECONDS:
        raise CallerError(f"{option} {seconds:g} is not possible. Give seconds from 0 (no limit) to {MAX_SECONDS}.")
    return round(seconds * 1000)
