"""Options that commands share, and the adapter that turns a function into a typer command.

Most commands have to find a cluster and the credentials for it. `ConnectionOptions` does that, from --dir, --node-dir,
the environment or the working directory. Commands that verify offline need only a genesis file that the user trusts,
which `load_trusted_genesis` finds.

A command that connects to a cluster takes ``client: Client`` as its first parameter, or ``options: ConnectionOptions``
if it needs the connection settings. `as_command` then adds the connection options. It also adds --json to every command
that returns a `CommandResult`.

Declare an option as ``name: Annotated[type, "help"] = default``, optionally with a metavar after the help text. Use
`typer.Option` for any other setting.
"""

from __future__ import annotations

import functools
import gc
import inspect
import json
import os
import re
from collections.abc import Callable, Iterable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, fields, replace
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, get_args, get_origin

import typer

from agent_consensus.formats.escape import printable
from replication._util.limits import MAX_GENESIS_BYTES, format_proposal_id
from replication.cli.common.host_service import (
    NODE_USER,
    SIGNING_USERS,
    USERS,
    RunAsService,
    switch_to_owner,
    switch_to_service,
)
from replication.cli.common.output import is_interactive, note, print_results
from replication.errors import CallerError, ReplicationError

if TYPE_CHECKING:
    from replication.api.client import Client, ClientConfig, Endpoint
    from replication.protocol.schema.genesis import Genesis
    from replication.protocol.verify.epochs import EpochChain

CLIENT_ROUNDS: Final = 3
"""The number of times that a command tries every node before it fails, which takes about 0.5 s for a stopped cluster.
"""

PROBE_SECONDS: Final = 3.0
"""The time limit for checking the address of --node. It covers a connection that times out, and then a lookup."""

MAX_SECONDS: Final = 10 * 365 * 24 * 3600
"""The longest accepted duration: ten years. A larger value is almost certainly in the wrong unit."""

JsonOption = Annotated[bool, typer.Option("--json", help="Output in JSON format.")]
DirectoryOption = Annotated[Path | None, typer.Option("--dir", envvar="ACP_DIR", help="Cluster directory.")]
DeviceOption = Annotated[Path | None, "Device key file, for acting as an approver."]


