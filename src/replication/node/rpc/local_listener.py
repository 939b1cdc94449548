"""Opens the Unix socket on which a node serves the commands that its operator runs on the same host.

A caller on this socket needs no TLS certificate and may cast the node's vote, so the file permissions that this module
sets are all that keeps other users out. `api.local_socket` has the client's side.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import grpc

from replication._util.errors import ListenError
from replication.api.local_socket import socket_target


@contextlib.contextmanager
def listen_locally(server: grpc.aio.Server, socket: Path) -> Iterator[None]:
    """Add the local socket to a server that has not started, and remove the socket when the context exits.

    The caller must hold the node directory's lock, which proves that an existing socket is left from a killed node.

    Raises:
        ListenError: The socket cannot be created.
    """
    with contextlib.ExitStack() as stack:
        try:
            socket.parent.chmod(0o700)  # Before the socket exists, because gRPC creates it with the process's umask.
            socket.unlink(missing_ok=True)
            target = stack.enter_context(socket_target(socket))
            stack.callback(_remove, socket)
            server.add_secure_port(target, grpc.local_server_credentials(grpc.LocalConnectionType.UDS))
            socket.chmod(0o600)
        except (OSError, RuntimeError) as error:
            raise ListenError(
                f"The node cannot create its local socket {socket}: {error}. Check that the node's user owns "
                f"{socket.parent}, and that the file system supports Unix sockets."
            ) from error
        yield


def _remove(socket: Path) -> None:
    with contextlib.suppress(OSError):  # The next start removes a leftover socket.
        socket.unlink()
