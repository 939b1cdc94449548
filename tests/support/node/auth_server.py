"""A gRPC server behind a node's `AuthInterceptor`, and client channels with matching TLS certificates."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import grpc
from tests.support.protocol.certificates import issue

from replication.api.key_proofs import HELLO_KEY
from replication.node.rpc.interceptor import AuthInterceptor
from replication.node.rpc.pinned_keys import PinnedKeys
from replication.node.runtime.counters import RpcMetrics
from replication.node.setup.directory import NodeDirectory, TlsFiles
from replication.node.setup.voter_keys import VoterKeys
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.pki import create_ca, key_digest
from replication.protocol.crypto.roles import Role, server_name
from replication.protocol.schema.epochs import Epoch, Voter
from replication.protocol.schema.voting_rules import ClusterRules

CLUSTER: Final = bytes(range(32)).hex()
CHANNEL_OPTIONS: Final = (
    ("grpc.ssl_target_name_override", server_name("node-1")),
    ("grpc.use_local_subchannel_pool", 1),
)


def epoch_of(keys: Mapping[str, SigningKey]) -> Epoch:
    """Return an epoch whose voters have the given keys."""
    return Epoch(0, tuple(Voter(name, key.public_key, b"") for name, key in keys.items()), ClusterRules())


def trust_files(ca_certificates: bytes, *revoked: bytes) -> TlsFiles:
    """Return TLS files that trust the given CA certificates and reject certificates with the given SHA-256
    fingerprints.
    """
    return TlsFiles(b"", b"", ca_certificates, frozenset(digest.hex() for digest in revoked))


class MemoryPins(PinnedKeys):
    """The pins of node-1, which a test sets in `keys` instead of config.toml."""

    def __init__(self) -> None:
        super().__init__("node-1", NodeDirectory(Path("node-1")))
        self.keys: dict[str, str] = {}

    def current(self) -> Mapping[str, str]:
        return self.keys


class AuthServer:
    """A gRPC server with the identity of node-1. A test can replace `trusted` while the server runs."""

    def __init__(self) -> None:
        self.ca = create_ca("test")
        self.trusted = trust_files(self.ca[0])
        self.metrics = RpcMetrics()
        self.pins = MemoryPins()
        self.voter_keys = {f"node-{number}": SigningKey.generate() for number in range(1, 5)}
        self.epoch = epoch_of(self.voter_keys)
        self.interceptor = AuthInterceptor(self.keys_of("node-1"), lambda: self.trusted, self.metrics, self.pins)
        self.port = 0

    def keys_of(self, voter: str) -> VoterKeys:
        return VoterKeys(CLUSTER, voter, self.voter_keys[voter], lambda: self.epoch)

    def voter_channel(self, voter: str) -> tuple[Any, Any]:
        """Open a separate connection as a peer, and return it with the metadata that proves the voter's key."""
        certificate, key = issue(*self.ca, CLUSTER, Role.NODE, voter)
        credentials = grpc.ssl_channel_credentials(self.ca[0], key, certificate)
        channel = grpc.aio.secure_channel(f"127.0.0.1:{self.port}", credentials, options=CHANNEL_OPTIONS)
        return channel, ((HELLO_KEY, self.keys_of(voter).hello("node-1", certificate)),)

    @asynccontextmanager
    async def serving(self, handler: grpc.GenericRpcHandler, options: Sequence[Any] = ()) -> AsyncIterator[None]:
        """Serve a handler on a loopback port, which is stored in `port`."""
        certificate, key = issue(*self.ca, CLUSTER, Role.NODE, "node-1")
        credentials = grpc.ssl_server_credentials([(key, certificate)], self.ca[0], require_client_auth=True)
        server = grpc.aio.server(interceptors=[self.interceptor], options=options)
        server.add_generic_rpc_handlers([handler])
        self.port = server.add_secure_port("127.0.0.1:0", credentials)
        await server.start()
        try:
            yield
        finally:
            await server.stop(None)

    def channel(
        self,
        role: Role,
        name: str = "me",
        cluster: str = CLUSTER,
        port: int = 0,
        *,
        is_pinned: bool = True,
        **options: Any,
    ) -> Any:
        """Open a separate connection with a new client certificate, whose key the node pins by default."""
        certificate, key = issue(*self.ca, cluster, role, name, **options)
        if is_pinned:
            self.pins.keys[f"key-{len(self.pins.keys)}"] = key_digest(certificate)
        credentials = grpc.ssl_channel_credentials(self.ca[0], key, certificate)
        return grpc.aio.secure_channel(f"127.0.0.1:{port or self.port}", credentials, options=CHANNEL_OPTIONS)
