"""Unit tests for an application, with its real policy file and without a cluster.

`InProcessClient` assembles the code of a node and of the sidecar in one thread. This package replaces only the network,
the disk, the policy's child process and the clock. It has no decision logic of its own.
"""

from replication.testing._client import InProcessClient

__all__ = ["InProcessClient"]
