"""The commands that pin, unpin and list the client keys that may cast a node's vote."""

from __future__ import annotations

from typing import Annotated

import typer

from replication.admin.enrollment import pins
from replication.cli.common.output import CommandResult, table
from replication.cli.operations.node import NodeDirOption
from replication.node.setup.directory import check_access

NameArgument = Annotated[str, typer.Argument(help="Name that the audit log records for the client's votes.")]


def pin(
    name: NameArgument,
    key: Annotated[str, typer.Argument(help="TLS certificate file of the client, or the SHA-256 digest of its key.")],
    node_dir: NodeDirOption,
) -> CommandResult:
    """Allow a client's key to cast this node's vote remotely.

    The client can then also close the node's proposals and reload its policy. The pin applies immediately. Get the TLS
    certificate or the digest from the client itself, because the CA can issue a certificate for any name.

    Examples:
        acp node pin alice alice/clients/operator.crt --node-dir cluster/node-1
    """
    digest = pins.parse_key(key)
    config = pins.pin(node_dir, name, digest)
    message = f"Pinned the key {digest} as {name}. Its holder can now cast the vote of {config.id}."
    return CommandResult({"node": config.id, "name": name, "key_digest": digest}, messages=message)


def unpin(name: NameArgument, node_dir: NodeDirOption) -> CommandResult:
    """Stop a client's key from casting this node's vote.

    The change applies to the client's next call. Votes that the client has already cast stay valid.

    Examples:
        acp node unpin alice --node-dir cluster/node-1
    """
    config = pins.unpin(node_dir, name)
    message = f"Unpinned the key of {name}. It can no longer cast the vote of {config.id}."
    return CommandResult({"node": config.id, "name": name}, messages=message)


def list_pins(node_dir: NodeDirOption) -> CommandResult:
    """List the client keys that may cast this node's vote.

    Examples:
        acp node pins --node-dir cluster/node-1
    """
    config = check_access(node_dir).config
    rows = sorted(config.pinned_keys.items())
    if not rows:
        return CommandResult([], messages=f"{config.id} pins no key, so it accepts votes only on its local socket.")
    document = [{"name": name, "key_digest": digest} for name, digest in rows]
    return CommandResult(document, table(f"Pinned keys of {config.id}", ("name", "key digest"), rows))
