"""Real nodes that start from a backup, or with an `epochs.json` that does not fit their audit log."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.protocol.checkpoints import archive_all, transfer_state
from tests.support.protocol.ledger_builder import LedgerBuilder, grow, known_epochs, real_key
from tests.support.real_cluster import Cluster, run_acp, until

from replication._util.codec import encode
from replication.admin.hosts.backups import back_up
from replication.cli.common.main import ExitCode, main
from replication.node.setup.directory import NodeDirectory
from replication.node.storage.state_transfer import state_lines
from replication.node.storage.store import Store, Write
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.verify.genesis_file import EPOCHS_FILE

pytestmark = pytest.mark.cluster


@contextmanager
def ledger_of(cluster: Cluster, database: Path) -> Iterator[LedgerBuilder]:
    """Commit blocks to a database with the keys of a stopped cluster. A missing database is created."""
    keys = {name: real_key(name) for name in ("x1", "x2", "x3")}
    keys |= {path.parents[1].name: SigningKey.load(path) for path in cluster.directory.glob("*/keys/signing.pem")}
    if not database.exists():
        Store.create(database, cluster.genesis)
    with closing(Store.open(database, cluster.genesis)) as store:
        ledger = LedgerBuilder(genesis=cluster.genesis, keys=keys, store=store)
        ledger.now_ms = max(store.state.floor_ms, time.time_ns() // 10**6)
        yield ledger


def begin_epoch(ledger: LedgerBuilder) -> None:
    """End the epoch, so that a voter can start on the database without a record of what it has signed."""
    ledger.change(UpdateRules(replace(ledger.epoch.rules, evidence_retention_days=7)))
    ledger.store.write(Write(hard_state={"signed": encode(SafetyState(ledger.epoch.number))}))


def test_voter_restored_from_between_a_state_transfer_and_its_approval_rejoins(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster(start=False, approving=True)
    *others, restored = (NodeDirectory(cluster.node_dir(node)) for node in cluster.ids)
    with ledger_of(cluster, tmp_path / "ledger.db") as ledger:
        ledger.decide("quarantine", "early", by="node-1")
        archive_all(ledger)
        transfer_state(restored, state_lines(ledger.store, ledger.store.chain.base.height))
        begin_epoch(ledger)
    for node_dir in others:
        shutil.copy(tmp_path / "ledger.db", node_dir.ledger)
    backup = tmp_path / "backup"
    assert back_up(restored.path, backup, None) < ledger.height
    shutil.rmtree(restored.data)

    recover = ["admin", "recover", str(backup), "--genesis", str(restored.genesis), "--output-dir", str(tmp_path / "r")]
    assert main(recover) == ExitCode.OPERATOR
    assert main(["node", "restore", str(backup), "--node-dir", str(restored.path)]) == ExitCode.OK
    cluster.start()
    with cluster.client() as client:
        until(lambda: client.voters().voters[3].incarnation, "node-4 has rejoined")
    cluster.stop("node-2")
    cluster.decide("late", node="node-4")


def test_start_with_a_forked_or_foreign_epochs_file_fails_and_loses_nothing(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster, other = (make_cluster(name, nodes=1, start=False) for name in ("own", "other"))
    node_dir = NodeDirectory(cluster.node_dir("node-1"))
    with ledger_of(cluster, node_dir.ledger) as ledger:
        ledger.decide("quarantine", "early", by="node-1")
        grow(ledger).block()
    before = node_dir.ledger.read_bytes()
    for source, code in (cluster, "DATABASE_CORRUPT"), (other, "another cluster"):
        with ledger_of(source, tmp_path / f"{code}.db") as fork:
            text = known_epochs(grow(fork)).text
        (node_dir.path / EPOCHS_FILE).write_bytes(text)
        result = run_acp("node", "run", "--node-dir", str(node_dir.path))
        assert result.code, result
        assert code in result.err
        assert EPOCHS_FILE in result.err
        assert ((node_dir.path / EPOCHS_FILE).read_bytes(), node_dir.ledger.read_bytes()) == (text, before)
