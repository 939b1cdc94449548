"""Edits the list of client keys that may cast a node's vote.

The CA can issue a TLS certificate for any name, so a node recognizes such a client by a *pin*: the digest of its public
key, stored under a name in `[pinned_keys]`. `node.rpc.pinned_keys` enforces the pins.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from replication._util.errors import ConfigError
from replication._util.files import MAX_PEM_BYTES, locked_directory, read_file
from replication._util.toml import TomlError, edit_toml, parse_toml
from replication.api.methods import OPERATORS
from replication.errors import CallerError, prefix_errors
from replication.node.setup.config import NodeConfig, file_with, write_config
from replication.node.setup.directory import NodeDirAccess, check_access
from replication.protocol.crypto.pki import identity_from_certificate, key_digest


def parse_key(reference: str) -> str:
    """Return the digest of a client's key, which is given as a digest in hex or as the path of a TLS certificate.

    Raises:
        CallerError: The reference is neither, or the certificate has a role that cannot vote.
        OperatorError: The file is not a TLS certificate.
    """
    if re.fullmatch("[0-9a-fA-F]{64}", reference):
        return reference.lower()
    if not os.path.isfile(reference):  # noqa: PTH113  # Unlike pathlib, it accepts a name that is too long.
        raise CallerError(
            f"{reference!r:.100} is neither a file nor a key digest. Specify the client's TLS certificate, or the 64 "
            "hex digits that 'acp join' printed for the client."
        )
    certificate = read_file(reference, MAX_PEM_BYTES)
    with prefix_errors(reference):
        identity = identity_from_certificate(certificate)
    if identity.role not in OPERATORS:
        raise CallerError(
            f"{reference} has the role {identity.role.value}, which cannot vote. Specify the TLS certificate of an "
            "operator or an administrator."
        )
    return key_digest(certificate)


def parse_pins(texts: Sequence[str]) -> dict[str, str]:
    """Parse pins of the form `NAME=KEY`, and return the key digests by name.

    Raises:
        CallerError: A pin is malformed, or a name is repeated.
    """
    keys: dict[str, str] = {}
    for text in texts:
        name, separator, reference = text.partition("=")
        if not separator or name in keys:
            raise CallerError(f"{text!r:.100} is not a valid pin. Use NAME=KEY, with a different name for each key.")
        keys[name] = parse_key(reference)
    return keys


def pin(node_dir: Path, name: str, digest: str) -> NodeConfig:
    """Pin a key under a name, and return the node's new configuration.

    Raises:
        CallerError: The name has another key.
        OperatorError: The name is invalid, the key has another name, or the node directory is unusable.
    """
    with _locked(node_dir) as access:
        keys = access.config.pinned_keys
        if keys.get(name, digest) != digest:
            raise CallerError(
                f"{access.config.id} already pins another key as {name} ({keys[name]}). Confirm the new key with its "
                f"holder, and remove the old key first with: acp node unpin {name}"
            )
        return _write(access, {**keys, name: digest})


def unpin(node_dir: Path, name: str) -> NodeConfig:
    """Remove a pin, and return the node's new configuration.

    Raises:
        CallerError: No key has that name.
        OperatorError: The node directory is unusable.
    """
    with _locked(node_dir) as access:
        keys = dict(access.config.pinned_keys)
        if keys.pop(name, None) is None:
            raise CallerError(
                f"{access.config.id} pins no key as {name!r:.80}. Pinned names: {', '.join(sorted(keys)) or 'none'}."
            )
        return _write(access, keys)


def without_pins(text: str, origin: Path) -> str:
    """Return the text of a config.toml or of a settings file without its `[pinned_keys]`, and otherwise unchanged.

    Raises:
        ConfigError: The pins cannot be removed without changing other values.
    """
    try:
        document = parse_toml(text)
        return edit_toml(text, document | {"pinned_keys": None}) if document.get("pinned_keys") else text
    except TomlError as error:
        raise ConfigError(
            f'Cannot separate the pins from {origin}. Write each as NAME = "DIGEST" below [pinned_keys].'
        ) from error


@contextlib.contextmanager
def _locked(node_dir: Path) -> Iterator[NodeDirAccess]:
    """Read a node directory under a lock, so that a concurrent edit cannot restore a pin that was just removed."""
    check_access(node_dir)  # Reports a missing directory.
    with locked_directory(node_dir):
        yield check_access(node_dir)


def _write(access: NodeDirAccess, keys: Mapping[str, str]) -> NodeConfig:
    """Replace the pins in config.toml, and keep the rest of its text."""
    config = replace(access.config, pinned_keys=keys)
    file = access.node_dir.config
    before = access.config.pinned_keys
    if keys == before:
        return config
    if (settings_file := file_with("pinned_keys", file, config)) != file:
        edits = [f'Add the line {json.dumps(name)} = "{keys[name]}" to' for name in keys.keys() - before.keys()]
        edits += [f"Remove {name} from" for name in before.keys() - keys.keys()]
        raise ConfigError(
            f"The pins of {config.id} are in {settings_file}, which no command edits. {edits[0]} [pinned_keys] in "
            "that file. The edit applies without a restart. Nothing was changed."
        )
    write_config(file, config)
    return config