def _announce_voter_file(policy: str) -> str:
    if policy.endswith(".py"):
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
    str | None, "Idempotency key. A repeated request with the same key is applied only once.", "ID"
]
RecoveryOption = Annotated[Path | None, "Recovery file from 'acp admin recover', to found a successor cluster."]
RoleName = Literal["node", "viewer", "operator", "admin", "executor", "enforcer"]
RulesOption = Annotated[
    Path | None, "TOML file with the voting rules: thresholds, voting windows and approval requirements."
]
WaitOption = Annotated[bool, "Wait until the proposal is decided or its voting window closes."]
WindowOption = Annotated[
    float | None,
    (
        "Voting window in seconds, or 0 for no limit. If you set a shorter window than the cluster's "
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


COMPLETION_TIMEOUT_SECONDS: Final = 1.0
MAX_RECENT_PROPOSALS: Final = 20
"""The number of recent proposals to suggest when no proposal is open."""


def voter_ids(ctx: typer.Context) -> list[str]:
    """Return the voter IDs in the selected cluster's genesis file for shell completion, or no IDs on an error."""
    try:
        options = _entered_options(ctx)
        with ((options.directory or options.node_dir or Path()) / "genesis.json").open("rb") as file:
            voters = json.loads(file.read(MAX_GENESIS_BYTES))["voters"]
        return _printable_sorted(str(voter["id"]) for voter in voters)
    except (ReplicationError, OSError, ValueError, LookupError, TypeError, RecursionError):
        return []


def proposal_ids(ctx: typer.Context) -> list[str]:
    """Return the proposal IDs to offer in shell completion.

    These are the open proposals, or the most recent proposals if none is open. After an error the result is empty.
    """
    try:
        with _entered_options(ctx).open() as client:
            open_ids = [item.id for item in client.list_proposals("open", timeout_seconds=COMPLETION_TIMEOUT_SECONDS)]
            count = 0 if open_ids else client.summary(timeout_seconds=COMPLETION_TIMEOUT_SECONDS).total_proposals
        return _printable_sorted(
            open_ids or [format_proposal_id(count - past) for past in range(min(count, MAX_RECENT_PROPOSALS))]
        )
    except (ReplicationError, OSError, RunAsService):
        return []


def _entered_options(ctx: typer.Context) -> ConnectionOptions:
    """Return the connection options entered so far, with defaults applied."""
    values = {item.name: ctx.params.get(item.name) for item in fields(ConnectionOptions)}
    entered: dict[str, Any] = {name: value for name, value in values.items() if value is not None}
    return ConnectionOptions(**entered).with_defaults()


def _printable_sorted(words: Iterable[str]) -> list[str]:
    """Sort shell completion candidates, and drop any that contain control characters.

    The candidates may come from an untrusted genesis file.
    """
    return sorted(word for word in words if printable(word) == word)


def normalize_proposal_id(value: str | None) -> str | None:
    """Expand a short proposal ID such as ``5`` or ``prop-5`` to ``prop-0005``.

    Any other value is returned unchanged for the client to validate.
    """
    match = re.fullmatch(r"(?:prop-)?([0-9]{1,15})", value or "", re.ASCII)
    return format_proposal_id(int(match[1])) if match else value


def parse_agent_name(value: str | list[str] | None) -> str | list[str] | None:
    """Convert agent names from the form that commands display to the form that the cluster stores.

    Every parameter that names an agent has this callback.

    Raises:
        CallerError: A name is invalid.
    """
    if isinstance(value, list):
        return [stored_agent_name(text) for text in value]
    return None if value is None else stored_agent_name(value)


def stored_agent_name(text: str) -> str:
    """Return the stored form of one agent name, or raise `CallerError` if the name is invalid."""
    from agent_consensus.formats.names import AGENT_FORM, encode_name, is_agent

    name = encode_name(text)
    if not is_agent(name):
        raise CallerError(f"{text!r:.100} is not a valid agent name. An agent name is {AGENT_FORM}.")
    return name


ProposalArgument = Annotated[
    str,
    typer.Argument(
        metavar="ID",
        help="Proposal ID, such as 5 or prop-0005.",
        callback=normalize_proposal_id,
        autocompletion=proposal_ids,
    ),
]


@dataclass(frozen=True, slots=True)
class ConnectionOptions:
    """The command-line options that select a cluster and the credentials for connecting to it."""

    directory: Annotated[Path | None, typer.Option("--dir", help="Cluster directory. Default: $ACP_DIR.")] = None
    node_dir: Annotated[
        Path | None,
        "Node directory, whose local socket is used, or executor directory. Default: $ACP_NODE_DIR, or with sudo this "
        "host's service.",
    ] = None
    role: Annotated[
        Literal["viewer", "operator", "admin", "executor"] | None,
        "Role of the client TLS certificate in --dir. Default: detected from the available certificates.",
    ] = None
    endpoint: Annotated[list[str] | None, "Address of a node to try first. Can be repeated.", "[ID=]HOST:PORT"] = None
    node: Annotated[
        str | None, typer.Option(help="Contact only the node with this ID.", metavar="ID", autocompletion=voter_ids)
    ] = None
    timeout: Annotated[float, "Request timeout in seconds, including retries."] = 10.0

    def with_defaults(self) -> ConnectionOptions:
        """Return these options, with the default cluster filled in if the user did not select a cluster.

        The default comes from ``ACP_DIR``, then ``ACP_NODE_DIR``, then `discover_directory`.
        """
        if self.directory is not None and self.node_dir is not None:
            raise CallerError("--dir and --node-dir cannot be used together. Select one node in --dir with --node ID.")
        if self.directory is not None or self.node_dir is not None:
            return self
        if directory := os.environ.get("ACP_DIR"):
            return replace(self, directory=Path(directory))
        if node_dir := os.environ.get("ACP_NODE_DIR"):
            return replace(self, node_dir=Path(node_dir))
        return replace(self, directory=discover_directory())

    def client_config(self) -> ClientConfig:
        """Return the client configuration that these options describe.

        With --node, the configuration contains only that node, whose address is looked up in the cluster if necessary.
        """
        config = self._resolve()
        if not self.node:
            return config
        return replace(config, endpoints=(self._endpoint_of(self.node, config),), discover_voters=False)

    def viewer_config(self, service: str) -> ClientConfig:
        """Return the client configuration of a service that must not have more rights than a viewer.

        Raises:
            CallerError: The options select a node directory, another role, or a directory without a viewer certificate.
        """
        from replication.protocol.crypto.pki import identity_from_certificate

        fix = (
            f"Give the {service} its own directory: create a token with `acp admin issuer token viewer NAME`, pass it "
            "to `acp join`, and specify the new directory with --dir DIR."
        )
        if self.node_dir is not None:
            raise CallerError(f"The {service} cannot use {self.node_dir}, whose files can cast a vote. {fix}")
        directory = self.directory
        if directory and (directory / "genesis.json").is_file() and not (directory / "clients/viewer.crt").is_file():
            raise CallerError(f"The {service} needs a viewer certificate, but {directory} has none. {fix}")
        if self.role not in (None, "viewer"):
            raise CallerError(f"The {service} runs only as a viewer, and not as {self.role}. Omit --role.")
        config = replace(self, role="viewer").client_config()
        role = identity_from_certificate(config.certificate).role.value
        if role != "viewer":
            raise CallerError(f"The {service} cannot use {config.certificate_name}, which has the role {role}. {fix}")
        return config

    def cluster_config(self) -> tuple[ClientConfig, str]:
        """Return a configuration that can read from every voter, and the voter that these options select.

        The voter is empty without --node and --node-dir. Otherwise its node is tried first. With --node-dir, the other
        nodes are called with the node's TLS certificate, which only allows reads.
        """
        config = self._resolve()
        if self.node:
            first = self._endpoint_of(self.node, config)
        elif not config.discover_voters:  # The configuration is already limited to one node, as by --node-dir.
            first = config.single()
        else:
            return config, ""
        others = (endpoint for endpoint in config.endpoints if endpoint.voter_id != first.voter_id)
        return replace(config, endpoints=(first, *others), discover_voters=True), first.voter_id

    def _resolve(self) -> ClientConfig:
        from replication.api.client import resolve

        if self.node_dir is not None:
            reject_options(f"the credentials come from {self.node_dir}", role=self.role)
            return _node_dir_config(self.node_dir, self.endpoint or [])
        if self.directory is None:
            if self.role is None:  # A service's directory has only one role.
                switch_to_service(*USERS)
            advice = suggest_directory() or (
                " Specify a cluster directory (--dir DIR, or export ACP_DIR=DIR), or a node directory on this host "
                "(--node-dir DIR). For the cluster of acp dev, run the command in its project directory."
            )
            raise CallerError(f"No cluster is specified.{advice}")
        config = resolve(directory=self.directory, role=self.role or "", endpoints=self.endpoint or ())
        return replace(config, propose_locally=not (self.role or self.endpoint))  # Those options select TLS.

    def _endpoint_of(self, voter_id: str, config: ClientConfig) -> Endpoint:
        from replication.api.client import Client

        with Client(config, rounds=1) as client:
            if voter_id not in config.sockets:
                with suppress(ReplicationError):  # If the voter has moved, this call finds its new address.
                    client.epoch(node=voter_id, timeout_seconds=min(self.timeout, PROBE_SECONDS))
            return client.endpoint_of(voter_id, timeout_seconds=self.timeout)

    def open(self) -> Client:
        """Return a client for the selected cluster."""
        from replication.api.client import Client

        return Client(self.client_config(), rounds=CLIENT_ROUNDS, timeout_seconds=self.timeout)


def reject_options(reason: str, **values: object) -> None:
    """Raise `CallerError` if any of the named options has a value other than None. `reason` is a clause."""
    if names := [f"--{name.replace('_', '-')}" for name, value in values.items() if value is not None]:
        listed = ", ".join(names)
        raise CallerError(f"{listed} would have no effect, because {reason}. Omit {listed}.")


def is_entered(ctx: typer.Context, name: str | None) -> bool:
    """Return whether a parameter is on the command line, as opposed to coming from a default or the environment."""
    return getattr(ctx.get_parameter_source(name or ""), "name", "") == "COMMANDLINE"


def entered_connection_options(ctx: typer.Context) -> dict[str, Any]:
    """Return the connection options on the current command line, by their names with underscores, such as `dir`."""
    return {
        option.opts[0].removeprefix("--").replace("-", "_"): ctx.params[option.name]
        for option in ctx.command.params
        if option.name in ConnectionOptions.__slots__ and is_entered(ctx, option.name)
    }


def connection_flags(ctx: typer.Context) -> str:
    """Return the connection options of the current command line, shell-quoted for use in a suggested command."""
    return "".join(
        f" --{name.replace('_', '-')} {quote(str(item))}"
        for name, value in entered_connection_options(ctx).items()
        for item in (value if name == "endpoint" else [value])
    )


def discover_directory() -> Path | None:
    """Return the only cluster that belongs to the working directory, if this user is known to trust it.

    A node directory is never discovered.
    """
    candidates = _nearby_clusters()
    if len(candidates) != 1:
        return None
    from replication.admin.local.known_clusters import is_known

    return candidates[0] if is_known(candidates[0]) else None


def _nearby_clusters() -> list[Path]:
    """Return the cluster of `acp dev` for the working directory, and the clusters at or directly below it."""
    from agent_consensus._discovery import find_dev_directory

    directories = [find_dev_directory(Path()), Path()]
    with suppress(OSError):
        directories += sorted(Path().iterdir())
    candidates = []
    for directory in filter(None, directories):
        with suppress(OSError):  # An unreadable directory must not hide the directories after it.
            if (directory / "genesis.json").is_file() and (directory / "clients").is_dir():
                candidates.append(directory)
    return candidates


def require_directory(directory: Path | None) -> Path:
    """Return the value of --dir, or else the cluster directory that `discover_directory` finds.

    A command that takes its trust anchor from the directory must use `suggest_directory` instead.

    Raises:
        CallerError: No directory was specified or found.
    """
    directory = directory or discover_directory()
    if directory is None:
        advice = suggest_directory() or " Specify a cluster directory with --dir DIR, or export ACP_DIR=DIR."
        raise CallerError(f"No cluster is specified.{advice}")
    return directory


def require_node_dir(node_dir: Path | None) -> Path:
    """Return the value of --node-dir. Without it, root's command starts again as the node of an installed host.

    Raises:
        CallerError: No directory was specified or found.
    """
    if node_dir is None:
        switch_to_service(NODE_USER)
        raise CallerError(
            "No node is specified. Specify its directory with --node-dir DIR, or export ACP_NODE_DIR=DIR."
        )
    return node_dir


def suggest_directory() -> str:
    """Return a sentence for an error message that names the clusters of the working directory, or an empty string.

    Commands that verify or enforce decisions never select such a cluster themselves. An agent can create a cluster in
    the working directory.
    """
    options = [f"--dir {printable(quote(str(directory)))}" for directory in _nearby_clusters()]
    if len(options) > 1:
        return f" Several clusters were found here. Select one that you trust: {' or '.join(options)}"
    return f" If you trust the cluster found here, add: {options[0]}" if options else ""


def _node_dir_config(node_dir: Path, endpoints: list[str]) -> ClientConfig:
    """Return a client configuration that uses the credentials in a node's or an executor's directory.

    A node directory connects only to its node, through the local socket. A service from which the socket is hidden uses
    the node's TLS certificate, which only allows reads. An executor's credentials connect to all nodes.
    """
    from replication._util.files import require_protected
    from replication.admin.hosts.health import local_address
    from replication.admin.local.local_cluster import is_executor
    from replication.api.client.config import from_files
    from replication.api.local_socket import is_accessible
    from replication.node.setup.directory import check_access

    if is_executor(node_dir):
        require_protected(node_dir, node_dir / "genesis.json", node_dir / "ca.crt")
        return from_files(
            endpoints=endpoints,
            certificate=node_dir / "executor.crt",
            key=node_dir / "executor.key",
            ca_certificate=node_dir / "ca.crt",
            genesis=node_dir / "genesis.json",
        )
    reject_options(f"{node_dir} connects only to its own node", endpoint=endpoints or None)
    checked = check_access(node_dir)
    config = from_files(
        endpoints=[f"{checked.config.id}={local_address(checked)}"],
        certificate=checked.node_dir.tls_certificate,
        key=checked.node_dir.tls_key,
        ca_certificate=checked.node_dir.ca_certificate_file,
        genesis=checked.node_dir.genesis,
    )
    socket = checked.node_dir.socket.absolute()
    sockets = {checked.config.id: socket} if is_accessible(socket) else {}
    return replace(config.only(checked.config.id), sockets=sockets, prefer_sockets=True)


def load_trusted_genesis(genesis: Path | None, directory: Path | None) -> Genesis:
    """Load the genesis file given by --genesis, or else the genesis file in --dir.

    Raises:
        CallerError: Neither option was given.
    """
    from replication.protocol.verify.genesis_file import load_genesis

    if genesis is None and directory is None:
        raise CallerError(
            f"Verification requires a trusted genesis file. Specify --genesis FILE or --dir DIR.{suggest_directory()}"
        )
    return load_genesis(genesis or Path(directory or ".") / "genesis.json")


def load_trusted_epochs(genesis: Path | None, directory: Path | None) -> EpochChain:
    """Load the genesis file like `load_trusted_genesis`, with the epochs that are stored beside it and in --dir."""
    from replication.protocol.verify.epochs import EpochChain
    from replication.protocol.verify.genesis_file import load_epochs, load_genesis

    trusted = load_trusted_genesis(genesis, directory)
    known = EpochChain(trusted)
    for home in filter(None, (genesis and genesis.parent, directory)):
        own = home / "genesis.json"
        # The directory can belong to another cluster, such as the successor of the one in --genesis.
        if not own.exists() or load_genesis(own).cluster == trusted.cluster:
            known.learn(load_epochs(home, trusted))
    return known


def trusted_epoch(epoch: str, directory: Path | None, genesis: Genesis) -> str:
    """Return the value of --epoch, or else the newest epoch that is stored in the directory."""
    from replication.protocol.verify.genesis_file import load_epochs

    return epoch or ("" if directory is None else load_epochs(directory, genesis).pins[-1])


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
    if first in ("options", "client"):
        del declared[0]
        shared = [
            _with_typer_info(item) for item in inspect.signature(ConnectionOptions, eval_str=True).parameters.values()
        ]
        for item in shared:
            item.annotation.__metadata__[0].rich_help_panel = "Connection"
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
        with options.open() if first == "client" else nullcontext(options) as first_argument:
            return print_results(function(first_argument, **values), as_json=as_json)

    # typer finds the options in the signature, so `run` has to declare the parameters that it receives in `values`.
    parameters = [
        item.replace(kind=inspect.Parameter.KEYWORD_ONLY) for item in (*map(_with_typer_info, declared), *shared)
    ]
    vars(run)["__signature__"] = inspect.Signature(parameters)
    run.__annotations__ = {item.name: item.annotation for item in parameters}
    return run


def _with_typer_info(parameter: inspect.Parameter) -> inspect.Parameter:
    """Convert a plain help text in a parameter's annotation to a `typer.Option`, and add a default metavar.

    Boolean options get no --no- form.
    """
    if get_origin(parameter.annotation) is not Annotated:
        return parameter
    kind, info, *metavar = get_args(parameter.annotation)
    if isinstance(info, str):
        names = [f"--{parameter.name.replace('_', '-')}"] if kind is bool else []
        info = typer.Option(*names, help=info, metavar=metavar[0] if metavar else None)
    if info.metavar is None:
        is_argument = isinstance(info, typer.models.ArgumentInfo)
        info.metavar = parameter.name.upper() if is_argument else _default_metavar(parameter.name, kind)
    return parameter.replace(annotation=Annotated[kind, info])


def _default_metavar(name: str, kind: Any) -> str | None:
    """Return the metavar for an option's type, or None for a flag or an option with fixed choices."""
    while get_args(kind) and get_origin(kind) is not Literal:  # unwrap `X | None` and `list[X]`
        kind = get_args(kind)[0]
    if kind is Path:
        return "DIR" if name.endswith(("dir", "directory")) else "FILE"
    return {int: "N", float: "SECONDS", str: name.upper()}.get(kind)


def to_milliseconds(seconds: float | None, option: str) -> int | None:
    """Convert the value of a duration option from seconds to whole milliseconds, passing None through.

    Raises:
        CallerError: The value is negative or greater than `MAX_SECONDS`.
    """
    if seconds is None:
        return None
    if not 0 <= seconds <= MAX_SECONDS:
        raise CallerError(
            f"{option} {seconds:g} is out of range. Specify a number of seconds from 0 (no limit) to {MAX_SECONDS}."
        )
    return round(seconds * 1000)
