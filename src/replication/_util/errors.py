"""The exceptions of `replication._util` that have an error code. `replication.errors` has their public bases."""

from __future__ import annotations

import errno
import socket

from replication.errors import OperatorError, PeerError, VerificationError


class MalformedError(PeerError, reason="MALFORMED"):
    """A message or file is not the canonical JSON encoding of the expected type.

    The data was edited, reformatted or truncated, or was written by an incompatible release. Use an unmodified copy,
    and check that both sides run compatible releases.
    """


class UnreadableFileError(VerificationError, reason="FILE_UNREADABLE"):
    """A file could not be verified, because it is empty, is in an unknown encoding, or is another kind of file.

    This says nothing about whether it is authentic. Check the path, or save the file as UTF-8.
    """


class KeyFileError(OperatorError, reason="KEY_FILE_REFUSED"):
    """A private key or another protected file is missing, damaged, or accessible to other users.

    This error also occurs if a passphrase is wrong or too short. Check the path, and correct the owner and permissions
    with the command in the message. Replace a key that other users may have read.
    """


class ListenError(OperatorError, reason="CANNOT_LISTEN"):
    """The server cannot listen on the configured address.

    The port is in use, needs privileges, or the address does not belong to this host. Stop the other process, or choose
    another address with the option or setting that the message names.
    """

    @property
    def is_address_missing(self) -> bool:
        """Whether the host lacks the address or cannot resolve its name, as happens before the network is up."""
        cause = self.__cause__
        return isinstance(cause, socket.gaierror) or (isinstance(cause, OSError) and cause.errno == errno.EADDRNOTAVAIL)


class ConfigError(OperatorError, ValueError, reason="CONFIG_INVALID"):
    """A setting is invalid, or config.toml or the settings file cannot be read or written.

    Correct the key or the file that the message names. The configuration reference lists the valid values.
    """
