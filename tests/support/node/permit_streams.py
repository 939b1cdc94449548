"""Raw permit streams to a real node."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from queue import SimpleQueue
from typing import Any

from msgspec import Raw, json
from tests.support.enforcer.permits import request_for
from tests.support.real_cluster import WAIT_SECONDS, Cluster

from agent_consensus.formats.transcripts import EMPTY_HEAD, Transcript
from replication._util.codec import decode, encode
from replication.api import methods
from replication.api.client import ClientConfig
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.tool_calls.permits import PermitRequest, PermitVerdict, SignedVerdicts
from replication.v1.permit_pb2 import RequestPermitsRequest, RequestPermitsResponse


class Stream:
    """A permit stream to one node."""

    def __init__(self, cluster: Cluster, channel: Any, enforcer: str = "enforcer") -> None:
        self._cluster = cluster.genesis.cluster
        self._enforcer = enforcer
        self._outbox = SimpleQueue[bytes | None]()
        self._received: dict[str, PermitVerdict] = {}
        self._call: Any = channel.stream_stream(methods.REQUEST_PERMITS_PATH)(
            iter(self._outbox.get, None), timeout=4 * WAIT_SECONDS
        )

    def send(
        self,
        agent: str,
        tool: str = "pay",
        arguments: Any = None,
        count: int = 1,
        secrets: Sequence[str] = (),
        *,
        transcript: Transcript | None = None,
    ) -> list[PermitRequest]:
        """Send one message, with the whole transcript. Without `arguments`, each request has different arguments."""
        requests = [
            request_for(
                self._cluster,
                time.time_ns() // 1_000_000,
                enforcer=self._enforcer,
                agent=agent,
                tool=tool,
                transcript=transcript.head if transcript else "",
                arguments=Raw(encode(arguments or {"nonce": str(time.time_ns()), "number": number})),
            )
            for number in range(count)
        ]
        message = RequestPermitsRequest(requests=[request.line for request in requests], secrets=secrets)
        if transcript:
            entries = json.Encoder().encode_lines(list(transcript))
            message.transcripts.add(
                request=requests[0].digest, account=agent, base=EMPTY_HEAD, entries=entries, is_last=True
            )
        self._outbox.put(message.SerializeToString())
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
def stream_to(cluster: Cluster, enforcer: str = "enforcer", node: str = "node-1") -> Iterator[Stream]:
    """Open a stream as the cluster's own enforcement point, or as a new one with another name."""
    is_own = (enforcer, node) == ("enforcer", "node-1")
    pair = None if is_own else cluster.issue(Role.ENFORCER, enforcer, agents=("*",))
    with as_enforcer(cluster) if is_own else cluster.channel(pair, node) as channel:
        stream = Stream(cluster, channel, enforcer)
        try:
            yield stream
        finally:
            stream.close()
