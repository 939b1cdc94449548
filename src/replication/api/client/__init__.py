"""The Python client of a cluster. Applications import its public names from `replication`.

* `async_client`: `AsyncClient`, with one method for each RPC.
* `sync_client`: `Client`, which offers the same methods to blocking code.
* `session`: `ClusterSession`, which gives a cluster the interface of `ConsensusProtocol`.
* `config`: endpoints and TLS credentials.
* `epochs`: the verified voters, which a client follows and stores.
* `reads`, `comparison`, `read_rules`, `witnesses`: what f + 1 current voters agree on.
* `proposals`, `proofs`, `failover`: the checks of a write's result, and the move to another node.
* `salts`: the request ID and the salt of a proposal.
* `watching`, `exports`, `listings`: streams and lists.
* `transport`, `replies`: gRPC channels and the calls on them.
* `errors`: the mapping from gRPC errors to the exceptions in `replication.errors`.
* `status`: the combined status of all nodes.

Names are imported on first use, so that importing this package does not load gRPC.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from replication._util.lazy import import_name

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

_MODULES: Final = {
    "AsyncClient": ".async_client",
    "Client": ".sync_client",
    "ClientConfig": ".config",
    "ClusterOverview": ".status",
    "ClusterSession": ".session",
    "Endpoint": ".config",
    "call_id": ".transport",
    "connect": ".session",
    "merge": ".status",
    "new_request_id": ".async_client",
    "resolve": ".config",
    "wait_until_ready": ".status",
    "wait_until_settled": ".status",
}
"""The module that defines each lazily imported name."""

if not TYPE_CHECKING:  # A type checker that sees `__getattr__` accepts every misspelled name.
    __getattr__ = partial(import_name, __name__, _MODULES)
