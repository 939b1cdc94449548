"""Helpers for tests of checkpoints, on a `LedgerBuilder` and on a real cluster."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from dataclasses import replace

from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.real_cluster import Cluster, until

from acp_harness.faults.testbed.cluster import FILLER_TARGET, archives_of
from acp_harness.simulation.signatures import FastKey
from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.errors import RemoteError
from replication.node.setup.directory import NodeDirectory
from replication.node.storage.archives import Archive
from replication.node.storage.checkpoints import build, prune
from replication.node.storage.state_transfer import Installer, state_lines
from replication.node.storage.store import Store, Write
from replication.protocol.ledger.application import VotingApplication
from replication.protocol.ordering.replica import Replica
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.epochs import Checkpoint
from replication.verify import EpochChain, load_genesis

ARCHIVING_RULES = replace(DEFAULT_RULES, audit_log_mib=64, checkpoint_interval_ms=1000)
"""Voting rules under which about 50 large proposals make a checkpoint due."""


def prepare(store: Store, height: int = 0) -> Checkpoint:
    """Return the checkpoint at a height, by default that of the store's last block."""
    steps = build(store, height or store.state.height)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            checkpoint: Checkpoint = end.value
            return checkpoint


def archive_all(builder: LedgerBuilder) -> list[bytes]:
    """Approve and apply a checkpoint at the last block, and return the archive."""
    lines = builder.export()
    builder.change(prepare(builder.store))
    list(prune(builder.store))
    return lines


def new_store(builder: LedgerBuilder) -> Store:
    """Return an in-memory store that has only block 0."""
    connection = sqlite3.connect(":memory:", isolation_level=None)
    Store.format(connection, builder.genesis, SafetyState())
    return Store.attach(connection, builder.genesis)


def installed(builder: LedgerBuilder, lines: Iterable[bytes] | None = None, store: Store | None = None) -> Store:
    """Return a restarted store that begins with the given lines of a state, by default those of the builder."""
    store = store or new_store(builder)
    remaining = iter(state_lines(builder.store, builder.store.chain.base.height) if lines is None else lines)
    installer = Installer(store, EpochChain(builder.genesis), store.chain.head()[0])
    while not installer.is_complete:
        installer.add([next(remaining, b"")])
    return Store.attach(store.database.connection, builder.genesis)


def transfer_state(node_dir: NodeDirectory, lines: Iterable[bytes]) -> None:
    """Give a stopped node the database that it has right after a state transfer, before it fetches any block."""
    genesis = load_genesis(node_dir.genesis)
    node_dir.ledger.unlink()
    Store.create(node_dir.ledger, genesis)
    with closing(Store.open(node_dir.ledger, genesis)) as store:
        Installer(store, EpochChain(genesis), store.chain.head()[0]).add(lines)


def catch_up(store: Store, builder: LedgerBuilder) -> Store:
    """Execute the builder's later blocks on a store, which fails unless each has the same result."""
    replica = Replica(
        "", builder.genesis.cluster, FastKey("observer"), VotingApplication(store.state), store.restored("")
    )
    for committed in builder.committed[store.state.height :]:
        replica.receive_committed("the builder", committed.block, committed.certificate, 0)
        store.write(Write(replica.take_output().committed))
    return store


def archives_in(cluster: Cluster, *nodes: str) -> list[Archive]:
    """Return the archives of the given nodes, by default of all nodes, oldest first."""
    return archives_of(map(cluster.node_dir, nodes or cluster.ids))


def fill_until(cluster: Cluster, condition: Callable[[], object], node: str = "node-1", seconds: float = 120) -> None:
    """Make large proposals at a node, so that checkpoints become due, until a condition holds."""
    with cluster.client() as client:

        def fill() -> object:
            # A release leaves nothing in force, even if a policy approves it. The share can be full for a moment.
            with suppress(RemoteError):
                client.propose("release", FILLER_TARGET, {"text": "x" * 60_000}, expiry_ms=1, node=node)
            return condition()

        until(fill, "the large proposals have had their effect", seconds)


def archive_everything(cluster: Cluster, *nodes: str, seconds: float = 120) -> None:
    """Wait until the given nodes, by default all, have archived and deleted every block that exists now.

    The cluster needs a small audit log and a short `checkpoint_interval_ms`, as in `ARCHIVING_RULES`.
    """
    nodes = nodes or tuple(cluster.ids)
    with cluster.client() as client:
        height = max(client.audit_head(node=node).height for node in nodes)

        def is_deleted() -> bool:
            return all(client.audit_entries(page_size=1, node=node).items[0].height > height for node in nodes)

        fill_until(cluster, lambda: any(item.last >= height for item in archives_in(cluster)), nodes[0], seconds)
        until(is_deleted, "the nodes have deleted the archived blocks", seconds)
