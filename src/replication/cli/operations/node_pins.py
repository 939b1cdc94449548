"""The commands `acp node pin` and `acp node unpin`, which let an operator cast a node's vote from another host.

By default, a node accepts votes only on its local socket. A TLS certificate is not enough, because the CA can issue one
for any name, so the node also has to list, or *pin*, the client's key in its own configuration.
"""

from __future__ import annotations

from typing import Annotated

import typer

from replication.admin.enrollment import pins
from replication.cli.common.discovery import require_node_dir
from replication.cli.common.output import CommandResult
from replication.cli.operations.node_process import NodeDirOption

NameArgument = Annotated[str, typer.Argument(help="Name that the audit log records for the client's votes.")]


def pin(
    name: NameArgument,
    key: Annotated[str, typer.Argument(help="TLS certificate file of the client, or the SHA-256 digest of its key.")],
    node_dir: NodeDirOption = None,
) -> CommandResult:
    """Allow a client's key to cast this node's vote remotely.

    The client can then also close the node's proposals and reload its policy. The pin applies immediately. Get the TLS
    certificate or the digest from the client itself, because the CA can issue a certificate for any name.

    The table [pinned_keys] in the node's config.toml lists the pins.

    Examples:
        acp node pin alice alice/clients/operator.crt --node-dir cluster/node-1
    """
    node_dir = require_node_dir(node_dir)
    digest = pins.parse_key(key)
    config = pins.pin(node_dir, name, digest)
    message = f"Pinned the key {digest} as {name}. Its holder can now cast the vote of {config.id}."
    return CommandResult({"node": config.id, "name": name, "key_digest": digest}, messages=message)


def unpin(name: NameArgument, node_dir: NodeDirOption = None) -> CommandResult:
    """Stop a client's key from casting this node's vote.

    The change applies to the client's next call. Votes that the client has already cast stay valid.

    Examples:
        acp node unpin alice --node-dir cluster/node-1
    """
    config = pins.unpin(require_node_dir(node_dir), name)
    message = f"Unpinned the key of {name}. It can no longer cast the vote of {config.id}."
    return CommandResult({"node": config.id, "name": name}, messages=message)
