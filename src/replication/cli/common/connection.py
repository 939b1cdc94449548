"""The options that select a cluster and its credentials, and the client that they describe.

A command finds its cluster from --dir, --node-dir, the environment or the working directory, in that order.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import typer

from replication.cli.common.discovery import discover_directory, suggest_directory
from replication.cli.common.host_service import USERS, switch_to_service
from replication.cli.common.options import is_entered, reject_options
from replication.errors import CallerError, ReplicationError

if TYPE_CHECKING:
    from replication.api.client import Client, ClientConfig, Endpoint

CLIENT_ROUNDS: Final = 3
"""The number of times that a command tries every node before it fails, which takes about 0.5 s for a stopped cluster.
"""

PROBE_SECONDS: Final = 3.0
"""The time limit for checking the address of --node. It covers a connection that times out, and then a lookup."""

SIGNS: Final = "signs"
"""Marks the `client` parameter of a command whose --node selects who signs, as in `Annotated[Client, SIGNS]`."""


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
    node: Annotated[str | None, "Node that signs a change, or the only node to read from.", "ID"] = None
    timeout: Annotated[float, "Request timeout, including retries."] = 10.0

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

    def client_config(self, *, signs: bool = False) -> ClientConfig:
        """Return the client configuration that these options describe.

        With --node, the configuration contains only that node, whose address is looked up in the cluster if necessary.
        If the command `signs` through that node, the other voters still confirm what it shows.
        """
        config = self._resolve()
        if not self.node:
            return config
        endpoints = (self._endpoint_of(self.node, config),)
        return replace(config, endpoints=endpoints, discover_voters=False, confirm_with_voters=signs)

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

    def open(self, *, signs: bool = False) -> Client:
        """Return a client for the selected cluster."""
        from replication.api.client import Client

        return Client(self.client_config(signs=signs), rounds=CLIENT_ROUNDS, timeout_seconds=self.timeout)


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


def _node_dir_config(node_dir: Path, endpoints: list[str]) -> ClientConfig:
    """Return a client configuration that uses the credentials in a node's or an executor's directory.

    A node directory writes only to its node, through the local socket. It confirms results with the node's TLS
    certificate, which only allows reads. A service from which the socket is hidden has only that certificate. An
    executor's credentials connect to all nodes.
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
    return replace(config.only(checked.config.id), sockets=sockets, prefer_sockets=True, confirm_with_voters=True)
