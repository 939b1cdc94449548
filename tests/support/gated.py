"""A server behind the gate of a node, and clients with certificates for it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

import grpc
from tests.support.certificates import issue

from replication.crypto.pki import create_authority
from replication.crypto.roles import Role, server_name
from replication.node.counters import CallMeter
from replication.node.directory import TransportFiles
from replication.node.rpc.interceptor import AuthInterceptor

CLUSTER: Final = bytes(range(32)).hex()
NAMED: Final = (("grpc.ssl_target_name_override", server_name("node-1")), ("grpc.use_local_subchannel_pool", 1))


def trusting(authorities: bytes, *refused: bytes) -> TransportFiles:
    """What a gate is told: by whom certificates may be issued, and the SHA-256 of those that it refuses."""
    return TransportFiles(b"", b"", authorities, frozenset(refused))


class Gated:
    """node-1 of a cluster; `trusted` may be changed while it serves."""

    def __init__(self) -> None:
        self.authority = create_authority("test")
        self.trusted = trusting(self.authority[0])
        self.meter = CallMeter()
        self.gate = AuthInterceptor(CLUSTER, lambda: self.trusted, self.meter)
        self.port = 0

    @asynccontextmanager
    async def serving(self, handler: grpc.GenericRpcHandler, options: Sequence[Any] = ()) -> AsyncIterator[None]:
        """Serve these calls at `port` of loopback."""
        certificate, key = issue(*self.authority, CLUSTER, Role.NODE, "node-1")
        credentials = grpc.ssl_server_credentials([(key, certificate)], self.authority[0], require_client_auth=True)
        server = grpc.aio.server(interceptors=[self.gate], options=options)
        server.add_generic_rpc_handlers([handler])
        self.port = server.add_secure_port("127.0.0.1:0", credentials)
        await server.start()
        try:
            yield
        finally:
            await server.stop(None)

    def channel(self, role: Role, name: str = "me", cluster: str = CLUSTER, port: int = 0, **options: Any) -> Any:
        """A connection of its own, with a new certificate."""
        certificate, key = issue(*self.authority, cluster, role, name, **options)
        credentials = grpc.ssl_channel_credentials(self.authority[0], key, certificate)
        return grpc.aio.secure_channel(f"127.0.0.1:{port or self.port}", credentials, options=NAMED)
