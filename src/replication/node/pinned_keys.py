"""The client keys that may cast a node's vote, which the `[pinned_keys]` table of its config.toml lists.

The CA can issue a TLS certificate for any name and role, so a name proves nothing about a caller. A pin is the digest
of a public key, and the TLS handshake proves that the caller has the private key.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

from replication._util.codec import from_builtins
from replication._util.files import read_file, require_protected
from replication._util.toml import parse_toml
from replication.errors import OperatorError
from replication.node.config import MAX_CONFIG_BYTES, check_pinned_keys
from replication.node.directory import NodeDirectory
from replication.node.rpc.caller import Caller
from replication.node.rpc.status import RequestRejectedError, RpcReason

_log = logging.getLogger(__name__)


class PinnedKeys:
    """The current pins of a running node.

    config.toml is read on every use, so a change applies to the next call. If the table cannot be read, no key is
    pinned, because the edit that broke the file may have been meant to remove a key.
    """

    def __init__(self, voter: str, node_dir: NodeDirectory) -> None:
        self._voter = voter
        self._node_dir = node_dir
        self._text: bytes | None = None
        self._keys: Mapping[str, str] = {}
        self._problem = ""

    def current(self) -> Mapping[str, str]:
        """Return the digest of each pinned key, by name."""
        try:
            keys = self._read()
        except (OperatorError, OSError, ValueError) as error:
            if str(error) != self._problem:
                _log.warning("no key is pinned until %s is corrected: %s", self._node_dir.config, error)
            self._problem = str(error)
            self._text = None
            self._keys = {}
        else:
            if keys != self._keys:
                _log.info("pinned keys: %s", ", ".join(sorted(keys)) or "none")
            self._problem = ""
            self._keys = keys
        return self._keys

    def require(self, caller: Caller) -> str:
        """Return the name under which a caller's key is pinned, or the name of the local socket's caller.

        Raises:
            RequestRejectedError: The caller may not control this voter's vote (VOTE_NOT_ALLOWED).
        """
        if caller.is_local:
            return caller.identity.name
        for name, digest in self.current().items():
            if digest == caller.key_digest:
                return name
        fix = (
            "correct config.toml, whose pinned keys cannot be read (see the node's log)"
            if self._problem
            else f"pin the key with `acp node pin {caller.identity.name} {caller.key_digest} --node-dir DIR`"
        )
        raise RequestRejectedError(
            RpcReason.VOTE_NOT_ALLOWED,
            (
                f"{self._voter} has not pinned the key of {caller.identity.name}, and a TLS certificate alone cannot "
                f"control its vote. On the node's host, run the command with --node-dir, or {fix}."
            ),
            metadata={"voter": self._voter, "key_digest": caller.key_digest},
        )

    def _read(self) -> Mapping[str, str]:
        require_protected(self._node_dir.path, self._node_dir.config)
        text = read_file(self._node_dir.config, MAX_CONFIG_BYTES)
        if text == self._text:
            return self._keys
        # Other tables are not validated, so that a mistake in a policy edit does not lock out remote operators.
        keys = from_builtins(parse_toml(text.decode("utf-8")).get("pinned_keys", {}), dict[str, str])
        check_pinned_keys(keys)
        self._text = text
        return keys
