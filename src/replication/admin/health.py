"""Connects to the running node of a node directory from the same host, with the node's own certificate."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc  # type: ignore[import-untyped]  # ships no types

from replication._util.addresses import split_address
from replication.api.channels import channel_options
from replication.node.directory import NodeDirAccess

_EVERY_ADDRESS: Final = {"0.0.0.0": "127.0.0.1", "::": "[::1]"}  # noqa: S104  # looked up, not listened at


def own_address(checked: NodeDirAccess) -> str:
    """HOST:PORT at which the node is reached from its own host."""
    host, port = split_address(checked.config.listen)
    return f"{_EVERY_ADDRESS[host]}:{port}" if host in _EVERY_ADDRESS else checked.config.listen


@contextlib.contextmanager
def own_channel(checked: NodeDirAccess) -> Iterator[grpc.Channel]:
    """A channel to the address that the node listens at."""
    credentials = grpc.ssl_channel_credentials(checked.tls.authorities, checked.tls.key, checked.tls.certificate)
    options = channel_options(checked.config.id)
    with grpc.secure_channel(own_address(checked), credentials, options=options) as channel:
        yield channel


def ask_health(checked: NodeDirAccess, service: str, timeout_seconds: float) -> str:
    """The gRPC health status of `service`, such as SERVING, or the status code of the failed call."""
    with own_channel(checked) as channel:
        request = health_pb2.HealthCheckRequest(service=service)
        try:
            answer = health_pb2_grpc.HealthStub(channel).Check(request, timeout=timeout_seconds)
        except grpc.RpcError as error:
            return str(error.code().name) if isinstance(error, grpc.Call) else "UNKNOWN"
        return str(health_pb2.HealthCheckResponse.ServingStatus.Name(answer.status))
