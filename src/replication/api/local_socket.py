"""The local socket of a node, on which its operator calls it without a TLS certificate.

The socket is in the node's data directory, which only the node's user can enter. Opening the socket is therefore the
proof that the caller is the operator.
"""

from __future__ import annotations

import contextlib
import os
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from replication._util.host.descriptors import DIRECTORY, opened
from replication._util.limits import MAX_MESSAGE_BYTES, MAX_RESPONSE_BYTES
from replication.api.channels import RECONNECT, Options

SOCKET_PATH: Final = Path("data", "node.sock")
"""The path of the socket in a node directory."""

CHANNEL_OPTIONS: Final[Options] = (
    *RECONNECT,
    ("grpc.default_authority", "localhost"),
    ("grpc.max_receive_message_length", MAX_RESPONSE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
)

_PLAIN_PATH: Final = re.compile(r"[A-Za-z0-9_./-]{1,100}", re.ASCII)
"""A path that fits a socket address (104 bytes on macOS, 108 on Linux) and needs no escapes in a gRPC target."""

_OWN_DESCRIPTORS: Final = Path("/proc/self/fd")


def is_accessible(socket: Path) -> bool:
    """Return whether this process may enter the directory of a socket. The node does not have to be running."""
    return os.access(socket.parent, os.X_OK)


@contextlib.contextmanager
def socket_target(socket: Path) -> Iterator[str]:
    """Yield the gRPC target of a socket, whose path may have any length. The target is valid until the context exits.

    Raises:
        OSError: The node directory cannot be opened.
    """
    socket = socket.absolute()
    if _PLAIN_PATH.fullmatch(str(socket)):
        yield f"unix://{socket}"
        return
    node_dir = socket.parent.parent  # Unlike the data directory, it stays the same when the node is restored.
    with _short_name(node_dir) as name:
        yield f"unix://{name / socket.relative_to(node_dir)}"


@contextlib.contextmanager
def _short_name(directory: Path) -> Iterator[Path]:
    """Yield a short path that leads to a directory."""
    if _OWN_DESCRIPTORS.is_dir():
        with opened(directory, DIRECTORY) as descriptor:
            yield _OWN_DESCRIPTORS / str(descriptor)
        return
    with tempfile.TemporaryDirectory(prefix="acp-") as private:
        link = Path(private, "node")
        link.symlink_to(directory)
        yield link
