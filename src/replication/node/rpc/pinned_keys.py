"""The client keys that may cast a node's vote, which the `[pinned_keys]` table of its configuration lists.

The CA can issue a TLS certificate for any name and role, so a name proves nothing about a caller. A pin is the digest
of a public key, and the TLS handshake proves that the caller has the private key.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

from replication._util.files import require_protected
from replication.errors import OperatorError
from replication.node.errors import RequestRejectedError
from replication.node.runtime.caller import Caller
from replication.node.runtime.status import RpcReason
from replication.node.setup.config import read_pinned_keys
from replication.node.setup.directory import NodeDirectory

_log = logging.getLogger(__name__)


class PinnedKeys:
    """The current pins of a running node.

    The table is read on every use, so a change applies to the next call. If the table cannot be read, no key is
    pinned, because the edit that broke the file may have been meant to remove a key.
    """

    def __init__(self, voter: str, node_dir: NodeDirectory) -> None:
        self._voter = voter
        self._node_dir = node_dir
        self._keys: Mapping[str, str] = {}
        self._problem = ""

    def current(self) -> Mapping[str, str]:
        """Return the digest of each pinned key, by name."""
        try:
            keys, files = read_pinned_keys(self._node_dir.config)
            require_protected(self._node_dir.path, *files)
        except (OperatorError, OSError, ValueError) as error:
            if str(error) != self._problem:
                _log.warning("no key is pinned until the configuration is corrected: %s", error)
            self._problem = str(error)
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
            "correct the configuration, whose pinned keys cannot be read (see the node's log)"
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
