"""The Python client of a cluster. Applications import its public names from `replication`.

* `async_client`: `AsyncClient`, with one method for each RPC.
* `sync_client`: `Client`, which offers the same methods to blocking code.
* `session`: `ClusterSession`, which gives a cluster the interface of `ConsensusProtocol`.
* `config`: endpoints and TLS credentials.
* `epochs`: the verified voters, which a client follows and stores.
* `transport`: gRPC channels, failover and hedged reads.
* `errors`: the mapping from gRPC errors to the exceptions in `replication.errors`.
* `status`: the combined status of all nodes.

A response comes from a single node, which may be compromised. Before you act on a decision, fetch its decision
certificate, which is verified against the genesis file, and use the action and target that the certificate names.

Names are imported on first use, so that importing this package does not load gRPC.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from replication.api.client.async_client import AsyncClient, new_request_id
    from replication.api.client.config import ClientConfig, Endpoint, resolve
    from replication.api.client.session import ClusterSession, connect
    from replication.api.client.status import ClusterOverview, merge, wait_until_ready, wait_until_settled
    from replication.api.client.sync_client import Client
    from replication.api.client.transport import call_id

__all__ = [
    "AsyncClient",
    "Client",
    "ClientConfig",
    "ClusterOverview",
    "ClusterSession",
    "Endpoint",
    "call_id",
    "connect",
    "merge",
    "new_request_id",
    "resolve",
    "wait_until_ready",
    "wait_until_settled",
]


def __getattr__(name: str) -> object:
    for module in ("config", "transport", "async_client", "sync_client", "status", "session"):
        namespace = vars(import_module(f"{__name__}.{module}")) if name in __all__ else {}
        if name in namespace:
            return namespace[name]
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
