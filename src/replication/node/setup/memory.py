"""Divides the setting `memory_mib` among a node, its policy processes, and their caches and queues.

Each process gets a fixed amount, and the caches and queues share the rest. Each of them enforces its own size, at the
expense of the enforcement point or caller that uses the most. The division does not depend on the kind of policy,
because a reload can change the kind.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from replication._util.errors import ConfigError
from replication._util.listener import MAX_CONNECTIONS, MAX_FLEET_CONNECTIONS
from replication.node.setup.config import NodeConfig
from replication.node.storage.volume import MIB

NODE_MIB: Final = 144
"""The fixed memory for the node's own process.

An idle node takes half. The rest is for the replicated state, protocol messages and caches of fixed size.
"""

WORKER_MIB: Final = 56
"""The memory of one idle policy process."""

MIN_COPY_MIB: Final = 64
"""The minimum memory for caches and queues, per process that holds transcripts. The transcripts take a quarter."""

SMALL_NODE_MIB: Final = 1024
"""The memory up to which a node has `MAX_CONNECTIONS`."""

CONNECTIONS_PER_MIB: Final = (MAX_FLEET_CONNECTIONS - MAX_CONNECTIONS) // (2048 - SMALL_NODE_MIB)
"""The connections that each further MiB adds, so that 2,048 MiB give `MAX_FLEET_CONNECTIONS`."""

CONNECTION_BYTES: Final = 112 * 1024
"""The memory for each added connection. A sidecar's takes 150 KiB, and eviction leaves a quarter of them unused."""

RECORD_BYTES: Final = 2048
"""The memory for one remembered denial, counted call or finished proposal."""


class MemorySizes(NamedTuple):
    """The sizes of a node's caches and queues.

    Attributes:
        transcript_bytes: The transcripts in the node. Each policy process for permits has a copy.
        index_bytes: The origin check's index of the conversations whose calls the node evaluates itself. If the
            policy has such calls, the index comes out of `worker_bytes`.
        worker_bytes: One policy process with its indexes, but without its copy of the transcripts.
        request_bytes: The permit requests that wait for the policy. As many again can wait to be answered.
        buffer_bytes: The incomplete requests and the unread responses of all connections.
        recorder_bytes: The recorder's backlog and its tables of written entries.
        records: The number of remembered denials, of counted calls, and of cached finished proposals.
        node_bytes: The size of the node's own process above which it enforces `buffer_bytes`.
        connections: The maximum number of incoming connections.
    """

    transcript_bytes: int
    index_bytes: int
    worker_bytes: int
    request_bytes: int
    buffer_bytes: int
    recorder_bytes: int
    records: int
    node_bytes: int
    connections: int

    @classmethod
    def of(cls, config: NodeConfig) -> MemorySizes:
        """Return the sizes for a configuration.

        Raises:
            ConfigError: `memory_mib` is too small for the number of policy processes.
        """
        workers = config.permits.workers
        # One process evaluates proposals, and a reload starts the new processes for permits beside the old ones.
        fixed_mib = NODE_MIB + (1 + 2 * workers) * WORKER_MIB
        if config.memory_mib < (least_mib := fixed_mib + (1 + workers) * MIN_COPY_MIB):
            raise ConfigError(
                f"memory_mib is {config.memory_mib}, but a node with permits.workers = {workers} needs at least "
                f"{least_mib}. Raise memory_mib, or in Kubernetes the memory limit of the node's container."
            )
        added_mib = max(0, config.memory_mib - max(least_mib, SMALL_NODE_MIB))
        connections = min(MAX_CONNECTIONS + CONNECTIONS_PER_MIB * added_mib, MAX_FLEET_CONNECTIONS)
        connection_bytes = (connections - MAX_CONNECTIONS) * CONNECTION_BYTES
        shared_bytes = (config.memory_mib - fixed_mib) * MIB
        # The connections take nothing from the transcripts, because each sidecar brings a conversation.
        transcript_bytes = shared_bytes // 4 // (1 + workers)
        # The sizes below add up to 20 parts. The rest is for the totals of limits, fragmentation and brief copies.
        part = (3 * shared_bytes // 4 - connection_bytes) // 24
        return cls(
            transcript_bytes=transcript_bytes,
            index_bytes=5 * part,
            worker_bytes=WORKER_MIB * MIB + 11 * part // workers,
            request_bytes=part,
            buffer_bytes=3 * part,
            recorder_bytes=part,
            records=part // RECORD_BYTES,
            node_bytes=NODE_MIB * MIB + transcript_bytes + 12 * part + connection_bytes,
            connections=connections,
        )
