"""Connections to a node on the same host, for its health check and for backups of a running node.

Both go through the local socket in the node directory. Only the node's user can open that socket, so the caller needs
no TLS certificate.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc  # type: ignore[import-untyped]  # ships no types

from replication._util.addresses import split_address
from replication.api.local_socket import CHANNEL_OPTIONS, socket_target
from replication.node.setup.directory import NodeDirAccess

_LOOPBACK_BY_WILDCARD: Final = {"0.0.0.0": "127.0.0.1", "::": "[::1]"}  # noqa: S104  # Nothing binds to these.


def local_address(checked: NodeDirAccess) -> str:
    """Return the HOST:PORT address at which a node is reachable from its own host."""
    host, port = split_address(checked.config.listen)
    return f"{_LOOPBACK_BY_WILDCARD[host]}:{port}" if host in _LOOPBACK_BY_WILDCARD else checked.config.listen


@contextlib.contextmanager
def local_channel(checked: NodeDirAccess) -> Iterator[grpc.Channel]:
    """Open a gRPC channel to the local socket of the node on this host."""
    with socket_target(checked.node_dir.socket) as target, grpc.insecure_channel(target, CHANNEL_OPTIONS) as channel:
        yield channel


def check_health(checked: NodeDirAccess, service: str, timeout_seconds: float) -> str:
    """Return the gRPC health status of a service, such as SERVING, or the gRPC status code if the call fails."""
    with local_channel(checked) as channel:
        request = health_pb2.HealthCheckRequest(service=service)
        try:
            response = health_pb2_grpc.HealthStub(channel).Check(request, timeout=timeout_seconds)
        except grpc.RpcError as error:
            return str(error.code().name) if isinstance(error, grpc.Call) else "UNKNOWN"
        return str(health_pb2.HealthCheckResponse.ServingStatus.Name(response.status))
