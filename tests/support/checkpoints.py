"""Helpers for tests of checkpoints, on a `LedgerBuilder` and on a real cluster."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable
from pathlib import Path

from tests.support.ledger_builder import LedgerBuilder
from tests.support.real_cluster import Cluster, CommandResult, run_acp

from acp_harness.simulation.signatures import FastKey
from replication.ledger.application import VotingApplication
from replication.ordering.replica import Replica
from replication.ordering.safety_rules import SafetyState
from replication.schema.epochs import Checkpoint
from replication.storage.checkpoints import build, prune
from replication.storage.database import Store, Write
from replication.storage.state_transfer import Installer, state_lines
from replication.verify import EpochChain


def prepare(store: Store) -> Checkpoint:
    """Return the checkpoint at a store's last block."""
    steps = build(store, store.state.height)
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
    remaining = iter(state_lines(builder.store, builder.store.base.height) if lines is None else lines)
    installer = Installer(store, EpochChain(builder.genesis), store.head()[0])
    while not installer.is_complete:
        installer.add([next(remaining, b"")])
    return Store.attach(store._connection, builder.genesis)


def catch_up(store: Store, builder: LedgerBuilder) -> Store:
    """Execute the builder's later blocks on a store, which fails unless each has the same result."""
    replica = Replica(
        "", builder.genesis.cluster, FastKey("observer"), VotingApplication(store.state), store.restored("")
    )
    for committed in builder.committed[store.state.height :]:
        replica.receive_committed("the builder", committed.block, committed.certificate, 0)
        store.write(Write(replica.take_output().committed))
    return store


def archive(cluster: Cluster, node: str, directory: Path, *options: str) -> CommandResult:
    """Run `acp audit archive` as the operator of a node."""
    return run_acp("audit", "archive", str(directory), "--node-dir", str(cluster.node_dir(node)), "--json", *options)
