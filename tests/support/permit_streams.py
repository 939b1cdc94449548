"""Raw permit streams to a real node."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from queue import SimpleQueue
from typing import Any

from msgspec import Raw
from tests.support.permits import request_for
from tests.support.real_cluster import WAIT_SECONDS, Cluster

from replication._util.codec import decode, encode
from replication.api import methods
from replication.client import ClientConfig
from replication.schema.permits import PermitRequest, PermitVerdict, SignedVerdicts
from replication.v1.permit_pb2 import RequestPermitsRequest, RequestPermitsResponse


class Stream:
    """A permit stream to node-1."""

    def __init__(self, cluster: Cluster, channel: Any) -> None:
        self._cluster = cluster.genesis.cluster
        self._outbox = SimpleQueue[bytes | None]()
        self._received: dict[str, PermitVerdict] = {}
        self._call: Any = channel.stream_stream(methods.REQUEST_PERMITS_PATH)(
            iter(self._outbox.get, None), timeout=4 * WAIT_SECONDS
        )

    def send(
        self, agent: str, tool: str = "pay", arguments: Any = None, count: int = 1, secrets: Sequence[str] = ()
    ) -> list[PermitRequest]:
        """Send one message. Without `arguments`, each request has different arguments."""
        requests = [
            request_for(
                self._cluster,
                time.time_ns() // 1_000_000,
                agent=agent,
                tool=tool,
                arguments=Raw(encode(arguments or {"nonce": str(time.time_ns()), "number": number})),
            )
            for number in range(count)
        ]
        self._outbox.put(
            RequestPermitsRequest(requests=[request.line for request in requests], secrets=secrets).SerializeToString()
        )
        return requests

    def verdicts(self, requests: list[PermitRequest]) -> list[PermitVerdict]:
        """Wait for the verdicts on some requests."""
        for request in requests:
            while request.digest not in self._received:
                batch = decode(RequestPermitsResponse.FromString(next(self._call)).verdicts, SignedVerdicts)
                self._received |= {verdict.request: verdict for verdict in batch.verdicts}
        return [self._received.pop(request.digest) for request in requests]

    def ask(self, agent: str, tool: str = "pay", arguments: Any = None) -> PermitVerdict:
        return self.verdicts(self.send(agent, tool, arguments))[0]

    def close(self) -> None:
        self._call.cancel()
        self._outbox.put(None)


def as_enforcer(cluster: Cluster) -> AbstractContextManager[Any]:
    config = ClientConfig.from_directory(cluster.directory, "enforcer")
    return cluster.channel((config.certificate, config.private_key))


@contextmanager
def stream_to(cluster: Cluster) -> Iterator[Stream]:
    with as_enforcer(cluster) as channel:
        stream = Stream(cluster, channel)
        try:
            yield stream
        finally:
            stream.close()
